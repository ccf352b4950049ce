//! The command line of `heddle archive`.

use super::{Many, Share, numbers};
use clap::{Args as ClapArgs, Subcommand};
use heddle_proto::selector::Selector;
use std::str::FromStr;
use std::time::Duration;

/// `heddle archive`.
#[derive(Subcommand, Debug)]
pub enum Archive {
    /// Set the cluster's archive, change its limits, or move it to a copy at another URL.
    Set(Set),
    /// Put recordings into the archive. What the replicas had of them on their disks goes, once it is there.
    Push {
        /// Which.
        #[command(flatten)]
        of: Archived,
        /// Leave them on the replicas' disks, too.
        #[arg(long)]
        keep_here: bool,
    },
    /// Bring recordings back to the replicas' disks. They stay in the archive.
    Pull {
        /// Which.
        #[command(flatten)]
        of: Archived,
    },
    /// Read again all that the archive has of recordings, and mend what is damaged from the replicas or a backup.
    Verify {
        /// Which.
        #[command(flatten)]
        of: Archived,
    },
    /// Keep to rules: archive what is old enough, delete what is older than it is kept.
    Apply(Apply),
    /// Make the archive smaller: store what is new there against the first run of the same guest.
    Compact {
        /// The level of zstd, from 1 to 22.
        #[arg(long, default_value_t = heddle_archive::compact::LEVEL, value_parser = clap::value_parser!(i32).range(1..=22))]
        level: i32,
        /// What it may send or read in a second: 20M. Without it, the archive's own limit holds.
        #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
        limit: Option<u64>,
    },
    /// Free the space of deleted recordings. Anything without a record of its deletion is reported and kept.
    Sweep {
        /// Only report what would be deleted.
        #[arg(long)]
        dry_run: bool,
        /// Only delete objects older than this; newer ones may belong to a running upload.
        #[arg(long, default_value = "1h", value_name = "TIME", value_parser = numbers::time)]
        older_than: Duration,
        /// Also delete recordings that the cluster does not have, unless they are under legal hold, and objects that
        /// nothing refers to. Do not use this on a cluster that was restored from a copy until `archive restore` has run.
        #[arg(long)]
        remove_unreferenced: bool,
    },
    /// Take an archive over and restore the recordings that this cluster lacks. The previous owner can no longer change
    /// the archive; for a drill, use `heddle restore` instead.
    Restore {
        /// The archive's URL.
        url: String,
        /// Take this cluster's archive back from another cluster that has taken it over.
        #[arg(long)]
        take_back: bool,
    },
}

/// `heddle archive set`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Set {
    /// file:/DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Replicas and nodes take their
    /// credentials from their environment.
    pub url: String,
    /// Maximum bytes per second that each node sends or reads, such as 20M; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
    pub limit: Option<u64>,
    /// Maximum size of the archive, such as 2T; 0 for no limit. Recordings that do not fit stay on the replicas' disks.
    #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
    pub quota: Option<u64>,
    /// Switch even if the location lacks data or the replicas cannot read it, for example because the archive is lost.
    /// Missing data is restored from backups where possible.
    #[arg(long)]
    pub force: bool,
}

/// `heddle archive apply`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Apply {
    /// To which recordings the rules apply: suite=nightly.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Selector,
    /// Archive them once they are so old: 7d.
    #[arg(long, value_name = "TIME", value_parser = numbers::time)]
    pub after: Option<Duration>,
    /// Archive the oldest of them, too, until the others take no more of a replica's disk: 500G.
    #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
    pub room: Option<u64>,
    /// Compact the archive afterwards.
    #[arg(long)]
    pub compact: bool,
    /// Delete recordings older than this from the cluster and the archive, unless they are under legal hold: 180d, 2y.
    /// The unit m means minutes, not months.
    #[arg(long, value_name = "TIME", value_parser = numbers::retention, required_unless_present_any = ["after", "room"])]
    pub keep: Option<Duration>,
    /// Again and again, after so long: 1h.
    #[arg(long, value_name = "TIME", value_parser = numbers::time)]
    pub every: Option<Duration>,
    /// Only say which, and how much that frees.
    #[arg(long)]
    pub dry_run: bool,
    /// How the batch shares the nodes.
    #[command(flatten)]
    pub share: Share,
}

/// Which recordings are meant.
#[derive(ClapArgs, Debug, Clone)]
pub struct Archived {
    /// The recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// All that are selected, as one batch.
    #[command(flatten)]
    pub many: Many,
}

/// `heddle backup`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Backup {
    /// A directory of this machine, or an object store's URL as for `heddle archive`.
    #[arg(value_name = "DIR|URL")]
    pub to: String,
    /// Also read back everything in the backup, and replace damaged data with the cluster's copy.
    #[arg(long)]
    pub verify: bool,
    /// Continue a backup that another cluster made. Its recordings stay in the backup.
    #[arg(long)]
    pub take_over: bool,
    /// Also delete recordings that the cluster does not have, unless they are under legal hold, and objects that nothing
    /// refers to.
    #[arg(long)]
    pub remove_unreferenced: bool,
}

/// `heddle restore`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Restore {
    /// The location of a backup or an archive.
    #[arg(value_name = "DIR|URL")]
    pub from: String,
    /// Restore only these recordings, and no results: name=boot-7 or suite=nightly,age<7d.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// Also restore deleted recordings that the bucket still has, for example because of an object lock.
    #[arg(long)]
    pub include_deleted: bool,
}

/// `heddle audit`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Audit {
    /// Of which recordings: suite=nightly,age>30d.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Selector,
    /// Number or percentage of recordings to audit, least recently checked first.
    #[arg(long, default_value = "1%", value_name = "COUNT|N%")]
    pub sample: Sample,
    /// Again and again, after so long: 1d.
    #[arg(long, value_name = "TIME", value_parser = numbers::time)]
    pub every: Option<Duration>,
    /// Only say which.
    #[arg(long)]
    pub dry_run: bool,
    /// How the batch shares the nodes.
    #[command(flatten)]
    pub share: Share,
}

/// How many of many.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sample {
    /// So many.
    Count(usize),
    /// This part of them.
    Share(f64),
}

impl FromStr for Sample {
    type Err = String;

    fn from_str(text: &str) -> Result<Sample, String> {
        let number = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
        let number = number.filter(|number| *number > 0.0 && number.is_finite());
        match number {
            Some(share) if text.ends_with('%') => Ok(Sample::Share(share / 100.0)),
            Some(count) if count.fract() == 0.0 => Ok(Sample::Count(count as usize)),
            _ => Err(format!("{text:?} is no sample like 20 or 1%")),
        }
    }
}
