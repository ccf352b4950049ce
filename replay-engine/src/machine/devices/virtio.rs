//! The virtio-mmio transport (version 2), which implements the registers that all virtio devices share.
//!
//! Each device consists of a [`Transport`] and its own queue handling. If the driver violates the
//! specification, the device sets `DEVICE_NEEDS_RESET`, raises a configuration interrupt, and ignores
//! requests until the driver resets it.

use crate::machine::devices::virtqueue::{Chain, DriverError, QUEUE_MAX, Virtqueue};
use crate::machine::ram::Ram;
use crate::stored::stored;
use serde::Serialize;

const STATUS_DRIVER_OK: u32 = 4;
const STATUS_FEATURES_OK: u32 = 8;
const STATUS_NEEDS_RESET: u32 = 64;
/// `VIRTIO_F_VERSION_1`, which marks a non-legacy device. As in QEMU, a driver can use a device without
/// accepting this feature, unless [`Identity::required`] includes it. The driver in xv6 does not accept it.
pub const FEATURE_VERSION_1: u64 = 1 << 32;

/// The vendor id "QEMU", which some drivers written for QEMU's `virt` board require.
const VENDOR: u32 = 0x554d_4551;

const INTERRUPT_USED: u32 = 1;
const INTERRUPT_CONFIGURATION: u32 = 2;

/// The fixed properties of a virtio device type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The device id from the virtio specification.
    pub id: u32,
    /// The feature bits that the device offers.
    pub features: u64,
    /// The feature bits that the driver must accept.
    pub required: u64,
    /// The number of virtqueues.
    pub queues: usize,
}

/// The action that the machine must take after a write to a virtio register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VirtioWrite {
    /// Schedule a bottom half to process this queue.
    Notify(u16),
    /// Reset the device, because the driver has reset its transport.
    Reset,
    /// Update the interrupt line, which may have changed.
    Line,
    /// No action is needed.
    Nothing,
}

/// The virtio-mmio registers and virtqueues of one device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Transport {
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    status: u32,
    features_select: u32,
    driver_features_select: u32,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    driver_features: u64,
    queue_select: u32,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    interrupt_status: u32,
    queues: Vec<Virtqueue>,
}

stored!(Transport {
    status,
    features_select,
    driver_features_select,
    driver_features,
    queue_select,
    interrupt_status,
    queues
});

impl Transport {
    /// Creates a transport in its reset state.
    pub fn new(identity: &Identity) -> Transport {
        Transport {
            status: 0,
            features_select: 0,
            driver_features_select: 0,
            driver_features: 0,
            queue_select: 0,
            interrupt_status: 0,
            queues: vec![Virtqueue::default(); identity.queues],
        }
    }

    /// Returns whether the number and sizes of the queues are valid for the device type. Used to validate
    /// snapshots.
    pub fn is_valid(&self, identity: &Identity) -> bool {
        self.queues.len() == identity.queues && self.queues.iter().all(|queue| queue.size <= QUEUE_MAX)
    }

    /// Returns whether the interrupt line is asserted.
    pub fn line(&self) -> bool {
        self.interrupt_status != 0
    }

    /// Returns whether the device may process its queues: the driver is ready and no reset is needed.
    pub fn is_running(&self) -> bool {
        self.status & (STATUS_DRIVER_OK | STATUS_NEEDS_RESET) == STATUS_DRIVER_OK
    }

    /// Reads the register at `offset`. `config` holds the first 16 bytes of the device's configuration space.
    pub fn load(&self, offset: u64, identity: &Identity, config: u128) -> u32 {
        let queue = self.queues.get(self.queue_select as usize);
        match offset {
            0x000 => 0x7472_6976,
            0x004 => 2,
            0x008 => identity.id,
            0x00c => VENDOR,
            0x010 if self.features_select < 2 => (identity.features >> (32 * self.features_select)) as u32,
            0x034 if queue.is_some() => u32::from(QUEUE_MAX),
            0x044 => queue.map_or(0, |queue| u32::from(queue.is_ready)),
            0x060 => self.interrupt_status,
            0x070 => self.status,
            0x100 | 0x104 | 0x108 | 0x10c => (config >> (8 * (offset - 0x100))) as u32,
            _ => 0,
        }
    }

