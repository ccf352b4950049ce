//! The arguments of `wait`, `retry`, `cancel`, `accept` and `rerun`, and the options that all batches share.

use super::{Kind, values};
use clap::Args as ClapArgs;
use heddle_proto::selector::Selector;
use std::path::PathBuf;

/// The help heading of [`Scheduling`].
const SCHEDULING: &str = "Scheduling options";

/// The options that make a command work on a batch of recordings instead of one.
#[derive(ClapArgs, Debug, Clone)]
pub struct BatchSelection {
    /// Process all recordings that match this selector as one batch, such as 'suite=nightly,age<7d'.
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "recording")]
    pub selector: Option<Selector>,
    /// List the selected recordings without processing them.
    #[arg(long)]
    pub dry_run: bool,
    /// The scheduling options.
    #[command(flatten)]
    pub scheduling: Scheduling,
}

/// The options that control how jobs share the worker nodes. By default, each user gets an equal share, which
/// is divided equally among that user's batches.
#[derive(ClapArgs, Debug, Clone, Default)]
pub struct Scheduling {
    /// Scheduling priority. Jobs and batches with a higher priority run first.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true, value_name = "N", help_heading = SCHEDULING)]
    pub priority: i32,
    /// Maximum number of the batch's tasks that run at the same time; 0 means no limit.
    ///
    /// For a single replay or hunt, this limits the spans that run at the same time.
    #[arg(long, default_value_t = 0, value_name = "COUNT", help_heading = SCHEDULING)]
    pub slots: u32,
}

/// The arguments of `heddle wait`.
#[derive(ClapArgs, Debug, Clone)]
pub struct WaitFor {
    /// Name of the batch, as listed by `heddle get batches`.
    pub batch: String,
    /// Write a JUnit XML report with one test case per recording.
    #[arg(long, value_name = "FILE")]
    pub junit: Option<PathBuf>,
    /// Use 0 to print preliminary findings without waiting for the hunts (the jobs that locate each
    /// divergence).
    ///
    /// With any other value, the command waits for all hunts. This option cannot change the number of hunts,
    /// because `heddle replay --max-hunts` fixed that number when the batch was submitted.
    #[arg(long = "max-hunts", alias = "hunts", value_name = "COUNT", default_value_t = 20)]
    pub hunts: usize,
    /// Stop waiting after this time, such as 90s or 10m. The batch keeps running.
    #[arg(long, value_name = "DURATION", value_parser = values::seconds)]
    pub timeout: Option<u64>,
}

/// The arguments of `heddle retry`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Retry {
    /// Name of the batch, as listed by `heddle get batches`.
    ///
    /// A batch of `record --on-cluster` cannot be retried, because its guest is stored only while it runs.
    pub batch: String,
    /// Retry only the jobs that did not succeed.
    #[arg(long)]
    pub failed: bool,
    /// The scheduling options of the new batch.
    #[command(flatten)]
    pub scheduling: Scheduling,
}

/// The arguments of `heddle cancel`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Cancel {
    /// Name of the job or batch.
    ///
    /// Cancelling a batch also stops its hunts, but keeps the findings up to that point.
    pub name: String,
}

/// The arguments of `heddle accept`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Accept {
    /// Resource type; must be `batch`.
    #[arg(value_name = "TYPE", hide_possible_values = true)]
    pub kind: Kind,
    /// Name of the batch, as listed by `heddle get batches`.
    pub name: String,
    /// Undo an earlier `heddle accept`, so that this batch's findings fail later batches again.
    #[arg(long)]
    pub undo: bool,
}

/// The arguments of `heddle rerun`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Rerun {
    /// Name or id of the recording whose guest to run again.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// The options that select several recordings.
    #[command(flatten)]
    pub batch: BatchSelection,
    /// Replace one of the guest's files (repeatable). NAME is kernel, initrd, bios, dtb, drive0 or the recorded file
    /// name.
    ///
    /// With this option, the new recording does not inherit the original's attached symbol files.
    #[arg(long, value_name = "NAME=FILE")]
    pub with: Vec<String>,
    /// Run the guests on this QEMU, with their recorded machine type.
    ///
    /// EMULATOR is a version listed by `heddle get nodes -o wide`. The embedded cluster also accepts a path.
    #[arg(long, value_name = "EMULATOR", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub against: Option<String>,
    /// Set a label on the new recordings, which also inherit the labels of the originals (repeatable).
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Treat a guest as failed if its console prints this text (repeatable). Heddle also looks for Linux failure
    /// messages such as a kernel panic; with this option, only for those that the original run did not print.
    #[arg(long, value_name = "TEXT")]
    pub fail_on: Vec<String>,
    /// Treat a guest as failed if it prints nothing for this long, such as 90s or 10m.
    ///
    /// If neither this command nor the original run has --stall or --timeout, a guest fails after it has been idle and
    /// silent for 30 seconds plus twice the duration of the original run.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds)]
    pub stall: Option<u32>,
    /// Treat a guest as failed if it runs for longer than this, such as 90s or 10m.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds)]
    pub timeout: Option<u32>,
    /// Treat a guest as failed if it executes more instructions than this. The default is the original run's limit,
    /// or else the larger of 1G and ten times the original run's instructions.
    ///
    /// If a timeout ended the original run, the factor is two instead of ten.
    #[arg(long, value_name = "COUNT", value_parser = values::nonzero_count)]
    pub max_instructions: Option<u64>,
    /// End a guest when its console prints this text, and treat it as failed if it ends without printing the text.
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub until: Option<String>,
    /// Treat this exit code of a guest as success, instead of 0 (repeatable).
    ///
    /// QEMU's isa-debug-exit device cannot report 0. If such a guest was recorded without this option and without a
    /// harness, the rerun expects the original run's exit code.
    #[arg(long = "success-code", value_name = "CODE")]
    pub success_codes: Vec<u16>,
    /// Treat a guest as failed if its console output differs from that of the original run, even in a version banner.
    ///
    /// This is an error if the original recording is unreplayable, was made with --keep-last or has no events, because
    /// its console cannot be compared. The rerun is inconclusive if it does not differ from a run that did not pass.
    #[arg(long)]
    pub fail_on_diff: bool,
    /// Ignore the console text that matches this regular expression (repeatable). Timestamps, addresses and text that
    /// differs between good runs are always ignored.
    ///
    /// For example, '^seed: .*' ignores that whole line. A hexadecimal number counts as an address after a word
    /// such as at, addr or pc, in a range, or in the kernel's address space, but not in a line that mentions a checksum
    /// or a hash.
    #[arg(long, value_name = "REGEX", value_parser = values::regex)]
    pub ignore: Vec<String>,
    /// Run the guest this many times with different schedules, for example to check the fix for a race.
    ///
    /// Heddle keeps the failed runs and some passing ones. It compares their consoles only if nothing else defines
    /// success. If all runs pass, it prints the failure rate that they rule out.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(conflicts_with_all = ["selector", "fail_on_diff"])]
    pub repeat: Option<u32>,
    /// Stop repeating after the first failed run.
    #[arg(long, requires = "repeat")]
    pub until_fail: bool,
    /// Chaos seed of the first run of --repeat. The default is the original run's seed, or a random one.
    #[arg(long, value_name = "SEED", num_args = 0..=1, require_equals = true, requires = "repeat")]
    pub chaos: Option<Option<u64>>,
    /// Write a JUnit XML report with one test case per guest.
    #[arg(long, value_name = "FILE")]
    pub junit: Option<PathBuf>,
}
