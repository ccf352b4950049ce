//! Passes a browser's requests on to the leading coordinator, from `heddle ui` or from a standby coordinator.

use crate::reply::{self, Reply};
use crate::{PublicUrl, files, guard};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::HOST;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Version};
use axum::response::Response;
use axum::routing::{any, get};
use heddle_link::access::Peer;
use heddle_link::channel::{self, Channel, is_certificate_error};
use heddle_link::serve::{ForwardTarget, Ready};
use heddle_link::tls::Credentials;
use heddle_link::web::act_for;
use parking_lot::Mutex;
use serde_json::json;
use std::sync::Arc;
use tokio::sync::watch;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

const API_ROUTES: &str = "/api/{*rest}";

/// Returns the routes of `heddle ui`, which reaches the coordinator through `channel` with the user's own credentials.
/// The page adds `cluster_option` to the commands that it shows.
pub fn local_proxy(channel: Channel, cluster_option: String) -> Router {
    let pass = any(async move |request: Request| -> Reply {
        Ok(forward(channel, &request.into_parts().0, HeaderMap::new()).await?)
    });
    let settings = get(async move || reply::json(json!({ "cluster_option": cluster_option })));
    let router = Router::new().route(files::PROXY_SETTINGS, settings);
    let router = ["/", "/ui/{*rest}", API_ROUTES]
        .into_iter()
        .fold(router, |router, path| router.route(path, pass.clone()));
    guard::protect(router, None)
}

/// Returns the routes of a standby. It asks the leader that `target` names on behalf of the user. gRPC calls fail with
/// the error in `ready`.
pub fn standby_routes(
    target: watch::Receiver<ForwardTarget>,
    ready: watch::Receiver<Ready>,
    public_url: Option<PublicUrl>,
) -> Routes {
    let standby = Arc::new(Standby { target, ready, leader: Mutex::default() });
    let unavailable = standby.clone();
    let api =
        any(async move |request: Request| -> Reply { Ok(standby.ask_leader(request.into_parts().0).await?) });
    let web = guard::protect(files::router().route(API_ROUTES, api), public_url);
    web.fallback(async move || -> Response { unavailable.refusal().into_http() }).into()
}

struct Standby {
    target: watch::Receiver<ForwardTarget>,
    ready: watch::Receiver<Ready>,
    /// The URL of the leader that has last answered, and the connection to it.
    leader: Mutex<Option<(String, Channel)>>,
}

impl Standby {
    fn refusal(&self) -> Status {
        Status::unavailable(self.ready.borrow().clone().err().unwrap_or_default())
    }

    async fn ask_leader(&self, request: Parts) -> Result<Response, Status> {
        let ForwardTarget::Leader { url, .. } = self.target.borrow().clone() else {
            return Err(self.refusal());
        };
        let mut headers = HeaderMap::new();
        act_for(request.extensions.get().unwrap_or(&Peer::Nobody), &mut headers)?;
        let known = self.leader.lock().clone().filter(|(known, _)| *known == url);
        if let Some((_, channel)) = known {
            return forward(channel, &request, headers).await.inspect_err(|_| *self.leader.lock() = None);
        }
        // The leader's certificate may lack its address, as in Kubernetes. Coordinators that share a load balancer
        // also share a name, so try those of this coordinator's certificate too.
        let names = Credentials::ours().map(Credentials::dns_names).unwrap_or_default();
        let mut names = names.iter().filter(|name| !name.starts_with('*'));
        let mut name = None;
        loop {
            let channel =
                channel::connect_as(&url, name).map_err(|error| Status::unavailable(error.to_string()))?;
            let result = forward(channel.clone(), &request, headers.clone()).await;
            name = names.next().map(String::as_str);
            if name.is_none() || !result.as_ref().is_err_and(is_certificate_error) {
                return result.inspect(|_| *self.leader.lock() = Some((url, channel)));
            }
        }
    }
}

/// Sends the method and the address of `request` with other `headers`. No request of the UI has a body.
async fn forward(channel: Channel, request: &Parts, headers: HeaderMap) -> Result<Response, Status> {
    let mut forwarded = axum::http::Request::new(tonic::body::Body::empty());
    *forwarded.method_mut() = request.method.clone();
    *forwarded.uri_mut() = request.uri.clone();
    *forwarded.version_mut() = Version::HTTP_2;
    *forwarded.headers_mut() = headers;
    // This process has already checked the host, and the leader may not know its own name.
    forwarded.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
    let response = channel.oneshot(forwarded).await.map_err(|error| {
        let mut status =
            Status::unavailable(format!("the coordinator does not answer: {}", channel::chain(&error)));
        status.set_source(Arc::new(error));
        status
    })?;
    let is_from_ui = response.headers().contains_key("content-security-policy");
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() == tonic::Code::Unavailable => Err(status),
        Some(_) => Err(Status::unimplemented(
            "the coordinator does not have this page; its release may have no web UI",
        )),
        None if response.status() == StatusCode::FORBIDDEN && !is_from_ui && request.uri.path() == "/" => {
            Err(Status::permission_denied(
                "the coordinator refuses its first page: either your credentials are not valid, or its release has no web UI",
            ))
        }
        None => {
            let (mut parts, body) = response.into_parts();
            parts.version = request.version;
            Ok(Response::from_parts(parts, Body::new(body)))
        }
    }
}
