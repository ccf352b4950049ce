//! The command line of `heddle record`.

use super::{MOST_HARTS, numbers};
use clap::{Args as ClapArgs, Subcommand};
use heddle_node::builtin::network::Netdev;
use heddle_node::delivery::out::Length;
use heddle_replay_engine::machine::MachineVersion;
use std::path::PathBuf;

/// `heddle record`.
#[derive(Subcommand, Debug)]
pub enum Record {
    /// The built-in RISC-V machine. Without firmware and kernel, the bundled guest.
    Builtin(Box<RecordBuiltin>),
    /// A QEMU of yours: its own command line behind `--`.
    Qemu(Box<RecordQemu>),
}

/// What every recording takes.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordCommon {
    /// The recording's name; without it, `builtin-` or `qemu-` and the first digits of its id.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// A label, KEY=VALUE.
    #[arg(long = "label", value_name = "K=V")]
    pub labels: Vec<String>,
    /// Where events wait for the store.
    #[arg(long, value_name = "DIR")]
    pub outbox: Option<PathBuf>,
    /// How much may wait before the guest pauses.
    #[arg(long, default_value = "256M", value_parser = parse_bytes_not_zero)]
    pub outbox_bytes: u64,
    /// End the recording, with exit code 0, once the console has printed this.
    #[arg(long, value_name = "TEXT")]
    pub until: Option<String>,
    /// Type a line only once the console has printed this, for each line.
    #[arg(long, value_name = "TEXT")]
    pub prompt: Option<String>,
    /// Let a node of the cluster run the guest, with this terminal as its console. With --repeat all of them do.
    #[arg(long)]
    pub on_cluster: bool,
    /// Keep only the last part of the guest: so much time (90s, 10m, 2h), so many bytes (500MB, 2GB) or so many
    /// instructions (500M, 20G), and at most twice that. What came before is deleted while the guest runs.
    #[arg(long, value_name = "LENGTH", value_parser = numbers::length, conflicts_with_all = ["on_cluster", "repeat"])]
    pub keep_last: Option<Length>,
    /// To do it again and again.
    #[command(flatten)]
    pub repeat: Repeat,
}

/// Options that repeat a recording.
#[derive(ClapArgs, Debug, Clone)]
pub struct Repeat {
    /// Record the guest so often, several at a time, as NAME-1, NAME-2, ...; exit 3 if it has failed. What is typed is
    /// read from standard input once.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub repeat: Option<u32>,
    /// Stop after the first failure.
    #[arg(long, requires = "repeat")]
    pub until_fail: bool,
    /// So many at a time; as many as there are CPUs, without it.
    #[arg(long, value_name = "COUNT", requires = "repeat", value_parser = clap::value_parser!(u32).range(1..))]
    pub jobs: Option<u32>,
    /// What a failure prints; without it, what Linux prints when it has failed. An exit code other than 0 is a failure
    /// in any case.
    #[arg(long, value_name = "TEXT", requires = "repeat")]
    pub fail_on: Vec<String>,
    /// A guest that prints nothing for so many seconds has failed, and is ended.
    #[arg(long, value_name = "SECONDS", requires = "repeat", value_parser = clap::value_parser!(u32).range(1..))]
    pub stall: Option<u32>,
    /// Which recordings stay: failures with as many good ones to compare, all, or failures and the first good one.
    #[arg(long, value_name = "WHICH", requires = "repeat", value_parser = ["fail", "all", "first-good"], default_value = "fail")]
    pub keep: String,
}

/// `heddle record qemu`.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordQemu {
    /// What every recording takes.
    #[command(flatten)]
    pub common: RecordCommon,
    /// Instructions between snapshots, 0 for none but the last. Each stops the guest for
    /// about a tenth of a second; `heddle index` makes them later without that.
    #[arg(long, default_value = "0", value_parser = numbers::count)]
    pub snapshot_every: u64,
    /// Take no snapshot at the end: the last stretch is then proven by its events and
    /// roles alone.
    #[arg(long)]
    pub no_last_snapshot: bool,
    /// Where events' thread roles come from: `by-rule` allows a QEMU that does not load
    /// the tap (static, musl, set-uid), and guesses them by the log's grammar.
    #[arg(long, value_parser = ["tap", "by-rule"], default_value = "tap")]
    pub roles: String,
    /// Keep the recording only if the guest fails: exit code other than 0.
    #[arg(long, value_name = "WHEN", value_parser = ["always", "fail"], default_value = "always",
          conflicts_with = "repeat")]
    pub keep_if: String,
    /// Refuse what can't be recorded as it was typed: KVM, several CPUs, the host's CPU, sleep=off. Without it QEMU's
    /// own emulation takes their place, and a note says so.
    #[arg(long)]
    pub strict: bool,
    /// QEMU and its options.
    #[arg(last = true, required = true, value_name = "QEMU")]
    pub command: Vec<String>,
}

