//! Connects to the cluster that a command uses: one at a URL, one that `heddle up` runs in a directory, or
//! the embedded cluster.

mod jobs;

pub use jobs::user_work;

use crate::exit::{ErrorKind, NO_QUORUM, USAGE, coded};
use crate::local::embedded::{self, Embedded, TAKEOVER_TIMEOUT};
use crate::local::{ClusterFile, FILE, TLS_DIR};
use anyhow::{Context, Result};
use heddle_archive::Catalog;
use heddle_coordinator_client::{Connection, Error as ClientError, batches, may_be_failover, retry};
use heddle_link::backoff::Backoff;
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, connect, each, is_certificate_error, is_denied};
use heddle_link::tls::Credentials;
use heddle_link::tunnel::{Mode, Tunnel};
use heddle_node::host::xdg::{self, BaseDir};
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::v1::node_client::NodeClient;
use heddle_store::StoreClient;
use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Code;

/// The environment variable that says when to reach the replicas through the coordinator.
pub const TUNNEL_VARIABLE: &str = "HEDDLE_TUNNEL";

/// The values of `--cluster` and `--tls`, for a command that passes them on.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    /// The cluster's URL or directory, or `None` for the embedded cluster.
    pub cluster: Option<&'a str>,
    /// The directory of the credentials.
    pub tls: Option<&'a Path>,
}

impl Access<'_> {
    /// Returns each option with its value, if it has one. The paths are absolute.
    pub fn options(&self) -> [(&'static str, Option<String>); 2] {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or(path.into()).display().to_string();
        let cluster =
            self.cluster.map(|name| if is_url(name) { name.into() } else { absolute(name.as_ref()) });
        [("--cluster", cluster), ("--tls", self.tls.map(absolute))]
    }
}

/// A connection to a cluster.
pub struct Cluster {
    /// The client of the store.
    pub store: StoreClient,
    /// The client of the coordinator.
    pub coordinator: CoordinatorClient<Channel>,
    /// The addresses of the cluster's servers.
    pub file: ClusterFile,
    /// The directory in which a recorder buffers events until the store has committed them.
    pub outbox_dir: PathBuf,
    /// How long to retry a call to the coordinator. It is zero if no other coordinator can take over.
    retry_timeout: Duration,
    /// This process's part in the embedded cluster, if it uses that cluster.
    embedded: Option<Embedded>,
}

impl Cluster {
    /// Connects to the cluster at the given URL or directory, or to the embedded cluster if `named` is
    /// `None`.
    pub async fn open(named: Option<&str>) -> Result<Cluster> {
        let mode = tunnel_mode()?;
        match named {
            Some(url) if is_url(url) => Cluster::at_url(url, mode).await,
            Some(dir) => Cluster::in_dir(Path::new(dir)),
            None => Cluster::embedded(&data_dir()?).await,
        }
    }

    fn new(file: ClusterFile, outbox_dir: PathBuf, embedded: Option<Embedded>) -> Result<Cluster> {
        if file.replicas.is_empty() {
            return Err(coded(USAGE, "the cluster's configuration lists no store replicas"));
        }
        let channel = connect(&file.coordinator).context("invalid coordinator address")?;
        Ok(Cluster {
            store: StoreClient::new(file.replicas.clone()),
            coordinator: CoordinatorClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
            file,
            outbox_dir,
            retry_timeout: TAKEOVER_TIMEOUT,
            embedded,
        })
    }

    /// Returns the clients that archive operations need.
    pub fn catalog(&self) -> Catalog {
        let mut catalog = Catalog::new(self.store.clone(), self.coordinator.clone());
        catalog.retry_timeout = self.retry_timeout;
        catalog
    }

