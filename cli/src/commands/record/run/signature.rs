//! Formats the signature of a RISC-V architectural test, which test frameworks compare with a reference.
//!
//! The signature is the memory between two symbols. As in Spike's output, each line is one granule, printed
//! as a little-endian hexadecimal number, so the byte at the lowest address comes last. The last line is
//! padded with zeros.

use heddle_replay_engine::machine::{Machine, RAM_BASE};
use std::ops::Range;

/// Formats the memory in `range` with `granule` bytes per line. Returns `None` unless the whole range is RAM.
pub fn lines(machine: &Machine, range: &Range<u64>, granule: usize) -> Option<String> {
    let length = usize::try_from(range.end.checked_sub(range.start)?).ok()?;
    let bytes = machine.ram().slice(range.start.wrapping_sub(RAM_BASE), length)?;
    let mut text = String::new();
    for line in bytes.chunks(granule) {
        text.push_str(&"00".repeat(granule - line.len()));
        text.push_str(&hex::encode(Vec::from_iter(line.iter().rev().copied())));
        text.push('\n');
    }
    Some(text)
}