/// `heddle record builtin`.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordBuiltin {
    /// What every recording takes.
    #[command(flatten)]
    pub common: RecordCommon,
    /// Firmware: raw or ELF; `default` is the OpenSBI that is installed, `none` none.
    #[arg(long, value_name = "FILE")]
    pub bios: Option<PathBuf>,
    /// Kernel, also one that is compressed by gzip or zstd, or in a uImage or zboot; without firmware, a bare-metal
    /// ELF.
    #[arg(long, value_name = "FILE")]
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk.
    #[arg(long, value_name = "FILE")]
    pub initrd: Option<PathBuf>,
    /// Kernel command line.
    #[arg(long, default_value = "")]
    pub append: String,
    /// A device tree to hand to the guest instead of the machine's own. It is taken as it is:
    /// it has to say where the initial RAM disk lies, and the command line.
    #[arg(long, value_name = "FILE", conflicts_with = "append")]
    pub dtb: Option<PathBuf>,
    /// Put an `rng-seed` made from this number into the machine's own device tree, for the
    /// kernel's random numbers. Without one, Linux collects jitter for them, which takes some
    /// 150 million instructions of a boot. The manifest keeps the number, so that replays have
    /// it. Guests of one seed begin with the same random numbers: nothing for secrets, for
    /// which --rng gives a device. A tree given by --dtb has its own, if any.
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Write the device tree that the guest would get to FILE, and record nothing.
    #[arg(long, value_name = "FILE")]
    pub dump_dtb: Option<PathBuf>,
    /// A disk, as a raw image of at most 4 GiB; writes go to an overlay, the file is never
    /// touched. Up to 8, with the other virtio devices.
    #[arg(long = "drive", value_name = "FILE")]
    pub drives: Vec<PathBuf>,
    /// A virtio network card on a Unix datagram socket, one frame a datagram. PATH is made for
    /// the recording; frames go to the peer, or else to who sent last.
    #[arg(long, value_name = "unix:PATH[,peer=PATH]")]
    pub netdev: Option<Netdev>,
    /// A virtio entropy device; what it gave is in the log.
    #[arg(long)]
    pub rng: bool,
    /// A virtio console. What is typed goes there instead of to the UART; both print here.
    #[arg(long)]
    pub virtio_console: bool,
    /// Version of the machine, as QEMU's machine types have them; without it the newest. A recording
    /// replays on the one that it was made on, in every later release.
    #[arg(long, value_name = "N", value_parser = parse_machine)]
    pub machine: Option<MachineVersion>,
    /// Harts. They take turns of instructions on one thread, so that more of them make a guest
    /// parallel, but not faster. The bundled guest has one.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MOST_HARTS))]
    pub harts: u32,
    /// Guest RAM: 16M, 1G; 128M without it. The bundled guest has 16M, and takes none.
    #[arg(long, value_parser = numbers::bytes)]
    pub memory: Option<u64>,
    /// Nanoseconds an instruction, as a power of two.
    #[arg(long, default_value_t = 3)]
    pub shift: u32,
    /// Whether idle time passes in real time or is jumped over.
    #[arg(long, default_value = "on", value_parser = ["on", "off"])]
    pub sleep: String,
    /// Instructions between snapshots, 0 for none; a multiple of 10M. `heddle index` makes
    /// them later.
    #[arg(long, default_value = "50M", value_parser = numbers::count)]
    pub snapshot_every: u64,
}

fn parse_machine(text: &str) -> Result<MachineVersion, String> {
    let known = || format!("there are machines 1 to {}", MachineVersion::NEWEST.number());
    text.parse().ok().and_then(MachineVersion::new).ok_or_else(known)
}

fn parse_bytes_not_zero(text: &str) -> Result<u64, String> {
    numbers::bytes(text).and_then(|bytes| if bytes == 0 { Err("at least 1 byte".into()) } else { Ok(bytes) })
}
