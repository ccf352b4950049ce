//! One stream type for TCP, Unix socket, tunnel and TLS connections, so that the server and client code is compiled
//! only once.

use crate::access::Peer;
use crate::tls::{PeerCertificate, PeerMonitor};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

/// The first bytes that an HTTP/2 client sends.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The byte stream of a connection.
pub(crate) enum Io {
    Tcp(TcpStream),
    Unix(UnixStream),
    /// A connection through the coordinator.
    Tunnel {
        stream: DuplexStream,
        /// The task that carries the bytes. Dropping it closes the tunnel.
        _copying: JoinSet<()>,
    },
    Tls {
        stream: Box<TlsStream<Io>>,
        /// The number of written bytes still to discard, because the TLS handshake code has already sent the
        /// HTTP/2 preface.
        preface_left: usize,
        /// Fails reads once the peer's certificate is no longer valid, which closes the connection.
        monitor: Option<PeerMonitor>,
    },
}

/// The peer's identity on the connection that a request arrived on.
#[derive(Clone)]
pub(crate) struct Connection {
    pub peer: Peer,
    pub certificate: Option<Arc<PeerCertificate>>,
}

impl From<TcpStream> for Io {
    fn from(stream: TcpStream) -> Io {
        Io::tcp(stream)
    }
}

impl Io {
    /// Wraps a TCP stream and disables Nagle's algorithm, so that replies do not wait 40 ms for a delayed
    /// ACK.
    pub(crate) fn tcp(stream: TcpStream) -> Io {
        let _ = stream.set_nodelay(true);
        Io::Tcp(stream)
    }

    /// Skips the part of a `len`-byte write that repeats the HTTP/2 preface, which the TLS handshake code has
    /// already sent. Returns the number of bytes skipped, or `None` if no part of the preface is left to
    /// skip.
    fn skip_preface(&mut self, len: usize) -> Option<usize> {
        let Io::Tls { preface_left: left @ 1.., .. } = self else { return None };
        let skipped = len.min(*left);
        *left -= skipped;
        Some(skipped)
    }
}

/// Forwards a call to the stream inside any variant of `Io`.
macro_rules! delegate {
    ($io:expr, $stream:ident => $call:expr) => {
        match $io.get_mut() {
            Io::Tcp(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Io::Unix(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Io::Tunnel { stream, .. } => {
                let $stream = Pin::new(stream);
                $call
            }
            Io::Tls { stream, .. } => {
                let $stream = Pin::new(&mut **stream);
                $call
            }
        }
    };
}

impl AsyncRead for Io {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Io::Tls { monitor: Some(monitor), .. } = &mut *self {
            monitor.check_if_due(cx)?;
        }
        delegate!(self, stream => stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for Io {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(skipped) = self.skip_preface(buf.len()) {
            return Poll::Ready(Ok(skipped));
        }
        delegate!(self, stream => stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(skipped) = self.skip_preface(bufs.iter().map(|buf| buf.len()).sum()) {
            return Poll::Ready(Ok(skipped));
        }
        delegate!(self, stream => stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Io::Tcp(stream) => stream.is_write_vectored(),
            Io::Unix(stream) => stream.is_write_vectored(),
            Io::Tunnel { stream, .. } => stream.is_write_vectored(),
            Io::Tls { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, stream => stream.poll_shutdown(cx))
    }
}

impl Connected for Io {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        match self {
            // Without TLS, access is controlled by the socket's permissions or the port's reachability.
            Io::Tcp(_) | Io::Unix(_) => Connection { peer: Peer::Trusted, certificate: None },
            Io::Tunnel { .. } => Connection { peer: Peer::Nobody, certificate: None },
            Io::Tls { stream, monitor, .. } => Connection {
                peer: match stream.get_ref().1.peer_certificates() {
                    Some([first, ..]) => Peer::from_certificate(first),
                    _ => Peer::Nobody,
                },
                certificate: monitor.as_ref().map(|monitor| monitor.certificate.clone()),
            },
        }
    }
}
