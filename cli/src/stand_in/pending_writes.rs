//! Makes a new stand-in wait for the disk writes of guests that are being stopped.
//!
//! A harness that kills a stand-in with SIGKILL may boot the same image again at once, before the first recorder has
//! written it back and unlocked it. Such a recorder therefore holds a shared lock on a file, which a new recorder takes
//! exclusively for a moment before it looks at its images.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::path::Path;

fn lock(run_dir: Option<&Path>, operation: FlockOperation) -> Option<File> {
    let file = File::create(super::report::directory(run_dir)?.join("pending-writes.lock")).ok()?;
    flock(&file, operation).ok().map(|()| file)
}

/// Announces that this recorder is about to write to images, until the returned file is dropped.
pub fn announce(run_dir: Option<&Path>) -> Option<File> {
    lock(run_dir, FlockOperation::LockShared)
}

/// Waits until no recorder has announced writes.
pub fn wait(run_dir: Option<&Path>) {
    lock(run_dir, FlockOperation::LockExclusive);
}
