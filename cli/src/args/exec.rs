//! The arguments of `exec` and `shim`.

use super::{HARTS_MAX, values};
use clap::{Args as ClapArgs, ValueEnum};
use heddle_proto::manifest::Sleep;
use std::ffi::OsString;
use std::path::PathBuf;

const REPEAT: &str = "Options for catching a rare failure";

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
    /// Reduce each guest to at most this many CPUs, or to 8 without a number.
    ///
    /// Without this option, every guest keeps its CPUs, and runs on plain QEMU if Heddle cannot record that many.
    #[arg(long, value_name = "COUNT", num_args = 0..=1, require_equals = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=HARTS_MAX))]
    pub smp: Option<Option<u32>>,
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
    /// Recordings to keep. The default is `all`, or `fail` with --repeat.
    ///
    /// A command that was interrupted by a signal counts as failed. If it exits with 0, Heddle exits with 128 plus the
    /// number of the signal.
    #[arg(long, value_name = "POLICY")]
    pub keep: Option<KeepRecordings>,
    /// Give each recording the outcome of its test, from this JUnit file that the command writes.
    ///
    /// If the file is missing, stale or damaged, or lacks a guest's test, Heddle warns and keeps the recording. The file
    /// may have up to 1 GiB.
    #[arg(long, value_name = "FILE")]
    pub results: Option<PathBuf>,
    /// Replay the kept recordings after the command has ended. Exits with 3 if the command passed but a recording
    /// cannot be replayed.
    ///
    /// The exit code is 6 if a guest was not recorded, 6 or 8 if a replay is inconclusive, 8 if a guest is still running,
    /// 7 if a recording is incomplete, and 4 if the command started no guest through a stand-in.
    #[arg(long)]
    pub verify: bool,
    /// Attach each guest's source files that are in this directory to its kept recordings, for the web UI (repeatable).
    ///
    /// This is `heddle symbols --sources` after the last run. If it fails, Heddle only warns.
    #[arg(long, value_name = "DIR")]
    pub sources: Vec<PathBuf>,
    /// Also record the guests that the command starts with this QEMU program by its path (repeatable).
    ///
    /// The command then runs in a private mount namespace, where a stand-in takes the program's place. Unless you are
    /// root, that needs a user namespace, in which sudo does not work and other users' files belong to nobody.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// Vary the timing of every guest to expose races. This is the default with --repeat.
    ///
    /// The default seed is a random one. Each further run of --repeat uses the next seed.
    #[arg(long, value_name = "SEED", num_args = 0..=1, require_equals = true, help_heading = REPEAT)]
    pub chaos: Option<Option<u64>>,
    /// Do not vary the guests' timing, even with --repeat.
    #[arg(long, conflicts_with = "chaos", help_heading = REPEAT)]
    pub no_chaos: bool,
    /// Run the command this many times, one run after another, and print the failure rate of each test.
    ///
    /// Every run receives the same piped input. Heddle exits as the command did in its first failed run, or with 3 if only
    /// a test failed. It stops at once if the first run fails without starting a guest.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), help_heading = REPEAT)]
    pub repeat: Option<u32>,
    /// Stop repeating after the first failed run.
    ///
    /// If a failed test has not passed twice by then, Heddle runs the command up to twice more without chaos, for `heddle
    /// diff`. It then restores the failed run's file of --results, but no other file that the command writes.
    #[arg(long, requires = "repeat", help_heading = REPEAT)]
    pub until_fail: bool,
    /// Command to run, and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl Exec {
    /// Returns the recordings to keep.
    pub fn keep(&self) -> KeepRecordings {
        self.keep.unwrap_or(if self.repeat.is_some() { KeepRecordings::Fail } else { KeepRecordings::All })
    }

    /// Returns whether the exit code depends on the recordings too.
    pub fn needs_guests(&self) -> bool {
        self.verify || self.stand_ins.strict
    }
}

/// A value of `heddle exec --keep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeepRecordings {
    /// Every recording.
    All,
    /// Those that failed, or that a failed test may have used. With --repeat, also two passing runs of those guests.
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
