//! Observes the bytes of a client's connection, so that a timeout can tell a slow server from a silent one.

use crate::io::Io;
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The speed of the slowest connection that is supported.
const SLOWEST_BYTES_PER_SECOND: f64 = 8192.0;
/// The longest time that sent bytes are assumed to wait in the buffers of sockets and proxies.
const BACKLOG_MAX: Duration = Duration::from_secs(120);

/// The traffic of a channel, over all of its connections.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Traffic {
    /// The number of bytes sent and received.
    pub bytes: u64,
    /// The time at which the other side last sent bytes, or made room for more.
    pub heard_at: Option<Instant>,
    /// The time by which the slowest connection would have delivered all sent bytes.
    drained_at: Option<Instant>,
}

impl Traffic {
    /// Returns how much longer the sent bytes may be on their way.
    pub fn backlog(&self) -> Duration {
        self.drained_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }
}

/// A connection that updates its channel's [`Traffic`].
pub(crate) struct Metered {
    io: Io,
    traffic: Arc<Mutex<Traffic>>,
    /// Whether the last write found the buffer full. Any other write succeeds even if the other side is gone.
    is_blocked: bool,
}

impl Metered {
    pub(crate) fn new(io: Io, traffic: Arc<Mutex<Traffic>>) -> Metered {
        Metered { io, traffic, is_blocked: false }
    }

    fn count(&self, bytes: usize, is_sign_of_life: bool) {
        let mut traffic = self.traffic.lock();
        traffic.bytes += bytes as u64;
        if is_sign_of_life {
            traffic.heard_at = Some(Instant::now());
        }
    }

    fn count_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.count(bytes, self.is_blocked);
            let mut traffic = self.traffic.lock();
            let backlog =
                traffic.backlog() + Duration::from_secs_f64(bytes as f64 / SLOWEST_BYTES_PER_SECOND);
            traffic.drained_at = Some(Instant::now() + backlog.min(BACKLOG_MAX));
        }
        self.is_blocked = written.is_pending();
        written
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let bytes @ 1.. = buf.filled().len() - before {
            self.count(bytes, true);
        }
        read
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.count_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.count_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
