//! The arguments of `heddle policy`, and the parsers of their values, which policy files use too.

use super::values::{self, ValueError};
use clap::{Args as ClapArgs, Subcommand};
use heddle_proto::policy::Sample;
use heddle_proto::selector::Selector;
use heddle_proto::units::parse_duration;
use std::path::PathBuf;
use std::str::FromStr;

/// A subcommand of `heddle policy`.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Create a policy, or replace all of its settings.
    ///
    /// A new or changed policy runs at once, so preview it with --dry-run. An option that you omit is turned off or
    /// gets its default. Durations have the unit s, m (minutes), h, d, w or y. A change cancels the current run, and a
    /// paused policy stays paused.
    Set {
        /// Name of the policy: up to 40 lower-case letters, digits and dashes.
        name: String,
        /// The settings.
        #[command(flatten)]
        settings: Box<PolicySettings>,
        /// Show what a run would do now, without storing the policy.
        #[arg(long)]
        dry_run: bool,
    },
    /// Set the policies that a YAML or JSON file lists.
    ///
    /// The file has the key `policies` with a list. Each item has a name, and the options of `heddle policy set` in
    /// camel case, such as `archiveAfter: 7d`. Nothing changes unless the whole file is valid. An unchanged policy
    /// keeps its schedule and its current run. A file without policies must say `policies: []`.
    Apply {
        /// File to read, or - for standard input.
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        /// Name for this set of policies. Give each file its own name if you keep policies in several files.
        #[arg(long, default_value = "default", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        owner: String,
        /// Delete the policies that an earlier `apply` with the same owner set and that the file does not list.
        ///
        /// A policy that was last set with `heddle policy set`, or that is unreadable, is kept.
        #[arg(long)]
        prune: bool,
        /// Show what would change and what the policies would do, without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// List the policies, like `heddle get policies`.
    #[command(alias = "ls", alias = "get")]
    List {
        /// Show only the policy with this name.
        name: Option<String>,
    },
    /// Show a policy's settings and runs, like `heddle describe policy`.
    ///
    /// Shows each step of the current run and of the last 10 runs. To end one step, pass its batch to `heddle cancel`.
    #[command(alias = "show", alias = "status")]
    Describe {
        /// Name of the policy.
        name: String,
    },
    /// Run a policy now, even if it is paused.
    ///
    /// If a run is in progress, the new run starts when that one ends.
    Run(RunPolicy),
    /// Stop a policy until it is resumed, and cancel its current run.
    Pause {
        /// Name of the policy.
        name: String,
    },
    /// Resume a paused policy.
    #[command(alias = "unpause")]
    Resume {
        /// Name of the policy.
        name: String,
    },
    /// Delete a policy, and cancel its current run.
    ///
    /// This deletes no recording, but another policy with a shorter --delete-after may then delete those that both
    /// select.
    #[command(alias = "remove", alias = "rm")]
    Delete {
        /// Name of the policy.
        name: String,
        /// Show which recordings other policies would then delete, without deleting the policy.
        #[arg(long)]
        dry_run: bool,
    },
}

/// The arguments of `heddle policy run`.
#[derive(ClapArgs, Debug, Clone)]
pub struct RunPolicy {
    /// Name of the policy.
    pub name: String,
    /// Show what a run would do now, without starting one.
    #[arg(long)]
    pub dry_run: bool,
    /// Let this run delete COUNT expired recordings, plus a margin, even if that exceeds the policy's --max-delete.
    ///
    /// The margin allows for recordings that expire in the meantime. It is the ordinary limit, but at most COUNT.
    #[arg(long, value_name = "COUNT")]
    pub confirm_delete: Option<u64>,
    /// Wait for the run to end and print its steps. Exits with 1 unless the result is ok.
    #[arg(long)]
    pub wait: bool,
}

