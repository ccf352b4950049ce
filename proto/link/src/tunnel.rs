//! Connects to the store's replicas through the coordinator, for clients that can reach only the coordinator.
//!
//! A tunnel is a gRPC stream that carries the bytes of one connection. TLS runs inside it, so the replica
//! authenticates the client itself. Each tunnel has its own connection to the coordinator, so an upload never
//! delays a heartbeat or another tunnel. If that connection uses TLS too, the data is encrypted twice.
//!
//! On the client's network, a replica's address may belong to another server, even to a replica of another
//! cluster. Every server therefore sends a random instance id with its responses, and the coordinator lists the
//! ids of its replicas. [`Mode::Auto`] connects directly only to a server whose id is in that list.

mod stream;

use crate::LinkError;
use crate::channel::{self, CONNECT_TIMEOUT, Channel, Load, Target};
use crate::instance::INSTANCE_KEY;
use crate::io::Io;
use crate::tls::CertificateRejected;
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// The instance id that stands for any server of a release before 0.6.0.
const NO_INSTANCE: &str = "none";
/// The header of the coordinator's `Info` response that lists the instance ids of the replicas, separated by
/// commas. A coordinator that omits it does not support tunnels.
pub const REPLICA_INSTANCES_KEY: &str = "heddle-replica-instances";
/// The maximum amount of data in one message of a tunnel.
pub const DATA_BYTES_MAX: usize = 64 << 10;

/// How long a direct connection is tried alone, before a tunnel is tried too.
const HEAD_START: Duration = Duration::from_millis(200);
/// The timeout for connecting to the coordinator and from there to the replica.
const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// The time that [`Tunnel::timeout`] adds for a tunnel. Opening one takes about seven round trips, on a link
/// that uploads may have filled.
const EXTRA_TIME: Duration = Duration::from_secs(3);

/// When to connect through the coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Use a tunnel for each replica that cannot be reached directly.
    #[default]
    Auto,
    /// Never connect directly.
    Always,
    /// Never use a tunnel.
    Never,
}

/// The error for text that names no [`Mode`].
#[derive(Debug, thiserror::Error)]
#[error("expected auto, always or never, but found {0:?}")]
pub struct InvalidMode(String);

impl FromStr for Mode {
    type Err = InvalidMode;

    fn from_str(text: &str) -> Result<Mode, InvalidMode> {
        match text {
            "auto" => Ok(Mode::Auto),
            "always" => Ok(Mode::Always),
            "never" => Ok(Mode::Never),
            _ => Err(InvalidMode(text.into())),
        }
    }
}

/// The error for a coordinator of a release before 0.6.0.
#[derive(Debug, thiserror::Error)]
#[error(
    "the coordinator at {0} is too old to forward connections to the replicas; upgrade it to release 0.6.0 or \
     later, or connect directly from a host that can reach the replicas"
)]
pub struct Unsupported(String);

/// Opens connections to the replicas of one cluster. Clones share what they learn about the network.
#[derive(Clone, Debug)]
pub struct Tunnel {
    coordinator: Arc<str>,
    mode: Mode,
    /// The load of the channel that this clone serves.
    load: Load,
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    /// The instance ids of the replicas, once a coordinator has listed them.
    instances: Option<Vec<String>>,
    /// Whether the coordinator has answered without such a list.
    is_unsupported: bool,
    /// The path that has worked for each address. See [`Known::remember`].
    paths: HashMap<String, Path>,
    /// The time that the coordinator last took to accept a tunnel.
    setup_time: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Direct,
    Tunneled,
}

impl Known {
    /// Records that `path` has worked for `address`. A client that reaches any replica directly is inside the
    /// cluster, so its tunnels say nothing about the next connection and are not remembered.
    fn remember(&mut self, address: &str, path: Path) {
        match path {
            Path::Direct => self.paths.retain(|_, known| *known == Path::Direct),
            Path::Tunneled if self.is_inside() => return,
            Path::Tunneled => {}
        }
        self.paths.insert(address.into(), path);
    }

    fn is_inside(&self) -> bool {
        self.paths.values().any(|path| *path == Path::Direct)
    }

    /// Returns the path to `address`, or a guess from the paths to the other replicas.
    fn likely_path(&self, address: &str) -> Path {
        let any_tunnel = self.paths.values().find(|path| **path == Path::Tunneled);
        self.paths.get(address).or(any_tunnel).copied().unwrap_or(Path::Direct)
    }

