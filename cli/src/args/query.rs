//! The arguments of `query`, `profile` and `symbols`.

use super::PositionArg;
use super::values::{self, position_help};
use clap::Args as ClapArgs;
use heddle_proto::selector::Selector;
use std::path::PathBuf;

const VALUES: &str = "Values";
const FILES: &str = "Output files";

/// The option that gives a command more symbols.
#[derive(ClapArgs, Debug, Clone, Default)]
pub struct ExtraSymbols {
    /// ELF file with more symbols, such as vmlinux (repeatable). Add @ADDRESS if the program runs at another address
    /// than it was linked for. Use `heddle symbols` to attach the file to the recording instead.
    #[arg(long = "symbols", id = "symbols", value_name = "FILE")]
    pub files: Vec<String>,
}

/// The option of the commands that replay an exported file.
#[derive(ClapArgs, Debug, Clone, Default)]
pub struct EmulatorTrust {
    /// Allow the QEMU that the file contains to run on this machine, in a sandbox. It is a program from the file's sender.
    #[arg(long = "trust-emulator", id = "trust_emulator")]
    pub is_trusted: bool,
}

/// The arguments of `heddle query`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Query {
    /// Name, id or exported file of the recording (unless you give --selector), followed by the question.
    #[arg(required = true, value_name = "RECORDING> <QUESTION", num_args = 1..)]
    pub words: Vec<String>,
    /// Ask all recordings that match this selector, such as 'suite=nightly,age<7d'.
    ///
    /// Limits and positions apply to each recording separately. If the query fails for one recording, for example
    /// because a position does not occur in it, Heddle continues with the others. It then exits with the highest code
    /// of the failures, where 4 counts as 1.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Print only the first hit in each recording.
    #[arg(long, conflicts_with_all = ["last", "limit"])]
    pub first: bool,
    /// Print only the last hit in each recording. With --limit, print that many hits, the latest first.
    #[arg(long)]
    pub last: bool,
    /// Print at most this many hits for each recording.
    #[arg(long, value_name = "COUNT", value_parser = values::nonzero_count)]
    pub limit: Option<u64>,
    /// Search only before this position, such as 400M, end-1M, panic or 'text:Oops'.
    #[arg(long, value_name = "POSITION", long_help = position_help!("Search only before this position"))]
    pub before: Option<PositionArg>,
    /// Search only from this position on.
    #[arg(long, value_name = "POSITION")]
    pub after: Option<PositionArg>,
    /// Print only the reads or writes of this value, such as 0, -1 or 0xdead.
    ///
    /// A negative number matches its two's complement in the size of the hit.
    #[arg(long, value_name = "NUMBER", allow_hyphen_values = true, value_parser = values::signed_number)]
    pub value: Option<i128>,
    /// Treat the address of `reads` or `writes` as physical instead of virtual.
    ///
    /// This option cannot be used with a variable.
    #[arg(long)]
    pub physical: bool,
    /// List only exceptions among the `traps`, and neither interrupts nor semihosting calls.
    ///
    /// System calls count as exceptions. The PSCI calls that QEMU answers itself do not.
    ///
    /// In Linux, most exceptions are harmless page faults. Add `--last --before do_coredump` to see the one that has
    /// crashed a program.
    #[arg(long)]
    pub exceptions: bool,
    /// Print these C expressions with each hit, such as 'len, dev->state, str(name), retval' (repeatable).
    ///
    /// The default is the arguments and the result of a call, or the variables at a line. On Linux, `comm` and `pid`
    /// name the current process.
    #[arg(long, value_name = "EXPRESSIONS", allow_hyphen_values = true, help_heading = VALUES)]
    pub print: Vec<String>,
    /// List only the hits at which this C expression is true, such as 'retval < 0' (repeatable).
    #[arg(long = "if", id = "if", value_name = "CONDITION", allow_hyphen_values = true, help_heading = VALUES)]
    pub conditions: Vec<String>,
    /// List only the hits in the Linux process with this name or id, or in the thread or task with it.
    ///
    /// Linux names a process after its program's file, without the directory.
    #[arg(long, value_name = "PROCESS", help_heading = VALUES)]
    pub process: Option<String>,
    /// Print the stack with each hit, except for `traps`.
    #[arg(long, help_heading = VALUES)]
    pub backtrace: bool,
    /// Print no processes, arguments, results or variables, which is faster.
    #[arg(long, conflicts_with = "print", help_heading = VALUES)]
    pub no_values: bool,
    /// Replay each recording in at most this many spans. With 1, Heddle adds no snapshots to a recording without any.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub spans: Option<u32>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: ExtraSymbols,
    /// The consent to run an exported file's emulator.
    #[command(flatten)]
    pub emulator: EmulatorTrust,
}

