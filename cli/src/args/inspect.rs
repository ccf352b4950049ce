//! The arguments of the read-only commands: `get`, `describe`, `debug`, `state`, `events`, `diff` and `plot`.

use super::PositionArg;
use super::values::{self, position_help};
use clap::{Args as ClapArgs, ValueEnum};
use heddle_proto::selector::Selector;
use std::path::PathBuf;

/// A type of resource. The command line accepts the singular and the plural.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Recorded executions of guests.
    #[value(alias = "recording")]
    Recordings,
    /// Operations on one recording each, such as a replay or a search for a divergence.
    #[value(alias = "job")]
    Jobs,
    /// Worker nodes, which run the jobs.
    #[value(alias = "node")]
    Nodes,
    /// Storage replicas, which hold the recordings.
    #[value(alias = "replica")]
    Replicas,
    /// The store's Raft groups and their leaders.
    #[value(alias = "shard")]
    Shards,
    /// Groups of jobs that were submitted together.
    #[value(alias = "batch")]
    Batches,
    /// The cluster's archive.
    #[value(alias = "archive")]
    Archives,
    /// Maintenance that the cluster repeats on a schedule.
    #[value(alias = "policy")]
    Policies,
}

/// The arguments of `heddle get`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Get {
    /// Type of resource to list, in the singular or plural.
    #[arg(value_name = "TYPE")]
    pub kind: Kind,
    /// Show only the resource with this name. For jobs, a batch name lists the jobs of that batch.
    pub name: Option<String>,
    /// Show only the resources that match this selector, such as 'suite=nightly,age<7d'.
    ///
    /// A selector is a comma-separated list of terms that must all match: KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin
    /// (A,B), KEY (is set), !KEY (is not set), KEY>N or KEY<N. A key is a label, or a field such as name, state, result,
    /// age (7d), size (100M, in units of 1024) or instructions (1M, in units of 1000).
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Show only the newest COUNT rows, or with --sort, the last COUNT rows.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
    /// Sort in ascending order by a field of the JSON output. Use last-verified to sort recordings by the time of their
    /// last matching replay.
    #[arg(long, value_name = "FIELD", value_parser = values::sort_field)]
    pub sort: Option<String>,
    /// Keep running, and print the list again whenever it changes.
    #[arg(long, short = 'w')]
    pub watch: bool,
    /// List the recordings in the trash, which `heddle undelete` can restore.
    #[arg(long)]
    pub deleted: bool,
}

/// The arguments of `heddle describe`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Describe {
    /// Type of the resource, in the singular or plural.
    #[arg(value_name = "TYPE")]
    pub kind: Kind,
    /// Name of the resource. For a recording, the first four or more characters of its id also work.
    pub name: String,
}

/// The arguments of `heddle debug`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Debug {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Position to stop at, such as 400M, end-1M, 7.5s, main or 'text:Run /init'.
    #[arg(long, value_name = "POSITION", default_value = "end", long_help = position_help!("Position to stop at"))]
    pub at: PositionArg,
    /// Wait for gdb on this TCP address instead of a private Unix socket (built-in machine only). Anyone who can reach
    /// the address can connect.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// The consent to run an exported file's emulator.
    #[command(flatten)]
    pub emulator: super::EmulatorTrust,
    /// Write a launch configuration for VS Code into ./.vscode, instead of waiting for gdb.
    ///
    /// To run gdb commands before each session, such as `set substitute-path`, list them under `commands` in the
    /// configuration.
    #[arg(long, conflicts_with = "listen")]
    pub editor: bool,
    /// With --editor, the gdb to use, which must have version 15 or later. The default is gdb-multiarch or gdb.
    #[arg(long, value_name = "FILE", requires = "editor")]
    pub gdb: Option<PathBuf>,
    /// QEMU program to replay with (repeatable). By default, Heddle searches the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: super::ExtraSymbols,
}