    fn has_instance(&self, instance: &str) -> bool {
        self.is_unsupported || self.instances.iter().flatten().any(|listed| listed == instance)
    }
}

impl Tunnel {
    /// Prepares to connect through `coordinator`, which is an address or a list as for [`channel::connect`].
    pub fn new(coordinator: &str, mode: Mode) -> Result<Tunnel, LinkError> {
        channel::each(coordinator).try_for_each(|address| channel::parse(address).map(drop))?;
        Ok(Tunnel { coordinator: coordinator.into(), mode, load: Load::Light, known: Arc::default() })
    }

    /// Returns a lazily connected channel to the replica at `address`. Each reconnection finds the leading
    /// coordinator again.
    pub fn connect(&self, address: &str) -> Result<Channel, LinkError> {
        self.connect_for(address, Load::Light)
    }

    /// Like [`Tunnel::connect`], for the given amount of data.
    pub fn connect_for(&self, address: &str, load: Load) -> Result<Channel, LinkError> {
        let (endpoint, target) = channel::parse(address)?;
        let is_secure = match target {
            Target::Tcp { is_secure, .. } if self.mode != Mode::Never => is_secure,
            _ => return channel::connect_for(address, load),
        };
        let shared = Arc::new((Tunnel { load, ..self.clone() }, address.to_string(), target));
        Ok(channel::lazy_channel(endpoint, is_secure, OPEN_TIMEOUT, load, move || {
            let shared = shared.clone();
            Box::pin(async move {
                let (tunnel, address, target) = &*shared;
                tunnel.open(address, target).await
            })
        }))
    }

    /// Takes note of the coordinator's response to `Info`. A caller that has such a response saves the tunnel
    /// from requesting its own.
    pub fn learn(&self, info: &tonic::Response<v1::InfoReply>) {
        let mut known = self.known.lock();
        if let Some(list) = info.metadata().get(REPLICA_INSTANCES_KEY).and_then(|list| list.to_str().ok()) {
            known.instances = Some(list.split(',').map(String::from).collect());
        }
        known.is_unsupported = known.instances.is_none();
    }

    /// Fails if the coordinator is known not to support tunnels.
    pub fn check_support(&self) -> Result<(), Unsupported> {
        match self.known.lock().is_unsupported {
            true => Err(Unsupported(self.coordinator.to_string())),
            false => Ok(()),
        }
    }

    /// Awaits a request to `address` for at most `limit`, or for longer if the request needs a tunnel.
    pub async fn timeout<T>(
        &self,
        address: &str,
        limit: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let mut request = pin!(request);
        if let Ok(response) = timeout(limit, &mut request).await {
            return Some(response);
        }
        let extra = {
            let known = self.known.lock();
            let is_tunneled = self.mode == Mode::Always || known.likely_path(address) == Path::Tunneled;
            // The first tunnel may be half open. It has then shown how far away the coordinator is.
            if is_tunneled { EXTRA_TIME } else { EXTRA_TIME.min(2 * known.setup_time) }
        };
        timeout(extra, request).await.ok()
    }

    async fn open(&self, address: &str, target: &Target) -> io::Result<Io> {
        if self.mode == Mode::Always {
            return self.open_tunnel(address, target).await;
        }
        if let Err(unsupported) = self.check_support() {
            let opened = within(CONNECT_TIMEOUT, channel::open_stream(target)).await;
            return opened.map_err(|direct| both_failed(address, &direct, io::Error::other(unsupported)));
        }
        let opened = self.open_either(address, target).await;
        if opened.is_err() {
            self.known.lock().paths.retain(|known, path| known != address || *path == Path::Direct);
        }
        opened
    }

    /// Tries both paths, and returns the first connection that opens.
    async fn open_either(&self, address: &str, target: &Target) -> io::Result<Io> {
        // A client that is probably outside the cluster does not wait for a direct connection that hangs.
        let (head_start, last_chance) = match self.known.lock().likely_path(address) {
            Path::Direct => (HEAD_START, CONNECT_TIMEOUT),
            Path::Tunneled => (Duration::ZERO, HEAD_START),
        };
        let mut direct = pin!(within(CONNECT_TIMEOUT, self.open_direct(address, target)));
        let mut tunnel = pin!(self.open_tunnel(address, target));
        let opened = match timeout(head_start, &mut direct).await {
            Ok(opened) => opened,
            Err(_) => tokio::select! {
                biased;
                opened = &mut direct => opened,
                opened = &mut tunnel => {
                    let Err(error) = opened else { return opened };
                    let opened = within(last_chance, direct).await;
                    return opened.map_err(|direct| both_failed(address, &direct, error));
                }
            },
        };
        let Err(direct) = opened else { return opened };
        tunnel.await.map_err(|error| both_failed(address, &direct, error))
    }

