//! Tests recording and replaying with real QEMU.
#![allow(clippy::unwrap_used)]

mod acceptance;
mod answers;
mod architectures;
mod backends;
mod census;
mod chardevs;
mod command_lines;
mod cpus;
mod devices;
mod differential;
mod disk_images;
mod disks;
#[cfg(target_arch = "x86_64")]
mod emulator_bugs;
mod endings;
mod everyday_options;
mod exec;
mod faulty_snapshots;
mod follow;
mod handover;
mod hardware;
mod heap;
mod hunt;
mod idle_time;
mod keep_last;
mod late_timers;
mod loaded_timers;
mod monitor;
mod newer_versions;
mod other_builds;
mod pause_race;
mod queries;
mod record_replay;
mod reproducers;
mod riscv_snapshots;
mod roles;
mod semihosting;
mod startup;
mod unreplayable_devices;
mod upgrades;
#[cfg(target_arch = "x86_64")]
mod walkthroughs;
