//! Whom to ask: leaders are remembered and followed, and a replica that is silent is not waited for.

use super::{Client, FULL_PATIENCE, PATIENCE, RETRY, Route, StoreClient, StoreError};
use crate::wire::LEADER_KEY;
use heddle_link::channel::{answers, connect, is_transient};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Who has not answered for so long is asked whether it is there, and has so long to say it. One that
/// is stopped or cut off keeps its connections.
const SILENT: Duration = Duration::from_millis(450);
// A client asks another replica within a second.
const _: () = assert!(2 * SILENT.as_millis() <= 1000);
/// Who did not say so is no leader for so long, whatever others believe: they elect another meanwhile.
const SHUNNED: Duration = Duration::from_secs(1);
/// How long one attempt may take, at most and at least: who has little patience must come to
/// ask another replica before it is over.
const ATTEMPT: Duration = Duration::from_secs(5);
const ATTEMPT_MIN: Duration = Duration::from_millis(500);
/// Attempts that patience has time for.
const ATTEMPTS: u32 = 3;
const _: () = assert!(PATIENCE.as_millis() >= ATTEMPT.as_millis() * ATTEMPTS as u128);
/// Routes whose leader a client remembers.
const LEADERS_MAX: usize = 16 << 10;

impl StoreClient {
    /// The index of the replica that is taken for the leader, to be given to
    /// [`StoreClient::redirect`] if it turns out not to be.
    pub fn tried(&self, route: impl Into<Route>) -> usize {
        let leaders = self.leaders.lock();
        leaders.get(&route.into()).copied().unwrap_or_else(|| self.first.load(Ordering::Relaxed))
    }

    /// Follows what a failed attempt at replica `tried` says of the leader. Who fails
    /// late does not knock others off the leader they have found meanwhile. Whether the
    /// leader was named, so that nothing need be waited for.
    pub fn redirect(&self, route: impl Into<Route>, tried: usize, status: &Status) -> bool {
        let named = status.metadata().get(LEADER_KEY).and_then(|v| v.to_str().ok());
        let mut addresses = self.addresses.write();
        let index = named.map(|named| match addresses.iter().position(|address| address == named) {
            Some(index) => index,
            None => {
                // A replica that was added since.
                addresses.push(named.to_string());
                addresses.len() - 1
            }
        });
        let index = index.filter(|named| !self.is_silent(*named));
        let mut leaders = self.leaders.lock();
        if leaders.len() > LEADERS_MAX {
            leaders.clear();
        }
        let leader = leaders.entry(route.into()).or_insert(tried);
        match index {
            Some(named) => *leader = named,
            None if *leader == tried => {
                let mut others = (1..addresses.len()).map(|step| (tried + step) % addresses.len());
                *leader =
                    others.find(|other| !self.is_silent(*other)).unwrap_or((tried + 1) % addresses.len());
            }
            None => {}
        }
        index.is_some_and(|named| named != tried)
    }

    /// How long one attempt may take.
    pub(super) fn attempt(&self) -> Duration {
        (self.patience / ATTEMPTS).clamp(ATTEMPT_MIN, ATTEMPT)
    }

    /// The answer of a replica, if it begins in time. What is not heard of in time is asked of others.
    pub(super) async fn in_time<T>(
        &self,
        replica: usize,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let late = |_| Status::unavailable("no answer in time");
        let attempt = self.attempt();
        let (until, silent) = (Instant::now() + attempt, SILENT.min(attempt / 2));
        tokio::pin!(answer);
        if let Ok(answer) = tokio::time::timeout(silent, &mut answer).await {
            return answer;
        }
        let is_there = async {
            // By a connection of its own: what is sent over the other one may take longer.
            match connect(&self.address(replica)) {
                Ok(channel) => answers(channel, silent).await,
                Err(_) => true,
            }
        };
        tokio::select! {
            biased;
            answer = &mut answer => return answer,
            is_there = is_there => if !is_there {
                self.shun(replica);
                return Err(Status::unavailable("the replica is silent"));
            }
        }
        tokio::time::timeout_at(until, answer).await.map_err(late)?
    }

    /// One request has waited for this replica: no other, of whichever shard, begins with it.
    fn shun(&self, replica: usize) {
        self.silent.lock().insert(replica, Instant::now());
        let next = (replica + 1) % self.addresses().len();
        for chosen in [&self.first, &self.near] {
            let _moved = chosen.compare_exchange(replica, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        self.leaders.lock().retain(|_, leader| *leader != replica);
    }

    /// Whether a replica was silent a moment ago.
    fn is_silent(&self, replica: usize) -> bool {
        let silent = self.silent.lock();
        silent.get(&replica).is_some_and(|since| since.elapsed() < SHUNNED)
    }

    /// Calls the leader, again and again while there is none.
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
        let until = Instant::now() + self.patience;
        let mut until_full = None;
        let mut named_in_a_row = 0;
        loop {
            let tried = self.tried(route);
            let status = match self.in_time(tried, request(tried, self.number(tried)?)).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            if status.code() == Code::ResourceExhausted {
                let now = Instant::now();
                // From the first one on: what came before may have taken longer.
                if now < *until_full.get_or_insert(now + self.patience.min(FULL_PATIENCE)) {
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            }
            if !is_transient(&status) && status.code() != Code::DeadlineExceeded {
                return Err(status.into());
            }
            // Also if it is over: the next call is not to begin with who is silent.
            let is_named = self.redirect(route, tried, &status);
            if Instant::now() >= until {
                return Err(status.into());
            }
            // Replicas that name each other in turn are not asked without a pause.
            if is_named && named_in_a_row < 2 {
                named_in_a_row += 1;
            } else {
                named_in_a_row = 0;
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::RecordingId;
    use std::net::TcpListener;

    /// Its connections are made, and nothing is ever said on them.
    fn silent() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        (listener, address)
    }

    #[tokio::test]
    async fn no_shard_begins_with_who_was_silent_for_another() {
        let silent = [silent(), silent()];
        let store = StoreClient::new(silent.iter().map(|(_, address)| address.clone()).collect());
        store.leaders.lock().insert(Route::Shard(1), 0);
        store.with_patience(Duration::ZERO).shards().await.unwrap_err();
        assert_eq!([1, 2].map(|shard| store.tried(Route::Shard(shard))), [1, 1]);
        assert_eq!(store.near.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn the_impatient_ask_another_replica_next() {
        let silent = [silent(), silent()];
        let addresses = silent.iter().map(|(_, address)| address.clone()).collect();
        let store = StoreClient::new(addresses).with_patience(Duration::ZERO);
        let id = RecordingId([7; 16]);
        let began = Instant::now();
        for tried in [0, 1, 0] {
            assert_eq!(store.tried(id), tried);
            assert!(matches!(store.get(id).await, Err(StoreError::Unavailable(_))));
        }
        assert!(matches!(store.read(id, 0, 0).await, Err(StoreError::Unavailable(_))));
        assert_eq!(store.tried(id), 0);
        assert!(began.elapsed() < ATTEMPT, "{:?}", began.elapsed());
    }
}
