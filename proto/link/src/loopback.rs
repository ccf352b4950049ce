//! Restricts a loopback TCP port to one user. Every local user can connect to such a port, so the server asks
//! the kernel which user owns the other end of each connection.

use crate::io::Io;
use axum::http::{StatusCode, Version};
use axum::response::IntoResponse;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};
use rustix::process::geteuid;
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpStream;
use tonic::service::Routes;
use tonic::{Status, transport::Server};

const ROOT: u32 = 0;

/// Returns the stream if this process's user or root opened it. Other users get an error that explains the
/// refusal.
pub(crate) fn admit_same_user(stream: TcpStream) -> Option<TcpStream> {
    let ends = stream.peer_addr().and_then(|from| Ok((from, stream.local_addr()?)));
    match ends.and_then(|(from, to)| owner(from, to)) {
        Ok(user) if user == ROOT || user == geteuid().as_raw() => return Some(stream),
        Ok(user) => drop(tokio::spawn(refuse(stream, user))),
        // The connection is already closed, or the kernel cannot identify its owner.
        Err(error) => tracing::debug!(%error, "dropping a connection from an unknown user"),
    }
    None
}

/// Refuses every request on `stream`, in the form that a gRPC client or a browser expects.
async fn refuse(stream: TcpStream, user: u32) {
    let message = format!(
        "this cluster belongs to user {}, and you are user {user}; ask its owner to start it with \
         `heddle up --mtls` and to give you a certificate",
        geteuid().as_raw()
    );
    let refusal = async move |version: Version| match version {
        Version::HTTP_2 => Status::permission_denied(message).into_http(),
        _ => (StatusCode::FORBIDDEN, message + "\n").into_response(),
    };
    let incoming = tokio_stream::once(Ok::<_, io::Error>(Io::tcp(stream)));
    let routes = Routes::from(axum::Router::new().fallback(refusal));
    let _ = Server::builder().accept_http1(true).add_routes(routes).serve_with_incoming(incoming).await;
}

/// Returns the id of the user who owns the socket that is bound to `from` and connected to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
    match owner_from_netlink(from, to) {
        Ok(Some(user)) => Ok(user),
        // Without `sock_diag`, fall back to the tables in `/proc`, which take milliseconds to read.
        _ => owner_from_proc(from, to),
    }
}

/// The netlink message type of both the request and the response.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// Builds a request for one connection: a netlink header followed by `struct inet_diag_req_v2`.
fn diag_request(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    const REQUEST: u16 = 1;
    const TCP: u8 = 6;
    const ANY_COOKIE: [u8; 8] = [0xff; 8];
    let family = if from.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let address = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let mut body = vec![family.as_raw() as u8, TCP, 0, 0];
    body.extend(u32::MAX.to_ne_bytes());
    body.extend(from.port().to_be_bytes());
    body.extend(to.port().to_be_bytes());
    body.extend(address(from.ip()));
    body.extend(address(to.ip()));
    body.extend(0u32.to_ne_bytes());
    body.extend(ANY_COOKIE);
    let mut message = ((body.len() + 16) as u32).to_ne_bytes().to_vec();
    message.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    message.extend(REQUEST.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// Looks up the owner of a socket through netlink's `sock_diag`.
fn owner_from_netlink(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    /// The offset of the uid, which follows the netlink header, four bytes, the socket id and three 32-bit
    /// fields. The inode follows the uid.
    const UID_OFFSET: usize = 16 + 4 + 48 + 12;
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG))?;
    sendto(&socket, &diag_request(from, to), SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut response = [0; 512];
    let (bytes, _) = recv(&socket, &mut response[..], RecvFlags::empty())?;
    let is_row = response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    let word = |at: usize| response[..bytes].get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    Ok(word(UID_OFFSET).zip(word(UID_OFFSET + 4)).filter(|_| is_row).and_then(owner_if_open))
}

/// Returns the user who owns a socket, or `None` if the socket is closed. For a closed socket, the kernel
/// reports inode 0 and names root as the owner.
fn owner_if_open((user, inode): (u32, u32)) -> Option<u32> {
    (inode != 0).then_some(user)
}

/// Looks up the owner of a socket in `/proc/net/tcp` and `/proc/net/tcp6`. The latter also lists the IPv4
/// connections of dual-stack sockets.
fn owner_from_proc(from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
    let as_ipv6 = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()),
        IpAddr::V6(_) => address,
    };
    for (table, from, to) in [("/proc/net/tcp", from, to), ("/proc/net/tcp6", as_ipv6(from), as_ipv6(to))] {
        let ends = [proc_address(from), proc_address(to)];
        for row in std::fs::read_to_string(table)?.lines() {
            let mut fields = row.split_whitespace().skip(1);
            if [fields.next(), fields.next()] == [Some(&*ends[0]), Some(&*ends[1])]
                && let Some(user) = fields.nth(4).and_then(|user| user.parse().ok())
                && let Some(inode) = fields.nth(1).and_then(|inode| inode.parse::<u64>().ok())
                && let Some(user) = owner_if_open((user, u32::from(inode != 0)))
            {
                return Ok(user);
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "the connection is not listed in /proc/net/tcp or tcp6"))
}

/// Formats an address like `/proc/net/tcp` does, as 32-bit words in native byte order.
fn proc_address(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words = octets.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word));
    let ip: String = words.map(|word| format!("{word:08X}")).collect();
    format!("{ip}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests both lookup methods, with an IPv4 client and with a dual-stack client.
    #[test]
    fn finds_the_owner_of_a_connection() {
        let me = geteuid().as_raw();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let mapped = SocketAddr::new("::ffff:127.0.0.1".parse().unwrap(), to.port());
        for address in [to, mapped] {
            let client = std::net::TcpStream::connect(address).unwrap();
            let (_server, from) = listener.accept().unwrap();
            assert_eq!(owner_from_netlink(from, to).unwrap(), Some(me), "{address}");
            assert_eq!(owner_from_proc(from, to).unwrap(), me, "{address}");
            drop(client);
        }
        // The owner of a closed socket is unknown.
        let client = std::net::TcpStream::connect(to).unwrap();
        let (_server, from) = listener.accept().unwrap();
        drop(client);
        assert!(owner(from, to).is_err());
        let unconnected: SocketAddr = "127.0.0.1:1".parse().unwrap();
        assert!(owner(unconnected, to).is_err());
    }
}
