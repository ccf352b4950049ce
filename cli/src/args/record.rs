//! The arguments of `record`.

use super::{HARTS_MAX, values};
use clap::builder::{NonEmptyStringValueParser, PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand};
use heddle_node::builtin::network::Netdev;
use heddle_node::delivery::writer::KeepLength;
use heddle_proto::manifest::Sleep;
use heddle_proto::units::{parse_count, parse_size};
use heddle_replay_engine::machine::MachineVersion;
use std::path::PathBuf;

const MACHINE: &str = "Machine options";
const END: &str = "Options that end and judge a run";
const REPEAT: &str = "Options for catching a rare failure";

/// A subcommand of `heddle record`.
#[derive(Subcommand, Debug, Clone)]
pub enum Record {
    /// Record a guest on the built-in RISC-V machine.
    ///
    /// The machine is compatible with QEMU's 64-bit `virt` board. Without --bios and --kernel, it runs a small bundled
    /// guest.
    ///
    /// Your terminal is the guest's console. Ctrl-C ends the recording, and Ctrl-A Ctrl-C sends Ctrl-C to the guest.
    /// The command exits with the guest's exit code.
    Builtin(Box<RecordBuiltin>),
    /// Record a guest in QEMU.
    ///
    /// Give your usual QEMU command line after `--`. Heddle adds the options for recording. The guest runs without KVM.
    /// Use `heddle doctor` to check that a QEMU can record and replay.
    Qemu(Box<RecordQemu>),
}

/// The options that `record builtin` and `record qemu` share.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordCommon {
    /// Name of the recording. The default is derived from its id, such as builtin-1f2e3d4c.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Set a label on the recording (repeatable).
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Attach an ELF file with symbols, such as vmlinux (repeatable). Add @ADDRESS if the program runs at another
    /// address than it was linked for. The guest's own ELF files and Linux's function names need no such file.
    #[arg(long, value_name = "FILE")]
    pub symbols: Vec<String>,
    /// Wait for the console to print this text before sending each line of standard input to the guest.
    ///
    /// The input may be UTF-8 or UTF-16, with LF or CRLF. Each line is sent with exactly one Enter.
    #[arg(long, value_name = "TEXT")]
    pub prompt: Option<String>,
    /// Run the guest on a worker node, with this terminal as its console. With --repeat, the runs are spread over the
    /// nodes.
    #[arg(long)]
    pub on_cluster: bool,
    /// Keep only the end of the recording: a duration (10m), a size (10MB) or a number of instructions (10M).
    ///
    /// Heddle keeps at least this much and about twice as much at most, and deletes older data while the guest runs. A
    /// size counts the log and the memory that changed between snapshots, but not the guest's files or the first
    /// snapshot.
    #[arg(long, value_name = "LENGTH", value_parser = values::keep_last, conflicts_with_all = ["on_cluster", "repeat"])]
    pub keep_last: Option<KeepLength>,
    /// Directory for the outbox, a file that buffers events until the cluster has stored them.
    #[arg(long, value_name = "DIR")]
    pub outbox: Option<PathBuf>,
    /// Maximum size of the outbox, the file that buffers events until the cluster has stored them. The guest
    /// pauses while the outbox is full.
    #[arg(long, default_value = "256M", value_name = "SIZE", value_parser = values::nonzero_size)]
    pub outbox_bytes: u64,
    /// Replay the recording while the guest runs, and wait for the verdict. Exits with 3 if the guest passed but the
    /// recording cannot be replayed.
    ///
    /// With --keep-last or `--roles infer`, the replay starts only after the guest has ended. With --repeat, this also
    /// replays the passing runs that are kept.
    ///
    /// If the guest passed but the replay is inconclusive, the exit code is 6 or 8.
    #[arg(long)]
    pub verify: bool,
    /// Print nothing of Heddle's own on standard error, except for errors.
    ///
    /// This also hides the warnings about QEMU options. It cannot be combined with --repeat.
    #[arg(long, short)]
    pub quiet: bool,
    /// End the recording with exit code 0 when the console prints this text. The run fails if the guest ends without
    /// printing it.
    #[arg(long, value_name = "TEXT", help_heading = END)]
    pub until: Option<String>,
    /// Treat the run as failed if its console prints this text (repeatable).
    ///
    /// With --repeat, Heddle looks for Linux failure messages such as a kernel panic, unless you give this option.
    ///
    /// The guest runs on until it stops printing, so that the recording includes its whole report.
    #[arg(long, value_name = "TEXT", help_heading = END)]
    pub fail_on: Vec<String>,
    /// Treat this exit code of the guest as success, instead of 0 (repeatable).
    ///
    /// Heddle then exits with 0 for this code, and with 1 if the guest exits with 0.
    #[arg(long = "success-code", value_name = "CODE", help_heading = END)]
    pub success_codes: Vec<u16>,
    /// Stop the run and treat it as failed if it prints nothing for this long, such as 90s or 10m.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds, help_heading = END)]
    pub stall: Option<u32>,
    /// Stop the run and treat it as failed if it takes longer than this, such as 90s or 10m.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds, help_heading = END)]
    pub timeout: Option<u32>,
    /// Stop the run and treat it as failed if it executes more instructions than this, such as 500M.
    ///
    /// On QEMU, Heddle checks the limit periodically, so a guest that prints the text of --until just after the limit
    /// can still pass. Leave a margin between the expected count and the limit.
    #[arg(long, value_name = "COUNT", value_parser = values::nonzero_count, help_heading = END)]
    pub max_instructions: Option<u64>,
    /// Vary the guest's timing to expose races. This is the default with --repeat.
    ///
    /// On the built-in machine, the seed varies the harts' time slices and delays interrupts and I/O. With QEMU, it
    /// varies the instructions at which timer interrupts arrive, the turns of several CPUs, the CPU's speed and the
    /// timing of input. The default seed is that of --seed, or a random one. Each further run of --repeat uses the next seed.
    ///
    /// A fixed QEMU shift is lowered by one in some runs, and shift=auto alternates with shift=3, at which it starts. On a
    /// Cortex-M, it also alternates with 4 and 5, which are closer to the speed of a real one.
    #[arg(long, value_name = "SEED", num_args = 0..=1, require_equals = true, help_heading = REPEAT)]
    pub chaos: Option<Option<u64>>,
    /// Do not vary the guest's timing, even with --repeat.
    #[arg(long, conflicts_with = "chaos", help_heading = REPEAT)]
    pub no_chaos: bool,
    /// The options that repeat the recording.
    #[command(flatten)]
    pub repeat: Repeat,
}

