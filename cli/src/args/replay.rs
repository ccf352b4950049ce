//! The arguments of `replay`, `hunt` and `index`.

use super::values::{self, position_help};
use super::{BatchSelection, PositionArg, Scheduling};
use clap::Args as ClapArgs;
use heddle_proto::finding::{ReplayOptions, Share};
use heddle_proto::selector::Selector;
use heddle_proto::verdict::Comparison;
use std::path::PathBuf;

const BATCH: &str = "Batch options";
const LOCAL: &str = "Options that replay in this process instead of on a node";

/// The arguments of `heddle replay`.
#[derive(ClapArgs, Debug, Clone)]
#[command(group = clap::ArgGroup::new("upload").args(["against", "plugin"]))]
pub struct Replay {
    /// Name or id of the recording, or a file from `heddle export`, which is imported first.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// Split the recording at its snapshots into at most this many spans (sections), and replay them in
    /// parallel.
    ///
    /// By default, a single recording is not split. In a batch, Heddle splits the recordings that would
    /// otherwise delay the end of the batch. Use `heddle index` to add snapshots.
    #[arg(long, value_name = "COUNT")]
    pub spans: Option<u32>,
    /// Replay on this emulator instead of the one that made the recording.
    ///
    /// EMULATOR is a version listed by `heddle get nodes -o wide`, or the path of a QEMU program, such as
    /// ./qemu-system-x86_64. A path must contain a slash. The embedded cluster runs the program where it is. Any
    /// other cluster gets a copy, which nodes started with --allow-emulators run.
    ///
    /// For testing, `+flip:ICOUNT:xN:BIT` is the built-in machine with an injected fault: it flips bit BIT of register
    /// xN after ICOUNT instructions.
    #[arg(long, value_name = "EMULATOR", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub against: Option<String>,
    /// Let the emulator of --against match without these comparisons if they are impossible (repeatable).
    ///
    /// A comparison is impossible if a QEMU lacks symbols or the tap, or if the recording is from release 0.8.0 or
    /// earlier and its own QEMU is missing or cannot replay it. Without a waiver, the verdict is then inconclusive.
    /// Heddle still makes every comparison that is possible, so a waiver never hides a divergence.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = values::comparison())]
    #[arg(requires = "against", conflicts_with = "plugin")]
    pub waive: Vec<Comparison>,
    /// Pass if at least this share of each recording's instructions was compared, such as 90%.
    ///
    /// Instructions stay uncompared if a span cannot be adapted to another release of QEMU, or if the comparison cannot go on
    /// directly after an accepted difference. By default, the verdict is then inconclusive.
    #[arg(long, value_name = "PERCENT", requires = "against", conflicts_with_all = ["plugin", "console", "from", "to"])]
    pub min_compared: Option<Share>,
    /// Run this QEMU plugin during the replay, and print its output. Options for the plugin follow a comma.
    ///
    /// The plugin runs separately in each span, and Heddle prints the outputs in order. Use --spans 1 for totals. A
    /// plugin is native code, so only the embedded cluster and nodes started with --allow-emulators run it.
    #[arg(long, value_name = "FILE[,ARGS]")]
    #[arg(conflicts_with_all = ["selector", "console", "from", "to", "junit", "bisect"])]
    pub plugin: Option<String>,
    /// Set a label on the file that --against or --plugin uploads (repeatable). A node runs that file only if its
    /// --allow-emulators selector matches the labels.
    #[arg(long = "label", value_name = "KEY=VALUE", requires = "upload")]
    pub labels: Vec<String>,
    /// Stop waiting after this time, such as 90s or 10m. A single job keeps running on the cluster, but the rest of a
    /// batch is cancelled.
    ///
    /// The command then exits with 8. If the time expires during a batch's hunts, they continue on the cluster; the
    /// command prints preliminary findings, and only the replays decide its exit code.
    #[arg(long, value_name = "DURATION", value_parser = values::seconds)]
    pub timeout: Option<u64>,
    /// Exit with 125 on any error other than a divergence, so that `git bisect run` skips the commit.
    #[arg(long)]
    pub bisect: bool,
    /// Replay all recordings that match this selector as one batch, such as 'suite=nightly,age<7d'.
    ///
    /// Recordings that are still in progress are skipped.
    #[arg(short = 'l', long, value_name = "SELECTOR", help_heading = BATCH)]
    #[arg(conflicts_with_all = ["recording", "from", "to", "console", "qemu"])]
    pub selector: Option<Selector>,
    /// List the recordings without replaying them.
    #[arg(long)]
    pub dry_run: bool,
    /// Stop the batch at the first recording that does not match.
    ///
    /// The hunts still run. If that recording's findings are accepted and recordings remain, the exit code is 1.
    #[arg(long, requires = "selector", help_heading = BATCH)]
    pub fail_fast: bool,
    /// Maximum number of new divergences to trace to their first differing instruction. Heddle starts with the
    /// shortest recording that diverged.
    ///
    /// Divergences that have the same cause are reported as one finding. The hunts that get past an accepted finding do not
    /// count, but 0 turns them off too.
    #[arg(long = "max-hunts", alias = "hunts", value_name = "COUNT", default_value_t = 20, help_heading = BATCH)]
    pub hunts: usize,
    /// Maximum number of accepted differences in one span after which the comparison goes on.
    ///
    /// Each restart costs a replay and a hunt.
    #[arg(long = "max-restarts", value_name = "COUNT", default_value_t = ReplayOptions::default().restarts, help_heading = BATCH)]
    pub restarts: u32,
    /// Write a JUnit XML report with one test case per recording.
    ///
    /// A recording's `suite` label is its class name. If the command fails or is killed before it has all results, the
    /// report holds one error.
    #[arg(long, value_name = "FILE")]
    pub junit: Option<PathBuf>,
    /// The scheduling options.
    #[command(flatten)]
    pub scheduling: Scheduling,
    /// Replay the whole recording and print the guest's console output.
    #[arg(long, conflicts_with = "spans", help_heading = LOCAL)]
    pub console: bool,
    /// With --console, prefix each line with the instruction count at which the guest started to print it.
    #[arg(long = "show-icount", alias = "marks", requires = "console", help_heading = LOCAL)]
    pub show_icount: bool,
    /// With --console, the QEMU program to replay with (repeatable). By default, Heddle searches the PATH.
    #[arg(long, value_name = "FILE", requires = "console", conflicts_with = "spans", help_heading = LOCAL)]
    pub qemu: Vec<PathBuf>,
    /// Verify only from this position, such as 400M or end-1M.
    #[arg(long, value_name = "POSITION", conflicts_with_all = ["spans", "console", "qemu"], help_heading = LOCAL)]
    #[arg(long_help = position_help!(
        "Verify only from this position. The replay starts at the preceding snapshot"
    ))]
    pub from: Option<PositionArg>,
    /// Verify only up to this position.
    ///
    /// Heddle compares the guest's state only where the recording has a digest, and says so if the range ends
    /// elsewhere.
    #[arg(long, value_name = "POSITION", conflicts_with_all = ["spans", "console", "qemu"], help_heading = LOCAL)]
    pub to: Option<PositionArg>,
    /// The consent to run an exported file's emulator.
    #[command(flatten)]
    pub emulator: super::EmulatorTrust,
}

