//! The rules for requests from browsers, and for the proxies that pass them on to the leading coordinator.

pub use crate::access::API;

use crate::access::{LabelScope, Peer, check};
use crate::io::Io;
use crate::{boxed, loopback};
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderMap, HeaderValue, Request, Version};
use serde::{Deserialize, Serialize};
use std::io;
use tokio::net::TcpListener;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::service::Routes;

/// The header of the coordinator's `Info` response that has the URL at which users open the web UI, if one is set.
pub const PUBLIC_URL_KEY: &str = "heddle-public-url";
/// The header in which a standby coordinator names the user whose request it passes on.
const ACTING_FOR: &str = "heddle-acting-for";
/// A method that only the cluster's components may call.
const COMPONENT_METHOD: &str = "/heddle.v1.Coordinator/Lease";

/// The value of [`ACTING_FOR`].
#[derive(Serialize, Deserialize)]
struct User {
    name: String,
    roles: Vec<String>,
    only: LabelScope,
}

/// Adds a header that makes the server authorize a request as if `peer` had sent it. Only a component may send it.
pub fn act_for(peer: &Peer, headers: &mut HeaderMap) -> Result<(), Status> {
    let user = match peer.clone() {
        Peer::Known { name, roles, only } => {
            User { name, roles: roles.iter().map(ToString::to_string).collect(), only }
        }
        // The cluster does not use TLS, so the server trusts this process as much as the peer.
        Peer::Trusted => return Ok(()),
        Peer::Nobody => return Err(Status::unauthenticated("this request needs a certificate or a token")),
    };
    let json = serde_json::to_vec(&user).expect("a user has only string keys");
    let value = HeaderValue::from_bytes(&json)
        .map_err(|_| Status::invalid_argument("the user's name or label scope has a control character"))?;
    headers.insert(ACTING_FOR, value);
    Ok(())
}

pub(crate) fn acts_for_another(headers: &HeaderMap) -> bool {
    headers.contains_key(ACTING_FOR)
}

/// Returns the user for whom `sender` acts.
pub(crate) fn resolve_user(sender: &Peer, headers: &HeaderMap) -> Result<Peer, String> {
    let json = headers.get(ACTING_FOR).map_or(&[][..], HeaderValue::as_bytes);
    check(sender, COMPONENT_METHOD).map_err(|_| format!("only a coordinator may send {ACTING_FOR}"))?;
    let User { name, roles, only } =
        serde_json::from_slice(json).map_err(|error| format!("invalid {ACTING_FOR}: {error}"))?;
    // Skipping an unknown role could leave no role, which grants full access.
    let roles = roles.iter().map(|role| role.parse()).collect::<Result<_, _>>()?;
    Ok(Peer::Known { name, roles, only })
}

/// Fails if a web page has made a browser send a gRPC call. A browser attaches its user's certificate and network
/// position to the requests of any site.
///
/// A gRPC-Web proxy passes `Origin` on, so a proper call over HTTP/2 is allowed. A browser makes one only over TLS, and
/// only after a CORS preflight request, which Heddle never grants.
pub(crate) fn refuse_grpc_from_pages<B>(request: &Request<B>) -> Result<(), Status> {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_proper = request.version() == Version::HTTP_2 && content_type.starts_with(b"application/grpc");
    if request.uri().path().starts_with("/heddle.") && request.headers().contains_key(ORIGIN) && !is_proper {
        return Err(Status::permission_denied("a web page may not call gRPC methods"));
    }
    Ok(())
}

/// Serves `router` without TLS, and only to this process's user and root. `listener` must be on the loopback interface.
#[boxed]
pub async fn serve_to_own_user(
    listener: TcpListener,
    router: axum::Router,
) -> Result<(), tonic::transport::Error> {
    let connections = TcpListenerStream::new(listener)
        .filter_map(|stream| Some(Ok::<_, io::Error>(Io::tcp(loopback::admit_same_user(stream.ok()?)?))));
    let mut server = tonic::transport::Server::builder().accept_http1(true);
    server.add_routes(Routes::from(router)).serve_with_incoming(connections).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Role;

    fn user(name: &str, role: Role, only: &[(&str, &str)]) -> Peer {
        let only = only.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        Peer::Known { name: name.into(), roles: [role].into(), only }
    }

    #[test]
    fn only_a_component_acts_for_a_user() {
        let ann = user("Ann \"é\"\n", Role::Reader, &[("team", "a")]);
        let mut headers = HeaderMap::new();
        act_for(&ann, &mut headers).unwrap();
        assert_eq!(resolve_user(&user("standby", Role::Part, &[]), &headers), Ok(ann));
        for sender in [user("bob", Role::Admin, &[]), user("c", Role::Part, &[("team", "b")]), Peer::Nobody] {
            assert!(resolve_user(&sender, &headers).is_err());
        }
        headers.insert(ACTING_FOR, r#"{"name":"x","roles":["newer"],"only":{}}"#.parse().unwrap());
        assert!(resolve_user(&user("standby", Role::Part, &[]), &headers).is_err());
    }
}
