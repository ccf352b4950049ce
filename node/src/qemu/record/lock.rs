//! QEMU's protocol for locking images (`block/file-posix.c`).
//!
//! Each kind of access has two bytes of the file. A process puts a shared lock on the first byte if it needs that
//! access, and on the second if it denies the access to others. It then checks that nobody else holds the opposite
//! byte. The locks belong to the open file, so they end when it is closed.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::io;

/// The offsets of the first bytes of the two sets.
const NEEDS: i64 = 100;
const DENIES: i64 = 200;
/// The kinds of access, as offsets within a set.
const READ: i64 = 0;
const WRITE: i64 = 1;
const RESIZE: i64 = 3;

/// The bytes that a QEMU locks while it reads an image.
const READER: [i64; 3] = [NEEDS + READ, DENIES + WRITE, DENIES + RESIZE];

/// Takes the locks of a QEMU that reads the image. Returns false if another process has it open for writing.
pub(super) fn share_with_readers(file: &File) -> io::Result<bool> {
    acquire(file, &READER, &[DENIES + READ, NEEDS + WRITE, NEEDS + RESIZE])
}

/// Takes the same locks for an image that will be written. Returns false if another process has the image open.
pub(super) fn exclude_writers(file: &File) -> io::Result<bool> {
    acquire(file, &READER, &[DENIES + READ, NEEDS + WRITE, NEEDS + RESIZE, DENIES + WRITE])
}

/// Adds the lock of a QEMU that writes to the image. Returns false if another process has the image open.
pub(super) fn exclude_readers(file: &File) -> io::Result<bool> {
    acquire(file, &[NEEDS + WRITE], &[DENIES + WRITE])
}

/// Locks the bytes `own`, and returns whether no other process has locked one of the bytes `conflicting`.
fn acquire(file: &File, own: &[i64], conflicting: &[i64]) -> io::Result<bool> {
    for byte in own {
        match fcntl(file, FcntlArg::F_OFD_SETLK(&byte_lock(*byte, libc::F_RDLCK))) {
            Err(Errno::EAGAIN | Errno::EACCES) => return Ok(false),
            result => result?,
        };
    }
    for byte in conflicting {
        let mut found = byte_lock(*byte, libc::F_WRLCK);
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut found))?;
        if i32::from(found.l_type) != libc::F_UNLCK {
            return Ok(false);
        }
    }
    Ok(true)
}

fn byte_lock(byte: i64, kind: i32) -> libc::flock {
    libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start: byte, l_len: 1, l_pid: 0 }
}
