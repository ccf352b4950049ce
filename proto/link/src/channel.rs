//! Client connections to any component, over TCP or a Unix socket.

pub use crate::error::chain;
pub use crate::traffic::Traffic;

use crate::io::Io;
use crate::tls::{CertificateRejected, Credentials};
use crate::traffic::Metered;
use crate::{LinkError, handshake, telemetry};
use heddle_proto::v1::coordinator_server;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::net::sockopt::set_tcp_user_timeout;
use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Endpoint, Uri};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tower::{Service, service_fn};

/// The maximum size of a gRPC message. A chunk or a batch of blocks fits with a margin.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// The timeout for establishing a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a coordinator to report whether it is the leader. All coordinators are queried
/// concurrently.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a standby is asked again, while another coordinator has not answered yet.
const LEADER_RECHECK_DELAY: Duration = Duration::from_millis(300);

/// The time after which the kernel closes a connection whose data is not acknowledged, in milliseconds.
const UNACKNOWLEDGED_MS: u32 = 8000;

/// The amount of data that a channel carries. It decides how long a keep-alive ping may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// The messages are small, so a frozen server is noticed within seconds.
    Light,
    /// A ping may queue behind megabytes on a slow link. A broken link is still noticed within seconds, but the caller
    /// must check for a frozen server itself.
    Heavy,
}

impl Load {
    pub(crate) fn ping_timeout(self) -> Duration {
        Duration::from_secs(if self == Load::Light { 4 } else { 120 })
    }
}

/// A connection to a component, which reconnects automatically after a failure. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Channel {
    channel: tonic::transport::Channel,
    is_secure: bool,
    traffic: Arc<Mutex<Traffic>>,
}

