//! The command line.

mod archive;
mod batch;
mod bench;
mod cluster;
mod numbers;
mod record;
mod replays;
mod run;

pub use archive::{Apply, Archive, Archived, Audit, Backup, Restore, Sample, Set};
pub use batch::{Accept, Label, Many, Rerun, Retry, Share, WaitFor};
pub use bench::{BenchArchive, BenchFleet, BenchMachine};
pub use cluster::{Certificate, Door, Serve, Token, Up};
pub use numbers::Place;
pub use record::{Record, RecordBuiltin, RecordCommon, RecordQemu, Repeat};
pub use replays::{Debug, Hunt, Index, MemoryRange, Replay, State};
pub use run::Run;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};
use heddle_proto::manifest::HARTS_MAX;
use heddle_proto::selector::Selector;
use std::path::PathBuf;

/// Record whole-system emulators into a Raft-replicated log, and replay them bit for
/// bit, in parallel, each checkpoint on the thread role that recorded it.
#[derive(Parser, Debug)]
#[command(name = "heddle", version, after_help = EXIT_CODES)]
pub struct Args {
    /// The cluster: a directory that `heddle up` wrote to, or the coordinator's URL.
    /// Without it, an embedded one in your data directory.
    #[arg(long, global = true, env = "HEDDLE_CLUSTER", value_name = "DIR|URL")]
    pub cluster: Option<String>,
    /// Credentials for mutual TLS: a directory with ca.pem, cert.pem and key.pem. With a
    /// cluster's directory, those that `heddle up --mtls` left there.
    #[arg(long, global = true, env = "HEDDLE_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// How to print.
    #[arg(short, long, global = true, default_value = "table", value_name = "FORMAT")]
    pub output: Format,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Harts a machine can have.
const MOST_HARTS: i64 = HARTS_MAX as i64;

const EXIT_CODES: &str = "Exit codes: 0 ok, 1 unexpected, 2 usage, 3 diverged, 4 nothing selected, \
5 corrupt, 6 incompatible build or version, 7 no quorum, 8 timeout, 130 after Ctrl-C in a recording or \
the demo. `record` and `run` exit as the guest does.";

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Columns for people.
    Table,
    /// More columns.
    Wide,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Names alone.
    Name,
}

/// Commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show it all: a cluster, a recording, parallel replays, kills, a planted defect found.
    Demo(Demo),
    /// Run a whole cluster on this machine until Ctrl-C.
    Up(Up),
    /// Run one part of a cluster.
    #[command(subcommand)]
    Serve(Serve),
    /// Record a guest.
    #[command(subcommand)]
    Record(Record),
    /// Run a bare-metal ELF on the built-in RISC-V machine, without a recording or a cluster.
    Run(Run),
    /// List recordings, jobs, nodes, replicas or shards.
    Get(Get),
    /// Say all about one recording, job, node, replica or shard: YAML, or `-o json`.
    Describe(Describe),
    /// Delete a recording: `heddle delete recording NAME`; or all that are selected, by `-l`.
    Delete(Delete),
    /// End a job, or a batch.
    Cancel(Cancel),
    /// Print the results of a batch until it has ended.
    Wait(WaitFor),
    /// Do a batch again, or what of it did not go well.
    Retry(Retry),
    /// Say that a batch's findings are known: later ones are red only for others.
    Accept(Accept),
    /// Keep recordings in an object store, from which they replay as from the replicas' disks.
    #[command(subcommand)]
    Archive(Archive),
    /// Back up all recordings and results to a directory or bucket. Later backups copy only what is new.
    Backup(Backup),
    /// Copy recordings and results from a backup or an archive into this cluster. The source is only read.
    Restore(Restore),
    /// Replay a sample of many recordings: do they still match?
    Audit(Audit),
    /// Set or take away labels of recordings.
    Label(Label),
    /// Run the guests of recordings again on the nodes, with new files, and record that.
    Rerun(Rerun),
    /// Print a recording's events.
    Events(Events),
    /// Replay a recording and compare it with its log.
    Replay(Replay),
    /// Find the first divergence of a recording from its log, or of another build from it.
    Hunt(Hunt),
    /// Make snapshots of a recording afterwards with a replay, so that it replays in parallel.
    Index(Index),
    /// Compare two recordings' logs, two good ones with a bad one, or two batches.
    Diff(Diff),
    /// Write a recording, with all that a replay of it needs, to standard output.
    Export(Export),
    /// Verify an exported recording as a whole, then store it.
    Import(Import),
    /// Stop a replay at an icount, for gdb; backwards, too.
    Debug(Debug),
    /// Show registers, memory and the digest's parts at an icount of the built-in machine.
    State(State),
    /// Test the QEMU builds of this machine: record, replay, snapshot, restore.
    Doctor(Doctor),
    /// Draw a recording: icount against host time, events by kind and role.
    Plot(Plot),
    /// Add a replica to the store, drain it, or remove it for good.
    #[command(subcommand)]
    Replica(ReplicaCommand),
    /// Read and hash again all that the replicas store; mend what has rotted from another replica.
    Scrub(Scrub),
    /// Measure, as ratios against named peers in the same run.
    #[command(subcommand)]
    Bench(Bench),
    /// Make a part's or a user's certificate for mutual TLS, and the authority that signs it.
    Certificate(Certificate),
    /// Make a token, for a user without a certificate.
    Token(Token),
    /// Go on with an embedded cluster that others use, whose process ends.
    #[command(hide = true)]
    TakeOver,
    /// Print a shell's completions.
    Completions {
        /// Which shell.
        shell: clap_complete::Shell,
    },
}

/// `heddle demo`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Demo {
    /// Draws the planted defect's bit, register and icount.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Keep the cluster's data here.
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
}

/// Kinds of things.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Recordings.
    #[value(alias = "recording")]
    Recordings,
    /// Jobs.
    #[value(alias = "job")]
    Jobs,
    /// Nodes.
    #[value(alias = "node")]
    Nodes,
    /// Replicas of the store.
    #[value(alias = "replica")]
    Replicas,
    /// Shards of the store, and who leads them.
    #[value(alias = "shard")]
    Shards,
    /// Batches: jobs that were asked for together.
    #[value(alias = "batch")]
    Batches,
    /// The archive.
    #[value(alias = "archive")]
    Archives,
}

/// `heddle get`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Get {
    /// What.
    pub kind: Kind,
    /// Only this one.
    pub name: Option<String>,
    /// Only those that are selected: suite=nightly,team!=kernel,arch in (a,b),age<7d.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Only so many, the newest; with --sort, the last.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
    /// In the order of a field of the JSON output, or of last-proved: when a recording was last found to match.
    #[arg(long, value_name = "FIELD")]
    pub sort: Option<String>,
    /// Print again whenever something has changed.
    #[arg(long, short = 'w')]
    pub watch: bool,
}

/// `heddle describe`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Describe {
    /// What.
    pub kind: Kind,
    /// Which.
    pub name: String,
}

/// `heddle delete`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Delete {
    /// What: recordings.
    pub kind: Kind,
    /// Which.
    #[arg(required_unless_present = "selector", conflicts_with = "selector")]
    pub name: Option<String>,
    /// All that are selected: suite=nightly,age>30d.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Only say which.
    #[arg(long, requires = "selector")]
    pub dry_run: bool,
}

/// `heddle cancel`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Cancel {
    /// A job or a batch.
    pub name: String,
}