    /// Writes the register at `offset`, and returns the action that the machine must take.
    pub fn store(&mut self, offset: u64, value: u32, identity: &Identity) -> VirtioWrite {
        match offset {
            0x014 => self.features_select = value,
            0x020 => match self.driver_features_select {
                0 => set_low(&mut self.driver_features, value),
                1 => set_high(&mut self.driver_features, value),
                _ => {}
            },
            0x024 => self.driver_features_select = value,
            0x030 => self.queue_select = value,
            0x050 if (value as usize) < self.queues.len() => return VirtioWrite::Notify(value as u16),
            0x064 => {
                self.interrupt_status &= !value;
                return VirtioWrite::Line;
            }
            0x070 if value == 0 => {
                *self = Transport::new(identity);
                return VirtioWrite::Reset;
            }
            0x070 => self.set_status(value, identity),
            _ => {
                if let Some(queue) = self.queues.get_mut(self.queue_select as usize) {
                    store_queue(queue, offset, value);
                }
            }
        }
        VirtioWrite::Nothing
    }

    fn set_status(&mut self, value: u32, identity: &Identity) {
        // Only a reset clears `DEVICE_NEEDS_RESET`.
        let mut status = value & 0xff | self.status & STATUS_NEEDS_RESET;
        let is_offered = self.driver_features & !identity.features == 0;
        if !is_offered || identity.required & !self.driver_features != 0 {
            // Reject the driver's choice of features by clearing `FEATURES_OK`. The driver sees this when it
            // reads the status register.
            status &= !STATUS_FEATURES_OK;
        }
        self.status = status;
    }

    /// Marks the device as broken after a driver error. It ignores requests until the driver resets it.
    pub fn fail(&mut self) {
        self.status |= STATUS_NEEDS_RESET;
        self.interrupt_status |= INTERRUPT_CONFIGURATION;
    }

    /// Returns the number of available descriptor chains in a queue, or 0 if the device is not running.
    pub fn available_count(&self, queue: u16, ram: &Ram) -> Result<u16, DriverError> {
        if self.is_running() { self.queues[usize::from(queue)].available_count(ram) } else { Ok(0) }
    }

    /// Returns the number of chains that the caller may pop, and marks the device as broken if the ring is
    /// invalid.
    ///
    /// Callers loop over this count instead of popping until the queue is empty. A driver can overlap its
    /// rings so that each completion makes another chain available, and such a loop would never end.
    pub fn pop_limit(&mut self, queue: u16, ram: &Ram) -> u16 {
        let waiting = self.available_count(queue, ram);
        if waiting == Err(DriverError) {
            self.fail();
        }
        waiting.unwrap_or(0)
    }

    /// Pops the next available descriptor chain from a queue. Marks the device as broken if the chain is
    /// invalid.
    pub fn pop(&mut self, queue: u16, ram: &Ram) -> Option<Chain> {
        if !self.is_running() {
            return None;
        }
        match self.queues[usize::from(queue)].pop(ram) {
            Ok(chain) => chain,
            Err(DriverError) => {
                self.fail();
                None
            }
        }
    }

    /// Undoes the last pop from a queue.
    pub fn unpop(&mut self, queue: u16) {
        self.queues[usize::from(queue)].unpop();
    }

    /// Adds a chain to the used ring and raises the interrupt. `written` is the number of bytes written to
    /// the chain. If `written` is an error, marks the device as broken instead.
    pub fn push_used(&mut self, queue: u16, ram: &mut Ram, head: u16, written: Result<u32, DriverError>) {
        let queue = &mut self.queues[usize::from(queue)];
        let done = written.and_then(|written| queue.push_used(ram, head, written));
        self.interrupt_status |= INTERRUPT_USED;
        if done == Err(DriverError) {
            self.fail();
        }
    }

    /// Returns the number of entries in a queue.
    pub fn queue_size(&self, queue: u16) -> u16 {
        self.queues[usize::from(queue)].size
    }
}

fn store_queue(queue: &mut Virtqueue, offset: u64, value: u32) {
    match offset {
        0x038 => queue.size = value.min(u32::from(QUEUE_MAX)) as u16,
        0x044 => queue.is_ready = value & 1 != 0,
        0x080 => set_low(&mut queue.descriptors, value),
        0x084 => set_high(&mut queue.descriptors, value),
        0x090 => set_low(&mut queue.available, value),
        0x094 => set_high(&mut queue.available, value),
        0x0a0 => set_low(&mut queue.used, value),
        0x0a4 => set_high(&mut queue.used, value),
        _ => {}
    }
}

fn set_low(register: &mut u64, value: u32) {
    *register = *register & !0xffff_ffff | u64::from(value);
}

fn set_high(register: &mut u64, value: u32) {
    *register = *register & 0xffff_ffff | u64::from(value) << 32;
}