/// The settings of a policy, as a user gives them.
#[derive(ClapArgs, Debug, Clone, Default)]
pub struct PolicySettings {
    /// Apply the policy to the recordings that match this selector, such as suite=nightly. The default is all
    /// recordings, but --delete-after needs a selector.
    ///
    /// The selector `name` matches all recordings. A misspelled term is refused.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Time from the start of one run to the start of the next. The default is 1h, or 1d if the policy only audits or
    /// backs up.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds)]
    pub every: Option<u32>,
    /// Replay the recordings that have not been verified yet.
    #[arg(long)]
    pub verify: bool,
    /// Audit this number or percentage of the recordings in each run, least recently checked first.
    #[arg(long, value_name = "COUNT|N%")]
    pub audit: Option<Sample>,
    /// Move recordings older than this to the archive, such as 7d.
    #[arg(long, value_name = "DURATION")]
    pub archive_after: Option<Age>,
    /// Archive the oldest recordings until the rest use at most this much disk space per replica, such as 500G.
    #[arg(long, value_name = "SIZE", value_parser = values::nonzero_size)]
    pub max_local_size: Option<u64>,
    /// Archive the oldest recordings whenever a replica's disk is fuller than this, such as 70%. This deletes nothing.
    ///
    /// The cluster checks the disks every second, whatever --every is. The limit may be at most 90%.
    #[arg(long, value_name = "N%", value_parser = disk_percent)]
    pub max_disk: Option<Percent>,
    /// Move recordings older than this to the trash, such as 180d or 2y.
    ///
    /// Recordings under legal hold are kept. If several policies select a recording, the longest age applies. The
    /// unit m is refused: write 180d for six months, or 6min for six minutes.
    #[arg(long, value_name = "DURATION")]
    pub delete_after: Option<Age>,
    /// Delete nothing if more than this share of the selected recordings has expired. The default is 25%. A run may
    /// always delete 10 recordings.
    #[arg(long, value_name = "N%", requires = "delete_after")]
    pub max_delete: Option<Percent>,
    /// Time for which deleted recordings stay in the trash. The default is 14d, and 0s deletes them for good at once.
    ///
    /// If several policies select a recording, the longest period applies. A new value affects only later deletions.
    #[arg(long, value_name = "DURATION", value_parser = values::unambiguous_seconds, requires = "delete_after")]
    pub grace: Option<u64>,
    /// Compact the archive.
    ///
    /// This compacts the whole archive, whatever the selector. A policy that also archives compacts only after it has
    /// archived or deleted something, and otherwise once a day.
    #[arg(long)]
    pub compact: bool,
    /// Back up the whole cluster to a URL such as s3://BUCKET/PREFIX, or to a directory that all nodes share.
    ///
    /// The policy cannot have a selector. A directory must exist, and the location must not overlap the archive or
    /// another backup.
    #[arg(long, value_name = "DIR|URL")]
    pub backup: Option<String>,
    /// Also read the whole backup and repair it at this interval, such as 30d.
    #[arg(long, value_name = "DURATION", value_parser = values::nonzero_seconds, requires = "backup")]
    pub verify_backup_every: Option<u32>,
    /// Scheduling priority of the policy's batches. The default is -10, so that users' work runs first.
    #[arg(long, allow_hyphen_values = true, value_name = "N")]
    pub priority: Option<i32>,
}

/// The age of a recording. It must have a unit, because a user who writes 30 does not mean seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Age {
    /// The age in seconds, which is not zero.
    pub seconds: u64,
    /// Whether the unit was `m`, which a user may have meant as months.
    pub has_ambiguous_unit: bool,
}

impl FromStr for Age {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Age, ValueError> {
        match parse_duration(text)?.as_secs() {
            0 => Err(ValueError::Expected("an age greater than zero, such as 1s or 7d")),
            number if text.ends_with(|last: char| last.is_ascii_digit()) => {
                Err(ValueError::MissingUnit(number))
            }
            seconds => Ok(Age { seconds, has_ambiguous_unit: text.ends_with('m') }),
        }
    }
}

/// A whole percentage from 1% to 100%. It needs its sign, because a bare number could be meant as a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Percent(pub u8);

impl FromStr for Percent {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Percent, ValueError> {
        let number = text.strip_suffix('%').and_then(|number| number.parse().ok());
        let percent = number.filter(|number| (1..=100).contains(number)).map(Percent);
        percent.ok_or(ValueError::Expected("a whole percentage from 1% to 100%, such as 25%"))
    }
}

/// Parses `--max-disk`. The policy's validation explains why the highest percentages are refused.
fn disk_percent(text: &str) -> Result<Percent, ValueError> {
    text.parse().map_err(|_| ValueError::Expected("a whole percentage from 1% to 90%, such as 70%"))
}
