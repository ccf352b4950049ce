//! Finds the user's cache of answers, which all of that user's processes share.

use crate::host::xdg::{BaseDir, heddle_dir};
use heddle_inspect::cache::Cache;
use heddle_proto::RecordingId;
use heddle_proto::units::parse_size;
use std::path::PathBuf;
use std::sync::LazyLock;

/// The variable that sets the size of the cache. The size 0 turns the cache off.
pub const SIZE_VARIABLE: &str = "HEDDLE_CACHE_SIZE";
const DEFAULT_BYTES: u64 = 512 << 20;

/// Returns the cache, unless the user has turned it off or has no cache directory.
pub(crate) fn open() -> Option<Cache> {
    static BYTES_MAX: LazyLock<u64> = LazyLock::new(|| {
        let text = std::env::var(SIZE_VARIABLE).ok().filter(|text| !text.is_empty());
        text.map_or(Ok(DEFAULT_BYTES), |text| parse_size(&text)).unwrap_or_else(|error| {
            tracing::warn!("{SIZE_VARIABLE} is invalid, so answers are not cached: {error}");
            0
        })
    });
    dir().filter(|_| *BYTES_MAX > 0).map(|dir| Cache::new(dir, *BYTES_MAX))
}

/// Removes the entries of a recording from the cache, even if that is turned off.
pub fn forget(recording: RecordingId) {
    let _missing = dir().map(|dir| std::fs::remove_dir_all(dir.join(recording.to_string())));
}

fn dir() -> Option<PathBuf> {
    Some(heddle_dir(BaseDir::Cache)?.join("answers"))
}
