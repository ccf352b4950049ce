//! Finds the virtual address of a kernel's image from its contents.
//!
//! The head of an empty list holds its own address twice, and a kernel's data has hundreds of these. The memory around
//! the image has more of them, with the addresses of Linux's linear map.

use std::collections::HashMap;

/// The distance from a kernel's symbol table within which its data lies.
const DATA_BYTES_MAX: usize = 64 << 20;
/// The distance from the symbol table within which to look for tables of function pointers.
const CONSTANTS_BYTES_MAX: usize = 8 << 20;
const CANDIDATES_MAX: usize = 8;

/// The RAM around a kernel's image.
pub(super) struct Image<'a> {
    pub ram: &'a [u8],
    /// The part of `ram` after the symbol table in which the kernel's data lies.
    pub data: &'a [u8],
    distance: u64,
}

impl Image<'_> {
    /// Finds the image whose symbol table is at the offset `table`, and at a virtual address that `is_table` accepts.
    pub fn find(ram: &[u8], table: usize, is_table: impl Fn(u64) -> bool) -> Option<Image<'_>> {
        let distance = distances(ram, table)
            .into_iter()
            .find(|distance| is_table(distance.wrapping_add(table as u64)))?;
        Some(Image { ram, data: data(ram, table), distance })
    }

    /// Converts a virtual address to an offset, which need not lie in `ram`.
    pub fn offset(&self, address: u64) -> usize {
        address.wrapping_sub(self.distance) as usize
    }
}

fn data(ram: &[u8], table: usize) -> &[u8] {
    &ram[table / 8 * 8..ram.len().min(table + DATA_BYTES_MAX)]
}

/// Returns likely distances from an offset in `ram` to its virtual address, the most frequent first. `table` is the
/// offset of the symbol table.
fn distances(ram: &[u8], table: usize) -> Vec<u64> {
    let start = table / 8 * 8;
    let (words, _) = data(ram, table).as_chunks();
    let mut counts: HashMap<u64, u32> = HashMap::new();
    for (pair, offset) in words.windows(2).zip((start as u64..).step_by(8)) {
        let address = u64::from_le_bytes(pair[0]);
        if address >> 56 == 0xff && pair[0] == pair[1] && address % 4096 == offset % 4096 {
            *counts.entry(address - offset).or_default() += 1;
        }
    }
    let mut distances = Vec::from_iter(counts);
    distances.sort_unstable_by_key(|(distance, count)| (u32::MAX - count, *distance));
    distances.into_iter().map(|(distance, _)| distance).take(CANDIDATES_MAX).collect()
}

/// Returns the distance with which the most words near the symbol table point to a symbol. `symbols` has the ascending
/// offsets of the symbols in `ram`.
pub(super) fn distance_by_pointers(ram: &[u8], table: usize, symbols: &[i64]) -> Option<u64> {
    let start = table.saturating_sub(CONSTANTS_BYTES_MAX) / 8 * 8;
    let (words, _) = ram[start..ram.len().min(table + CONSTANTS_BYTES_MAX)].as_chunks();
    let pointers = words.iter().map(|word| u64::from_le_bytes(*word)).filter(|word| word >> 56 == 0xff);
    let score = |distance: &u64| {
        pointers
            .clone()
            .filter(|pointer| symbols.binary_search(&(pointer.wrapping_sub(*distance) as i64)).is_ok())
            .count()
    };
    distances(ram, table).into_iter().max_by_key(score)
}
