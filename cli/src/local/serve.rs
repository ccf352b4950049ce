//! `heddle serve`: runs one component of a cluster, which is a storage replica, the coordinator or a node.

mod coordinator;
mod node;
mod recovery;
mod storage;

use crate::args;
use crate::exit::{USAGE, coded};
use crate::output::{self, plain};
use anyhow::{Context, Result};
use heddle_coordinator::selection::{Diagnosis, Severity};
use heddle_coordinator::{CoordinatorConfig, Retention};
use heddle_link::access::Rules;
use heddle_link::channel::each;
use heddle_link::serve::{Listener, host_and_port, reachable_url};
use heddle_link::{audit, tls};
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery;
use heddle_proto::selector::Selector;
use heddle_proto::view::RecordingView;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpSocket;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Runs one component until it receives SIGINT or SIGTERM.
pub async fn run(command: args::Serve) -> Result<()> {
    match command {
        args::Serve::Storage {
            id,
            cluster_id,
            dir,
            listen,
            peers,
            address,
            shards,
            join,
            replace,
            recover,
            survivor,
            trust_copy,
            access: door,
            with_parent,
        } => {
            exit_with_parent(with_parent)?;
            door.apply()?;
            let options = storage::Options {
                id,
                cluster_id,
                dir,
                listen,
                peers,
                address,
                shards,
                join,
                replace,
                recover,
                survivor,
                trust_copy,
                with_parent,
            };
            storage::run(options).await
        }
        args::Serve::Coordinator {
            listen,
            replicas,
            lease_ms,
            standby,
            address,
            forward,
            node_tls_name,
            public_url,
            keep_days,
            keep_results,
            wait_for_nodes,
            pause_policies,
            access: door,
            with_parent,
        } => {
            exit_with_parent(with_parent)?;
            door.apply()?;
            let retention = Retention { days: keep_days, results: keep_results };
            let name = format!("coordinator at {listen}");
            check_urls(&replicas)?;
            let address = match (standby, address) {
                (false, _) => None,
                // Other coordinators connect to this address only if they forward.
                (true, Some(address)) if !forward => Some(address),
                (true, address) => {
                    Some(advertised_url("--address", address, listen, replicas.clone()).await?)
                }
            };
            check_urls(&address)?;
            let node_wait = std::time::Duration::from_secs(wait_for_nodes.unwrap_or(0).into());
            let config =
                CoordinatorConfig { name, replicas, lease_ms, address, retention, node_tls_name, node_wait };
            coordinator::run(
                config,
                coordinator::Options { listen, forward, public_url, pause_policies, with_parent },
            )
            .await
        }
        args::Serve::Node {
            name,
            listen,
            advertise,
            replicas,
            coordinator,
            slots,
            allow_fault_injection: offer_planted,
            qemu,
            emulators,
            memory,
            block_cache,
            access: door,
            with_parent,
        } => {
            exit_with_parent(with_parent)?;
            door.apply()?;
            let options = node::Options {
                name,
                listen,
                advertise,
                replicas,
                coordinator,
                slots,
                offer_planted,
                qemu,
                emulators,
                memory,
                block_cache,
                with_parent,
            };
            node::run(options).await
        }
    }
}

impl args::AccessArgs {
    /// Applies the access control and audit options to this process.
    fn apply(self) -> Result<()> {
        if tls::Credentials::ours().is_some_and(|ours| !ours.can_serve()) {
            return Err(coded(
                USAGE,
                "the --tls directory has no certificate; a server needs cert.pem and key.pem, and cannot use a token",
            ));
        }
        if let Some(path) = &self.audit {
            audit::begin(path)?;
        }
        Rules { requires_roles: self.require_roles, has_open_metrics: self.open_metrics }.adopt();
        Ok(())
    }
}

/// Checks that the addresses of other components are URLs, and that none is unencrypted if this process has
/// TLS credentials.
fn check_urls<'a>(urls: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let is_secure = tls::Credentials::ours().is_some();
    for url in urls.into_iter().flat_map(|urls| each(urls)) {
        if !["http://", "https://", "unix:"].iter().any(|scheme| url.starts_with(scheme)) {
            let message = format!("invalid address {url:?}: expected {}://HOST:PORT", tls::scheme());
            return Err(coded(USAGE, message));
        }
        if is_secure && url.starts_with("http://") {
            let message = format!("{url} is unencrypted, but --tls is given; use an https:// address");
            return Err(coded(USAGE, message));
        }
    }
    Ok(())
}

/// Returns the URL at which others reach this component: the value `given` for `option`, or else a URL that
/// is derived from `listen` and the routes to `peers`.
async fn advertised_url(
    option: &str,
    given: Option<String>,
    listen: SocketAddr,
    peers: Vec<String>,
) -> Result<String> {
    let Some(url) = given else { return Ok(reachable_url(listen, peers).await) };
    check_urls([&url])?;
    let is_reachable = |host: String| !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    if each(&url).count() > 1 || !host_and_port(&url).is_some_and(|(host, _)| is_reachable(host)) {
        let scheme = tls::scheme();
        let message =
            format!("{option} {url}: expected one {scheme}://HOST:PORT that other hosts can connect to");
        return Err(coded(USAGE, message));
    }
    if url.starts_with("https://") && tls::Credentials::ours().is_none() {
        return Err(coded(USAGE, format!("{option} {url}: an https:// address requires --tls DIR")));
    }
    Ok(url)
}

/// Listens on `address`.
///
/// With `with_parent`, the parent process keeps the port bound to reserve it, so the socket must allow
/// sharing the port. If `address` is also a loopback address, the listener accepts connections only from
/// processes of the same user.
///
/// Without `with_parent`, the socket does not allow sharing. Otherwise two components could listen on the
/// same port, and each would receive some of the connections.
fn bind(address: SocketAddr, with_parent: bool) -> Result<Listener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(with_parent)?;
    socket.bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let listener = socket.listen(BACKLOG).with_context(|| format!("cannot listen on {address}"))?;
    Ok(if with_parent && address.ip().is_loopback() {
        Listener::Own(listener)
    } else {
        Listener::Tcp(listener)
    })
}

/// If `with_parent` is true, asks the kernel to kill this process when its parent exits for any reason.
pub fn exit_with_parent(with_parent: bool) -> Result<()> {
    if with_parent {
        let signal = rustix::process::Signal::KILL;
        rustix::process::set_parent_process_death_signal(Some(signal))
            .context("cannot set the parent-death signal")?;
    }
    Ok(())
}

/// Returns the QEMU builds at the paths in `named`, or those on the `PATH` if `named` is empty. Logs a
/// warning for each unusable binary.
pub async fn find_qemu_builds(named: &[std::path::PathBuf]) -> Vec<QemuBuild> {
    let named = named.to_vec();
    let (found, warnings) =
        tokio::task::spawn_blocking(move || discovery::offered(&named)).await.unwrap_or_default();
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    found
}

/// Warns if the selector of a server's `option` seems malformed. It is not refused, because the labels that it will
/// be tested on do not exist yet.
pub(crate) fn warn_if_malformed(option: &str, selector: &Selector) {
    let diagnosis = Diagnosis::new::<RecordingView>(selector, &[], 0);
    for problem in diagnosis.problems.iter().filter(|problem| problem.severity == Severity::Malformed) {
        output::eprint_line(format_args!("heddle: warning: {option}: {}", plain(&problem.text)));
    }
}
