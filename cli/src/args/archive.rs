//! The arguments of `archive`, `backup`, `restore` and `audit`.

use super::policy::Percent;
use super::{BatchSelection, Scheduling, values};
use clap::{Args as ClapArgs, Subcommand};
use heddle_proto::policy::Sample;
use heddle_proto::selector::Selector;
use heddle_proto::units::{parse_duration, parse_size};
use std::time::Duration;

/// A subcommand of `heddle archive`.
#[derive(Subcommand, Debug)]
pub enum Archive {
    /// Set the location and limits of the cluster's archive.
    ///
    /// To move the archive, copy its objects to the new location and then set the new URL. Heddle checks that the copy
    /// is complete, and deletes nothing at the old location.
    Set(Set),
    /// Move recordings from the replicas' disks to the archive.
    ///
    /// A recording is removed from the disks only after every running replica has confirmed that it can read
    /// the archive.
    ///
    /// The space is freed within a minute. After an interruption, only the missing data is transferred.
    Push {
        /// The recordings to archive.
        #[command(flatten)]
        targets: ArchiveTargets,
        /// Keep the recordings on the replicas' disks as well.
        #[arg(long = "keep-local", alias = "keep-here")]
        keep_local: bool,
    },
    /// Copy archived recordings back to the replicas' disks.
    ///
    /// The recordings also stay in the archive.
    Pull {
        /// The recordings to copy back.
        #[command(flatten)]
        targets: ArchiveTargets,
    },
    /// Verify archived recordings and repair damage.
    ///
    /// Reads the recordings from the archive and checks their hashes. Missing or corrupt data is restored from the
    /// replicas or from a backup. Exits with 1 if a recording cannot be repaired.
    Verify {
        /// The recordings to verify.
        #[command(flatten)]
        targets: ArchiveTargets,
    },
    /// Archive or delete old recordings once.
    ///
    /// Pass at least one of --after, --max-local-size and --delete-after. Durations have the unit s, min, h, d, w
    /// or y.
    ///
    /// To do this unattended, use `heddle policy set`.
    Apply(Apply),
    /// Shrink the archive by compressing similar recordings together.
    ///
    /// Stores each newly archived recording as its differences from the first recording of the same guest.
    /// Heddle reads the compressed copy back before it deletes the original. You can interrupt the command at
    /// any time.
    Compact {
        /// zstd compression level, from 1 to 22.
        #[arg(long, default_value_t = heddle_archive::compact::DEFAULT_LEVEL, value_parser = clap::value_parser!(i32).range(1..=22))]
        level: i32,
        /// Maximum bytes to transfer per second, such as 20M. Defaults to the limit given to `archive set`.
        #[arg(long = "rate-limit", alias = "limit", value_name = "SIZE", value_parser = parse_size)]
        limit: Option<u64>,
    },
    /// Free the space of deleted recordings (garbage collection).
    ///
    /// Removes a recording from the archive only if the cluster has a record of its deletion. If the archive
    /// contains other objects that the cluster does not use, the command reports them but does not delete
    /// them.
    ///
    /// Exits with 1 if damage or a refused deletion prevents it from finishing.
    Sweep {
        /// Report what would be deleted, without deleting anything.
        #[arg(long)]
        dry_run: bool,
        /// Only delete objects older than this; newer ones may belong to a running upload.
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = parse_duration)]
        older_than: Duration,
        /// Also delete objects that no recording refers to, and archived recordings that the cluster does not
        /// have.
        ///
        /// Recordings under legal hold are kept. If the cluster's disks were restored from an older copy, run
        /// `heddle archive take-over` before you use this option.
        #[arg(long)]
        remove_unreferenced: bool,
    },
    /// Take ownership of an archive and restore its recordings.
    ///
    /// Restores the recordings that this cluster does not have. The cluster that owned the archive can no longer change
    /// it. To test an archive without taking ownership, use `heddle restore`.
    #[command(alias = "restore")]
    TakeOver {
        /// URL of the archive.
        url: String,
        /// Reclaim this cluster's archive after another cluster has taken ownership of it.
        #[arg(long)]
        take_back: bool,
    },
}

/// The arguments of `heddle archive set`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Set {
    /// Location of the archive: file:/DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    ///
    /// Replicas and nodes read the credentials from their own environment variables, such as AWS_ACCESS_KEY_ID.
    ///
    /// Characters of the prefix such as ~, % and # are percent-encoded in the object keys.
    pub url: String,
    /// Maximum bytes that each node transfers per second, such as 20M; 0 means no limit.
    #[arg(long = "rate-limit", alias = "limit", value_name = "SIZE", value_parser = parse_size)]
    pub limit: Option<u64>,
    /// Maximum size of the archive, such as 2T; 0 means no limit. Recordings that do not fit stay on the replicas'
    /// disks.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub quota: Option<u64>,
    /// Use the location even if some archived data is missing from it, or if the replicas cannot read it.
    ///
    /// Use this option after the archive was lost. Heddle restores the missing data from backups where
    /// possible.
    #[arg(long)]
    pub force: bool,
}

