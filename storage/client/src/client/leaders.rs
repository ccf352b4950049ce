//! Chooses the replica for each request. The client caches leaders, follows redirects, and avoids
//! unresponsive replicas.

use super::{Client, FULL_PATIENCE, RETRY_DELAY, RETRY_TIMEOUT, Route, StoreClient, StoreError};
use crate::wire::LEADER_KEY;
use heddle_link::channel::{answers, is_transient};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// How long to wait for a response before checking the replica's health, and also the timeout of that health
/// check. The check is needed because connections to a frozen or partitioned replica stay open.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(450);
// A client must fail over to another replica within one second.
const _: () = assert!(2 * HEALTH_CHECK_TIMEOUT.as_millis() <= 1000);
/// How long redirects to an unresponsive replica are ignored. The other replicas elect a new leader in this
/// time.
const AVOID_DURATION: Duration = Duration::from_secs(1);
/// The upper and lower limit of the timeout of one attempt. A client with a short retry timeout uses shorter
/// attempts, so that it still has time to try another replica.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The number of attempts that should fit into the retry timeout.
const ATTEMPTS: u32 = 3;
const _: () = assert!(RETRY_TIMEOUT.as_millis() >= ATTEMPT_TIMEOUT_MAX.as_millis() * ATTEMPTS as u128);
/// The maximum number of routes whose leader is cached.
const LEADERS_MAX: usize = 16 << 10;

impl StoreClient {
    /// Returns the index of the replica that is presumed to be the leader. If a request to it fails, pass the
    /// index to [`StoreClient::redirect`].
    pub fn tried(&self, route: impl Into<Route>) -> usize {
        let leaders = self.leaders.lock();
        leaders.get(&route.into()).copied().unwrap_or_else(|| self.first.load(Ordering::Relaxed))
    }

    /// Updates the cached leader after an attempt at replica `tried` failed with `status`. A late failure
    /// does not discard a leader that another request has found in the meantime.
    ///
    /// Returns whether the status named another replica as the leader, in which case the caller can retry at
    /// once.
    pub fn redirect(&self, route: impl Into<Route>, tried: usize, status: &Status) -> bool {
        let named = status.metadata().get(LEADER_KEY).and_then(|v| v.to_str().ok());
        let mut addresses = self.addresses.write();
        let index = named.map(|named| match addresses.iter().position(|address| address == named) {
            Some(index) => index,
            None => {
                // The leader joined the cluster after this client was created.
                addresses.push(named.to_string());
                addresses.len() - 1
            }
        });
        let index = index.filter(|named| !self.is_unresponsive(*named));
        let mut leaders = self.leaders.lock();
        if leaders.len() > LEADERS_MAX {
            leaders.clear();
        }
        let leader = leaders.entry(route.into()).or_insert(tried);
        match index {
            Some(named) => *leader = named,
            None if *leader == tried => {
                let mut others = (1..addresses.len()).map(|step| (tried + step) % addresses.len());
                *leader = others
                    .find(|other| !self.is_unresponsive(*other))
                    .unwrap_or((tried + 1) % addresses.len());
            }
            None => {}
        }
        index.is_some_and(|named| named != tried)
    }

