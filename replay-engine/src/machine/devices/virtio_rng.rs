//! The virtio entropy device.
//!
//! When the driver notifies the queue, the machine schedules a bottom half (deferred work), which pops the
//! requests. As in QEMU, the thread that runs the bottom half then completes each request immediately. The
//! random bytes for each request are recorded as an event.

use crate::machine::devices::virtio::{FEATURE_VERSION_1, Identity, Transport};
use crate::machine::devices::virtqueue::Chain;
use crate::machine::ram::Ram;
use crate::stored::stored;
use serde::Serialize;

/// The device id, features and queue count of the entropy device.
pub const IDENTITY: Identity = Identity { id: 4, features: FEATURE_VERSION_1, required: 0, queues: 1 };
const QUEUE: u16 = 0;
/// The maximum number of bytes returned for one request. A device does not have to fill the buffer, and this
/// limit stops a malicious driver from flooding the log. Linux requests 64 bytes.
pub const ENTROPY_BYTES_MAX: usize = 1024;

/// The state of a virtio entropy device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VirtioRng {
    /// The virtio-mmio registers and the request queue.
    pub transport: Transport,
    /// Requests that have been popped but not completed, oldest first. The list is empty whenever guest code
    /// runs, because the requests are completed before the guest resumes.
    waiting: Vec<Chain>,
}

stored!(VirtioRng { transport, waiting });

impl VirtioRng {
    /// Creates the device in its reset state.
    pub fn new() -> VirtioRng {
        VirtioRng { transport: Transport::new(&IDENTITY), waiting: vec![] }
    }

    /// Drops the pending requests after the driver has reset the device.
    pub fn reset(&mut self) {
        self.waiting.clear();
    }

    /// Pops all available requests. A request without any writable space is completed immediately.
    pub fn pop_requests(&mut self, ram: &mut Ram) {
        for _ in 0..self.transport.pop_limit(QUEUE, ram) {
            match self.transport.pop(QUEUE, ram) {
                Some(chain) if chain.capacity() == 0 => {
                    self.transport.push_used(QUEUE, ram, chain.head, Ok(0));
                }
                Some(chain) => self.waiting.push(chain),
                None => break,
            }
        }
    }

    /// Returns the number of bytes that the oldest pending request needs, or `None` if no request is pending.
    pub fn wanted(&self) -> Option<usize> {
        self.waiting.first().map(|chain| chain.capacity().min(ENTROPY_BYTES_MAX as u64) as usize)
    }

    /// Completes the oldest pending request with the bytes in `entropy`.
    pub fn answer(&mut self, ram: &mut Ram, entropy: &[u8]) {
        if self.waiting.is_empty() {
            return;
        }
        let chain = self.waiting.remove(0);
        let written = chain.write(ram, entropy);
        self.transport.push_used(QUEUE, ram, chain.head, written);
    }
}

impl Default for VirtioRng {
    fn default() -> Self {
        Self::new()
    }
}
