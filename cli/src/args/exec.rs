//! The arguments of `exec` and `shim`.

use clap::{Args as ClapArgs, ValueEnum};
use std::ffi::OsString;
use std::path::PathBuf;

/// The options that `exec` and `shim` share.
#[derive(ClapArgs, Debug, Clone)]
pub struct StandInOptions {
    /// Set a label on every recording (repeatable).
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Fail a guest that cannot be recorded, instead of running it on plain QEMU.
    #[arg(long)]
    pub strict: bool,
}

/// The arguments of `heddle exec`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Exec {
    /// The options of the stand-ins.
    #[command(flatten)]
    pub stand_ins: StandInOptions,
    /// When to keep the recordings.
    #[arg(long, value_name = "POLICY", default_value = "all")]
    pub keep: KeepRecordings,
    /// Replay the kept recordings after the command has ended. Exits with 3 if the command passed but a recording
    /// cannot be replayed.
    #[arg(long)]
    pub verify: bool,
    /// Command to run, and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// A value of `heddle exec --keep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeepRecordings {
    /// Always.
    All,
    /// Only if the command fails.
    Fail,
}

/// The arguments of `heddle shim`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Shim {
    /// Directory for the stand-ins. Heddle creates it if necessary.
    pub dir: PathBuf,
    /// QEMU program to write a stand-in for (repeatable). The default is every qemu-system-* on the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// The options of the stand-ins.
    #[command(flatten)]
    pub stand_ins: StandInOptions,
}
