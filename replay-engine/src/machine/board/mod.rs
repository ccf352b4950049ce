//! The machine's power-on contents: the ROM, the device tree and the image loader.

pub mod fdt;
pub mod loader;
pub(in crate::machine) mod rom;