/// `heddle events`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Events {
    /// The recording.
    pub recording: String,
    /// Only this kind: clock-host, block, clock-warp-start, ...
    #[arg(long)]
    pub kind: Option<String>,
    /// Only this role.
    #[arg(long, value_parser = ["vcpu", "iothread"])]
    pub role: Option<String>,
    /// From here on: 400M, end-1M, 7.5s, 'text:Run /init'.
    #[arg(long, value_name = "ICOUNT", default_value = "0")]
    pub from: Place,
    /// Up to here.
    #[arg(long, value_name = "ICOUNT")]
    pub to: Option<Place>,
    /// Go on printing until the recording has ended.
    #[arg(short, long)]
    pub follow: bool,
}

/// `heddle doctor`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Doctor {
    /// The QEMUs to test; without any, those on the PATH.
    #[arg(value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
}

/// `heddle plot`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Plot {
    /// The recording.
    pub recording: String,
    /// The picture: .svg or .png.
    #[arg(short = 'o', long = "out", value_name = "FILE")]
    pub out: PathBuf,
}

/// `heddle replica`.
#[derive(Subcommand, Debug)]
pub enum ReplicaCommand {
    /// Take in a replica: it is sent all that is stored, and then votes. Its process is started
    /// before: `heddle serve storage --id ID --dir DIR --listen HOST:PORT --peer ID=URL --join
    /// URL-OF-A-REPLICA`.
    Add {
        /// Its id, which none had before, and where it listens: ID=URL.
        #[arg(value_name = "ID=URL")]
        replica: String,
        /// How long to wait.
        #[command(flatten)]
        wait: Wait,
    },
    /// Let a replica go, for good: its id never comes back. Its process can be stopped then.
    Remove {
        /// Which.
        id: u64,
        /// How long to wait.
        #[command(flatten)]
        wait: Wait,
    },
    /// Move all leaders off a replica, before it is stopped for a while.
    Drain {
        /// Which.
        id: u64,
        /// How long to wait.
        #[command(flatten)]
        wait: Wait,
    },
    /// Let a drained replica lead again.
    Undrain {
        /// Which.
        id: u64,
    },
}

/// How long to wait.
#[derive(ClapArgs, Debug, Clone, Copy)]
pub struct Wait {
    /// Give up waiting after so many seconds; what was asked for goes on.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub timeout: u64,
}

/// `heddle scrub`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Scrub {
    /// Read at most so many MiB a second of each replica; 0: as fast as it goes.
    #[arg(long, default_value_t = 64, value_name = "MIB")]
    pub rate: u64,
}

/// `heddle bench`.
#[derive(Subcommand, Debug)]
pub enum Bench {
    /// The built-in machine: speed, recording, replaying, idling, snapshots, seeking, against QEMU.
    Machine(BenchMachine),
    /// Recording, storing and replaying Debian's Linux on QEMU.
    Qemu(BenchQemu),
    /// The log store against etcd and NATS JetStream, three replicas each on this machine.
    Store(BenchStore),
    /// Many recordings as one batch, against bare replays and HyperQueue; tasks without work.
    Fleet(BenchFleet),
    /// Boots of Debian's Linux in the archive: what they take, and how they replay from there.
    Archive(BenchArchive),
}

/// `heddle bench store`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchStore {
    /// Seconds that count of each load, after a second of warm-up.
    #[arg(long, default_value_t = 8.0)]
    pub seconds: f64,
    /// Chunks of the large store that is opened.
    #[arg(long, default_value_t = 1_000_000)]
    pub chunks: u64,
    /// Recordings that are written at the same time.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub recordings: u64,
    /// Recordings of the store that has grown.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(200..))]
    pub listed: u64,
    /// GiB that the store holds which has grown; on each of three replicas.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    pub gib: u64,
    /// Boots of Linux whose pages are stored in a night, but for most of their bytes.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(20..))]
    pub boots: u64,
    /// Only this load, by its payload's KiB.
    #[arg(long, value_name = "KIB")]
    pub load: Option<usize>,
    /// Only these parts; without any, all.
    #[arg(long, value_name = "PART", value_parser = ["peers", "steady", "many", "open", "grown", "night"])]
    pub part: Vec<String>,
}

