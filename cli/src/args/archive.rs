//! The command line of `heddle archive`.

use super::{Many, Share, numbers};
use clap::{Args as ClapArgs, Subcommand};
use heddle_proto::selector::Selector;
use std::str::FromStr;
use std::time::Duration;

/// `heddle archive`.
#[derive(Subcommand, Debug)]
pub enum Archive {
    /// Say where the cluster's archive is. The replicas and nodes reach it with the credentials of their environment.
    Set {
        /// file:/DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
        url: String,
        /// What each node may send or read there in a second: 20M; 0 for no limit.
        #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
        limit: Option<u64>,
        /// What the archive may take: 2T; 0 for no limit. Recordings that don't fit stay on the replicas' disks.
        #[arg(long, value_name = "SIZE", value_parser = numbers::bytes)]
        quota: Option<u64>,
    },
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
    /// Free what the archive has of recordings that were deleted.
    Sweep {
        /// Only say how much that is.
        #[arg(long)]
        dry_run: bool,
        /// Leave what is younger: it may be on its way.
        #[arg(long, default_value = "1h", value_name = "TIME", value_parser = numbers::time)]
        older_than: Duration,
    },
    /// Take the archive of another cluster over, with all its recordings. That one changes nothing there from then on.
    Restore {
        /// Where it is.
        url: String,
    },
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
    /// Delete them once they are so old, here and in the archive: 2y. Those with the label legal-hold stay.
    #[arg(long, value_name = "TIME", value_parser = numbers::time, required_unless_present_any = ["after", "room"])]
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
}

/// `heddle restore`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Restore {
    /// What `heddle backup` wrote to.
    #[arg(value_name = "DIR|URL")]
    pub from: String,
}

/// `heddle audit`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Audit {
    /// Of which recordings: suite=nightly,age>30d.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Selector,
    /// So many of them, or so great a part: those first that were found to match the longest ago.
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
