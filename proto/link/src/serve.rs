//! Serves a component's gRPC services, health checks, reflection, metrics and probes on one port.

mod address;
mod forward;

pub use crate::instance::instance_id;
pub use address::{host_and_port, reachable_url};
pub use forward::ForwardTarget;

use crate::access::{Peer, check};
use crate::caller::Caller;
use crate::instance::with_instance_id;
use crate::io::{Connection, Io};
use crate::tls::Credentials;
use crate::{audit, boxed, handshake, loopback, telemetry, web};
use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use forward::Forwarder;
use std::io;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_health::ServingStatus;
use tower::Service;

/// The socket that a server listens on.
pub enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A loopback TCP port that accepts only this process's user and root. If the process has TLS
    /// credentials, this behaves like `Tcp`.
    Own(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

/// A component's readiness. The error explains why the component cannot serve.
pub type Ready = Result<(), String>;

/// What a server does besides reporting its readiness.
#[derive(Clone)]
enum ServerKind {
    /// The server is available while this channel has no error.
    Single(watch::Receiver<Ready>),
    /// The server is one of several, of which only the leader serves requests.
    Standby(Forwarder),
}

/// The maximum size of an HTTP/2 frame. Each frame costs a system call, so with the default of 16 KiB the
/// throughput is up to 10% lower. On a slow link, a large frame delays the other requests and the pings.
const FRAME_BYTES: u32 = 256 << 10;
/// The number of requests that a client may abandon before the server has read them. HTTP/2 then closes the connection.
/// The default of 20 is reached whenever a busy server pauses.
const ABANDONED_MAX: usize = 4096;
/// The maximum number of accepted connections that wait to be served.
const BACKLOG_MAX: usize = 64;
/// The delay before retrying a failed `accept`, for example after running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time after which a standby coordinator closes a connection, so that the client reconnects and may
/// reach the leader.
const STANDBY_CONNECTION_AGE: Duration = Duration::from_secs(1);
/// The timeout for a client to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the health service checks this process's certificate.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Serves `routes` forever. TCP connections use TLS if this process has credentials.
#[boxed]
pub async fn serve(listener: Listener, routes: Routes) -> Result<(), tonic::transport::Error> {
    serve_when_ready(listener, routes, "", watch::channel(Ok(())).1).await
}

/// Like [`serve`], for a component that is not always ready. `/readyz`, `/availablez` and the gRPC health
/// check of `service` report the current value of `ready`. The health check of the empty service name, which
/// stands for the whole process, always reports `SERVING`.
#[boxed]
pub async fn serve_when_ready(
    listener: Listener,
    routes: Routes,
    service: &'static str,
    ready: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    serve_when_available(listener, routes, service, ready.clone(), ready).await
}

/// Like [`serve_when_ready`], but `/availablez` reports the current value of `available`.
#[boxed]
pub async fn serve_when_available(
    listener: Listener,
    routes: Routes,
    service: &'static str,
    ready: watch::Receiver<Ready>,
    available: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    serve_as(listener, routes, service, ready, ServerKind::Single(available)).await
}

/// Like [`serve_when_ready`], for a standby that gets its routes when it becomes ready. Until then, calls
/// fail with the error in `ready`, and connections are closed after a second. A client behind a load balancer
/// then reconnects and can reach the leader.
#[boxed]
pub async fn serve_standing_by(
    listener: Listener,
    routes: watch::Receiver<Option<Routes>>,
    service: &'static str,
    ready: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    let target = watch::channel(ForwardTarget::Unknown).1;
    let can_lead = watch::channel(Ok(())).1;
    serve_forwarding(listener, routes, service, ready, target, can_lead).await
}

/// Like [`serve_standing_by`], but passes gRPC connections on to the leader that `target` names, and closes
/// them when `target` changes. `/availablez` also succeeds while this process can forward to that leader and
/// `can_lead` has no error.
#[boxed]
pub async fn serve_forwarding(
    listener: Listener,
    routes: watch::Receiver<Option<Routes>>,
    service: &'static str,
    ready: watch::Receiver<Ready>,
    target: watch::Receiver<ForwardTarget>,
    can_lead: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    let kind = ServerKind::Standby(Forwarder::new(ready.clone(), target, can_lead));
    serve_as(listener, deferred_routes(routes, ready.clone()), service, ready, kind).await
}

async fn serve_as(
    listener: Listener,
    routes: Routes,
    service: &'static str,
    mut ready: watch::Receiver<Ready>,
    kind: ServerKind,
) -> Result<(), tonic::transport::Error> {
    crate::tls::start_upkeep();
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status("", ServingStatus::Serving).await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(heddle_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .expect("the built-in descriptors are valid");
    let is_ready = ready.clone();
    let readiness = move || async move { probe_response(is_ready.borrow().clone(), "ready") };
    let forwarder = match &kind {
        ServerKind::Single(_) => None,
        ServerKind::Standby(forwarder) => Some(forwarder.clone()),
    };
    let availability = move || async move {
        let available = match kind {
            ServerKind::Single(available) => available.borrow().clone(),
            ServerKind::Standby(forwarder) => forwarder.availability().await,
        };
        probe_response(available, "available")
    };
    let router = routes
        .add_service(health_service)
        .add_service(reflection)
        .into_axum_router()
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", get(readiness))
        .route("/availablez", get(availability))
        .route("/metrics", get(metrics))
        .layer(from_fn(admit));
    let server = tonic::transport::Server::builder()
        // Probes, Prometheus and browsers use HTTP/1.
        .accept_http1(true)
        .initial_stream_window_size(8 << 20)
        .max_frame_size(Some(FRAME_BYTES))
        .initial_connection_window_size(16 << 20)
        .http2_max_pending_accept_reset_streams(Some(ABANDONED_MAX))
        .http2_keepalive_timeout(Some(crate::channel::Load::Heavy.ping_timeout()))
        .http2_keepalive_interval(Some(Duration::from_secs(5)));
    let mut activation = ready.clone();
    let serving = async move {
        let is_standby = forwarder.is_some();
        let mut connections = accept(listener, forwarder);
        if is_standby {
            let standby = server
                .clone()
                .max_connection_age(STANDBY_CONNECTION_AGE)
                .add_routes(Routes::from(router.clone()));
            tokio::select! {
                served = standby.serve_with_incoming(&mut connections) => return served,
                true = async { activation.wait_for(Result::is_ok).await.is_ok() } => {}
            }
        }
        server.clone().add_routes(Routes::from(router)).serve_with_incoming(connections).await
    };
    let report = async move {
        if service.is_empty() {
            return std::future::pending().await;
        }
        loop {
            ready.mark_unchanged();
            let is_ready = with_certificate(ready.borrow().clone()).is_ok();
            let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            health.set_service_status(service, status).await;
            tokio::select! {
                Ok(()) = ready.changed() => {}
                () = tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL) => {}
            }
        }
    };
    tokio::select! {
        served = serving => served,
        () = report => Ok(()),
    }
}

/// Returns the answer to a probe, whose body is either the word `success` or the reason for the failure.
fn probe_response(state: Ready, success: &str) -> (StatusCode, String) {
    match with_certificate(state) {
        Ok(()) => (StatusCode::OK, format!("{success}\n")),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

/// Returns `ready`, or an error if this process's certificate is invalid. A component with an
/// invalid certificate is not ready, because its peers reject it.
fn with_certificate(ready: Ready) -> Ready {
    Credentials::ours().map_or(Ok(()), Credentials::check_certificate)?;
    ready
}

/// Serves the metrics. A label-scoped caller does not get those that describe policies or all recordings.
async fn metrics(request: Request) -> String {
    const CLUSTER_WIDE: [&str; 6] = ["archive_", "audit_", "backup_", "policy_", "recordings_", "trash_"];
    let text = telemetry::text();
    if request.extensions().get::<Caller>().and_then(Caller::only).is_none() {
        return text;
    }
    let is_cluster_wide = |line: &str| {
        let name = line.split_once("heddle_").map_or("", |(_, rest)| rest);
        CLUSTER_WIDE.iter().any(|prefix| name.starts_with(prefix))
    };
    text.split_inclusive('\n').filter(|line| !is_cluster_wide(line)).collect()
}

/// Authorizes a request by its path before any handler runs, links it to the caller's trace, and audits it.
async fn admit(mut request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let path = uri.path();
    let is_api = path.starts_with(web::API);
    let is_page_read = is_api && request.method() == Method::GET;
    let mut peer = identify(request.extensions().get(), request.headers()).await;
    let sender = peer.clone().ok().filter(|_| is_api && web::acts_for_another(request.headers()));
    if let Some(sender) = &sender {
        peer = web::resolve_user(sender, request.headers());
    }
    let caller = peer.as_ref().map_or_else(|_| Caller::default(), Caller::new);
    let checked = check_certificate(&request).and_then(|()| web::refuse_grpc_from_pages(&request));
    let admitted = checked.and_then(|()| match &peer {
        Ok(peer) => check(peer, path),
        Err(reason) => Err(Status::unauthenticated(reason)),
    });
    let is_admitted = admitted.is_ok();
    let answer = match admitted {
        Ok(()) => {
            if let Ok(peer) = &peer {
                request.extensions_mut().insert(peer.clone());
            }
            request.extensions_mut().insert(caller.clone());
            telemetry::traced(request, next).await
        }
        Err(status) if path.starts_with("/heddle.") || path.starts_with("/grpc.") => status.into_http(),
        Err(status) if is_api && status.code() == Code::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, format!("{}\n", status.message())).into_response()
        }
        Err(status) => (StatusCode::FORBIDDEN, format!("{}\n", status.message())).into_response(),
    };
    let peer = peer.unwrap_or(Peer::Nobody);
    let is_refresh = || is_page_read && answer.status().is_success() && audit::is_repeated(&caller, &uri);
    let is_logged = sender.iter().chain([&peer]).any(|peer| audit::should_log(peer, path, is_admitted));
    if is_logged && !is_refresh() {
        audit::log_call(&peer, sender.as_ref(), &caller, path, &answer);
    }
    with_instance_id(answer)
}

/// Refuses a call if the client's certificate is no longer valid. The status lets the client retry, because
/// this connection is about to close and the client may have a renewed certificate when it reconnects.
fn check_certificate(request: &Request) -> Result<(), Status> {
    let connection = request.extensions().get::<Connection>();
    let Some(certificate) = connection.and_then(|connection| connection.certificate.as_ref()) else {
        return Ok(());
    };
    certificate.check().map_err(|rejected| Status::unavailable(rejected.to_string()))
}

/// Identifies the caller. A bearer token takes precedence over the connection's certificate. If the token is
/// invalid, the error gives the reason.
async fn identify(connection: Option<&Connection>, headers: &axum::http::HeaderMap) -> Result<Peer, String> {
    let peer = connection.map_or(&Peer::Nobody, |connection| &connection.peer);
    let header = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    match (header.and_then(crate::tokens::bearer), Credentials::ours()) {
        (Some(token), Some(credentials)) if *peer != Peer::Trusted => credentials.authenticate(token).await,
        _ => Ok(peer.clone()),
    }
}

/// Forwards requests to `routes` once they exist. Until then, requests fail with `UNAVAILABLE` and the reason
/// from `ready`.
fn deferred_routes(routes: watch::Receiver<Option<Routes>>, ready: watch::Receiver<Ready>) -> Routes {
    let answer = move |request: Request| {
        let routes = routes.borrow().clone();
        let ready = ready.borrow().clone();
        async move {
            match routes {
                Some(mut routes) => routes.call(request).await.into_response(),
                None => Status::unavailable(ready.err().unwrap_or_default()).into_http(),
            }
        }
    };
    Routes::from(axum::Router::new().fallback(answer))
}

/// Accepts connections in a background task and returns them as a stream.
fn accept(listener: Listener, forwarder: Option<Forwarder>) -> ReceiverStream<io::Result<Io>> {
    let (accepted, connections) = mpsc::channel(BACKLOG_MAX);
    tokio::spawn(async move {
        loop {
            let next = async {
                match &listener {
                    Listener::Tcp(listener) | Listener::Own(listener) => {
                        listener.accept().await.map(|(stream, _)| Io::tcp(stream))
                    }
                    Listener::Unix(listener) => listener.accept().await.map(|(stream, _)| Io::Unix(stream)),
                }
            };
            let next = tokio::select! {
                next = next => next,
                () = accepted.closed() => return,
            };
            let connection = match (next, Credentials::ours(), &listener) {
                (Ok(Io::Tcp(stream)), None, Listener::Own(_)) => match loopback::admit_same_user(stream) {
                    Some(stream) => Io::Tcp(stream),
                    None => continue,
                },
                (Ok(other), ..) => other,
                (Err(error), ..) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if let Io::Tcp(stream) = connection {
                tokio::spawn(establish(stream, forwarder.clone(), accepted.clone()));
            } else if accepted.send(Ok(connection)).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(connections)
}

/// Forwards a TCP connection, or hands it to the server after any TLS handshake. This runs in a task for each
/// connection, so that a slow client cannot delay others.
async fn establish(stream: TcpStream, forwarder: Option<Forwarder>, accepted: mpsc::Sender<io::Result<Io>>) {
    let stream = match forwarder {
        Some(forwarder) => forwarder.route(stream).await,
        None => Some(stream),
    };
    let Some(stream) = stream else { return };
    let Some(credentials) = Credentials::ours() else {
        return drop(accepted.send(Ok(Io::Tcp(stream))).await);
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake::accept(credentials, stream)).await {
        Ok(Ok(io)) => drop(accepted.send(Ok(io)).await),
        Ok(Err(error)) => tracing::debug!(%error, "the TLS handshake with a client failed"),
        Err(_) => tracing::debug!("the TLS handshake with a client timed out"),
    }
}
