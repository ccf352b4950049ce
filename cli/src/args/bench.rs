//! The arguments of `bench`.

use super::values;
use clap::builder::PossibleValue;
use clap::{Args as ClapArgs, Subcommand};
use std::path::PathBuf;

/// A subcommand of `heddle bench`.
#[derive(Subcommand, Debug)]
pub enum Bench {
    /// Compare the built-in RISC-V machine with QEMU.
    Machine(BenchMachine),
    /// Measure recording, storing and replaying Linux in QEMU.
    Qemu(BenchQemu),
    /// Compare the log store with etcd and NATS JetStream.
    ///
    /// Each system runs with three replicas on this machine.
    Store(BenchStore),
    /// Measure the scheduling overhead of large batches.
    Fleet(BenchFleet),
    /// Measure the size and replay speed of archived Linux boots.
    Archive(BenchArchive),
    /// Record and replay varied Linux boots on a loaded host, and count the verdicts.
    ///
    /// Exits with 3 if a result misses its target.
    Soak(BenchSoak),
    /// Compare verification during a recording with a separate replay.
    Verify(BenchVerify),
    /// Compare the stand-ins of `heddle exec` with plain QEMU.
    Exec(BenchExec),
    /// Compare queries and profiles with a plain replay and with gdb.
    Query(BenchQuery),
}

/// The arguments of `heddle bench machine`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchMachine {
    /// Run only this part of the benchmark (repeatable). By default, all parts run, unless --guest names a
    /// program.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("speed").help("Speed of the JIT, compared with QEMU and with the interpreter"),
        PossibleValue::new("observers").help("CPU overhead of counting blocks and of watching memory"),
        PossibleValue::new("snapshots").help("Time to take a snapshot"),
        PossibleValue::new("boot").help("Time to record a Linux boot"),
        PossibleValue::new("recording").help("CPU overhead of recording and replay"),
        PossibleValue::new("idle").help("Time to replay an idle guest"),
        PossibleValue::new("seek").help("Time to reach a position in a recording"),
    ])]
    pub part: Vec<String>,
    /// Bare-metal ELF files to compare with QEMU, or the directory of the Linux guest.
    ///
    /// Each file must run on QEMU and exit with 0 through the test device, HTIF or semihosting. The files replace the
    /// CPU-bound guest in the parts speed and observers. Without --part, only their comparison with QEMU runs.
    ///
    /// A program gets one hart and no input. Give it a fixed amount of work that takes at least half a second, because
    /// QEMU without -icount follows the host's clock, and Linux counts CPU time in steps of 10 ms. Startup is not
    /// counted. QEMU's semihosting lets a program access your files, so measure only programs that you trust.
    ///
    /// `tests/riscv-guest` creates the Linux guest. If it is missing, the Linux results are skipped.
    #[arg(long, value_name = "PATH", default_value = BenchMachine::LINUX_DIR, num_args = 1..)]
    pub guest: Vec<PathBuf>,
    /// Also compare with these builds of the ELF files for the host, in the same order. The benchmark runs them.
    #[arg(long, value_name = "PROGRAM", num_args = 1..)]
    pub native: Vec<PathBuf>,
    /// Size of the RAM for the ELF files: a multiple of 2M, up to 4G.
    #[arg(long, default_value = "128M", value_name = "SIZE", value_parser = values::guest_memory)]
    pub memory: u64,
    /// Fail if one run of an ELF file takes longer than this.
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = values::nonzero_seconds)]
    pub timeout: u32,
    /// Loop iterations of the CPU-bound guest, at about 213,000 instructions each.
    #[arg(long, default_value_t = 30_000, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub iterations: u64,
    /// Number of seconds that the idle guest sleeps while it is recorded in real time.
    #[arg(long, default_value_t = 5, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub idle_seconds: u64,
    /// Number of times to repeat each measurement. The median is reported.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Run a single workload. The benchmark passes this option to its own child processes.
    #[arg(long = "one", hide = true)]
    pub one: Option<String>,
}

impl BenchMachine {
    /// The directory in which `tests/riscv-guest` creates the Linux guest.
    pub const LINUX_DIR: &str = "target/guests/riscv";
}

