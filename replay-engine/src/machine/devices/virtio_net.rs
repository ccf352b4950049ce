//! The virtio network device, with two queues and without offloads or mergeable receive buffers.
//!
//! Each incoming frame is an async event that contains the frame's bytes. A bottom half collects outgoing
//! frames. A recording sends them to the network, whereas a replay only adds them to the output checksum.

use crate::machine::devices::output_checksum::OutputChecksum;
use crate::machine::devices::virtio::{FEATURE_VERSION_1, Identity, Transport};
use crate::machine::ram::Ram;
use crate::stored::stored;
use serde::Serialize;

const FEATURE_MAC: u64 = 1 << 5;
/// The device id, features and queue count of the network device. `VIRTIO_F_VERSION_1` is required, because
/// without it the driver would use the shorter legacy frame header.
pub const IDENTITY: Identity =
    Identity { id: 1, features: FEATURE_VERSION_1 | FEATURE_MAC, required: FEATURE_VERSION_1, queues: 2 };
/// The index of the receive queue.
pub const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
/// The MAC address 52:54:00:12:34:56, in the byte order of the configuration space. It is QEMU's default for
/// the first NIC.
pub const MAC: u64 = u64::from_le_bytes([0x52, 0x54, 0x00, 0x12, 0x34, 0x56, 0, 0]);
/// The size of `struct virtio_net_hdr`, including `num_buffers`. The offload fields are always zero.
const HEADER_BYTES: usize = 12;
const NUM_BUFFERS_AT: usize = 10;
/// The maximum frame size: 1500 bytes of payload plus an Ethernet header with a VLAN tag. Longer frames are
/// dropped.
pub const FRAME_BYTES_MAX: usize = 1518;

/// The state of a virtio network device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VirtioNet {
    /// The virtio-mmio registers and the two queues.
    pub transport: Transport,
    /// The checksum of all transmitted frames.
    pub output: OutputChecksum,
}

stored!(VirtioNet { transport, output });

impl VirtioNet {
    /// Creates the device in its reset state.
    pub fn new() -> VirtioNet {
        VirtioNet { transport: Transport::new(&IDENTITY), output: OutputChecksum::default() }
    }

    /// Returns whether the driver has provided a receive buffer. Also returns `true` if the ring is invalid,
    /// so that delivering a frame reports the error to the driver.
    pub fn has_receive_buffer(&self, ram: &Ram) -> bool {
        self.transport.available_count(RECEIVE, ram) != Ok(0)
    }

    /// Delivers an incoming frame to the guest. Drops the frame if there is no receive buffer or the next one
    /// is too small.
    pub fn receive(&mut self, ram: &mut Ram, frame: &[u8]) {
        let Some(chain) = self.transport.pop(RECEIVE, ram) else { return };
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[NUM_BUFFERS_AT] = 1;
        bytes.extend_from_slice(frame);
        if chain.capacity() < bytes.len() as u64 {
            return self.transport.unpop(RECEIVE);
        }
        let written = chain.write(ram, &bytes);
        self.transport.push_used(RECEIVE, ram, chain.head, written);
    }

    /// Pops and returns all frames that the driver has queued for transmission.
    pub fn transmit(&mut self, ram: &mut Ram) -> Vec<Vec<u8>> {
        let mut frames = vec![];
        for _ in 0..self.transport.pop_limit(TRANSMIT, ram) {
            let Some(chain) = self.transport.pop(TRANSMIT, ram) else { break };
            match chain.read(ram, HEADER_BYTES + FRAME_BYTES_MAX) {
                Ok(Some(bytes)) if bytes.len() >= HEADER_BYTES => {
                    let frame = &bytes[HEADER_BYTES..];
                    self.output.add_frame(frame);
                    frames.push(frame.to_vec());
                }
                // Drop a frame that exceeds the maximum size.
                Ok(None) => {}
                _ => {
                    self.transport.fail();
                    break;
                }
            }
            self.transport.push_used(TRANSMIT, ram, chain.head, Ok(0));
        }
        frames
    }
}

impl Default for VirtioNet {
    fn default() -> Self {
        Self::new()
    }
}
