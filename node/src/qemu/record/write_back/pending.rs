//! Tracks the write-backs that this process still owes, so that it does not exit with the guest's writes uncopied.

use crate::delivery::DiskWrites;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

static COUNT: AtomicUsize = AtomicUsize::new(0);
static LAST_PROBLEMS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Counts as one pending write-back until it is dropped.
pub struct PendingWriteBack(());

impl PendingWriteBack {
    /// Returns whether any guest of this process is running with write-back, or its writes are being copied.
    pub fn exists() -> bool {
        COUNT.load(Ordering::SeqCst) > 0
    }

    /// Returns the warnings and failures of the last write-back, for a caller that exits before the recording ends.
    pub fn last_problems() -> Vec<String> {
        LAST_PROBLEMS.lock().clone()
    }

    pub(super) fn begin() -> PendingWriteBack {
        COUNT.fetch_add(1, Ordering::SeqCst);
        PendingWriteBack(())
    }

    pub(super) fn finish(self, writes: &DiskWrites) {
        *LAST_PROBLEMS.lock() = writes.warnings.iter().chain(&writes.failures).cloned().collect();
    }
}

impl Drop for PendingWriteBack {
    fn drop(&mut self) {
        COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_pending_until_finished_and_keeps_the_failures() {
        let pending = PendingWriteBack::begin();
        assert!(PendingWriteBack::exists());
        pending.finish(&DiskWrites { failures: vec!["disk full".into()], ..DiskWrites::default() });
        assert!(!PendingWriteBack::exists());
        assert_eq!(PendingWriteBack::last_problems(), ["disk full"]);
    }
}
