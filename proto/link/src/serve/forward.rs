//! Lets a standby pass gRPC connections on to the leader.
//!
//! The standby copies raw bytes, so TLS and authorization stay between the client and the leader. It peeks at
//! the first bytes of a connection, and serves probes, metrics scrapes and browsers itself.
//!
//! ```text
//! standby -> leader   GREETING, then the leader's instance id (8 bytes, big-endian)
//! leader -> standby   ACCEPTED or NOT_READY, if the id is its own; otherwise it closes the connection
//! both directions     the client's connection
//! ```
//!
//! A connection that starts with the greeting is never forwarded again, so there are no loops. The id keeps a
//! connection from reaching another process that has taken over the leader's address.

use super::{HANDSHAKE_TIMEOUT, Ready, host_and_port};
use crate::instance::instance_id;
use crate::io::HTTP2_PREFACE;
use crate::tls::Credentials;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, copy_buf};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::server::Acceptor;

/// The start of a forwarded connection. Neither HTTP nor TLS starts with a zero byte.
const GREETING: &[u8; 16] = b"\0heddle forward1";
const ACCEPTED: u8 = 1;
/// The answer of a leader that does not serve requests yet, because it is still loading its work.
const NOT_READY: u8 = 2;
/// The maximum number of connections that a standby forwards at the same time.
const CONNECTIONS_MAX: usize = 1024;
/// The minimum time between two warnings about [`CONNECTIONS_MAX`].
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for the leader to accept a connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of bytes to peek at, which is the size of one TLS record.
const PEEK_BYTES_MAX: usize = 5 + (16 << 10);
/// The delay before peeking again. A socket with unread bytes cannot signal the arrival of more.
const PEEK_DELAY: Duration = Duration::from_millis(10);
/// The size of the buffer for each direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;

/// Where a standby forwards connections to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ForwardTarget {
    /// No other process is known to be the leader.
    #[default]
    Unknown,
    /// The leader runs a release that accepts no forwarded connections.
    Unsupported,
    /// The leader accepts forwarded connections.
    Leader {
        /// The leader's URL.
        url: String,
        /// The leader's [`instance_id`].
        instance: u64,
    },
}

/// Forwards connections while this process is a standby, and accepts forwarded ones while it is the leader.
#[derive(Clone)]
pub(super) struct Forwarder {
    /// Whether this process can serve requests itself.
    ready: watch::Receiver<Ready>,
    target: watch::Receiver<ForwardTarget>,
    /// Whether this process could take over from the leader.
    can_lead: watch::Receiver<Ready>,
    permits: Arc<Semaphore>,
    last_warning: Arc<Mutex<Option<Instant>>>,
}

impl Forwarder {
    pub(super) fn new(
        ready: watch::Receiver<Ready>,
        target: watch::Receiver<ForwardTarget>,
        can_lead: watch::Receiver<Ready>,
    ) -> Forwarder {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        Forwarder { ready, target, can_lead, permits, last_warning: Arc::default() }
    }

    /// Returns whether this process can take traffic, and a rolling update may stop another one.
    pub(super) async fn availability(&self) -> Ready {
        let target = self.target.borrow().clone();
        let can_lead = self.can_lead.borrow().clone();
        match target {
            ForwardTarget::Unknown => self.ready.borrow().clone(),
            // A rolling update must be able to continue, because it is about to replace that leader.
            ForwardTarget::Unsupported => can_lead,
            ForwardTarget::Leader { url, instance } => {
                can_lead?;
                if self.permits.available_permits() == 0 {
                    return Err(format!(
                        "this standby already forwards the maximum of {CONNECTIONS_MAX} connections"
                    ));
                }
                dial(&url, instance)
                    .await
                    .map(drop)
                    .map_err(|error| format!("this standby cannot forward to the leader at {url}: {error}"))
            }
        }
    }

    /// Returns the connection if this process must serve it. Otherwise forwards it until it ends.
    ///
    /// A connection that cannot be forwarded is returned too. The standby then tells the client to retry.
    pub(super) async fn route(mut self, mut client: TcpStream) -> Option<TcpStream> {
        let mut first = [0];
        let peeked = timeout(HANDSHAKE_TIMEOUT, client.peek(&mut first)).await;
        peeked.ok()?.ok().filter(|len| *len > 0)?;
        if first[0] == GREETING[0] {
            timeout(HANDSHAKE_TIMEOUT, accept_greeting(&mut client, &self.ready)).await.ok()?.ok()?;
            return Some(client);
        }
        let target = self.target.borrow().clone();
        let ForwardTarget::Leader { url, instance } = &target else { return Some(client) };
        if !timeout(HANDSHAKE_TIMEOUT, is_grpc(&client)).await.ok()?.ok()? {
            return Some(client);
        }
        let Ok(_permit) = self.permits.try_acquire() else {
            self.warn_of_limit();
            return Some(client);
        };
        let leader = match dial(url, *instance).await {
            Ok(leader) => leader,
            Err(error) => {
                tracing::debug!(%error, url, "cannot forward a connection to the leader");
                return Some(client);
            }
        };
        // A former leader may be frozen or cut off, and would then never close the connection.
        let leader_changed = async { drop(self.target.wait_for(|now| *now != target).await) };
        tokio::select! {
            () = splice(client, leader) => {}
            () = leader_changed => {}
        }
        None
    }

    fn warn_of_limit(&self) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(
                limit = CONNECTIONS_MAX,
                "this standby cannot forward more connections; clients must retry"
            );
        }
    }
}