    /// Makes an idempotent call to the coordinator, and repeats it while another coordinator takes over. The
    /// coordinator of the embedded cluster changes whenever the command that runs it exits.
    pub async fn call<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        call: impl Fn(Connection) -> F,
    ) -> Result<T, ClientError> {
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500))
            .with_timeout(self.retry_timeout);
        retry(backoff, may_be_failover, move || call(self.coordinator.clone())).await
    }

    /// Returns the current state of a batch.
    pub async fn batch(&self, id: &str) -> Result<v1::BatchRow, ClientError> {
        self.call(|client| async move { batches::find(&client, id).await }).await
    }

    /// Cancels a job or a batch, and returns the number of jobs that it stopped.
    pub async fn cancel(&self, request: &v1::CancelRequest) -> Result<u32, ClientError> {
        let cancel = |mut client: Connection| async move {
            client.cancel(request.clone()).await.map_err(ClientError::Coordinator)
        };
        Ok(self.call(cancel).await?.into_inner().cancelled)
    }

    /// Returns whether this is an embedded cluster, which stops when the last process that uses it exits.
    pub fn is_embedded(&self) -> bool {
        self.file.coordinator.starts_with("unix:")
    }

    /// Returns whether this process serves the embedded cluster, and therefore runs its jobs.
    pub fn has_node_in_this_process(&self) -> bool {
        matches!(self.embedded, Some(Embedded::Serving(_)))
    }

    /// Makes the node of an embedded cluster probe every QEMU, so that the coordinator's list of its builds is
    /// complete. That node otherwise probes a QEMU only when a job needs it.
    pub async fn probe_all_emulators(&self) -> Result<()> {
        if self.is_embedded() {
            // If the call fails, for example during a takeover, the list has only the builds found so far.
            let _status =
                NodeClient::new(connect(&self.file.coordinator)?).status(v1::NodeStatusRequest {}).await;
        }
        Ok(())
    }

    /// Closes the connection, and leaves the embedded cluster.
    pub async fn close(self) {
        if let Some(Embedded::Serving(servers)) = self.embedded {
            servers.stop().await;
        }
    }

    /// Takes over the embedded cluster from a process that is exiting, and serves it until no command uses
    /// it. Returns early if another process has taken it over first.
    pub async fn take_over() -> Result<()> {
        embedded::detach();
        let dir = data_dir()?;
        if !embedded::wait_until_vacant(&dir).await? {
            return Ok(());
        }
        let cluster = Cluster::embedded(&dir).await?;
        if cluster.has_node_in_this_process() {
            embedded::wait_until_unused(&dir).await?;
        }
        cluster.close().await;
        Ok(())
    }

    /// Connects to the embedded cluster in `dir`. If this process starts it, also delivers the events that a crashed
    /// recorder has left.
    async fn embedded(dir: &Path) -> Result<Cluster> {
        let (file, embedded) = Embedded::open(dir).await?;
        let cluster = Cluster::new(file, dir.join("outbox"), Some(embedded))?;
        if cluster.has_node_in_this_process() {
            for message in heddle_node::transfer::recovery::recover(
                &cluster.store,
                &cluster.coordinator,
                &cluster.outbox_dir,
            )
            .await
            {
                eprintln!("heddle: {message}");
            }
        }
        Ok(cluster)
    }

    /// Connects to the cluster that `heddle up` runs in `dir`.
    pub fn in_dir(dir: &Path) -> Result<Cluster> {
        // The path must be absolute, because QEMU opens a ring buffer file below this directory and has a
        // different working directory.
        let dir = &std::path::absolute(dir)
            .with_context(|| format!("cannot resolve the path {}", dir.display()))?;
        let path = dir.join(FILE);
        let bytes = std::fs::read(&path).map_err(|error| {
            if let Some(text) = explain_missing_scheme(dir).filter(|_| !dir.exists()) {
                return coded(USAGE, text);
            }
            coded(
                USAGE,
                format!("{}: {error}; is `heddle up --data {}` running?", path.display(), dir.display()),
            )
        })?;
        let file: ClusterFile =
            serde_json::from_slice(&bytes).with_context(|| format!("cannot parse {}", path.display()))?;
        let tls = dir.join(TLS_DIR);
        if file.coordinator.starts_with("https://") && Credentials::ours().is_none() && tls.exists() {
            Credentials::load(&tls)?.adopt();
        }
        Ok(Cluster { retry_timeout: Duration::ZERO, ..Cluster::new(file, dir.join("outbox"), None)? })
    }

    async fn at_url(url: &str, mode: Mode) -> Result<Cluster> {
        let mut coordinator = CoordinatorClient::new(connect(url).map_err(|e| coded(USAGE, e.to_string()))?);
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(100))
            .with_timeout(TAKEOVER_TIMEOUT);
        // A single address that never answered is probably wrong, so it gets only a second attempt.
        let mut is_first_attempt = true;
        let mut expects_leader = each(url).count() > 1;
        let info = loop {
            let status = match coordinator.info(v1::InfoRequest {}).await {
                Err(status) if may_be_failover(&status) => status,
                info => break info,
            };
            // An error without a source is the reply of a standby. The standby then closes the connection so
            // that the next one may reach the leader, which can break the request that is in flight.
            expects_leader |= status.code() == Code::Unavailable && status.source().is_none();
            if !(std::mem::take(&mut is_first_attempt) || expects_leader) || !backoff.wait().await {
                break Err(status);
            }
        };
        let info = info.map_err(|status| explain_failure(url, &status))?;
        let tunnel = Tunnel::new(url, mode)?;
        tunnel.learn(&info);
        crate::output::links::learn(info.metadata());
        if mode == Mode::Always {
            tunnel
                .check_support()
                .map_err(|error| coded(NO_QUORUM, format!("{TUNNEL_VARIABLE}=always: {error}")))?;
        }
        let file = ClusterFile { replicas: info.into_inner().replicas, coordinator: url.into() };
        let mut cluster = Cluster::new(file, outbox_dir_for(url)?, None)?;
        if mode != Mode::Never {
            cluster.store = cluster.store.with_tunnel(tunnel);
        }
        Ok(cluster)
    }
}

