//! The arguments of `exec` and `shim`.

use super::values;
use clap::{Args as ClapArgs, ValueEnum};
use heddle_proto::manifest::Sleep;
use std::ffi::OsString;
use std::path::PathBuf;

/// The options that `exec` and `shim` share.
#[derive(ClapArgs, Debug, Clone)]
pub struct StandInOptions {
    /// Set a label on every recording (repeatable).
    ///
    /// With `heddle exec`, the label exec=NAME names the run.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Fail a guest that cannot be recorded, instead of running it on plain QEMU.
    ///
    /// That includes a guest whose image is locked. Changes such as replacing KVM are still allowed. If the command
    /// passes nevertheless, `heddle exec` exits with 6. It exits with 4 if the command started no guest through a
    /// stand-in.
    #[arg(long)]
    pub strict: bool,
    /// Give each guest the CPUs that its `-smp` asks for, up to 8. Without this option, a guest has one CPU.
    ///
    /// The CPUs take turns on one host thread. This works for x86_64, Arm and RISC-V.
    #[arg(long)]
    pub smp: bool,
    /// Wait in real time while a guest is idle (on), or skip the idle time (off). The default follows each guest's
    /// `-icount sleep=`.
    #[arg(long, value_name = "MODE", value_parser = values::sleep())]
    pub sleep: Option<Sleep>,
}

/// The arguments of `heddle exec`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Exec {
    /// The options of the stand-ins.
    #[command(flatten)]
    pub stand_ins: StandInOptions,
    /// When to keep the recordings.
    ///
    /// A command that was interrupted by a signal counts as failed. If it exits with 0, Heddle exits with 128 plus the
    /// number of the signal.
    #[arg(long, value_name = "POLICY", default_value = "all")]
    pub keep: KeepRecordings,
    /// Replay the kept recordings after the command has ended. Exits with 3 if the command passed but a recording
    /// cannot be replayed.
    ///
    /// The exit code is 6 or 8 if a replay is inconclusive, 7 if a recording is incomplete, and 4 if the command
    /// started no guest through a stand-in.
    #[arg(long)]
    pub verify: bool,
    /// Also record the guests that the command starts with this QEMU program by its path (repeatable).
    ///
    /// The command then runs in a private mount namespace, where a stand-in takes the program's place. Unless you are
    /// root, that needs a user namespace, in which sudo does not work and other users' files belong to nobody.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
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
    ///
    /// Heddle never replaces a file that is not a stand-in.
    pub dir: PathBuf,
    /// QEMU program to write a stand-in for (repeatable). The default is every qemu-system-* on the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// The options of the stand-ins.
    #[command(flatten)]
    pub stand_ins: StandInOptions,
}
