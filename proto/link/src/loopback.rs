//! Loopback for one user: a TCP port there is open to all of a machine's users, and the kernel
//! knows whose the other end of a connection is.

use crate::io::Io;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};
use rustix::process::geteuid;
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpStream;
use tonic::service::{InterceptorLayer, Routes};
use tonic::{Request, Status, transport::Server};

const ROOT: u32 = 0;

/// A connection, if this process's user or root has opened it; others get an answer that says why not.
pub(crate) fn own(stream: TcpStream) -> Option<TcpStream> {
    let ends = stream.peer_addr().and_then(|from| Ok((from, stream.local_addr()?)));
    match ends.and_then(|(from, to)| owner(from, to)) {
        Ok(user) if user == ROOT || user == geteuid().as_raw() => return Some(stream),
        Ok(user) => drop(tokio::spawn(refuse(stream, user))),
        // It is closed already, or nobody can say whose it is.
        Err(error) => tracing::debug!(%error, "a connection of an unknown user is dropped"),
    }
    None
}

/// Answers whatever is asked over `stream` with a refusal.
async fn refuse(stream: TcpStream, user: u32) {
    let refusal = move |_: Request<()>| -> Result<Request<()>, Status> {
        Err(Status::permission_denied(format!(
            "this cluster is user {}'s, and you are user {user}: `heddle up --mtls` lets in whom its owner \
             gives a certificate",
            geteuid().as_raw()
        )))
    };
    let incoming = tokio_stream::once(Ok::<_, io::Error>(Io::tcp(stream)));
    let server = Server::builder().layer(InterceptorLayer::new(refusal)).add_routes(Routes::default());
    let _ = server.serve_with_incoming(incoming).await;
}

/// The user who has the socket that is bound to `from` and connected to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
    match ask(from, to) {
        Ok(Some(user)) => Ok(user),
        // A kernel without this question has the tables, which take milliseconds to read.
        _ => in_tables(from, to),
    }
}

/// The kind of the question and of its answer.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// `struct inet_diag_req_v2` behind a netlink header, about one connection.
fn question(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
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

/// Asks the kernel for one socket's row.
fn ask(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    /// Behind the netlink header, four bytes, the socket's id, and three words; then its inode.
    const UID_AT: usize = 16 + 4 + 48 + 12;
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG))?;
    sendto(&socket, &question(from, to), SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut answer = [0; 512];
    let (bytes, _) = recv(&socket, &mut answer[..], RecvFlags::empty())?;
    let is_row = answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    let word = |at: usize| answer[..bytes].get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    Ok(word(UID_AT).zip(word(UID_AT + 4)).filter(|_| is_row).and_then(owner_of))
}

/// A socket that was closed already has no inode, and is shown as root's.
fn owner_of((user, inode): (u32, u32)) -> Option<u32> {
    (inode != 0).then_some(user)
}

/// The same from `/proc/net/tcp` and `tcp6`, where an IPv4 connection stands if its socket can do both.
fn in_tables(from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
    let as_ipv6 = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()),
        IpAddr::V6(_) => address,
    };
    for (table, from, to) in [("/proc/net/tcp", from, to), ("/proc/net/tcp6", as_ipv6(from), as_ipv6(to))] {
        let ends = [shown(from), shown(to)];
        for row in std::fs::read_to_string(table)?.lines() {
            let mut fields = row.split_whitespace().skip(1);
            if [fields.next(), fields.next()] == [Some(&*ends[0]), Some(&*ends[1])]
                && let Some(user) = fields.nth(4).and_then(|user| user.parse().ok())
                && let Some(inode) = fields.nth(1).and_then(|inode| inode.parse::<u64>().ok())
                && let Some(user) = owner_of((user, u32::from(inode != 0)))
            {
                return Ok(user);
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "no socket table has it"))
}

/// An address as the tables have it: words in the machine's order.
fn shown(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words = octets.chunks_exact(4).map(|word| u32::from_ne_bytes([word[0], word[1], word[2], word[3]]));
    let ip: String = words.map(|word| format!("{word:08X}")).collect();
    format!("{ip}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both ways to ask, of an IPv4 client and of one whose socket is IPv6's.
    #[test]
    fn the_kernel_says_whose_a_connection_is() {
        let me = geteuid().as_raw();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let mapped = SocketAddr::new("::ffff:127.0.0.1".parse().unwrap(), to.port());
        for address in [to, mapped] {
            let client = std::net::TcpStream::connect(address).unwrap();
            let (_server, from) = listener.accept().unwrap();
            assert_eq!(ask(from, to).unwrap(), Some(me), "{address}");
            assert_eq!(in_tables(from, to).unwrap(), me, "{address}");
            drop(client);
        }
        // One that has closed its end may have been anybody's.
        let client = std::net::TcpStream::connect(to).unwrap();
        let (_server, from) = listener.accept().unwrap();
        drop(client);
        assert!(owner(from, to).is_err());
        let nobody: SocketAddr = "127.0.0.1:1".parse().unwrap();
        assert!(owner(nobody, to).is_err());
    }
}
