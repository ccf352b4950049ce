//! Decides how long to wait for a replica.
//!
//! A request can take minutes on a slow link, and a connection to a frozen replica stays open. The client therefore
//! waits while the replica shows signs of life: traffic on the connection, or an answer to a health check. The checks
//! use a second connection, so that they never queue behind data, and all waiting requests share one check.

use super::{StoreClient, StoreError};
use heddle_link::channel::{Channel, Load, answers, connect_for};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

/// The silence after which a small request checks the replica's health, and the time that it waits for the result.
const BRIEF_SILENCE: Duration = Duration::from_millis(450);
// On a fast network, a client must fail over to another replica within one second.
const _: () = assert!(2 * BRIEF_SILENCE.as_millis() <= 1000);
/// The traffic from which a request counts as a transfer, which is costly to abandon and may have filled the link.
const TRANSFER_BYTES: u64 = 16 << 10;
/// A health check gets this many times as long as the previous one took.
const CHECK_MARGIN: u32 = 4;
const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(10);
const CHECK_POLL: Duration = Duration::from_millis(150);
/// An idle connection gets a pong every two seconds. After this silence, it is either backlogged or dead.
const PONG_OVERDUE: Duration = Duration::from_secs(3);
/// The silence after which a data connection without a backlog is dead. It may lead through a proxy that has frozen.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// The number of times that a busy connection extends the timeout of an attempt. The traffic may be that of others.
const EXTENSIONS_MAX: u32 = 120;

/// The two connections to one replica.
#[derive(Clone)]
pub(super) struct Connections {
    /// Carries the client's own requests.
    pub(super) data: Channel,
    /// Carries health checks, and the calls that nothing here watches.
    pub(super) control: Channel,
    /// Locked while a health check is running.
    checking: Arc<tokio::sync::Mutex<()>>,
}

impl Connections {
    fn heard_at(&self) -> Option<Instant> {
        self.data.traffic().heard_at.max(self.control.traffic().heard_at)
    }

    /// Starts a health check unless one is running. The check outlives its caller, so that an answer that comes too
    /// late still makes the client more patient.
    fn start_check(&self, latency: Arc<Mutex<Duration>>) {
        let Ok(running) = self.checking.clone().try_lock_owned() else { return };
        let channel = self.control.clone();
        tokio::spawn(async move {
            let started = Instant::now();
            if answers(channel, CHECK_TIMEOUT_MAX).await {
                let mut latency = latency.lock();
                *latency = started.elapsed().max(*latency / 2);
            }
            drop(running);
        });
    }
}

impl StoreClient {
    /// Returns the connections to a replica. Each opens when it is first used.
    pub(super) fn connections(&self, address: &str) -> Result<Connections, StoreError> {
        let mut all = self.connections.lock();
        if let Some(known) = all.get(address) {
            return Ok(known.clone());
        }
        let data = self.connect(address, Load::Heavy)?;
        let new =
            Connections { data, control: self.connect(address, Load::Light)?, checking: Arc::default() };
        all.insert(address.into(), new.clone());
        Ok(new)
    }

    fn connect(&self, address: &str, load: Load) -> Result<Channel, StoreError> {
        let channel = match &self.tunnel {
            Some(tunnel) => tunnel.connect_for(address, load),
            None => connect_for(address, load),
        };
        channel.map_err(|error| StoreError::Invalid(error.to_string()))
    }

    /// Awaits the response to one request. Fails with `UNAVAILABLE` if the replica falls silent, or if it is alive but
    /// does not answer although the connection is idle.
    pub(super) async fn await_response<T>(
        &self,
        replica: usize,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.watch(replica, Wait::Response, answer).await
    }

    /// Awaits `work`, which uses a stream to the replica, for as long as the replica is alive.
    pub(super) async fn await_stream<T>(
        &self,
        replica: usize,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.watch(replica, Wait::Stream, work).await
    }

