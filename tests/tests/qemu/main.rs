//! Tests recording and replaying with real QEMU.
#![allow(clippy::unwrap_used)]

mod architectures;
mod backends;
mod chardevs;
mod command_lines;
mod devices;
mod disk_images;
mod disks;
mod exec;
mod everyday_options;
mod follow;
mod heap;
mod hunt;
mod keep_last;
mod late_timers;
mod record_replay;
mod startup;
mod semihosting;
mod unreplayable_devices;
