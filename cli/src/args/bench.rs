//! The arguments of `heddle bench machine` and `heddle bench fleet`.

use clap::Args as ClapArgs;
use std::path::PathBuf;

/// `heddle bench machine`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchMachine {
    /// The directory that `tests/riscv-guest` makes; the rows of Linux need it.
    #[arg(long, value_name = "DIR", default_value = "target/guests/riscv")]
    pub guest: PathBuf,
    /// Iterations of the computing guest, about 213,000 instructions each.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub iterations: u64,
    /// Seconds that the idle guest sleeps while it is recorded in real time.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub idle_seconds: u64,
    /// Only these parts; without any, all.
    #[arg(long, value_name = "PART", value_parser = ["speed", "snapshots", "boot", "recording", "idle", "seek"])]
    pub part: Vec<String>,
    /// Runs of everything. The median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// What one of the processes does that run side by side.
    #[arg(long, hide = true)]
    pub one: Option<String>,
}

/// `heddle bench archive`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchArchive {
    /// The guest's kernels, which boot in turn.
    #[arg(long, default_value = "target/guests/vmlinuz", num_args = 1..)]
    pub kernel: Vec<PathBuf>,
    /// Its initramfs, as `tests/linux-guest` makes it.
    #[arg(long, default_value = "target/guests/initrd")]
    pub initrd: PathBuf,
    /// How often it boots.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    pub boots: u32,
    /// An empty place for the archive; without one, a directory.
    #[arg(long)]
    pub url: Option<String>,
    /// The program rclone, which copies as much to an s3:// place.
    #[arg(long, value_name = "PROGRAM")]
    pub rclone: Option<PathBuf>,
}

/// `heddle bench fleet`.
#[derive(ClapArgs, Debug, Clone)]
pub struct BenchFleet {
    /// Recordings of 10 million instructions that are replayed.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..))]
    pub recordings: u32,
    /// A Python that has HyperQueue: `pip install hyperqueue`.
    #[arg(long, value_name = "PYTHON")]
    pub hyperqueue: Option<PathBuf>,
    /// Tasks without work of each batch.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1000..=1_000_000))]
    pub tasks: u32,
    /// Results that lie in the store before the last batch.
    #[arg(long, default_value_t = 1_000_000)]
    pub finished: u32,
    /// Nodes that wait meanwhile.
    #[arg(long, default_value_t = 1000)]
    pub idle: u32,
    /// Only these parts; without any, all.
    #[arg(long, value_name = "PART", value_parser = ["replays", "tasks"])]
    pub part: Vec<String>,
}