/// The options that record a guest many times.
#[derive(ClapArgs, Debug, Clone)]
pub struct Repeat {
    /// Record the guest this many times, as NAME-1, NAME-2 and so on. Exits with 3 if a run fails.
    ///
    /// Standard input is read once and sent to every run. Each failed run is kept, and verified by a replay.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), help_heading = REPEAT)]
    pub repeat: Option<u32>,
    /// Stop repeating after the first failed run, and print the `heddle diff` command that looks for its cause.
    ///
    /// If fewer than two runs have passed by then, Heddle adds runs without chaos for that command, as NAME-good-1 and
    /// NAME-good-2. It does not with --on-cluster or `--keep first-good`.
    #[arg(long, requires = "repeat", help_heading = REPEAT)]
    pub until_fail: bool,
    /// Maximum number of parallel runs. Defaults to the number of CPUs, or to no limit with --on-cluster.
    #[arg(long, value_name = "COUNT", requires = "repeat", help_heading = REPEAT)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub jobs: Option<u32>,
    /// Recordings to keep after the runs.
    ///
    /// With --on-cluster, a passing run also stays if it has a legal hold, if its result arrives after the series was
    /// stopped, or if the coordinator fails before it deletes the run.
    #[arg(long, value_name = "POLICY", requires = "repeat", default_value = "fail", help_heading = REPEAT)]
    #[arg(value_parser = [
        PossibleValue::new("fail").help("The failed runs, and one passing run per failed run (at least two passing runs)"),
        PossibleValue::new("first-good").help("The failed runs and the first passing run"),
        PossibleValue::new("all").help("Every run"),
    ])]
    pub keep: String,
}

