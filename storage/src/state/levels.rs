//! Feature levels, which allow a cluster to be upgraded while it runs.
//!
//! Every group starts at level 0, the format of release 0.4.0. Once the leader knows that every member
//! supports a higher level, it commits an entry that raises the group's level. Commands of that level are
//! accepted only after this entry. Until then, replicas can be downgraded to the older release.
//!
//! Once the level is raised, peers reject a replica that supports only a lower level, because release 0.4.0
//! would silently skip the entries that it does not understand. For the same reason, a replica raises the
//! format version of its data directory before it stores the first entry of a higher level, so that an older
//! release cannot open the directory.
//!
//! Once a release includes a command, the command's effect must never change, because a replica applies old
//! entries again after a restart.

use crate::error::Error;
use crate::state::catalog::Catalog;

/// The highest feature level that this release supports.
pub const LEVEL: u32 = 4;
/// The feature level that adds packs of blocks.
pub const PACKS: u32 = 1;
/// The feature level that allows changing the labels of a recording.
pub const LABELS: u32 = 1;
/// The feature level that allows evicting data to the archive.
pub const ARCHIVE: u32 = 2;
/// The feature level that allows a writer to resume its truncated recording.
pub const RESUME: u32 = 3;
/// The feature level that adds cold rows, the index of recordings, and detached recordings.
pub const COLD_ROWS: u32 = 4;
/// The feature level that allows a checkpoint to carry unapplied entries.
pub const CARRIED_ENTRIES: u32 = 4;

/// Returns the highest feature level of any group on this replica.
pub(crate) fn highest_level(catalog: &Catalog, groups: u32) -> Result<u32, Error> {
    let mut highest_level = 0;
    for group in 0..groups {
        highest_level = highest_level.max(catalog.level(group)?);
    }
    Ok(highest_level)
}
