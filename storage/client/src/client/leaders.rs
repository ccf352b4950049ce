//! Chooses the replica for each request. The client caches leaders, follows redirects, and avoids
//! unresponsive replicas.

use super::{Client, Route, StoreClient, StoreError};
use crate::placement::placement;
use crate::wire::LEADER_KEY;
use heddle_link::boxed;
use heddle_link::channel::is_transient;
use heddle_proto::v1;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

/// How long redirects to an unresponsive replica are ignored. The other replicas elect a new leader in this
/// time.
const AVOID_DURATION: Duration = Duration::from_secs(1);
/// The maximum number of routes whose leader is cached.
const LEADERS_MAX: usize = 16 << 10;

/// The replica that is presumed to lead a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leader {
    replica: usize,
    /// Whether a status report has named it, and no request has failed since. Only then is it sent data.
    is_confirmed: bool,
}

impl StoreClient {
    /// Returns the index of the replica that is presumed to be the leader. If a request to it fails, pass the
    /// index to [`StoreClient::redirect`].
    pub fn tried(&self, route: impl Into<Route>) -> usize {
        let leaders = self.leaders.lock();
        leaders.get(&route.into()).map_or_else(|| self.first.load(Ordering::Relaxed), |leader| leader.replica)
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
        let Leader { replica: leader, is_confirmed } =
            leaders.entry(route.into()).or_insert(Leader { replica: tried, is_confirmed: false });
        *is_confirmed = false;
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

    /// Caches the leaders of the data shards from a replica's status.
    pub(super) fn learn_leaders(&self, reply: &v1::ReplicasReply) {
        let addresses = self.addresses();
        for shard in 1..=reply.shards {
            let leader = leader_in(reply, shard);
            let known =
                leader.and_then(|leader| addresses.iter().position(|address| *address == leader.address));
            if let Some(replica) = known.filter(|replica| !self.is_unresponsive(*replica)) {
                self.leaders.lock().insert(Route::Shard(shard), Leader { replica, is_confirmed: true });
            }
        }
    }

    /// Fails like a write would unless `replica` is the leader, without sending the write's data.
    async fn confirm_leader(&self, route: Route, replica: usize, mut client: Client) -> Result<(), Status> {
        let confirmed = Leader { replica, is_confirmed: true };
        if self.leaders.lock().get(&route) == Some(&confirmed) {
            return Ok(());
        }
        let reply = client.replicas(v1::ReplicasRequest {}).await?.into_inner();
        let shard = match route {
            Route::Shard(shard) => shard,
            Route::Recording(id) => placement(id, reply.shards.max(1)),
        };
        let leader = leader_in(&reply, shard)
            .ok_or_else(|| Status::unavailable(format!("shard {shard} has no leader")))?;
        if reply.me.as_ref().is_some_and(|me| me.id == leader.id) {
            let mut leaders = self.leaders.lock();
            if leaders.len() > LEADERS_MAX {
                leaders.clear();
            }
            leaders.insert(route, confirmed);
            return Ok(());
        }
        let mut status = Status::unavailable("this replica is not the leader");
        if let Ok(address) = leader.address.parse() {
            status.metadata_mut().insert(LEADER_KEY, address);
        }
        Err(status)
    }

    /// Returns the index of the replica that leads for `route`.
    #[boxed]
    pub(super) async fn find_leader(&self, route: Route) -> Result<usize, StoreError> {
        self.call_replica(route, |replica, client| async move {
            self.confirm_leader(route, replica, client).await.map(|()| Response::new(replica))
        })
        .await
    }

    /// Like [`StoreClient::call`], for a large request, which is sent only to a confirmed leader.
    pub(super) async fn call_with_data<T, Fut>(
        &self,
        route: Route,
        request: impl Fn(Client) -> Fut,
    ) -> Result<T, StoreError>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let request = &request;
        self.call_replica(route, |replica, client| async move {
            self.confirm_leader(route, replica, client.clone()).await?;
            request(client).await
        })
        .await
    }

    /// Marks a replica as unresponsive, so that requests for all shards try another replica first.
    pub(super) fn mark_unresponsive(&self, replica: usize) {
        self.unresponsive.lock().insert(replica, Instant::now());
        let next = (replica + 1) % self.addresses().len();
        for chosen in [&self.first, &self.read_replica] {
            let _moved = chosen.compare_exchange(replica, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        self.leaders.lock().retain(|_, leader| leader.replica != replica);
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
        Fut: Future<Output = Result<Response<T>, Status>>,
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
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let route = route.into();
        let mut retries = self.retries();
        let mut redirects = 0;
        loop {
            let tried = self.tried(route);
            let status = match self.await_response(tried, request(tried, self.replica(tried)?)).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            // Update the cached leader even if the time is up, so that the next call does not start with an
            // unresponsive replica.
            let may_pass = is_transient(&status) || status.code() == Code::DeadlineExceeded;
            if !may_pass && status.code() != Code::ResourceExhausted {
                return Err(status.into());
            }
            let is_named = may_pass && self.redirect(route, tried, &status);
            // Follow at most two redirects without a delay, because replicas may keep redirecting to each
            // other.
            if is_named && redirects < 2 && !self.retry_timeout.is_zero() {
                redirects += 1;
            } else {
                redirects = 0;
                retries.wait(status.into()).await?;
            }
        }
    }
}

/// Returns the leader of a shard according to a replica's status.
fn leader_in(reply: &v1::ReplicasReply, shard: u32) -> Option<&v1::ReplicaRow> {
    let me = reply.me.as_ref()?;
    let leader = me.shards.iter().find(|row| row.shard == shard)?.leader;
    reply.peers.iter().chain([me]).find(|replica| replica.id == leader)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::retries::ATTEMPT_TIMEOUT_MAX;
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
        store.leaders.lock().insert(Route::Shard(1), Leader { replica: 0, is_confirmed: true });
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
