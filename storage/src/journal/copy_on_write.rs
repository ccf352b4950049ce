//! Detects copy-on-write file systems. On these, overwriting a file allocates new space, so preallocating a
//! segment file does not reserve disk space for later writes.

use rustix::fs::{FsWord, IFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use std::fs::File;

const BTRFS: FsWord = 0x9123_683e;
const ZFS: FsWord = 0x2fc1_2fc1;
const BCACHEFS: FsWord = 0xca45_1a4e;

fn kind(file: &File) -> FsWord {
    fstatfs(file).map_or(0, |stat| stat.f_type)
}

/// On btrfs, disables copy-on-write for files that are later created in `dir`. This also disables btrfs's
/// checksums, which is safe because the journal has its own.
pub(crate) fn disable_copy_on_write(dir: &File) {
    if kind(dir) == BTRFS
        && let Ok(flags) = ioctl_getflags(dir)
        && !flags.contains(IFlags::NOCOW)
        && let Err(error) = ioctl_setflags(dir, flags | IFlags::NOCOW)
    {
        tracing::warn!(%error, "cannot disable copy-on-write for the journal; checking free space before each write");
    }
}

/// Returns whether writes to space that `fallocate` has reserved succeed on a full disk. On btrfs, the first such
/// write needs new metadata, for which the file system keeps no reserve.
pub(crate) fn is_fallocate_sufficient(file: &File) -> bool {
    kind(file) != BTRFS
}

/// Returns whether the file is overwritten in place, so that overwriting it cannot run out of space.
pub(crate) fn overwrites_in_place(file: &File) -> bool {
    match kind(file) {
        BTRFS => ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW)),
        ZFS | BCACHEFS => false,
        _ => true,
    }
}