/// The arguments of `heddle profile`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Profile {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    pub recording: String,
    /// Show how the recording differs from this one, which is the baseline.
    ///
    /// Heddle looks up the positions of --after and --before in each recording.
    #[arg(long, value_name = "RECORDING")]
    pub against: Option<String>,
    /// Count only before this position, such as 400M, end-1M, panic or 'text:Oops'.
    #[arg(long, value_name = "POSITION", conflicts_with = "lcov", long_help = position_help!("Count only before this position"))]
    pub before: Option<PositionArg>,
    /// Count only from this position on.
    ///
    /// The stacks are complete, because Heddle also replays the spans before the range. If the range has no
    /// instructions, the command exits with 4.
    #[arg(long, value_name = "POSITION", conflicts_with = "lcov")]
    pub after: Option<PositionArg>,
    /// Count only the Linux process with this name or id, or the thread or task with it.
    #[arg(long, value_name = "PROCESS", conflicts_with = "lcov")]
    pub process: Option<String>,
    /// Number of functions to print. The default is 20 in a table, and all in other formats.
    #[arg(long, value_name = "COUNT", value_parser = values::nonzero_count)]
    pub limit: Option<u64>,
    /// Replay in at most this many spans. With 1, Heddle adds no snapshots to a recording without any.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub spans: Option<u32>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: ExtraSymbols,
    /// Write a flame graph as SVG. With --against, red marks growth and blue marks a decrease.
    #[arg(long, alias = "flame-graph", value_name = "FILE", help_heading = FILES)]
    pub flamegraph: Option<PathBuf>,
    /// Write one line for each call stack, with its instructions. With --against, the baseline's count comes first.
    #[arg(long, value_name = "FILE", help_heading = FILES)]
    pub folded: Option<PathBuf>,
    /// Write a profile for `go tool pprof`.
    ///
    /// Its sample types are `instructions` and `calls`.
    #[arg(long, value_name = "FILE", conflicts_with = "against", help_heading = FILES)]
    pub pprof: Option<PathBuf>,
    /// Write line and function coverage for `genhtml`. The symbols must include debug information.
    ///
    /// The count of a line is that of its most frequently executed statement. Lines that have code but never ran have
    /// the count 0.
    #[arg(long, value_name = "FILE", conflicts_with = "against", help_heading = FILES)]
    pub lcov: Option<PathBuf>,
    /// List only this source file or directory in the coverage, after --lcov-map. Can be repeated.
    #[arg(long, value_name = "PATH", requires = "lcov", help_heading = FILES)]
    pub lcov_include: Vec<PathBuf>,
    /// Replace the directory FROM by TO in the paths of the coverage. Can be repeated.
    #[arg(long, value_name = "FROM=TO", requires = "lcov", value_parser = values::path_map, help_heading = FILES)]
    pub lcov_map: Vec<(PathBuf, PathBuf)>,
}

/// The arguments of `heddle symbols`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Symbols {
    /// Name or id of the recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// Use all recordings that match this selector.
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "recording")]
    pub selector: Option<Selector>,
    /// Attach this ELF file, in place of an attached file with the same name (repeatable). Add @ADDRESS if the program
    /// runs at another address than it was linked for.
    ///
    /// A file that is attached with another address is kept. Without options, the command lists the attached files.
    #[arg(long, alias = "symbols", value_name = "FILE")]
    pub add: Vec<String>,
    /// Attach the guest's source files that are in this directory, for the web UI (repeatable). They replace earlier ones.
    ///
    /// The guest may have been built in another directory. Heddle reads only files that the debug information names and
    /// that have the extension of source code, each up to 16 MiB and together up to 256 MiB. Exits with 4 if a guest has
    /// none.
    #[arg(long, value_name = "DIR")]
    pub sources: Vec<PathBuf>,
    /// Detach all symbol files and sources first.
    #[arg(long)]
    pub clear: bool,
}
