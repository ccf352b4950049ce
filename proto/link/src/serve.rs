//! Serving: one port for a part's gRPC services, health, reflection, metrics and probes.

use crate::access::{Peer, check};
use crate::caller::Caller;
use crate::io::{Connection, Io};
use crate::tls::Credentials;
use crate::{audit, boxed, loopback, telemetry};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use std::io;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tower::Service;

/// Where a server listens.
pub enum Listener {
    /// TCP.
    Tcp(TcpListener),
    /// TCP on loopback, for this process's user and root alone. With credentials it is as `Tcp`.
    Own(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

/// Whether a part can serve, or why not.
pub type Ready = Result<(), String>;

/// HTTP/2's frames are read and written one at a time: with the usual 16 KiB that is a call
/// of the system for each, and up to a tenth of the throughput.
const FRAME_BYTES: u32 = 1 << 20;
/// Connections that may wait to be served.
const WAITING_MAX: usize = 64;
/// Without descriptors or memory nothing can be accepted: so long until it is tried again.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// How long a connection to a part that stands by lasts.
const STANDBY_CONNECTION: Duration = Duration::from_secs(1);
/// Who has not said who they are in this time is let go.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How often the health service checks this process's certificate.
const CERTIFICATE_CHECK: Duration = Duration::from_secs(1);

/// Serves `routes` for ever. By TCP it speaks TLS, once this process has credentials.
#[boxed]
pub async fn serve(listener: Listener, routes: Routes) -> Result<(), tonic::transport::Error> {
    serve_when_ready(listener, routes, "", watch::channel(Ok(())).1).await
}

/// The same for a part that is not always ready: health and `/readyz` say so of `service`. Of the process,
/// whose name is empty, health says that it answers.
#[boxed]
pub async fn serve_when_ready(
    listener: Listener,
    routes: Routes,
    service: &'static str,
    ready: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    serve_as(listener, routes, service, ready, false).await
}

/// The same for a part that stands by until it is ready, and has its routes from then on. Whoever calls before is
/// told why not, and has to connect anew: behind one address for several, that leads to another.
#[boxed]
pub async fn serve_standing_by(
    listener: Listener,
    routes: watch::Receiver<Option<Routes>>,
    service: &'static str,
    ready: watch::Receiver<Ready>,
) -> Result<(), tonic::transport::Error> {
    serve_as(listener, later(routes, ready.clone()), service, ready, true).await
}

async fn serve_as(
    listener: Listener,
    routes: Routes,
    service: &'static str,
    mut ready: watch::Receiver<Ready>,
    stands_by: bool,
) -> Result<(), tonic::transport::Error> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status("", ServingStatus::Serving).await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(heddle_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .expect("our own descriptors are whole");
    let is_ready = ready.clone();
    let readiness = move || async move {
        match with_certificate(&is_ready) {
            Ok(()) => (StatusCode::OK, "ready\n".to_string()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
        }
    };
    let router = routes
        .add_service(health_service)
        .add_service(reflection)
        .into_axum_router()
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", get(readiness))
        .route("/metrics", get(async || telemetry::text()))
        .layer(from_fn(admit));
    let server = tonic::transport::Server::builder()
        // Probes, Prometheus and browsers.
        .accept_http1(true)
        .initial_stream_window_size(8 << 20)
        .max_frame_size(Some(FRAME_BYTES))
        .initial_connection_window_size(16 << 20)
        .http2_keepalive_interval(Some(Duration::from_secs(5)));
    let mut leads = ready.clone();
    let serving = async move {
        let mut connections = accept(listener);
        if stands_by {
            let passing = server
                .clone()
                .max_connection_age(STANDBY_CONNECTION)
                .add_routes(Routes::from(router.clone()));
            tokio::select! {
                served = passing.serve_with_incoming(&mut connections) => return served,
                true = async { leads.wait_for(Result::is_ok).await.is_ok() } => {}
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
            let is_ready = with_certificate(&ready).is_ok();
            let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            health.set_service_status(service, status).await;
            tokio::select! {
                Ok(()) = ready.changed() => {}
                () = tokio::time::sleep(CERTIFICATE_CHECK) => {}
            }
        }
    };
    tokio::select! {
        served = serving => served,
        () = report => Ok(()),
    }
}

/// Returns a component's readiness. With an invalid certificate it is never ready, because its peers reject it.
fn with_certificate(ready: &watch::Receiver<Ready>) -> Ready {
    Credentials::ours().map_or(Ok(()), Credentials::check_certificate)?;
    ready.borrow().clone()
}

/// Decides by the path, before any handler runs, and joins what a call does to its caller's trace.
async fn admit(mut request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let path = uri.path();
    let peer = who(&request);
    let caller = peer.as_ref().map_or_else(|_| Caller::default(), Caller::new);
    let admitted = check_certificate(&request).and_then(|()| match &peer {
        Ok(peer) => check(peer, path),
        Err(why) => Err(Status::unauthenticated(why)),
    });
    let is_admitted = admitted.is_ok();
    let answer = match admitted {
        Ok(()) => {
            request.extensions_mut().insert(caller.clone());
            telemetry::traced(request, next).await
        }
        Err(status) if path.starts_with("/heddle.") || path.starts_with("/grpc.") => status.into_http(),
        Err(status) => (StatusCode::FORBIDDEN, format!("{}\n", status.message())).into_response(),
    };
    let peer = peer.unwrap_or(Peer::Nobody);
    if audit::wants(&peer, path, is_admitted) {
        audit::note(&peer, &caller, path, &answer);
    }
    answer
}

/// Refuses a call if the certificate of its connection is no longer valid. The status is transient, because the
/// connection is about to close and the caller may have a renewed certificate for the next one.
fn check_certificate(request: &Request) -> Result<(), Status> {
    let connection = request.extensions().get::<Connection>();
    let Some(certificate) = connection.and_then(|connection| connection.certificate.as_ref()) else {
        return Ok(());
    };
    certificate.check().map_err(|rejected| Status::unavailable(rejected.to_string()))
}

/// Who makes a request: a token counts for more than the connection's certificate. One that is good for nothing is
/// refused with the reason.
fn who(request: &Request) -> Result<Peer, String> {
    let peer = request.extensions().get::<Connection>().map_or(&Peer::Nobody, |connection| &connection.peer);
    let shown = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    match (shown.and_then(|shown| shown.strip_prefix("Bearer ")), Credentials::ours()) {
        (Some(token), Some(ours)) if *peer != Peer::Trusted => ours.whose(token.trim()),
        _ => Ok(peer.clone()),
    }
}

/// Routes that are there later: until then, whoever calls is told to come again, and why.
fn later(routes: watch::Receiver<Option<Routes>>, ready: watch::Receiver<Ready>) -> Routes {
    let answer = move |request: Request| {
        let (routes, ready) = (routes.borrow().clone(), ready.borrow().clone());
        async move {
            match routes {
                Some(mut routes) => routes.call(request).await.into_response(),
                None => Status::unavailable(ready.err().unwrap_or_default()).into_http(),
            }
        }
    };
    Routes::from(axum::Router::new().fallback(answer))
}

/// The connections to serve.
fn accept(listener: Listener) -> ReceiverStream<io::Result<Io>> {
    let (accepted, connections) = mpsc::channel(WAITING_MAX);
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
            let given = match (next, Credentials::ours(), &listener) {
                (Ok(Io::Tcp(stream)), Some(ours), _) => {
                    tokio::spawn(secure(stream, ours, accepted.clone()));
                    continue;
                }
                (Ok(Io::Tcp(stream)), None, Listener::Own(_)) => match loopback::own(stream) {
                    Some(stream) => Io::Tcp(stream),
                    None => continue,
                },
                (Ok(other), ..) => other,
                (Err(error), ..) => {
                    tracing::warn!(%error, "no connection can be accepted");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                }
            };
            if accepted.send(Ok(given)).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(connections)
}

/// Each handshake is a task of its own: one that takes long keeps nobody waiting.
async fn secure(stream: TcpStream, ours: &Credentials, accepted: mpsc::Sender<io::Result<Io>>) {
    match tokio::time::timeout(HANDSHAKE, ours.accept(stream)).await {
        Ok(Ok(io)) => drop(accepted.send(Ok(io)).await),
        Ok(Err(error)) => tracing::debug!(%error, "a connection was refused"),
        Err(_) => tracing::debug!("a connection did not come to the end of its handshake"),
    }
}
