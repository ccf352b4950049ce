//! Connections: one way to reach any part, by TCP or by a Unix socket.

use crate::io::Io;
use crate::tls::{CertificateRejected, Credentials};
use crate::{LinkError, telemetry};
use heddle_proto::v1::coordinator_server;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Endpoint, Uri};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tower::{Service, service_fn};

/// Largest gRPC message: a chunk or a batch of blocks, with room.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// How long a connection may take to be made.
const CONNECT: Duration = Duration::from_secs(2);

/// Each of several coordinators has so long to say whether it leads: all are asked at once.
const LEADS: Duration = Duration::from_millis(900);

/// A connection to a part, which is made anew when it breaks. Clones share it.
#[derive(Clone, Debug)]
pub struct Channel {
    channel: tonic::transport::Channel,
    is_secure: bool,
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
        // In clear nobody is asked who calls, and a token is for nobody to read.
        if let Some(token) = Credentials::ours().filter(|_| self.is_secure).and_then(Credentials::token) {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        self.channel.call(request)
    }
}

/// Where a part is.
enum Place {
    Tcp { host: String, port: u16, is_secure: bool },
    Unix(String),
}

/// A lazily connected channel to `http://HOST:PORT`, `https://HOST:PORT` or `unix:/PATH`; or to several
/// coordinators with commas between them, of which the one is reached that leads.
///
/// Behind `https` both sides show certificates: see [`Credentials`].
///
/// Keep-alive finds peers that have gone without a word, which a deadline alone does not.
pub fn connect(address: &str) -> Result<Channel, LinkError> {
    let mut places = vec![];
    let mut first = None;
    for one in each(address) {
        let (endpoint, place) = parse(one)?;
        first.get_or_insert(endpoint);
        places.push((one.to_string(), place));
    }
    let is_secure = places.iter().all(|(_, place)| matches!(place, Place::Tcp { is_secure: true, .. }));
    let endpoint = first.unwrap_or_else(|| Endpoint::from_static("http://unix.socket"));
    let endpoint = endpoint
        .connect_timeout(CONNECT)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(4))
        .keep_alive_while_idle(true);
    let places = Arc::new(places);
    let channel = endpoint.connect_with_connector_lazy(service_fn(move |_: Uri| {
        let places = places.clone();
        async move {
            match &places[..] {
                [(_, place)] => reach(place).await,
                several => reach(leading(several).await?).await,
            }
            .map(TokioIo::new)
        }
    }));
    Ok(Channel { channel, is_secure })
}

/// Each of several addresses. The path of a socket is one, whatever is in it.
pub fn each(addresses: &str) -> impl Iterator<Item = &str> {
    let is_path = addresses.starts_with("unix:");
    addresses.split(move |c| c == ',' && !is_path)
}

fn parse(address: &str) -> Result<(Endpoint, Place), LinkError> {
    if let Some(path) = address.strip_prefix("unix:") {
        return Ok((Endpoint::from_static("http://unix.socket"), Place::Unix(path.into())));
    }
    let bad = |what: String| LinkError::Address { address: address.into(), what };
    let endpoint = Endpoint::from_shared(address.to_string()).map_err(|error| bad(error.to_string()))?;
    let uri = endpoint.uri();
    let is_secure = uri.scheme_str() == Some("https");
    if is_secure && Credentials::ours().is_none() {
        return Err(bad("it wants certificates; name their directory by --tls DIR".into()));
    }
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_string();
    let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
    Ok((endpoint, Place::Tcp { host, port, is_secure }))
}

/// The coordinator that leads, of several.
async fn leading(places: &[(String, Place)]) -> io::Result<&Place> {
    let asked: Vec<_> = places.iter().map(|(address, _)| tokio::spawn(leads(address.clone()))).collect();
    let mut refusal = None;
    for (asked, (_, place)) in asked.into_iter().zip(places) {
        match asked.await {
            Ok(Leads::Yes) => return Ok(place),
            Ok(Leads::Refused) => refusal = refusal.or(Some(place)),
            _ => {}
        }
    }
    // Connecting to a coordinator that refuses this client gives the caller the reason.
    if let Some(place) = refusal {
        return Ok(place);
    }
    let all: Vec<&str> = places.iter().map(|(address, _)| address.as_str()).collect();
    Err(io::Error::other(format!("none of {} leads", all.join(", "))))
}

/// A coordinator's answer to whether it is the leader.
enum Leads {
    Yes,
    No,
    /// The token or a certificate was rejected.
    Refused,
}

fn leads(address: String) -> Pin<Box<dyn Future<Output = Leads> + Send>> {
    Box::pin(async move {
        let Ok(channel) = connect(&address) else { return Leads::No };
        let mut health = HealthClient::new(channel);
        let service = coordinator_server::SERVICE_NAME.into();
        let check = health.check(HealthCheckRequest { service });
        match tokio::time::timeout(LEADS, check).await {
            Ok(Ok(reply)) if reply.get_ref().status() == ServingStatus::Serving => Leads::Yes,
            // One that has no other beside it does not say.
            Ok(Err(status)) if status.code() == Code::NotFound => Leads::Yes,
            Ok(Err(status)) if is_denied(&status) || is_certificate_error(&status) => Leads::Refused,
            _ => Leads::No,
        }
    })
}

async fn reach(place: &Place) -> io::Result<Io> {
    let (host, port, is_secure) = match place {
        Place::Unix(path) => return dial_socket(path).await.map(Io::Unix),
        Place::Tcp { host, port, is_secure } => (host, *port, *is_secure),
    };
    let stream = dial(host, port).await?;
    let Some(ours) = Credentials::ours().filter(|_| is_secure) else { return Ok(Io::tcp(stream)) };
    let _ = stream.set_nodelay(true);
    ours.connect(stream, host, port).await
}

/// Connects to a Unix socket. One that refuses has lost its process, and another may be about to take its place.
async fn dial_socket(path: &str) -> io::Result<UnixStream> {
    let until = tokio::time::Instant::now() + CONNECT;
    loop {
        match UnixStream::connect(path).await {
            Err(error)
                if error.kind() == io::ErrorKind::ConnectionRefused
                    && tokio::time::Instant::now() < until =>
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            done => return done,
        }
    }
}

/// Connects to one of a host's addresses. Each has its share of the time: one that is dead keeps nobody from the
/// others.
async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses: Vec<_> = tokio::net::lookup_host((host, port)).await?.collect();
    let share = CONNECT / addresses.len().max(1) as u32;
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for address in addresses {
        match tokio::time::timeout(share, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = error,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last)
}

/// Whether somebody answers there within a time, however busy.
pub async fn answers(channel: Channel, within: Duration) -> bool {
    let mut health = HealthClient::new(channel);
    let check = health.check(HealthCheckRequest { service: String::new() });
    // A refusal is an answer, too.
    tokio::time::timeout(within, check)
        .await
        .is_ok_and(|done| done.map_or_else(|e| !is_transient(&e), |_| true))
}

/// An error and its causes in one line: tonic's own says only that the transport failed.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

/// Whether a call may be made again: the connection, or who answers there, went away.
pub fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal)
}

/// Returns whether a call failed because either side rejected the other's certificate. The status message names
/// the certificate and the reason. Such a failure is still transient, because certificates are reloaded.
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
    fn a_sockets_path_is_one_address() {
        assert_eq!(each("http://a:1,http://b:1").collect::<Vec<_>>(), ["http://a:1", "http://b:1"]);
        assert_eq!(each("unix:/data,old/heddle.sock").collect::<Vec<_>>(), ["unix:/data,old/heddle.sock"]);
    }
}
