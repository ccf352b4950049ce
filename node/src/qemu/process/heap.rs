//! Marks the recordings in which the tap zeroes the slack of QEMU's allocations (see `tap/heap.rs`).
//!
//! A replay must treat the slack as its recording did, because the bytes can end up in the guest's memory. The
//! mark has to survive export, import and archiving by any release, and those drop unknown manifest keys. It is
//! therefore a redundant `-icount` option, which QEMU and every release accept.

const MARK: &str = ",sleep=on,sleep=on";

/// Returns the `-icount` options for a new recording, given those of its command line.
pub(crate) fn with_zeroed_slack(icount: &str) -> String {
    if has_zeroed_slack(icount) { icount.into() } else { format!("{icount}{MARK}") }
}

/// Returns whether the tap must zero the slack for a recording with these `-icount` options.
pub(super) fn has_zeroed_slack(icount: &str) -> bool {
    icount.ends_with(MARK)
}
