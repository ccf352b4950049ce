//! The command line: the list of commands, and the options that all of them share.
//!
//! The doc comments on commands and options are the `--help` text. The first paragraph is the summary that `-h`
//! prints. A new command also needs a group in `help.rs` and an example in `examples.txt`, and a new option needs an
//! entry in `applicability/table.rs`.
//!
//! Released flags keep working, so a renamed flag keeps its old name as a hidden `alias`.

mod applicability;
mod archive;
mod batch;
mod bench;
mod cluster;
mod exec;
mod help;
mod inspect;
mod man;
mod misspelled_holds;
mod number_errors;
mod policy;
mod query;
mod record;
mod recordings;
mod replay;
mod run;
#[cfg(test)]
mod tests;
mod text_file;
mod values;

pub use archive::{Apply, Archive, ArchiveTargets, Audit, Backup, Restore, Set};
pub use batch::{Accept, BatchSelection, Cancel, Rerun, Retry, Scheduling, WaitFor};
pub use bench::{
    Bench, BenchArchive, BenchExec, BenchFleet, BenchMachine, BenchQemu, BenchQuery, BenchSoak, BenchStore,
    BenchVerify,
};
pub use cluster::{
    AccessArgs, BlockCacheArgs, Certificate, DEFAULT_LEASE_MS, DEFAULT_SHARDS, Demo, Doctor,
    MembershipTimeout, ReplicaCommand, Scrub, Serve, Token, Ui, Up,
};
pub use exec::{Exec, KeepRecordings, Shim, StandInOptions};
pub use inspect::{Debug, Describe, Diff, Dump, Events, Get, Kind, Plot, State};
pub use man::{ManPage, man_pages};
pub use policy::{PolicyCommand, PolicySettings, RunPolicy};
pub use query::{EmulatorTrust, ExtraSymbols, Profile, Query, Symbols};
pub use record::{Record, RecordBuiltin, RecordCommon, RecordQemu, Repeat};
pub use recordings::{Delete, Export, Import, Label, Undelete};
pub use replay::{Hunt, Index, Replay};
pub use run::Run;
pub use text_file::decode_text;
pub use values::{
    MEMORY_RANGE_MAX, PositionArg, ValueError, nonzero_seconds, nonzero_size, unambiguous_seconds,
};

use clap::error::ErrorKind;
use clap::{Args as ClapArgs, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use std::ffi::OsString;
use std::path::PathBuf;

/// The upper bound of `--harts`, in the type that clap's ranges use.
const HARTS_MAX: i64 = heddle_proto::manifest::HARTS_MAX as i64;

/// Heddle records a virtual machine and replays it exactly, instruction for instruction. Use it to catch a rare
/// failure, debug it backwards in gdb, or find where two emulator versions differ.
#[derive(ClapArgs, Debug)]
#[command(version)]
pub struct Args {
    /// Cluster to use: a coordinator's URL, or the data directory of `heddle up`. By default, Heddle runs an embedded
    /// cluster in ~/.local/share/heddle.
    #[arg(long, global = true, env = "HEDDLE_CLUSTER", value_name = "DIR|URL", help_heading = help::GLOBAL)]
    pub cluster: Option<String>,
    /// Directory with TLS credentials (ca.pem, cert.pem and key.pem). If --cluster is a directory, the default is the
    /// credentials that `heddle up --mtls` created there.
    #[arg(long, global = true, env = "HEDDLE_TLS", value_name = "DIR", help_heading = help::GLOBAL)]
    pub tls: Option<PathBuf>,
    /// Output format: table, wide (more columns), json, yaml or name.
    #[arg(short, long, global = true, default_value = "table", value_name = "FORMAT")]
    #[arg(hide_possible_values = true, help_heading = help::GLOBAL)]
    pub output: Format,
    /// Run the built-in machine without its JIT. Results are the same, but guests run more slowly.
    ///
    /// This applies to this process and to the nodes that it starts. It does not reach nodes that are already running.
    #[arg(long, global = true, env = "HEDDLE_INTERPRET", help_heading = help::GLOBAL)]
    #[arg(value_parser = clap::builder::FalseyValueParser::new())]
    pub interpret: bool,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

// This trait is implemented by hand instead of derived, so that the help always includes the grouped command
// list and the examples.
impl CommandFactory for Args {
    fn command() -> clap::Command {
        help::extend(Args::augment_args(clap::Command::new("heddle")))
    }

    fn command_for_update() -> clap::Command {
        help::extend(Args::augment_args_for_update(clap::Command::new("heddle")))
    }
}

impl Parser for Args {}

impl Args {
    /// Returns the command line without its hidden commands, which a completion script would otherwise offer.
    pub fn visible_command() -> clap::Command {
        let root = Args::command();
        clap::Command::new("heddle")
            .version(env!("CARGO_PKG_VERSION"))
            .args(root.get_arguments())
            .subcommands(root.get_subcommands().filter(|command| !command.is_hide_set()))
    }

    /// Parses a command line, and checks that each option has an effect. Returns the arguments, and a warning for
    /// each option that has no effect but is accepted for compatibility, and for each misspelled legal hold.
    pub fn parse_checked(
        words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<(Args, Vec<String>), clap::Error> {
        let mut root = Args::command();
        let matches = root.try_get_matches_from_mut(words).map_err(number_errors::explain)?;
        let ignored = applicability::find_ignored(&root, &matches);
        if let Some(refused) = ignored.iter().find(|ignored| ignored.is_refused) {
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, format!("{}\n", refused.message)));
        }
        let args = Args::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
        let warnings = ignored.into_iter().map(|ignored| ignored.message);
        Ok((args, warnings.chain(misspelled_holds::warnings(&matches)).collect()))
    }
}

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A human-readable table.
    Table,
    /// A table with more columns.
    Wide,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Names only.
    Name,
}

