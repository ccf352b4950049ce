//! Finds the URL at which other components reach a server that listens on all interfaces.

use crate::{boxed, channel, tls};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};
use tonic::transport::Uri;

/// How long to wait for the name of a peer to resolve. A container has no name until it has started.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the URL of a server that listens on `listen`.
///
/// If `listen` is an unspecified address such as 0.0.0.0, the URL has the local address of the route to one of
/// the URLs in `peers`. If there is no such route, the URL has the host's name.
#[boxed]
pub async fn reachable_url(listen: SocketAddr, peers: Vec<String>) -> String {
    let scheme = tls::scheme();
    let port = listen.port();
    if !listen.ip().is_unspecified() {
        return format!("{scheme}://{listen}");
    }
    let mut found = None;
    let search = async {
        while found.is_none() {
            find_local_address(listen.ip(), &peers, &mut found).await;
            if found.is_none() {
                sleep(RETRY_DELAY).await;
            }
        }
    };
    let _timed_out = timeout(RESOLVE_TIMEOUT, search).await;
    if let Some(ip) = found {
        return format!("{scheme}://{}", SocketAddr::new(ip, port));
    }
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "localhost".into());
    let url = format!("{scheme}://{}:{port}", name.trim());
    tracing::warn!(url, ?peers, "found no route to another component; advertising this host's name");
    url
}

/// Stores the local address of the route to a peer in `found`. Keeps searching after a loopback address,
/// because other hosts cannot reach that.
async fn find_local_address(unspecified: IpAddr, peers: &[String], found: &mut Option<IpAddr>) {
    let peers: Vec<_> = peers.iter().flat_map(|urls| channel::each(urls)).filter_map(host_and_port).collect();
    for peer in peers {
        let addresses: Vec<_> = lookup_host(peer).await.into_iter().flatten().collect();
        for address in addresses {
            let Some(ip) = route_source(unspecified, address).await else { continue };
            *found = Some(ip);
            if !ip.is_loopback() {
                return;
            }
        }
    }
}

/// Returns the source address of packets to `peer`. Connecting a UDP socket selects a route, but sends
/// nothing. It fails if a socket that is bound to `unspecified` does not support the peer's IP version.
async fn route_source(unspecified: IpAddr, peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((unspecified, 0)).await.ok()?;
    socket.connect(peer).await.ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Returns the host and port of an `http://` or `https://` URL.
pub fn host_and_port(url: &str) -> Option<(String, u16)> {
    let uri: Uri = url.parse().ok()?;
    let default_port = match uri.scheme_str()? {
        "http" => 80,
        "https" => 443,
        _ => return None,
    };
    let host = uri.host()?.trim_matches(['[', ']']);
    (!host.is_empty()).then(|| (host.into(), uri.port_u16().unwrap_or(default_port)))
}