/// The arguments of `heddle bench qemu`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchQemu {
    /// Run only this part of the benchmark (repeatable). By default, all parts run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("recording").help("Overhead of recording, compared with plain QEMU"),
        PossibleValue::new("unrecorded").help("Cost of recording, compared with QEMU without -icount"),
        PossibleValue::new("boot").help("Recording and replay of a Linux boot, compared with plain QEMU"),
        PossibleValue::new("smp").help("Recording of a boot on two CPUs, compared with QEMU with -icount"),
        PossibleValue::new("spans").help("Speedup from replaying sections of one recording in parallel"),
        PossibleValue::new("many").help("Speedup from replaying several recordings at the same time"),
        PossibleValue::new("stored").help("Stored size of a long log"),
    ])]
    pub part: Vec<String>,
    /// Kernel of the guest.
    #[arg(long, value_name = "FILE", default_value = "target/guests/vmlinuz")]
    pub kernel: PathBuf,
    /// Initial RAM disk of the guest, as created by `tests/linux-guest`.
    #[arg(long, value_name = "FILE", default_value = "target/guests/initrd")]
    pub initrd: PathBuf,
    /// Loop iterations of the CPU-bound guest.
    #[arg(long, default_value_t = 300, value_name = "COUNT")]
    pub rounds: u32,
    /// Loop iterations of the guest that produces a long log. The default produces at least 64 MiB.
    #[arg(long, default_value_t = 1300, value_name = "COUNT")]
    pub log_rounds: u32,
    /// Number of seconds that the idle guest sleeps.
    #[arg(long = "idle-seconds", alias = "idle", default_value_t = 25, value_name = "SECONDS")]
    pub idle: u32,
    /// Number of pairs of runs, one with Heddle and one with plain QEMU. The median is reported.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// The arguments of `heddle bench store`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchStore {
    /// Run only this part of the benchmark (repeatable). By default, all parts run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("peers").help("Append throughput, compared with etcd and NATS JetStream"),
        PossibleValue::new("steady").help("Bytes written to disk while old recordings are deleted"),
        PossibleValue::new("many").help("Many recordings that are written at the same time"),
        PossibleValue::new("open").help("Time to restart a replica of a large store, and to seek in it"),
        PossibleValue::new("grown").help("A large store, compared with a small one"),
        PossibleValue::new("archived").help("A large archive, compared with one a tenth of its size"),
        PossibleValue::new("web").help("Pages of the web UI in a large cluster, compared with a small one"),
        PossibleValue::new("timeline").help("The timeline of a log with ten million events, compared with a short one"),
        PossibleValue::new("night").help("Cost of storing memory pages as the Linux boots of a nightly test run accumulate"),
    ])]
    pub part: Vec<String>,
    /// Number of seconds to measure each workload, after one second of warm-up.
    #[arg(long, default_value_t = 8.0)]
    pub seconds: f64,
    /// In the `peers` benchmark, run only the workload with this payload size in KiB.
    #[arg(long = "payload-kib", alias = "load", value_name = "KIB")]
    pub load: Option<usize>,
    /// Number of times that the `peers` benchmark measures each system. The median is reported.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Number of recordings that the `many` benchmark writes at the same time.
    #[arg(long, default_value_t = 1000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub recordings: u64,
    /// Number of log chunks in the store that the `open` benchmark restarts.
    #[arg(long, default_value_t = 1_000_000, value_name = "COUNT")]
    pub chunks: u64,
    /// Number of recordings in the large store of the `grown` and `web` benchmarks.
    #[arg(long = "stored-recordings", alias = "listed", default_value_t = 20_000, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u64).range(200..))]
    pub listed: u64,
    /// Size in GiB of the large store of the `grown` benchmark, on each of its three replicas.
    #[arg(long = "stored-gib", alias = "gib", default_value_t = 4, value_name = "GIB")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub gib: u64,
    /// Number of recordings in the large archive of the `archived` benchmark.
    #[arg(long, default_value_t = 100_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(100..))]
    pub archived_recordings: u64,
    /// URL of an empty location for the archive of the `archived` benchmark. Defaults to a temporary directory.
    #[arg(long)]
    pub url: Option<String>,
    /// Number of Linux boots that the `night` benchmark simulates. Their memory pages are mostly zeros, to
    /// save disk space.
    #[arg(long, default_value_t = 500, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(20..))]
    pub boots: u64,
}

/// The arguments of `heddle bench fleet`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchFleet {
    /// Run only this part of the benchmark (repeatable). By default, all parts run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("replays").help("A batch of short replays, compared with direct replays and HyperQueue"),
        PossibleValue::new("tasks").help("The coordinator's throughput for empty tasks"),
    ])]
    pub part: Vec<String>,
    /// Number of recordings to replay, at 100 million instructions each.
    #[arg(long, default_value_t = 1000, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(10..))]
    pub recordings: u32,
    /// Python interpreter that has the hyperqueue package. Without it, the comparison with HyperQueue is skipped.
    #[arg(long, value_name = "PYTHON")]
    pub hyperqueue: Option<PathBuf>,
    /// Number of empty tasks in each batch.
    #[arg(long, default_value_t = 50_000, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1000..=1_000_000))]
    pub tasks: u32,
    /// Number of job results to store before the last batch runs.
    #[arg(long = "finished-jobs", alias = "finished", default_value_t = 1_000_000, value_name = "COUNT")]
    pub finished: u32,
    /// Number of idle nodes that are connected while the last batch runs.
    #[arg(long = "idle-nodes", alias = "idle", default_value_t = 1000, value_name = "COUNT")]
    pub idle: u32,
}

