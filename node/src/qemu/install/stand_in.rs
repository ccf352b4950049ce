//! Recognizes Heddle's stand-ins: the scripts that take QEMU's place on the `PATH` in order to record its guests.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The first lines of every stand-in.
pub const HEADER: &str = "#!/bin/sh\n# heddle stand-in\n";

/// Returns whether the file is one of Heddle's stand-ins.
pub fn is_stand_in(path: &Path) -> bool {
    let mut start = [0; HEADER.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == HEADER.as_bytes()
}
