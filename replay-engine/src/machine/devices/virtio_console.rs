//! The virtio console device, with a single port.
//!
//! Input arrives in async events and is buffered until the driver provides receive buffers. As in QEMU, a
//! bottom half sends the guest's output.

use crate::machine::devices::output_checksum::OutputChecksum;
use crate::machine::devices::virtio::{FEATURE_VERSION_1, Identity, Transport};
use crate::machine::ram::Ram;
use crate::stored::stored;
use serde::Serialize;
use std::collections::VecDeque;

/// The device id, features and queue count of the console device.
pub const IDENTITY: Identity = Identity { id: 3, features: FEATURE_VERSION_1, required: 0, queues: 2 };
/// The index of the receive queue, which carries console input.
pub const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
/// The maximum number of buffered input bytes. Further input is dropped, as in the UART.
const BACKLOG_BYTES_MAX: usize = 64 << 10;
/// The maximum size of one output request in bytes, which is twice the size of the largest write by Linux.
const PRINT_BYTES_MAX: usize = 64 << 10;

/// The state of a virtio console device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VirtioConsole {
    /// The virtio-mmio registers and the two queues.
    pub transport: Transport,
    #[serde(serialize_with = "crate::machine::hex_format::bytes")]
    backlog: VecDeque<u8>,
    /// The checksum of all console output.
    pub output: OutputChecksum,
}

stored!(VirtioConsole { transport, backlog, output });

impl VirtioConsole {
    /// Creates the device in its reset state.
    pub fn new() -> VirtioConsole {
        let transport = Transport::new(&IDENTITY);
        VirtioConsole { transport, backlog: VecDeque::new(), output: OutputChecksum::default() }
    }

    /// Returns the number of input bytes that are waiting for receive buffers.
    pub fn backlog(&self) -> usize {
        self.backlog.len()
    }

    /// Buffers console input, and delivers as much of it to the guest as possible.
    pub fn receive(&mut self, ram: &mut Ram, data: &[u8]) {
        let free_bytes = BACKLOG_BYTES_MAX.saturating_sub(self.backlog.len());
        self.backlog.extend(&data[..data.len().min(free_bytes)]);
        self.fill(ram);
    }

    /// Copies buffered input into the driver's receive buffers.
    pub fn fill(&mut self, ram: &mut Ram) {
        for _ in 0..self.transport.pop_limit(RECEIVE, ram) {
            if self.backlog.is_empty() {
                break;
            }
            let Some(chain) = self.transport.pop(RECEIVE, ram) else { break };
            let count = chain.capacity().min(self.backlog.len() as u64) as usize;
            let input: Vec<u8> = self.backlog.drain(..count).collect();
            let written = chain.write(ram, &input);
            self.transport.push_used(RECEIVE, ram, chain.head, written);
        }
    }

    /// Pops all output that the driver has queued, and returns its bytes.
    pub fn transmit(&mut self, ram: &mut Ram) -> Vec<u8> {
        let mut printed = vec![];
        for _ in 0..self.transport.pop_limit(TRANSMIT, ram) {
            let Some(chain) = self.transport.pop(TRANSMIT, ram) else { break };
            let Ok(Some(bytes)) = chain.read(ram, PRINT_BYTES_MAX) else {
                self.transport.fail();
                break;
            };
            bytes.iter().for_each(|byte| self.output.add_byte(*byte));
            printed.extend(bytes);
            self.transport.push_used(TRANSMIT, ram, chain.head, Ok(0));
        }
        printed
    }
}

impl Default for VirtioConsole {
    fn default() -> Self {
        Self::new()
    }
}