impl Channel {
    /// Returns the traffic of this channel and its clones so far.
    pub fn traffic(&self) -> Traffic {
        *self.traffic.lock()
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = tonic::transport::channel::ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        telemetry::inject(request.headers_mut());
        // Send the token only over TLS. A plaintext server does not authenticate callers, and the token is a
        // secret.
        if let Some(token) = Credentials::ours().filter(|_| self.is_secure).and_then(Credentials::token) {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        self.channel.call(request)
    }
}

/// The parsed address of a component.
pub(crate) enum Target {
    Tcp { host: String, port: u16, is_secure: bool },
    Unix(String),
}

/// An address as the user gave it, with its parsed form.
struct Server {
    address: String,
    target: Target,
}

/// Returns a lazily connected channel to `http://HOST:PORT`, `https://HOST:PORT` or `unix:/PATH`. Given a
/// comma-separated list of coordinators, the channel connects to the leader.
///
/// With `https`, both sides present certificates; see [`Credentials`].
///
/// The channel sends keep-alive pings, because a request deadline alone does not detect a peer that vanished
/// without closing the connection.
pub fn connect(address: &str) -> Result<Channel, LinkError> {
    connect_for(address, Load::Light)
}

/// Like [`connect`], for the given amount of data.
pub fn connect_for(address: &str, load: Load) -> Result<Channel, LinkError> {
    let mut servers = vec![];
    let mut first = None;
    for one in each(address) {
        let (endpoint, target) = parse(one)?;
        first.get_or_insert(endpoint);
        servers.push(Server { address: one.to_string(), target });
    }
    let is_secure = servers.iter().all(|server| matches!(server.target, Target::Tcp { is_secure: true, .. }));
    let endpoint = first.unwrap_or_else(|| Endpoint::from_static("http://unix.socket"));
    let servers = Arc::new(servers);
    let timeout = CONNECT_TIMEOUT + if servers.len() > 1 { LEADER_CHECK_TIMEOUT } else { Duration::ZERO };
    Ok(lazy_channel(endpoint, is_secure, timeout, load, move || {
        let servers = servers.clone();
        Box::pin(async move {
            match &servers[..] {
                [only] => open_stream(&only.target).await,
                several => open_stream(find_leader(several).await?).await,
            }
        })
    }))
}

/// Returns a channel that calls `open` whenever it needs a new connection.
pub(crate) fn lazy_channel(
    endpoint: Endpoint,
    is_secure: bool,
    connect_timeout: Duration,
    load: Load,
    open: impl Fn() -> Pin<Box<dyn Future<Output = io::Result<Io>> + Send>> + Send + 'static,
) -> Channel {
    let endpoint = endpoint
        .connect_timeout(connect_timeout)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(load.ping_timeout())
        .keep_alive_while_idle(true);
    let traffic: Arc<Mutex<Traffic>> = Arc::default();
    let shared = traffic.clone();
    let channel = endpoint.connect_with_connector_lazy(service_fn(move |_: Uri| {
        let opening = open();
        let traffic = shared.clone();
        async move { opening.await.map(|io| TokioIo::new(Metered::new(io, traffic))) }
    }));
    Channel { channel, is_secure, traffic }
}

/// Like [`connect`], but if `tls_name` is given, the server's certificate must be valid for that name instead
/// of the host in `address`.
pub fn connect_as(address: &str, tls_name: Option<&str>) -> Result<Channel, LinkError> {
    let Some(name) = tls_name else { return connect(address) };
    let (endpoint, Target::Tcp { port, is_secure: true, .. }) = parse(address)? else {
        return connect(address);
    };
    let target = Target::Tcp { host: name.into(), port, is_secure: true };
    let server = Arc::new(Server { address: address.to_string(), target });
    Ok(lazy_channel(endpoint, true, CONNECT_TIMEOUT, Load::Light, move || {
        let server = server.clone();
        Box::pin(async move { secure(Io::tcp(dial_url(&server.address).await?), &server.target).await })
    }))
}

/// Splits a comma-separated list of addresses. A `unix:` address is never split, because its path may contain
/// commas.
pub fn each(addresses: &str) -> impl Iterator<Item = &str> {
    let is_path = addresses.starts_with("unix:");
    addresses.split(move |c| c == ',' && !is_path)
}

pub(crate) fn parse(address: &str) -> Result<(Endpoint, Target), LinkError> {
    if let Some(path) = address.strip_prefix("unix:") {
        return Ok((Endpoint::from_static("http://unix.socket"), Target::Unix(path.into())));
    }
    let bad = |what: String| LinkError::Address { address: address.into(), what };
    let endpoint = Endpoint::from_shared(address.to_string()).map_err(|error| bad(error.to_string()))?;
    let uri = endpoint.uri();
    let is_secure = uri.scheme_str() == Some("https");
    if is_secure && Credentials::ours().is_none() {
        return Err(bad("an https address requires credentials; pass their directory with --tls DIR".into()));
    }
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_string();
    let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
    Ok((endpoint, Target::Tcp { host, port, is_secure }))
}

/// Returns the address of the coordinator that is the leader.
async fn find_leader(servers: &[Server]) -> io::Result<&Target> {
    let mut checks = JoinSet::new();
    for (index, server) in servers.iter().enumerate() {
        let check = check_leadership(server.address.clone());
        checks.spawn(async move { (index, check.await) });
    }
    let mut refusal = None;
    let mut has_answered = vec![false; servers.len()];
    // Take the answers as they arrive, so that a lost coordinator does not delay every new connection.
    while has_answered.contains(&false)
        && let Some(Ok((index, answer))) = checks.join_next().await
    {
        has_answered[index] = true;
        match answer {
            Leadership::Yes => return Ok(&servers[index].target),
            Leadership::Refused => refusal = refusal.or(Some(&servers[index].target)),
            Leadership::No => {
                let check = check_leadership(servers[index].address.clone());
                checks.spawn(async move {
                    tokio::time::sleep(LEADER_RECHECK_DELAY).await;
                    (index, check.await)
                });
            }
        }
    }
    // No leader was found. If a coordinator refused this client, connect to that one, so that the caller's
    // request fails with the reason for the refusal.
    if let Some(target) = refusal {
        return Ok(target);
    }
    let all: Vec<&str> = servers.iter().map(|server| server.address.as_str()).collect();
    Err(io::Error::other(format!("none of the coordinators {} is the leader", all.join(", "))))
}

/// A coordinator's answer to whether it is the leader.
enum Leadership {
    Yes,
    No,
    /// The token or a certificate was rejected.
    Refused,
}

fn check_leadership(address: String) -> Pin<Box<dyn Future<Output = Leadership> + Send>> {
    Box::pin(async move {
        let Ok(channel) = connect(&address) else { return Leadership::No };
        let mut health = HealthClient::new(channel);
        let service = coordinator_server::SERVICE_NAME.into();
        let check = health.check(HealthCheckRequest { service });
        match tokio::time::timeout(LEADER_CHECK_TIMEOUT, check).await {
            Ok(Ok(reply)) if reply.get_ref().status() == ServingStatus::Serving => Leadership::Yes,
            // A coordinator that runs without standbys does not register this health service, and is always
            // the leader.
            Ok(Err(status)) if status.code() == Code::NotFound => Leadership::Yes,
            Ok(Err(status)) if is_denied(&status) || is_certificate_error(&status) => Leadership::Refused,
            _ => Leadership::No,
        }
    })
}

pub(crate) async fn open_stream(target: &Target) -> io::Result<Io> {
    match target {
        Target::Unix(path) => dial_socket(path).await.map(Io::Unix),
        Target::Tcp { host, port, .. } => secure(Io::tcp(dial(host, *port).await?), target).await,
    }
}

/// Performs the TLS handshake on a new connection, if the target requires one.
pub(crate) async fn secure(io: Io, target: &Target) -> io::Result<Io> {
    match (target, Credentials::ours()) {
        (Target::Tcp { host, port, is_secure: true }, Some(ours)) => {
            handshake::connect(ours, io, host, *port).await
        }
        _ => Ok(io),
    }
}

/// Opens a TCP connection to the host and port of `url`. It performs no TLS handshake, whatever the URL's scheme.
pub async fn dial_url(url: &str) -> io::Result<TcpStream> {
    let (_, Target::Tcp { host, port, .. }) = parse(url).map_err(io::Error::other)? else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the address is not a TCP address"));
    };
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, dial(&host, port)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a Unix socket. A refused connection is retried, because the server may be restarting.
async fn dial_socket(path: &str) -> io::Result<UnixStream> {
    let deadline = tokio::time::Instant::now() + CONNECT_TIMEOUT;
    let socket = crate::socket_path::SocketPath::new(path.as_ref())?;
    loop {
        match UnixStream::connect(socket.path()).await {
            Err(error)
                if error.kind() == io::ErrorKind::ConnectionRefused
                    && tokio::time::Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            done => return done,
        }
    }
}

/// Connects to the first reachable address of a host. The timeout is divided among the addresses, so that a
/// dead address cannot use it up.
async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses: Vec<_> = tokio::net::lookup_host((host, port)).await?.collect();
    let timeout = CONNECT_TIMEOUT / addresses.len().max(1) as u32;
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for address in addresses {
        match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                // Some sandboxes lack this option. The pings then find a broken link, only later.
                let _ = set_tcp_user_timeout(&stream, UNACKNOWLEDGED_MS);
                return Ok(stream);
            }
            Ok(Err(error)) => last = error,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last)
}

