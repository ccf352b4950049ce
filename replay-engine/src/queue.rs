//! The queue of async events from the host to a running guest.
//!
//! Any thread can add events, and a recording drains them at checkpoints. The queue stays empty during a
//! replay, which takes these events from the log.

use crate::machine::FRAME_BYTES_MAX;
use crate::machine::inputs::{CONSOLE_INPUT_BYTES_MAX, CONSOLE_NUMBER, InputCapacity, Port};
use heddle_proto::{AsyncEvent, Body, QemuEvent};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of frames that wait for receive buffers, equal to the size of the guest's virtqueue.
/// Further frames are dropped, as on a real network card.
const FRAMES_MAX: usize = 256;

/// A handle to the queue. All clones refer to the same queue.
#[derive(Clone, Debug, Default)]
pub struct AsyncQueue {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    events: VecDeque<AsyncEvent>,
    /// Console input that has not been delivered to the guest yet.
    console: VecDeque<u8>,
    /// Whether the source of console input has ended.
    is_console_closed: bool,
    /// Received network frames, oldest first.
    frames: VecDeque<Vec<u8>>,
    shutdown: Option<u16>,
}

impl AsyncQueue {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        // This mutex stays usable if a thread panics while holding it. That is safe because every update is a
        // single call that leaves the queue consistent.
        self.shared.lock()
    }

    /// Queues an event. Console input stays queued until the guest's console can accept it.
    pub fn push(&self, event: AsyncEvent) {
        let mut shared = self.lock();
        match event {
            AsyncEvent::Char { data } => shared.console.extend(data),
            other => shared.events.push_back(other),
        }
    }

    /// Notes that the host will queue no more console input.
    pub fn close_console(&self) {
        self.lock().is_console_closed = true;
    }

    /// Returns whether console input is queued or may still be queued.
    pub(crate) fn expects_console_input(&self) -> bool {
        let shared = self.lock();
        !shared.is_console_closed || !shared.console.is_empty()
    }

    /// Queues a frame received from the network. Drops the frame if it is too long or the queue is full.
    pub fn push_frame(&self, frame: Vec<u8>) {
        let mut shared = self.lock();
        if shared.frames.len() < FRAMES_MAX && frame.len() <= FRAME_BYTES_MAX {
            shared.frames.push_back(frame);
        }
    }

    /// Requests that the machine be powered off with the exit code `code`. Only the first request counts.
    pub fn request_shutdown(&self, code: u16) {
        self.lock().shutdown.get_or_insert(code);
    }

    /// Returns whether the queue has no event that the guest can accept now.
    pub(crate) fn is_empty(&self, capacity: InputCapacity) -> bool {
        let shared = self.lock();
        shared.events.is_empty()
            && (capacity.console.is_none() || shared.console.is_empty())
            && (!capacity.frames || shared.frames.is_empty())
    }

    /// Returns the number of console input bytes that have not been delivered to the guest yet.
    pub fn pending_console_bytes(&self) -> usize {
        self.lock().console.len()
    }

    pub(crate) fn pop(&self, capacity: InputCapacity) -> Option<Body> {
        let mut shared = self.lock();
        if let Some(event) = shared.events.pop_front() {
            return Some(Body::Async(event));
        }
        if capacity.frames
            && let Some(data) = shared.frames.pop_front()
        {
            return Some(Body::Qemu(QemuEvent::Net { filter: 0, flags: 0, data }));
        }
        let port = capacity.console.filter(|_| !shared.console.is_empty())?;
        let count = shared.console.len().min(CONSOLE_INPUT_BYTES_MAX);
        let data = shared.console.drain(..count).collect();
        Some(match port {
            Port::Uart => Body::Async(AsyncEvent::Char { data }),
            Port::Virtio => Body::Qemu(QemuEvent::CharRead { device: CONSOLE_NUMBER, data }),
        })
    }

    /// Returns the exit code of the requested shutdown, if one was requested.
    pub fn shutdown_requested(&self) -> Option<u16> {
        self.lock().shutdown
    }
}
