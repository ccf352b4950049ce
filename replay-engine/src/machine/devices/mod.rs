//! The memory-mapped devices and their interrupt wiring.

pub(in crate::machine) mod bus;
pub(in crate::machine) mod clint;
pub(in crate::machine) mod disk;
pub(in crate::machine) mod htif;
pub(in crate::machine) mod output_checksum;
pub(in crate::machine) mod plic;
pub(in crate::machine) mod rtc;
pub(in crate::machine) mod semihosting;
pub(in crate::machine) mod uart;
pub(in crate::machine) mod virtio;
pub(in crate::machine) mod virtio_block;
pub(in crate::machine) mod virtio_console;
pub(in crate::machine) mod virtio_net;
pub(in crate::machine) mod virtio_rng;
pub(in crate::machine) mod virtio_slots;
pub(in crate::machine) mod virtqueue;