/// A top-level command.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a short demonstration on a temporary cluster.
    ///
    /// The demo starts a cluster on this machine, records a guest and replays it in parallel. It kills cluster
    /// processes to show that no data is lost. Finally it injects a bit flip and finds the affected instruction.
    Demo(Demo),
    /// Run a complete cluster on this machine.
    ///
    /// Starts storage replicas, a coordinator and worker nodes as separate processes, and restarts any that exit.
    /// Press Ctrl-C to stop the cluster. To use it from another terminal, pass the data directory to --cluster.
    Up(Up),
    /// Run one component of a cluster.
    #[command(subcommand)]
    Serve(Serve),
    /// Run a guest and record its execution.
    ///
    /// A recording contains the guest's boot files and every input that the guest received, so it can be replayed on
    /// another machine. The command exits with the guest's exit code.
    #[command(subcommand)]
    Record(Record),
    /// Run a command, and record every QEMU guest that it starts.
    ///
    /// The command runs unchanged, with a stand-in for every qemu-system-* first on its PATH. A stand-in behaves like
    /// QEMU without KVM. At the end, Heddle lists the recordings and exits as the command did.
    Exec(Exec),
    /// Write stand-ins that record the guests of QEMU programs.
    ///
    /// Use them with a test harness that starts QEMU by its path, such as $QEMU. Under `heddle exec`, their guests
    /// belong to that run.
    Shim(Shim),
    /// Run a bare-metal RISC-V program without recording it.
    ///
    /// The program runs on the built-in machine and needs no cluster. Every hart starts at the ELF entry point in
    /// machine mode, with its hart id in a0 and the address of the device tree in a1.
    ///
    /// The console prints to standard output, and reads standard input when the program waits for input.
    ///
    /// The program exits by writing to the test finisher device or to its `tohost` symbol, or by semihosting.
    /// Heddle limits the program's exit code to 65535 and exits with the low byte of the result. If a nonzero
    /// code has a low byte of 0, as 256 does, Heddle exits with 1.
    ///
    /// If the ELF has `tohost` or signature symbols, `menvcfg.ADUE` starts as 0, so the program must set the A and D
    /// bits of its page tables itself.
    Run(Run),
    /// List recordings, jobs, batches, policies or cluster components.
    Get(Get),
    /// Open the web UI, which shows batches, findings and recordings.
    ///
    /// Serves the cluster's UI on a loopback port that only you can use, with your credentials, until you press Ctrl-C.
    /// Prints the address, and opens it in a browser if this is a desktop.
    Ui(Ui),
    /// Show the details of a recording, job or other resource.
    ///
    /// Prints YAML, or JSON with `-o json`.
    Describe(Describe),
    /// Delete recordings or a policy.
    ///
    /// Recordings are deleted for good, and do not go to the trash. A recording that has the label legal-hold cannot be
    /// deleted.
    Delete(Delete),
    /// Restore recordings that a policy or `archive apply` has deleted.
    ///
    /// Such recordings stay in the trash for 14 days by default. List them with `heddle get recordings --deleted`.
    Undelete(Undelete),
    /// Cancel a job or a batch of jobs.
    Cancel(Cancel),
    /// Wait for a batch of jobs and print its results.
    ///
    /// Prints the results from the start of the batch, and exits with the same code as the command that submitted it.
    Wait(WaitFor),
    /// Submit the jobs of a batch again.
    Retry(Retry),
    /// Mark the replay divergences that a batch found as known.
    ///
    /// Heddle groups divergences that have the same cause into one finding. After you accept the findings of
    /// a batch, later batches fail only if they have other findings.
    Accept(Accept),
    /// Keep recordings long-term in an object store.
    ///
    /// Archiving a recording frees its space on the disks of the storage replicas. The recording can still be
    /// replayed, because the replicas read it from the archive on demand.
    #[command(subcommand)]
    Archive(Archive),
    /// Let the cluster archive, delete, verify, audit and back up on a schedule.
    ///
    /// The cluster stores its policies and runs them on the nodes, with no client connected.
    #[command(subcommand, alias = "policies")]
    Policy(PolicyCommand),
    /// Back up all recordings and results.
    ///
    /// Later backups to the same location copy only new data. The cluster stays usable during a backup.
    ///
    /// Every run replaces missing or truncated objects. Other files in the location are not changed.
    Backup(Backup),
    /// Restore recordings from a backup or an archive.
    ///
    /// Copies recordings and results into this cluster, and skips the recordings that it already has. The source is
    /// only read, so you can also use this command to test an archive that another cluster is using.
    ///
    /// A recording in the cluster's trash is undeleted if the backup is older than its deletion. Exits with 1 if a
    /// recording cannot be restored.
    Restore(Restore),
    /// Check that a sample of recordings still replays.
    ///
    /// Verifies the archived copy of each sampled recording, repairs it if possible, and replays the recording. Exits
    /// with 3 if a replay no longer matches.
    Audit(Audit),
    /// Add, change or remove labels on recordings.
    Label(Label),
    /// Run recorded guests again, for example with a new kernel.
    ///
    /// Each guest boots on a worker node from its recorded files, except for the files that --with replaces, and
    /// receives its recorded console input. Each run creates a new recording. Exits with 3 if a guest fails.
    Rerun(Rerun),
    /// Print the events in a recording's log.
    Events(Events),
    /// Replay recordings and check that they match.
    ///
    /// A replay matches if it reaches the end of the recording, every event occurs at the same instruction and on the
    /// same emulator thread, and all recorded hashes of the machine state are equal. Exits with 0 if the replay
    /// matches and with 3 if it diverges.
    Replay(Replay),
    /// Find the first instruction at which a replay diverges.
    ///
    /// With --against, --with or --log, Heddle runs the original and the changed replay side by side and
    /// reports the first instruction that behaves differently. Without these options, Heddle compares one
    /// replay with the state checks in the log. It then reports the interval from the last check that matched
    /// to the first check that failed. Exits with 3 if there is a divergence.
    Hunt(Hunt),
    /// Add snapshots to a recording to allow parallel replay.
    ///
    /// Replays the recording once and saves the machine state at several points. `heddle replay --spans` can then
    /// start from each snapshot at the same time.
    Index(Index),
    /// Compare recordings, or the findings of two batches.
    ///
    /// With two recordings, prints the first difference between their logs without replaying them.
    ///
    /// With two good recordings and a bad one, replays all three and prints the races, console lines, functions and source
    /// lines that appear only in the bad run.
    ///
    /// With `batch` and two batch names, prints the findings that appeared or disappeared in the second batch.
    ///
    /// Without new findings, `diff batch` exits with 1 if the newer batch was cancelled, and with 8 if it has no
    /// verdict.
    #[command(override_usage = "heddle diff [OPTIONS] <RECORDING> <RECORDING>\n       \
                                heddle diff [OPTIONS] <GOOD> <GOOD> <BAD>\n       \
                                heddle diff [OPTIONS] batch <OLD> <NEW>")]
    Diff(Diff),
    /// Write a recording to a self-contained file.
    ///
    /// The file contains everything that a replay needs, except the QEMU program. It goes to standard output unless
    /// you pass --to.
    Export(Export),
    /// Import an exported recording or a QEMU replay log.
    ///
    /// Heddle verifies the whole file before it stores anything.
    Import(Import),
    /// Debug a recording in gdb, forwards and backwards.
    ///
    /// Replays the recording up to a position and prints the gdb command that connects to it. Breakpoints,
    /// watchpoints, reverse-stepi and reverse-continue work. Press Ctrl-C to end the session.
    Debug(Debug),
    /// Show the backtrace, registers, memory, values or tasks at a position.
    ///
    /// For the built-in machine, also prints a hash of each component of the machine state.
    State(State),
    /// Write a core file of the guest at a position.
    ///
    /// The file has the general registers of each CPU, and all RAM and ROM. gdb opens it, and drgn too if the guest is
    /// Linux. The guest's symbols go into the directory FILE.symbols.
    Dump(Dump),
    /// Find memory accesses, calls, source lines, traps, races or console text
    ///
    /// Replays the spans of a recording in parallel, and prints each hit with its source line and the command that
    /// opens gdb there. Exits with 4 if there is no hit. The questions are:
    ///
    ///   writes MEMORY     Writes to a variable (counter, config.limit) or to an address (0x80001000:8)
    ///   reads MEMORY      Reads of a variable or an address
    ///   calls FUNCTION    Calls of a function, with their arguments and results
    ///   line FILE:LINE    Executions of a source line, with the variables there
    ///   syscalls [NAMES]  Linux's system calls, or only some of them (openat,execve)
    ///   traps             Interrupts and exceptions
    ///   races [MEMORY]    Pairs of accesses with a conflicting access of another CPU, thread or handler in between
    ///   console TEXT      Console lines that contain the text
    #[command(
        verbatim_doc_comment,
        override_usage = "heddle query [OPTIONS] <RECORDING> <QUESTION>\n       \
        heddle query [OPTIONS] --selector <SELECTOR> <QUESTION>"
    )]
    Query(Query),
    /// Count a recording's instructions by function.
    ///
    /// Every instruction is counted; nothing is sampled. The command prints a table, and can write a flame graph, a
    /// pprof file or lcov coverage.
    ///
    /// Exits with 3 if the replay diverges, and with 4 for a range without instructions.
    Profile(Profile),
    /// List or attach the symbol files and sources of a recording.
    ///
    /// Heddle finds the symbols of recorded ELF files and of a running Linux by itself. Attach other files, such as
    /// vmlinux or the ELF file of a raw firmware image. They are stored, exported and archived with the recording.
    Symbols(Symbols),
    /// Check that the installed QEMUs can record and replay.
    ///
    /// Runs small guests on each QEMU to test recording, replay, snapshots, input, disks and optional features. Exits
    /// with 6 if a required test fails. Without arguments, also reports whether the built-in machine can use its JIT.
    Doctor(Doctor),
    /// Draw a chart of a recording's progress and events.
    ///
    /// The chart shows executed instructions against host time, and events by kind and by emulator thread.
    Plot(Plot),
    /// Add, drain or remove a storage replica.
    #[command(subcommand)]
    Replica(ReplicaCommand),
    /// Verify the data on all replicas and repair corruption.
    ///
    /// Each storage replica reads its data, checks the hashes, and replaces corrupt data with a copy from another
    /// replica.
    Scrub(Scrub),
    /// Run benchmarks against QEMU, etcd and other baselines.
    ///
    /// Each result is a ratio to a baseline that is measured in the same run. The benchmarks are in a separate
    /// program, heddle-bench, which is built on first use in a source checkout.
    #[command(subcommand)]
    Bench(Bench),
    /// Create a TLS certificate for a user or a cluster component.
    ///
    /// Writes ca.pem, cert.pem and key.pem to a directory that you can pass to --tls. Run the command again to renew
    /// the certificate.
    Certificate(Certificate),
    /// Create an access token for a user without a certificate.
    ///
    /// Prints the token and adds its hash to a tokens file. The user sets HEDDLE_TOKEN to the token, or saves it as
    /// `token` in the --tls directory.
    Token(Token),
    /// Keep the embedded cluster running for the commands that still use it, after the process that started
    /// the cluster exits.
    #[command(hide = true)]
    TakeOver,
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command.
    #[command(hide = true)]
    ManPages {
        /// Existing directory to write the pages to.
        dir: PathBuf,
    },
}

impl Command {
    /// Returns whether the user has asked for no messages apart from errors.
    pub fn is_quiet(&self) -> bool {
        match self {
            Command::Record(Record::Builtin(command)) => command.common.quiet,
            Command::Record(Record::Qemu(command)) => command.common.quiet,
            _ => false,
        }
    }

    /// Returns whether the command may make a worker node run the built-in machine.
    pub fn uses_builtin_machine_on_nodes(&self) -> bool {
        match self {
            Command::Record(Record::Builtin(command)) => command.common.on_cluster || command.common.verify,
            Command::Replay(command) => !command.is_local(),
            Command::Hunt(_)
            | Command::Index(_)
            | Command::Query(_)
            | Command::Profile(_)
            | Command::Rerun(_)
            | Command::Retry(_)
            | Command::Wait(_)
            | Command::Audit(_)
            | Command::Policy(PolicyCommand::Run(_)) => true,
            _ => false,
        }
    }
}