    async fn open_direct(&self, address: &str, target: &Target) -> io::Result<Io> {
        if self.path(address) == Some(Path::Direct) {
            return channel::open_stream(target).await;
        }
        let (io, ()) = tokio::try_join!(channel::open_stream(target), self.check_instance(address))?;
        self.known.lock().remember(address, Path::Direct);
        Ok(io)
    }

    /// Fails unless the server that this host reaches at `address` is a replica of this cluster.
    async fn check_instance(&self, address: &str) -> io::Result<()> {
        let mut health = HealthClient::new(channel::connect(address).map_err(io::Error::other)?);
        let response = health.check(HealthCheckRequest::default()).await.map_err(to_io_error)?;
        let instance = instance_id(response.metadata());
        if self.known.lock().has_instance(instance) {
            return Ok(());
        }
        // The replica may have started after the coordinator sent its list.
        let channel = channel::connect(&self.coordinator).map_err(io::Error::other)?;
        match CoordinatorClient::new(channel).info(v1::InfoRequest {}).await {
            Ok(info) => self.learn(&info),
            // A client that is known to be inside the cluster must keep working without a coordinator.
            Err(_) if self.known.lock().is_inside() => return Ok(()),
            Err(status) => return Err(to_io_error(status)),
        }
        match self.known.lock().has_instance(instance) {
            true => Ok(()),
            false => Err(io::Error::other("the server at this address is not a replica of this cluster")),
        }
    }

    async fn open_tunnel(&self, address: &str, target: &Target) -> io::Result<Io> {
        // Only an answer proves that the tunnel works, because a frozen replica still accepts connections.
        let known = self.known.clone();
        let key = address.to_string();
        let on_answer = move || known.lock().remember(&key, Path::Tunneled);
        let started = Instant::now();
        let io = stream::open(&self.coordinator, address, self.load, on_answer).await?;
        self.known.lock().setup_time = started.elapsed();
        tracing::debug!(address, "opened a tunnel through the coordinator");
        channel::secure(io, target).await
    }

    fn path(&self, address: &str) -> Option<Path> {
        self.known.lock().paths.get(address).copied()
    }
}

/// Returns the instance id of the server that sent a response.
pub fn instance_id(response: &MetadataMap) -> &str {
    response.get(INSTANCE_KEY).and_then(|id| id.to_str().ok()).unwrap_or(NO_INSTANCE)
}

async fn within(limit: Duration, opening: impl Future<Output = io::Result<Io>>) -> io::Result<Io> {
    timeout(limit, opening).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Converts the failure of a call, so that [`channel::is_certificate_error`] still recognizes a rejection.
fn to_io_error(status: Status) -> io::Error {
    match CertificateRejected::find(&status) {
        Some(rejected) => io::Error::other(CertificateRejected(rejected.to_string())),
        None => io::Error::other(status.message().to_string()),
    }
}

/// Combines the errors of both paths. A certificate error from the tunnel is the whole reason, because the tunnel
/// cannot have reached a wrong server.
fn both_failed(address: &str, direct: &io::Error, tunnel: io::Error) -> io::Error {
    if CertificateRejected::find(&tunnel).is_some() {
        return tunnel;
    }
    let text = format!("cannot connect to {address} directly ({direct}), and {tunnel}");
    match CertificateRejected::find(direct) {
        Some(_) => io::Error::other(CertificateRejected(text)),
        None => io::Error::other(text),
    }
}

#[cfg(test)]
mod tests {
    use super::{Known, Path};

    #[test]
    fn remembers_tunnels_only_until_a_direct_connection_works() {
        let mut known = Known::default();
        let paths = |known: &Known| ["a", "b", "c"].map(|address| known.likely_path(address));
        known.remember("a", Path::Tunneled);
        assert_eq!(paths(&known), [Path::Tunneled; 3]);
        known.remember("b", Path::Direct);
        assert_eq!(paths(&known), [Path::Direct; 3]);
        known.remember("b", Path::Tunneled);
        known.remember("c", Path::Tunneled);
        assert_eq!(paths(&known), [Path::Direct; 3]);
    }
}
