//! Reassembles a VM state from its RAM pages and its other sections.

use super::{PAGE, VmStateError, page_size};
use serde_json::Value;

/// A VM state without its RAM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithoutRam {
    /// The magic number, the machine type and the sections that precede RAM.
    pub head: Vec<u8>,
    /// The id, name, instance and version of the RAM section.
    pub ram_header: Vec<u8>,
    /// The remaining sections and the end-of-sections marker.
    pub rest: Vec<u8>,
    /// The JSON description and any bytes that follow it.
    pub description: Vec<u8>,
}

/// Appends a complete VM state to `out`. `page` returns the contents of a page, given its RAM block and page
/// index, or `None` for a page of zeros.
///
/// Zero pages are written explicitly, because ROMs are not zero when QEMU starts.
pub fn assemble<'p>(
    out: &mut Vec<u8>,
    parts: &WithoutRam,
    ram: &[(String, u64)],
    page: impl Fn(usize, usize) -> Option<&'p [u8]>,
) -> Result<(), VmStateError> {
    assemble_with(out, parts, ram, page, |_| {})
}

/// Like [`assemble`], but passes `out` to `drain` before each page, which may then empty it.
pub fn assemble_with<'p>(
    out: &mut Vec<u8>,
    parts: &WithoutRam,
    ram: &[(String, u64)],
    page: impl Fn(usize, usize) -> Option<&'p [u8]>,
    mut drain: impl FnMut(&mut Vec<u8>),
) -> Result<(), VmStateError> {
    let id = parts
        .ram_header
        .get(..4)
        .ok_or(VmStateError::Malformed { at: 0, reason: "the RAM section header is truncated".into() })?;
    let footer = |out: &mut Vec<u8>| {
        out.push(0x7e);
        out.extend_from_slice(id);
    };
    out.extend_from_slice(&parts.head);
    out.push(0x01);
    out.extend_from_slice(&parts.ram_header);
    let total: u64 = ram.iter().map(|(_, bytes)| bytes).sum();
    out.extend_from_slice(&(total | 0x04).to_be_bytes());
    for (name, bytes) in ram {
        put_name(out, name);
        out.extend_from_slice(&bytes.to_be_bytes());
    }
    out.extend_from_slice(&0x10u64.to_be_bytes());
    footer(out);
    out.push(0x03);
    out.extend_from_slice(id);
    let size = page_size_of(&parts.description)?;
    for (block, (name, bytes)) in ram.iter().enumerate() {
        for address in (0..*bytes).step_by(size) {
            drain(out);
            // The guest architecture's page may be smaller or larger than Heddle's 4 KiB stored page.
            let first = address as usize / PAGE;
            let stored = (first..first + size.div_ceil(PAGE)).map(|at| page(block, at));
            let has_bytes = stored.clone().any(|bytes| bytes.is_some());
            let same = if address == 0 { 0 } else { 0x20 };
            let flags = if has_bytes { 0x08 } else { 0x02 };
            out.extend_from_slice(&(address | flags | same).to_be_bytes());
            if address == 0 {
                put_name(out, name);
            }
            if !has_bytes {
                out.push(0);
                continue;
            }
            let within = address as usize % PAGE;
            for bytes in stored {
                let part = within..(within + size).min(PAGE);
                out.extend_from_slice(&bytes.unwrap_or(&[0; PAGE])[part]);
            }
        }
    }
    out.extend_from_slice(&0x10u64.to_be_bytes());
    footer(out);
    out.extend_from_slice(&parts.rest);
    out.extend_from_slice(&parts.description);
    Ok(())
}

pub(super) fn put_name(out: &mut Vec<u8>, name: &str) {
    let name = &name.as_bytes()[..name.len().min(255)];
    out.push(name.len() as u8);
    out.extend_from_slice(name);
}

/// Returns the target's page size from the JSON description.
fn page_size_of(description: &[u8]) -> Result<usize, VmStateError> {
    let json = description.get(5..).unwrap_or_default();
    let parsed = serde_json::Deserializer::from_slice(json).into_iter::<Value>().next();
    let malformed =
        || VmStateError::Malformed { at: 0, reason: "the JSON description has an invalid page size".into() };
    page_size(&parsed.and_then(Result::ok).unwrap_or_default()).ok_or_else(malformed)
}