/// Opens a forwarded connection to the process with the id `instance`.
async fn dial(url: &str, instance: u64) -> io::Result<TcpStream> {
    let address = host_and_port(url).ok_or_else(|| io::Error::other("the URL has no TCP address"))?;
    let greet = async {
        let mut leader = TcpStream::connect(address).await?;
        leader.set_nodelay(true)?;
        leader.write_all(&[&GREETING[..], &instance.to_be_bytes()].concat()).await?;
        match leader.read_u8().await {
            Ok(ACCEPTED) => Ok(leader),
            Ok(NOT_READY) => Err(io::Error::other("the leader is not ready yet")),
            _ => Err(io::Error::other("another process answers there; check the leader's --address")),
        }
    };
    timeout(DIAL_TIMEOUT, greet).await?
}

/// Reads the greeting of a forwarded connection, and accepts it if it is meant for this process and this process
/// is ready.
async fn accept_greeting(standby: &mut TcpStream, ready: &watch::Receiver<Ready>) -> io::Result<()> {
    let mut greeting = [0; GREETING.len()];
    standby.read_exact(&mut greeting).await?;
    if greeting != *GREETING || standby.read_u64().await? != instance_id() {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let is_ready = ready.borrow().is_ok();
    if !is_ready {
        standby.write_u8(NOT_READY).await?;
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    standby.write_u8(ACCEPTED).await
}

/// Copies bytes in both directions until the leader closes the connection or either side fails. The leader's
/// keep-alive pings detect a client that has vanished.
async fn splice(mut client: TcpStream, mut leader: TcpStream) {
    let (from_client, mut to_client) = client.split();
    let (from_leader, mut to_leader) = leader.split();
    let mut from_client = BufReader::with_capacity(BUFFER_BYTES, from_client);
    let mut from_leader = BufReader::with_capacity(BUFFER_BYTES, from_leader);
    let requests = async {
        // Even after an error, deliver what the leader has sent, which may be a TLS alert.
        let _ = copy_buf(&mut from_client, &mut to_leader).await;
        let _ = to_leader.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        () = requests => {}
        _ = copy_buf(&mut from_leader, &mut to_client) => {}
    }
}

/// Returns whether the client speaks gRPC, without consuming any of its bytes.
async fn is_grpc(client: &TcpStream) -> io::Result<bool> {
    let classify = if Credentials::ours().is_some() { offers_only_http2 } else { starts_with_preface };
    let mut bytes = vec![0; PEEK_BYTES_MAX];
    loop {
        let len = client.peek(&mut bytes).await?;
        match classify(&bytes[..len]) {
            Some(is_grpc) => return Ok(is_grpc),
            None if len == bytes.len() => return Ok(false),
            None => sleep(PEEK_DELAY).await,
        }
    }
}

/// Returns whether `bytes` start an HTTP/2 connection, or `None` if more bytes are needed.
fn starts_with_preface(bytes: &[u8]) -> Option<bool> {
    let is_complete = bytes.starts_with(HTTP2_PREFACE);
    (is_complete || !HTTP2_PREFACE.starts_with(bytes)).then_some(is_complete)
}

/// Returns whether `bytes` are a TLS ClientHello that offers HTTP/2 but not HTTP/1.1, or `None` if more bytes
/// are needed. Probes, Prometheus and browsers offer HTTP/1.1, or no protocol at all.
fn offers_only_http2(mut bytes: &[u8]) -> Option<bool> {
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() {
        let Ok(1..) = acceptor.read_tls(&mut bytes) else { return Some(false) };
        let Ok(accepted) = acceptor.accept() else { return Some(false) };
        if let Some(accepted) = accepted {
            let hello = accepted.client_hello();
            let offers = |protocol: &[u8]| hello.alpn().into_iter().flatten().any(|one| one == protocol);
            return Some(offers(b"h2") && !offers(b"http/1.1"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// Returns a channel that always has this value.
    fn constant<T>(value: T) -> watch::Receiver<T> {
        watch::channel(value).1
    }

    /// Starts a leader that answers greetings, and returns a standby that forwards to it.
    async fn standby_for(leader_ready: watch::Receiver<Ready>) -> Forwarder {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let leader = Forwarder::new(leader_ready, constant(ForwardTarget::Unknown), constant(Ok(())));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                drop(leader.clone().route(stream).await);
            }
        });
        let target = constant(ForwardTarget::Leader { url, instance: instance_id() });
        Forwarder::new(constant(Err("standing by".into())), target, constant(Ok(())))
    }

    #[tokio::test]
    async fn standby_is_unavailable_until_the_leader_is_ready() {
        let (ready, is_ready) = watch::channel(Err("loading".to_string()));
        let standby = standby_for(is_ready).await;
        let reason = standby.availability().await.unwrap_err();
        assert!(reason.ends_with("the leader is not ready yet"), "{reason}");
        ready.send(Ok(())).unwrap();
        assert_eq!(standby.availability().await, Ok(()));
    }

    #[tokio::test]
    async fn standby_is_unavailable_at_its_connection_limit() {
        let standby = standby_for(constant(Ok(()))).await;
        let permits = standby.permits.try_acquire_many(CONNECTIONS_MAX as u32).unwrap();
        let reason = standby.availability().await.unwrap_err();
        assert_eq!(reason, "this standby already forwards the maximum of 1024 connections");
        drop(permits);
        assert_eq!(standby.availability().await, Ok(()));
    }
}