/// The error for a coordinator that does not answer.
#[derive(Debug)]
struct NoCoordinator(String);

impl std::fmt::Display for NoCoordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "no coordinator answers at {}", self.0)
    }
}

/// Returns whether an error means that the coordinator or the store cannot be reached.
pub fn is_outage(error: &anyhow::Error) -> bool {
    error.is::<NoCoordinator>() || heddle_node::delivery::is_outage(error)
}

/// Explains why the first call to the coordinator at `url` has failed.
fn explain_failure(url: &str, status: &tonic::Status) -> anyhow::Error {
    let reason = status.message();
    if is_certificate_error(status) {
        return coded(NO_QUORUM, reason);
    }
    if is_denied(status) {
        return ErrorKind::Denied
            .error(NO_QUORUM, format!("the coordinator at {url} denies access: {reason}"));
    }
    // A plaintext client that connects to a TLS port gets only an obscure HTTP/2 error. A failure to connect, a
    // timeout and a standby's answer have another code.
    let may_be_tls = url.starts_with("http://") && status.code() != Code::Unavailable;
    let hint = if may_be_tls { "; if the cluster uses TLS, use an https:// URL" } else { "" };
    coded(NO_QUORUM, format!("{reason}{hint}")).context(NoCoordinator(url.into()))
}

/// Reads [`TUNNEL_VARIABLE`]. An empty value counts as unset.
fn tunnel_mode() -> Result<Mode> {
    let Some(value) = std::env::var_os(TUNNEL_VARIABLE).filter(|value| !value.is_empty()) else {
        return Ok(Mode::Auto);
    };
    value
        .to_string_lossy()
        .parse()
        .map_err(|error| coded(USAGE, format!("invalid {TUNNEL_VARIABLE}: {error}")))
}

/// Returns whether the value of `--cluster` is a URL instead of a directory.
pub fn is_url(text: &str) -> bool {
    ["http://", "https://", "unix:"].iter().any(|scheme| text.starts_with(scheme))
}

/// Returns an error message if the cluster's directory looks like a network address. Reads only the last component,
/// because the path has been made absolute.
fn explain_missing_scheme(dir: &Path) -> Option<String> {
    let name = dir.file_name()?.to_str()?;
    let first = name.split(',').next()?;
    let has_port = first.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port && first.parse::<std::net::Ipv4Addr>().is_err() {
        return None;
    }
    let port = if has_port { "" } else { ":PORT" };
    Some(format!(
        "the cluster {name} is neither a directory nor a URL; set --cluster or HEDDLE_CLUSTER to \
         https://{first}{port}, or to http://{first}{port} if the cluster does not use TLS"
    ))
}

/// Returns the directory for the outboxes of the cluster at `url`. Each cluster has its own, so that buffered events
/// are never delivered to the wrong cluster.
pub fn outbox_dir_for(url: &str) -> Result<PathBuf> {
    Ok(data_dir()?.join(format!("outbox-{}", heddle_proto::Hash::of(url.as_bytes()).short())))
}

/// Returns Heddle's directory in the user's XDG data directory.
fn data_dir() -> Result<PathBuf> {
    xdg::heddle_dir(BaseDir::Data).context(
        "cannot find a data directory, because this user has no home directory; set XDG_DATA_HOME or HOME",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_a_scheme_for_an_address_without_one() {
        for (name, expected) in [
            ("10.0.0.1:7400", "https://10.0.0.1:7400, or to http://10.0.0.1:7400 "),
            ("a.example:7400,b.example:7400", "https://a.example:7400,"),
            ("10.0.0.1", "https://10.0.0.1:PORT,"),
            ("no-such-directory", "heddle up --data"),
        ] {
            let error = Cluster::in_dir(Path::new(name)).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