/// The arguments of `heddle archive apply`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Apply {
    /// Apply the policy to the recordings that match this selector, such as suite=nightly.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Selector,
    /// Archive recordings older than this, such as 7d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(required_unless_present_any = ["max_local_size", "delete_after", "keep"])]
    pub after: Option<Duration>,
    /// Archive the oldest recordings until the rest use at most this much disk space per replica, such as 500G.
    #[arg(id = "max_local_size", long = "max-local-size", alias = "room", value_name = "SIZE", value_parser = parse_size)]
    pub max_local_size: Option<u64>,
    /// Move recordings older than this to the trash, such as 180d or 2y.
    ///
    /// Recordings under legal hold are kept, and so are those that a policy keeps for longer. The unit m is refused:
    /// write 180d for six months, or 6min for six minutes.
    #[arg(long, value_name = "DURATION", value_parser = values::unambiguous_seconds, group = "deletion")]
    delete_after: Option<u64>,
    /// The released name of --delete-after. It is not an alias, because it must still accept the unit m.
    #[arg(long, value_name = "DURATION", value_parser = values::retention, group = "deletion", hide = true)]
    keep: Option<Duration>,
    /// Delete nothing if more than this share of the selected recordings has expired. The default is 25%. A run may
    /// always delete 10 recordings.
    ///
    /// If the limit stops a deletion, the command does its other work and exits with 1.
    #[arg(long, value_name = "N%", requires = "deletion")]
    pub max_delete: Option<Percent>,
    /// Time for which deleted recordings stay in the trash. The default is 14d, and 0s deletes them for good at once.
    #[arg(long, value_name = "DURATION", value_parser = values::unambiguous_seconds, requires = "deletion")]
    pub grace: Option<u64>,
    /// Compact the archive after applying the policy, like `heddle archive compact`.
    #[arg(long)]
    pub compact: bool,
    /// Keep running, and apply the policy again at this interval, such as 1h.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub every: Option<Duration>,
    /// List the affected recordings and the space that would be freed, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// The scheduling options.
    #[command(flatten)]
    pub scheduling: Scheduling,
}

impl Apply {
    /// Returns the age at which recordings are deleted.
    pub fn delete_after(&self) -> Option<Duration> {
        self.delete_after.map(Duration::from_secs).or(self.keep)
    }
}

/// The recordings that `archive push`, `pull` or `verify` works on.
#[derive(ClapArgs, Debug, Clone)]
pub struct ArchiveTargets {
    /// Name or id of the recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// The options that select several recordings.
    #[command(flatten)]
    pub batch: BatchSelection,
}

/// The arguments of `heddle backup`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Backup {
    /// Location of the backup: a local directory, or an object store URL such as s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR|URL")]
    pub to: String,
    /// Also read the whole backup, and replace corrupt data with the cluster's copy.
    #[arg(long)]
    pub verify: bool,
    /// Take over a backup that another cluster created, and add to it. That cluster's recordings stay in the
    /// backup.
    #[arg(long)]
    pub take_over: bool,
    /// Also delete unreferenced objects, and recordings that the cluster does not have, from the backup. Recordings
    /// under legal hold are kept.
    #[arg(long)]
    pub remove_unreferenced: bool,
    /// Time for which deleted recordings stay in the backup. The default is 14d, and 0s removes them in this run.
    #[arg(long, value_name = "DURATION", value_parser = values::unambiguous_seconds)]
    pub grace: Option<u64>,
    /// Remove the deleted recordings with this name or id from the backup at once (repeatable).
    #[arg(long, value_name = "RECORDING")]
    pub erase: Vec<String>,
}

/// The arguments of `heddle restore`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Restore {
    /// Location of the backup or archive.
    #[arg(value_name = "DIR|URL")]
    pub from: String,
    /// Restore only the recordings that match this selector, such as name=boot-7. Job results are then not restored.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Also restore the deleted recordings that the backup or archive still has, and undelete those in the trash.
    #[arg(long)]
    pub include_deleted: bool,
}

/// The arguments of `heddle audit`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Audit {
    /// Take the sample from the recordings that match this selector, such as 'suite=nightly,age>30d'.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Selector,
    /// Number or percentage of recordings to audit, least recently checked first.
    #[arg(long, default_value = "1%", value_name = "COUNT|N%")]
    pub sample: Sample,
    /// Keep running, and audit another sample at this interval, such as 1d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub every: Option<Duration>,
    /// List the recordings in the sample without auditing them.
    #[arg(long)]
    pub dry_run: bool,
    /// The scheduling options.
    #[command(flatten)]
    pub scheduling: Scheduling,
}
