//! Hides the debug information of the functions that a linker has discarded.
//!
//! With `--gc-sections`, GNU ld keeps that information and gives it the address 0, where many microcontrollers have
//! code. The reader here turns that address into the one that DWARF reserves for discarded code.

use gimli::{EndianArcSlice, RelocateReader, RunTimeEndian, SectionId};
use std::ops::Range;
use std::sync::Arc;

/// The contents of a section.
pub(crate) type Bytes = EndianArcSlice<RunTimeEndian>;
/// A section as lookups read it.
pub(crate) type Section = RelocateReader<Bytes, ZeroAddresses>;

/// The meaning of the address 0 in a section.
#[derive(Clone, Debug)]
pub(crate) enum ZeroAddresses {
    Kept,
    Discarded,
    /// The address is kept at these ascending offsets.
    DiscardedExcept(Arc<[Range<usize>]>),
}

impl gimli::Relocate for ZeroAddresses {
    fn relocate_address(&self, offset: usize, address: u64) -> gimli::Result<u64> {
        let is_kept = match self {
            _ if address != 0 => true,
            ZeroAddresses::Kept => true,
            ZeroAddresses::Discarded => false,
            ZeroAddresses::DiscardedExcept(kept) => kept
                .get(kept.partition_point(|range| range.end <= offset))
                .is_some_and(|range| range.contains(&offset)),
        };
        Ok(if is_kept { address } else { u64::MAX })
    }

    fn relocate_offset(&self, _: usize, value: usize) -> gimli::Result<usize> {
        Ok(value)
    }
}

/// Hides discarded code in a section. `units` has the offsets of each unit's own entry, in which 0 is the base of other
/// addresses. If it is `None`, nothing is hidden.
pub(crate) fn hide(id: SectionId, bytes: Bytes, units: Option<&Arc<[Range<usize>]>>) -> Section {
    let zeros = match (id, units) {
        (SectionId::DebugInfo, Some(units)) => ZeroAddresses::DiscardedExcept(units.clone()),
        (
            SectionId::DebugLine | SectionId::DebugRngLists | SectionId::DebugAddr | SectionId::DebugFrame,
            Some(_),
        ) => ZeroAddresses::Discarded,
        _ => ZeroAddresses::Kept,
    };
    RelocateReader::new(bytes, zeros)
}

/// Returns whether more than one sequence of a line table starts at address 0.
pub(crate) fn has_several_at_zero(debug_line: &[u8], address_bytes: u8) -> bool {
    let set_address = [0, address_bytes + 1, gimli::DW_LNE_set_address.0];
    let instruction = [&set_address[..], &vec![0; address_bytes.into()]].concat();
    memchr::memmem::find_iter(debug_line, &instruction).nth(1).is_some()
}
