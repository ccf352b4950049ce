//! Derives the options with which the recording QEMU opens each overlay. A guest cannot observe them, so they are not
//! stored.
//!
//! ```text
//! [raw >] overlay > commit layer > image
//! ```
//!
//! The monitor command `commit` applies to every drive that has a backing file, as an overlay always does. A `raw` node
//! hides the overlay's backing file, unless plain QEMU's drive would have one too.

use super::{Drives, Plan, find_drives};
use std::collections::BTreeSet;

/// The exceptions to the usual options of an overlay. Each set holds indexes of [`Plan::disks`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveDisks {
    /// The disks whose images the recording QEMU must not lock.
    pub unlocked: BTreeSet<usize>,
    /// The disks that QEMU flushes after every write.
    pub(super) uncached: BTreeSet<usize>,
    /// The disks whose writes `commit` moves into the commit layer.
    pub committable: BTreeSet<usize>,
}

impl Plan {
    /// Replaces the overlays' drives in `arguments`, which must have the same indexes as [`Plan::arguments`].
    pub(super) fn use_live_disks(&self, arguments: &mut [String]) {
        for disk in 0..self.disks.len() {
            if let Some(Drives { overlay, .. }) = find_drives(&self.arguments, disk) {
                arguments[overlay] = self.live_disks.drive(disk, &self.arguments[overlay]);
            }
        }
    }
}

impl LiveDisks {
    /// Returns the `-drive` that takes the place of the `stored` one.
    fn drive(&self, disk: usize, stored: &str) -> String {
        // No monitor command can change a read-only file. QEMU punches a hole where it frees a table, so that the table
        // is not mistaken for a lost write.
        let mut options = vec!["backing.backing.file.read-only=on", "pass-discard-other=on"];
        if self.unlocked.contains(&disk) {
            options.push("backing.backing.file.locking=off");
        }
        let cache = if self.uncached.contains(&disk) { ",cache.writeback=off" } else { "" };
        if self.committable.contains(&disk) {
            return format!("{stored}{cache},{}", options.join(","));
        }
        let raw = stored.replacen("format=qcow2", "format=raw", 1);
        format!(
            "file.driver=qcow2,file.file.driver=file,file.file.filename{}{cache},file.{}",
            &raw["file".len()..],
            options.join(",file.")
        )
    }
}
