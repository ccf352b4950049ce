//! Reports the recordings that a listing skips because their manifests are unreadable.

use crate::output::counted;
use anyhow::Result;
use heddle_coordinator_client::recordings::{Listing, Unreadable};

/// Prints a warning if some recordings are unreadable. Fails if all of the requested recordings are unreadable.
pub(super) fn warn_about_unreadable(listing: Listing) -> Result<Listing> {
    let listing = listing.require_readable()?;
    print_skipped(listing.recordings.len(), &listing.unreadable);
    Ok(listing)
}

/// Like [`warn_about_unreadable`], for a search without a name that has found `readable` recordings.
pub(super) fn warn_about_skipped(readable: usize, mut unreadable: Vec<Unreadable>) -> Result<()> {
    if readable == 0 && !unreadable.is_empty() {
        return Err(unreadable.swap_remove(0).error.into());
    }
    print_skipped(readable, &unreadable);
    Ok(())
}

fn print_skipped(readable: usize, unreadable: &[Unreadable]) {
    if let Some(first) = unreadable.first() {
        let skipped = unreadable.len();
        eprintln!(
            "heddle: skipping {skipped} of {}: {}",
            counted(readable + skipped, "recording"),
            first.error
        );
    }
}