    /// Returns the timeout of one attempt.
    pub(super) fn attempt_timeout(&self) -> Duration {
        (self.retry_timeout / ATTEMPTS).clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX)
    }

    /// Waits for a replica's response. Fails with `UNAVAILABLE` if the attempt times out or the replica fails
    /// a health check, so that the caller tries another replica.
    pub(super) async fn await_response<T>(
        &self,
        replica: usize,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let late = |_| Status::unavailable("the replica did not respond in time");
        let attempt = self.attempt_timeout();
        let deadline = Instant::now() + attempt;
        let check_timeout = HEALTH_CHECK_TIMEOUT.min(attempt / 2);
        tokio::pin!(answer);
        if let Ok(answer) = tokio::time::timeout(check_timeout, &mut answer).await {
            return answer;
        }
        let is_alive = async {
            // Use a new connection, because the check could be queued behind large requests on the existing
            // one.
            let address = self.address(replica);
            let Ok(channel) = self.connect(&address) else { return true };
            let check = answers(channel, attempt - check_timeout);
            self.within(&address, check_timeout, check).await.unwrap_or(false)
        };
        tokio::select! {
            biased;
            answer = &mut answer => return answer,
            is_alive = is_alive => if !is_alive {
                self.mark_unresponsive(replica);
                let unsupported = self.tunnel.as_ref().and_then(|tunnel| tunnel.check_support().err());
                let hint = unsupported.map(|error| format!(", and {error}")).unwrap_or_default();
                return Err(Status::unavailable(format!("the replica is unresponsive{hint}")));
            }
        }
        tokio::time::timeout_at(deadline, answer).await.map_err(late)?
    }

    /// Marks a replica as unresponsive, so that requests for all shards try another replica first.
    fn mark_unresponsive(&self, replica: usize) {
        self.unresponsive.lock().insert(replica, Instant::now());
        let next = (replica + 1) % self.addresses().len();
        for chosen in [&self.first, &self.read_replica] {
            let _moved = chosen.compare_exchange(replica, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        self.leaders.lock().retain(|_, leader| *leader != replica);
    }

    /// Returns whether a replica was recently found to be unresponsive.
    fn is_unresponsive(&self, replica: usize) -> bool {
        let silent = self.unresponsive.lock();
        silent.get(&replica).is_some_and(|since| since.elapsed() < AVOID_DURATION)
    }

    /// Sends a request to the leader, and retries after transient errors until the retry timeout expires.
    pub(super) async fn call<T, F, Fut>(&self, route: impl Into<Route>, request: F) -> Result<T, StoreError>
    where
        F: Fn(Client) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        self.call_replica(route, |_, client| request(client)).await
    }

    /// Like [`StoreClient::call`], but also passes the index of the replica that each attempt goes to.
    pub(super) async fn call_replica<T, F, Fut>(
        &self,
        route: impl Into<Route>,
        request: F,
    ) -> Result<T, StoreError>
    where
        F: Fn(usize, Client) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let route = route.into();
        let deadline = Instant::now() + self.retry_timeout;
        let mut full_deadline = None;
        let mut redirects = 0;
        loop {
            let tried = self.tried(route);
            let status = match self.await_response(tried, request(tried, self.replica(tried)?)).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            if status.code() == Code::ResourceExhausted {
                let now = Instant::now();
                // Start the `FULL_PATIENCE` period at the first "disk full" error rather than at the start of
                // the call, because earlier attempts may have taken a long time.
                if now < *full_deadline.get_or_insert(now + self.retry_timeout.min(FULL_PATIENCE)) {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            if !is_transient(&status) && status.code() != Code::DeadlineExceeded {
                return Err(status.into());
            }
            // Update the cached leader even if the deadline has passed, so that the next call does not start
            // with an unresponsive replica.
            let is_named = self.redirect(route, tried, &status);
            if Instant::now() >= deadline {
                return Err(status.into());
            }
            // Follow at most two redirects without a delay, because replicas may keep redirecting to each
            // other.
            if is_named && redirects < 2 {
                redirects += 1;
            } else {
                redirects = 0;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::RecordingId;
    use std::net::TcpListener;

    /// Returns a listener that accepts connections but never responds, and its address.
    fn silent() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        (listener, address)
    }

    #[tokio::test]
    async fn all_shards_avoid_an_unresponsive_replica() {
        let silent = [silent(), silent()];
        let store = StoreClient::new(silent.iter().map(|(_, address)| address.clone()).collect());
        store.leaders.lock().insert(Route::Shard(1), 0);
        store.with_retry_timeout(Duration::ZERO).shards().await.unwrap_err();
        assert_eq!([1, 2].map(|shard| store.tried(Route::Shard(shard))), [1, 1]);
        assert_eq!(store.read_replica.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn timed_out_call_moves_the_next_call_to_another_replica() {
        let silent = [silent(), silent()];
        let addresses = silent.iter().map(|(_, address)| address.clone()).collect();
        let store = StoreClient::new(addresses).with_retry_timeout(Duration::ZERO);
        let id = RecordingId([7; 16]);
        let started = Instant::now();
        for tried in [0, 1, 0] {
            assert_eq!(store.tried(id), tried);
            assert!(matches!(store.get(id).await, Err(StoreError::Unavailable(_))));
        }
        assert!(matches!(store.read(id, 0, 0).await, Err(StoreError::Unavailable(_))));
        assert_eq!(store.tried(id), 0);
        assert!(started.elapsed() < ATTEMPT_TIMEOUT_MAX, "{:?}", started.elapsed());
    }
}