impl Replay {
    /// Returns whether the replay runs in this process instead of on a node.
    pub fn is_local(&self) -> bool {
        self.console || self.from.is_some() || self.to.is_some()
    }
}

/// The arguments of `heddle hunt`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Hunt {
    /// Name or id of the recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// The options that select several recordings.
    #[command(flatten)]
    pub batch: BatchSelection,
    /// Compare this emulator with the one that made the recording.
    ///
    /// EMULATOR is a version listed by `heddle get nodes -o wide`, or the path of a QEMU program, such as
    /// ./qemu-system-x86_64. A path must contain a slash. The embedded cluster runs the program where it is. Any
    /// other cluster gets a copy, which nodes started with --allow-emulators run.
    ///
    /// For testing, `+flip:ICOUNT:xN:BIT` is the built-in machine with an injected fault: it flips bit BIT of register
    /// xN after ICOUNT instructions.
    #[arg(long, value_name = "EMULATOR", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub against: Option<String>,
    /// Let the emulator of --against match without these comparisons if they are impossible (repeatable).
    ///
    /// A comparison is impossible if a QEMU lacks symbols or the tap, or if the recording is from release 0.8.0 or
    /// earlier and its own QEMU is missing or cannot replay it. Without a waiver, the verdict is then inconclusive.
    /// Heddle still makes every comparison that is possible, so a waiver never hides a divergence.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = values::comparison())]
    #[arg(requires = "against")]
    pub waive: Vec<Comparison>,
    /// Set a label on the QEMU that --against uploads (repeatable). A node runs that QEMU only if its
    /// --allow-emulators selector matches the labels.
    #[arg(long = "label", value_name = "KEY=VALUE", requires = "against")]
    pub labels: Vec<String>,
    /// Compare with a replay in which FILE replaces one of the guest's files (repeatable).
    ///
    /// NAME is kernel, initrd, bios, dtb, a disk such as drive0, or the recorded file name, as shown by
    /// `heddle describe recording`. FILE may have another size than the recorded file, but a disk must have the same
    /// format.
    #[arg(long, value_name = "NAME=FILE", conflicts_with = "selector")]
    pub with: Vec<String>,
    /// Compare with a replay that uses the event log of another recording (QEMU only).
    #[arg(long, value_name = "RECORDING", conflicts_with = "selector")]
    pub log: Option<String>,
    /// Compare QEMU's registers after each of this many instructions, such as 50M [default: 2M].
    ///
    /// The instructions end at the first other difference, or else start at the beginning of the recording.
    #[arg(long, value_name = "COUNT", value_parser = values::hunt_budget, requires = "against", conflicts_with_all = ["with", "log"])]
    pub budget: Option<u32>,
    /// Start the comparison at this position, such as 400M, to get past a known difference.
    ///
    /// The recording's own emulator saves a temporary snapshot there, or as soon after it as it can.
    #[arg(long, value_name = "POSITION", requires = "against", conflicts_with_all = ["selector", "with", "log"])]
    pub from: Option<PositionArg>,
    /// Write a bare-metal program that shows the difference on plain QEMU to this directory.
    #[arg(long, value_name = "DIR", requires = "against", conflicts_with_all = ["selector", "with", "log"])]
    pub reproducer: Option<PathBuf>,
    /// The additional symbols.
    #[command(flatten)]
    pub symbols: super::ExtraSymbols,
    /// Stop waiting after this time, such as 90s or 10m. A single job keeps running on the cluster, but the rest of a
    /// batch is cancelled.
    #[arg(long, value_name = "DURATION", value_parser = values::seconds)]
    pub timeout: Option<u64>,
}

/// The arguments of `heddle index`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Index {
    /// Name or id of the recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// The options that select several recordings.
    #[command(flatten)]
    pub batch: BatchSelection,
    /// Number of snapshots to create, from 1 to 512.
    ///
    /// Heddle spaces the snapshots so that each span between two snapshots takes about the same time to
    /// replay. On the built-in machine they fall on multiples of 1,000,000 instructions, and positions that
    /// already have a snapshot are skipped.
    #[arg(long, default_value_t = 7, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=512))]
    pub snapshots: u32,
    /// Stop waiting after this time, such as 90s or 10m. A single job keeps running on the cluster, but the rest of a
    /// batch is cancelled.
    #[arg(long, value_name = "DURATION", value_parser = values::seconds)]
    pub timeout: Option<u64>,
}