/// The arguments of `heddle state`.
#[derive(ClapArgs, Debug, Clone)]
pub struct State {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Position to inspect, such as 400M, end-1M, 7.5s, main or 'text:Run /init'.
    #[arg(long, value_name = "POSITION", default_value = "end", long_help = position_help!("Position to inspect"))]
    pub at: PositionArg,
    /// List each task of Linux, FreeRTOS or Zephyr, with its backtrace and the call and the mutex in which it waits.
    #[arg(long)]
    pub tasks: bool,
    /// Print these C expressions, such as 'len, dev->state, str(name)' (repeatable).
    #[arg(long, value_name = "EXPRESSIONS", allow_hyphen_values = true)]
    pub print: Vec<String>,
    /// Hart (CPU) to show, counting from 0. Defaults to the hart that is running at that position.
    #[arg(long, value_name = "N")]
    pub hart: Option<usize>,
    /// Print up to 1 MiB of memory: a variable (counter, table+16:8) or ADDR:LEN (0x80000000:256). Without --virtual,
    /// ADDR is a physical address in RAM.
    ///
    /// For a variable of unknown size, the default length is 8 bytes. QEMU also reads device registers. An address at
    /// which nothing answers is an error.
    #[arg(long, value_name = "MEMORY", value_parser = values::memory_to_print)]
    pub memory: Option<heddle_proto::query::MemoryRef>,
    /// Treat the address in --memory as virtual, and translate it with the hart's page table.
    ///
    /// The translation is that of the hart's current privilege mode.
    #[arg(long, requires = "memory")]
    pub r#virtual: bool,
    /// Print the full state of devices and timers, not only a hash for each. JSON and YAML output always
    /// includes the full state.
    ///
    /// Only recordings of the built-in machine have this state.
    #[arg(long = "devices", alias = "leaves")]
    pub show_devices: bool,
    /// QEMU program to replay with (repeatable). By default, Heddle searches the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: super::ExtraSymbols,
    /// The consent to run an exported file's emulator.
    #[command(flatten)]
    pub emulator: super::EmulatorTrust,
}

/// The arguments of `heddle dump`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Dump {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Position to dump, such as 400M, end, panic or 'text:Oops'.
    #[arg(long, value_name = "POSITION", long_help = position_help!("Position to dump"))]
    pub at: PositionArg,
    /// File to write.
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,
    /// Hart (CPU) whose virtual addresses gdb sees, counting from 0. Defaults to the running one.
    #[arg(long, value_name = "N")]
    pub hart: Option<u32>,
    /// QEMU program to replay with (repeatable). By default, Heddle searches the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: super::ExtraSymbols,
}

/// The arguments of `heddle events`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Events {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Print only events of this kind, such as block, char or clock-host.
    #[arg(long)]
    pub kind: Option<String>,
    /// Print only events of this emulator thread: vcpu runs the guest's CPU, and iothread runs its devices.
    #[arg(long, value_parser = ["vcpu", "iothread"])]
    pub role: Option<String>,
    /// Start at this position, such as 400M, end-1M, 7.5s, main or 'text:Run /init'.
    #[arg(long, value_name = "POSITION", default_value = "0", long_help = position_help!("Start at this position"))]
    pub from: PositionArg,
    /// Stop at this position.
    #[arg(long, value_name = "POSITION")]
    pub to: Option<PositionArg>,
    /// Keep printing new events until the recording ends.
    #[arg(short, long)]
    pub follow: bool,
}

/// The arguments of `heddle diff`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Diff {
    /// First recording, or the word `batch`.
    #[arg(id = "a", value_name = "FIRST")]
    pub a: String,
    /// Second recording or, after `batch`, the name of the older batch.
    #[arg(id = "b", value_name = "SECOND")]
    pub b: String,
    /// Recording of a bad run to compare with the two good runs or, after `batch`, the name of the newer
    /// batch.
    #[arg(value_name = "THIRD")]
    pub c: Option<String>,
    /// Do not compare the races and interrupted places of three runs, which takes most of the time for a long run.
    #[arg(long, requires = "c")]
    pub no_races: bool,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: super::ExtraSymbols,
}

/// The arguments of `heddle plot`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Plot {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Image file to write, ending in .svg or .png. In this command, -o means --out and not --output.
    #[arg(short = 'o', long = "out", value_name = "FILE")]
    pub out: PathBuf,
    /// Has no effect on the image; accepted for consistency with other commands.
    // This field overrides the global `--output` option, because both that option and `--out` would otherwise
    // have the short form `-o`.
    #[arg(long, value_name = "FORMAT", hide = true)]
    pub output: Option<super::Format>,
}