/// The arguments of `heddle record qemu`.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordQemu {
    /// The options that both emulators share.
    #[command(flatten)]
    pub common: RecordCommon,
    /// Take a snapshot every COUNT instructions, such as 500M; 0 takes only the final snapshot.
    ///
    /// Each snapshot pauses the guest for about 0.1 seconds. To avoid the pauses, add snapshots later with
    /// `heddle index`.
    #[arg(long, default_value = "0", value_name = "COUNT", value_parser = parse_count)]
    pub snapshot_every: u64,
    /// Record with this many CPUs, up to 8, instead of those of QEMU's `-smp` or the board.
    ///
    /// The CPUs take turns on one host thread, so more CPUs do not make the guest faster. A `-smp` with the same number
    /// keeps its sockets, cores and threads, and any other is replaced.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=HARTS_MAX))]
    pub smp: Option<u32>,
    /// Wait in real time while the guest is idle (on), or skip the idle time (off). The default follows QEMU's
    /// `-icount sleep=`.
    #[arg(long, value_name = "MODE", value_parser = values::sleep())]
    pub sleep: Option<Sleep>,
    /// Skip the final snapshot. Replays then compare the final RAM and registers, but not the devices.
    #[arg(long)]
    pub no_last_snapshot: bool,
    /// How to determine which QEMU thread (CPU or devices) produced each event.
    ///
    /// With `infer`, the events that QEMU has not yet flushed to its log are lost if QEMU is killed.
    #[arg(long, value_name = "METHOD", value_parser = roles_parser(), default_value = "tap")]
    pub roles: String,
    /// When to keep the recording: always, or only if the run fails.
    #[arg(long, value_name = "WHEN", value_parser = ["always", "fail"], default_value = "always")]
    #[arg(conflicts_with = "repeat")]
    pub keep_if: String,
    /// Fail if a QEMU option cannot be recorded as given.
    ///
    /// By default, Heddle replaces KVM and `-cpu host` with settings that it can record,
    /// and prints a note.
    ///
    /// This option also rejects `-no-shutdown`, and devices that do not replay, such as usb-ehci. It keeps a PC's
    /// HPET, so replays may have to start from power-on.
    #[arg(long)]
    pub strict: bool,
    /// Copy the guest's disk and flash writes to the image files when the guest ends.
    ///
    /// Without this option, the images never change. Read-only drives, and drives under QEMU's `-snapshot` or
    /// `snapshot=on`, do not change either way, unless you `commit` the latter in QEMU's monitor.
    ///
    /// Each image must be a regular raw or qcow2 file. Only the changed clusters are copied, so a sparse image stays
    /// sparse. A qcow2 image keeps its internal snapshots, but `-loadvm` first reverts it, as in QEMU. If the writes
    /// cannot be copied, Heddle exits with 1 unless the guest itself failed.
    #[arg(long, conflicts_with_all = ["on_cluster", "repeat"])]
    pub write_back: bool,
    /// Let the runs of `--repeat` write to the guest's shared folders, which are otherwise read-only in those runs.
    ///
    /// All runs write to the same directories, so add `--jobs 1` unless they can do that at the same time.
    #[arg(long)]
    pub write_shared: bool,
    /// QEMU program and its options.
    #[arg(last = true, required = true, value_name = "QEMU_COMMAND")]
    pub command: Vec<String>,
}

/// Returns the parser of `--roles`. The parser maps `infer` to the old name `by-rule`, which the command
/// still uses internally.
fn roles_parser() -> impl TypedValueParser<Value = String> {
    PossibleValuesParser::new([
        PossibleValue::new("tap").help("Observe the threads with a library that is preloaded into QEMU"),
        PossibleValue::new("infer")
            .alias("by-rule")
            .help("Infer the threads from the log; use this for a static, musl or set-uid QEMU"),
    ])
    .map(|method| if method == "infer" { "by-rule".into() } else { method })
}