    async fn watch<T>(
        &self,
        replica: usize,
        wait: Wait,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let address = self.address(replica);
        let connections =
            self.connections(&address).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let bytes_before = connections.data.traffic().bytes;
        let reason = tokio::select! {
            biased;
            done = work => return done,
            () = self.silence(&address, &connections, wait, bytes_before) => {
                self.mark_unresponsive(replica);
                self.reconnect_if_silent(&address);
                let unsupported = self.tunnel.as_ref().and_then(|tunnel| tunnel.check_support().err());
                let hint = unsupported.map(|error| format!(", and {error}")).unwrap_or_default();
                format!("the replica is unresponsive{hint}")
            }
            () = self.lateness(&connections.data, bytes_before), if wait == Wait::Response => {
                if connections.data.traffic().backlog().is_zero() {
                    self.reconnect_if_silent(&address);
                }
                "the replica did not respond in time".into()
            }
            () = death(&connections.data) => {
                self.reconnect_if_silent(&address);
                "the connection is silent".into()
            }
        };
        Err(Status::unavailable(reason))
    }

    /// Replaces a data connection that has missed a pong. Requests that still use the old one keep it.
    fn reconnect_if_silent(&self, address: &str) {
        if let Some(known) = self.connections.lock().get_mut(address)
            && silence_of(&known.data) > PONG_OVERDUE
            && let Ok(new) = self.connect(address, Load::Heavy)
        {
            known.data = new;
        }
    }

    /// Returns when the replica has fallen silent.
    async fn silence(&self, address: &str, connections: &Connections, wait: Wait, bytes_before: u64) {
        let started = Instant::now();
        let attempt = self.attempt_timeout();
        loop {
            let is_transfer =
                wait == Wait::Stream || connections.data.traffic().bytes - bytes_before >= TRANSFER_BYTES;
            let brief = BRIEF_SILENCE.min(attempt / 2);
            let (tolerated, check_timeout) =
                if is_transfer { (attempt / 2, attempt) } else { (brief, brief) };
            let heard_at = connections.heard_at();
            let check_at = heard_at.map_or(started, |at| at.max(started)) + tolerated;
            if Instant::now() < check_at {
                sleep_until(check_at).await;
                continue;
            }
            let checking = async {
                while connections.heard_at() == heard_at {
                    connections.start_check(self.check_latency.clone());
                    sleep(CHECK_POLL).await;
                }
            };
            self.within(address, check_timeout.max(self.learned_timeout()), checking).await;
            if connections.heard_at() == heard_at {
                return;
            }
        }
    }

    /// Returns the time that a round trip may take, judging by recent health checks.
    fn learned_timeout(&self) -> Duration {
        CHECK_TIMEOUT_MAX.min(*self.check_latency.lock() * CHECK_MARGIN)
    }

    /// Returns when an answer is overdue, because the connection has been idle for the timeout of an attempt.
    async fn lateness(&self, data: &Channel, bytes_before: u64) {
        let mut counted = bytes_before;
        for _ in 0..=EXTENSIONS_MAX {
            // A silent replica must be noticed first, because only that makes other requests avoid it.
            sleep(self.attempt_timeout().max(self.learned_timeout()) + CHECK_POLL).await;
            let traffic = data.traffic();
            let has_carried_data = traffic.bytes - bytes_before >= TRANSFER_BYTES;
            let is_backlogged =
                traffic.backlog() > CHECK_POLL && (has_carried_data || silence_of(data) > PONG_OVERDUE);
            if traffic.bytes - counted < TRANSFER_BYTES && !is_backlogged {
                return;
            }
            counted = traffic.bytes;
        }
    }
}

/// Returns the time since the other side's last sign of life, or zero if the channel has never connected.
fn silence_of(channel: &Channel) -> Duration {
    channel.traffic().heard_at.map_or(Duration::ZERO, |at| at.elapsed())
}

/// Returns when a connection has been silent for longer than its backlog explains.
async fn death(data: &Channel) {
    sleep(DEAD_AFTER).await;
    while silence_of(data) < DEAD_AFTER + data.traffic().backlog() {
        sleep(PONG_OVERDUE).await;
    }
}

/// What a caller waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    Response,
    Stream,
}