/// Returns whether the server responds to a health check within the given time. A busy server still responds.
pub async fn answers(channel: Channel, within: Duration) -> bool {
    let mut health = HealthClient::new(channel);
    let check = health.check(HealthCheckRequest { service: String::new() });
    // A refusal also shows that the server is alive.
    tokio::time::timeout(within, check)
        .await
        .is_ok_and(|done| done.map_or_else(|e| !is_transient(&e), |_| true))
}

/// Returns whether a failed call may be retried, because the connection broke or the server became
/// unavailable.
pub fn is_transient(status: &Status) -> bool {
    // tonic reports an HTTP/2 connection that was closed for overload in this way. A server's own answer has no source.
    let is_overload = status.code() == Code::ResourceExhausted && status.source().is_some();
    is_overload
        || matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal)
}

/// Returns whether a call failed because either side rejected the other's certificate. The status message
/// names the certificate and the reason. A retry may succeed, because each process reloads its certificate
/// files periodically.
pub fn is_certificate_error(status: &Status) -> bool {
    CertificateRejected::find(status).is_some()
}

/// Returns whether the server refused a call because of the caller's credentials, role or label scope.
pub fn is_denied(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_path_is_not_split_at_commas() {
        assert_eq!(each("http://a:1,http://b:1").collect::<Vec<_>>(), ["http://a:1", "http://b:1"]);
        assert_eq!(each("unix:/data,old/heddle.sock").collect::<Vec<_>>(), ["unix:/data,old/heddle.sock"]);
    }
}