/// The arguments of `heddle record builtin`.
#[derive(ClapArgs, Debug, Clone)]
pub struct RecordBuiltin {
    /// The options that both emulators share.
    #[command(flatten)]
    pub common: RecordCommon,
    /// Take a snapshot every COUNT instructions (a multiple of 10M); 0 disables snapshots.
    ///
    /// Parallel replays start at snapshots. You can add more later with `heddle index`.
    #[arg(long, default_value = "50M", value_name = "COUNT", value_parser = parse_count)]
    pub snapshot_every: u64,
    /// Firmware, as a raw image or an ELF file. Use `default` for the installed OpenSBI, or `none` for no firmware.
    #[arg(long, value_name = "FILE", help_heading = MACHINE)]
    pub bios: Option<PathBuf>,
    /// Kernel image, or a bare-metal ELF file if there is no firmware. Heddle unpacks gzip, zstd, uImage and zboot
    /// images.
    #[arg(long, value_name = "FILE", help_heading = MACHINE)]
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk.
    #[arg(long, value_name = "FILE", help_heading = MACHINE)]
    pub initrd: Option<PathBuf>,
    /// Kernel command line.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "CMDLINE", help_heading = MACHINE)]
    pub append: String,
    /// Size of the guest's RAM, from 2M to 4G (default 128M). The bundled guest always has 16M and refuses this option.
    ///
    /// The size is a multiple of 2M. The device tree is loaded into the last 2M, so even a small guest usually needs
    /// 4M.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, help_heading = MACHINE)]
    pub memory: Option<u64>,
    /// Number of harts (CPUs), up to 8. The bundled guest always runs with one hart.
    ///
    /// The harts run in time slices on one host thread, so more harts do not make the guest faster.
    #[arg(long, default_value_t = 1, value_name = "COUNT", help_heading = MACHINE)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=HARTS_MAX))]
    pub harts: u32,
    /// Add a virtio disk from a raw image of up to 4 TiB (repeatable).
    ///
    /// Writes go to an overlay, so the file never changes. The machine has at most 8 virtio devices, including disks.
    #[arg(long = "drive", value_name = "FILE", help_heading = MACHINE)]
    pub drives: Vec<PathBuf>,
    /// Add a virtio network card that is connected to a Unix datagram socket.
    ///
    /// Heddle creates the socket at PATH, and each datagram carries one Ethernet frame. Outgoing frames go to the peer
    /// socket or, without a peer, to the most recent sender.
    #[arg(long, value_name = "unix:PATH[,peer=PATH]", help_heading = MACHINE)]
    pub netdev: Option<Netdev>,
    /// Add a virtio entropy device. The random bytes are saved in the recording.
    #[arg(long, help_heading = MACHINE)]
    pub rng: bool,
    /// Add a virtio console, which receives your input instead of the UART. The output of both devices is printed.
    ///
    /// To put a Linux shell on it, pass `--append "console=ttyS0 console=hvc0"`.
    #[arg(long, help_heading = MACHINE)]
    pub virtio_console: bool,
    /// Seed the kernel's random number generator with a value derived from N.
    ///
    /// Heddle adds an `rng-seed` property to the generated device tree, but not to one given with --dtb. Without a
    /// seed, Linux spends about 150 million instructions of its boot on collecting entropy. Guests with the same seed
    /// start with the same random numbers, so use --rng instead if the guest creates secrets.
    #[arg(long, value_name = "N", help_heading = MACHINE)]
    pub seed: Option<u64>,
    /// Use this device tree instead of the generated one.
    ///
    /// Heddle does not modify the tree, so it must contain the kernel command line and the address of the initial RAM
    /// disk.
    #[arg(long, value_name = "FILE", conflicts_with = "append", help_heading = MACHINE)]
    pub dtb: Option<PathBuf>,
    /// Write the guest's device tree to this file and exit without recording.
    #[arg(long, value_name = "FILE", help_heading = MACHINE)]
    pub dump_dtb: Option<PathBuf>,
    /// Version of the built-in machine. Defaults to the newest.
    ///
    /// A recording always replays on the version that recorded it, even in later Heddle releases.
    #[arg(long, value_name = "VERSION", value_parser = values::machine_version, help_heading = MACHINE)]
    pub machine: Option<MachineVersion>,
    /// Advance the guest's clock by 2^N nanoseconds per instruction.
    #[arg(long, default_value_t = 3, value_name = "N", help_heading = MACHINE)]
    pub shift: u32,
    /// Wait in real time while the guest is idle (on), or skip the idle time (off).
    #[arg(long, default_value = "on", value_name = "MODE", value_parser = values::sleep(), help_heading = MACHINE)]
    pub sleep: Sleep,
}

impl Record {
    /// Returns the options that both emulators share.
    pub fn common(&self) -> &RecordCommon {
        match self {
            Record::Builtin(command) => &command.common,
            Record::Qemu(command) => &command.common,
        }
    }
}
