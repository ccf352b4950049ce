//! The machine's power-on contents: RAM, ROM, disks, the device tree and the image loader.

pub(in crate::machine) mod disk;
pub mod fdt;
pub mod loader;
pub mod ram;
pub(in crate::machine) mod rom;