/// `heddle bench qemu`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchQemu {
    /// The guest's kernel.
    #[arg(long, default_value = "target/guests/vmlinuz")]
    pub kernel: PathBuf,
    /// Its initramfs, as `tests/linux-guest` makes it.
    #[arg(long, default_value = "target/guests/initrd")]
    pub initrd: PathBuf,
    /// Rounds of the computing guest.
    #[arg(long, default_value_t = 300)]
    pub rounds: u32,
    /// Rounds of the guest with a long log: 64 MiB or more.
    #[arg(long, default_value_t = 1300)]
    pub log_rounds: u32,
    /// Only these parts; without any, all.
    #[arg(long, value_name = "PART", value_parser = ["recording", "spans", "many", "stored"])]
    pub part: Vec<String>,
    /// Seconds the idle guest sleeps.
    #[arg(long, default_value_t = 25)]
    pub idle: u32,
    /// Runs of each recording; the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// `heddle export`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Export {
    /// The recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// All that are selected, as NAME-ID.heddle each.
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "recording", requires = "to")]
    pub selector: Option<Selector>,
    /// Into this directory, instead of to standard output.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Only say which.
    #[arg(long, requires = "selector")]
    pub dry_run: bool,
    /// QEMU: write the log alone, as QEMU has it, to FILE, and print the command line that replays it without heddle.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["selector", "to"])]
    pub qemu_log: Option<PathBuf>,
}

/// `heddle import`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Import {
    /// What `heddle export` has written.
    #[arg(required_unless_present = "qemu_log")]
    pub file: Option<PathBuf>,
    /// A log that plain QEMU has recorded, with `rr=record,rrfile=FILE`. Its command line stands behind `--`; the files
    /// that it names must be what they were then.
    #[arg(long, value_name = "FILE", requires = "command", conflicts_with = "file")]
    pub qemu_log: Option<PathBuf>,
    /// With --qemu-log: the recording's name.
    #[arg(long, requires = "qemu_log")]
    pub name: Option<String>,
    /// With --qemu-log: a label, KEY=VALUE.
    #[arg(long = "label", value_name = "K=V", requires = "qemu_log")]
    pub labels: Vec<String>,
    /// QEMU and its options, as they were.
    #[arg(last = true, value_name = "QEMU", requires = "qemu_log")]
    pub command: Vec<String>,
}

/// `heddle diff`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Diff {
    /// One recording; or `batch`.
    pub a: String,
    /// Another.
    pub b: String,
    /// A bad one: what differs between the other two is left out. Behind `batch`, the second batch.
    pub c: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(line: &str) -> Option<String> {
        Args::try_parse_from(line.split(' ')).err().map(|error| error.to_string())
    }

    #[test]
    fn an_option_that_would_do_nothing_is_refused() {
        let cases = [
            ("heddle replay a --console --spans 2", "--spans"),
            ("heddle replay a --qemu q", "--console"),
            ("heddle replay a --qemu q --spans 2", "--spans"),
            ("heddle replay a --qemu q --from 1", "--from"),
            ("heddle replay a --console --to 1", "--to"),
            ("heddle run a --signature-granularity 4", "--signature <FILE>"),
            ("heddle state a --at 1 --virtual", "--memory"),
        ];
        for (line, named) in cases {
            let said = refusal(line).unwrap_or_default();
            assert!(said.contains(named), "{line}: {said}");
        }
    }

    #[test]
    fn defaults_are_in_nobodys_way() {
        for line in [
            "heddle replay a --console --qemu q --timeout 3",
            "heddle replay a --spans 2 --timeout 3",
            "heddle replay a --from 1 --to 2",
            "heddle run a",
            "heddle run a --signature f --signature-granularity 4",
            "heddle record builtin",
        ] {
            assert_eq!(refusal(line), None, "{line}");
        }
    }
}