/// The arguments of `heddle bench archive`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchArchive {
    /// Kernels of the guest. Successive boots use these kernels in turn.
    #[arg(long, value_name = "FILE", default_value = "target/guests/vmlinuz", num_args = 1..)]
    pub kernel: Vec<PathBuf>,
    /// Initial RAM disk of the guest, as created by `tests/linux-guest`.
    #[arg(long, value_name = "FILE", default_value = "target/guests/initrd")]
    pub initrd: PathBuf,
    /// Number of boots to record and archive.
    #[arg(long, default_value_t = 20, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub boots: u32,
    /// URL of an empty location for the archive. Defaults to a temporary directory.
    #[arg(long)]
    pub url: Option<String>,
    /// Path of rclone, to compare the upload speed with. Requires an s3:// location in --url.
    #[arg(long, value_name = "PROGRAM")]
    pub rclone: Option<PathBuf>,
}

/// The arguments of `heddle bench soak`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchSoak {
    /// Run only this part of the benchmark (repeatable). By default, boots and checks run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("boots").help("Linux boots with varied boards, shifts, snapshots and endings"),
        PossibleValue::new("smp").help("Linux boots with 2 and 4 CPUs, a disk, a network and typed input"),
        PossibleValue::new("census").help("Small guests on four architectures; needs gcc for x86, Arm and RISC-V"),
        PossibleValue::new("checks").help("An injected fault, a log that cannot be replayed, and a paused replay"),
    ])]
    pub part: Vec<String>,
    /// Number of boots to record and replay.
    #[arg(long, default_value_t = 30, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub boots: u32,
    /// Number of boots that run at the same time.
    #[arg(long, default_value_t = 2, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub jobs: u32,
    /// Number of busy loops that compete with the guests for the CPU.
    #[arg(long, default_value_t = 2, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(0..=1024))]
    pub load: u32,
    /// Seed that chooses the settings of the first boot; each later boot uses the next number. The default is
    /// random.
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Directory of the Linux guests that `tests/linux-guest` and `tests/foreign-guests` create.
    #[arg(long, value_name = "DIR", default_value = "target/guests")]
    pub guests: PathBuf,
    /// Directory with further `qemu-system-*` programs for the census, which always uses those on the PATH (repeatable).
    ///
    /// The census leaves out the boards whose program a directory lacks.
    #[arg(long, value_name = "DIR")]
    pub qemu: Vec<PathBuf>,
    /// Directory to which boots that do not match are exported.
    #[arg(long, value_name = "DIR", default_value = "soak-failures")]
    pub failures: PathBuf,
    /// Also replay a file from `heddle export`, and check that the verdict is match, diverged, unreplayable or
    /// inconclusive (repeatable).
    #[arg(long, value_name = "VERDICT=FILE")]
    pub expect: Vec<String>,
}

/// The arguments of `heddle bench verify`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchVerify {
    /// Run only this part of the benchmark (repeatable). By default, all parts run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("builtin").help("A CPU-bound guest on the built-in machine"),
        PossibleValue::new("qemu").help("A short Linux boot on QEMU"),
    ])]
    pub part: Vec<String>,
    /// Directory of the Linux guest that `tests/linux-guest` creates.
    #[arg(long, value_name = "DIR", default_value = "target/guests")]
    pub guests: PathBuf,
    /// Number of pairs of runs. The median is reported.
    #[arg(long, default_value_t = 5, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// The arguments of `heddle bench exec`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchExec {
    /// Number of pairs of runs. The median is reported.
    ///
    /// The Linux guest runs in at most five pairs.
    #[arg(long, default_value_t = 11, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Directory of the Linux guest that `tests/foreign-guests devices` creates.
    #[arg(long, value_name = "DIR", default_value = "target/guests")]
    pub guests: PathBuf,
}

/// The arguments of `heddle bench query`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchQuery {
    /// Run only this part of the benchmark (repeatable). By default, all parts run.
    #[arg(long, value_name = "PART", value_parser = [
        PossibleValue::new("builtin").help("A Linux boot on the built-in machine"),
        PossibleValue::new("qemu").help("A short Linux boot on QEMU"),
        PossibleValue::new("answers").help("First queries, cached answers, answers from summaries, and a hunt"),
        PossibleValue::new("seeks").help("Backward moves in gdb, and a RISC-V boot on QEMU in spans"),
        PossibleValue::new("hunt").help("A hunt for the bug of --against in a Linux boot"),
    ])]
    pub part: Vec<String>,
    /// A copy of the installed qemu-system-x86_64 with a bug that changes a Linux boot. The part `hunt` needs it.
    #[arg(long, value_name = "QEMU", required_if_eq("part", "hunt"))]
    pub against: Option<PathBuf>,
    /// Directory of the Linux guests that `tests/linux-guest` and `tests/riscv-guest` create.
    #[arg(long, value_name = "DIR", default_value = "target/guests")]
    pub guests: PathBuf,
    /// Number of times to run each replay, query and profile. The median is reported.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}
