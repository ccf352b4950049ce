//! The pack format, which stores several blocks together after a directory of them.
//!
//! ```text
//! pack       "HDLP" | version u8 | 0 x3 | number of blocks u32 | CRC32C of the directory u32
//! directory  for each block, sorted by hash: hash (32 bytes) | offset u32 | length u32 |
//!            CRC32C of the stored bytes u32
//! data       the compressed blocks (see compress.rs), concatenated
//! ```
//! Numbers are little-endian, and offsets count from the pack's first byte. A pack is immutable, and its id
//! is the BLAKE3 hash of all its bytes. The directory and each block can be read and verified separately.
//!
//! A block's hash is that of its decompressed bytes.

use crate::block::Block;
use crate::id::Hash;
use crate::slabs::Slabs;
use bytes::{BufMut, Bytes};

const MAGIC: [u8; 4] = *b"HDLP";
const VERSION: u8 = 1;
/// The size in bytes of the header that precedes the directory.
pub const HEAD: usize = 16;
const ENTRY: usize = 44;

/// The location and checksum of a block in its pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The block's offset from the start of the pack.
    pub from: u32,
    /// The block's compressed length in bytes.
    pub bytes: u32,
    /// The CRC32C of the compressed block.
    pub crc: u32,
}

impl Place {
    /// Returns whether `block` has the expected checksum.
    pub fn holds(&self, block: &[u8]) -> bool {
        crc32c::crc32c(block) == self.crc
    }
}

/// Returns the size of the directory that follows this header, or `None` if the header is invalid.
pub fn directory_bytes(head: &[u8; HEAD]) -> Option<usize> {
    let is_valid = head[..4] == MAGIC && head[4..8] == [VERSION, 0, 0, 0];
    let count = u32::from_le_bytes(head[8..12].try_into().expect("4 bytes")) as usize;
    is_valid.then(|| count.checked_mul(ENTRY))?
}

/// Parses a pack's directory into a list sorted by hash. Returns `None` if the directory is truncated or
/// corrupt.
pub fn directory(head: &[u8; HEAD], bytes: &[u8]) -> Option<Vec<(Hash, Place)>> {
    let crc = u32::from_le_bytes(head[12..].try_into().expect("4 bytes"));
    if directory_bytes(head)? != bytes.len() || crc32c::crc32c(bytes) != crc {
        return None;
    }
    let entries = bytes.as_chunks::<ENTRY>().0.iter().map(|entry| {
        let word = |at: usize| u32::from_le_bytes(entry[at..at + 4].try_into().expect("4 bytes"));
        let hash = Hash(entry[..32].try_into().expect("32 bytes"));
        (hash, Place { from: word(32), bytes: word(36), crc: word(40) })
    });
    Some(entries.collect())
}

/// Returns the offset at which the directory ends in the pack that begins with `start`, or `None` if the header is
/// truncated or invalid.
pub fn directory_end(start: &[u8]) -> Option<usize> {
    directory_bytes(start.first_chunk()?)?.checked_add(HEAD)
}

/// Like [`directory`], but takes the start of a pack, which may continue after the directory.
pub fn directory_in(start: &[u8]) -> Option<Vec<(Hash, Place)>> {
    directory(start.first_chunk()?, start.get(HEAD..directory_end(start)?)?)
}

/// A pack whose directory and block checksums have been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pack {
    bytes: Bytes,
    blocks: Vec<(Hash, Place)>,
}

impl Pack {
    /// Encodes the blocks as a pack. Their hashes must be distinct.
    pub fn of<'a>(blocks: impl Iterator<Item = &'a (Hash, Block)> + Clone, memory: &mut Slabs) -> Bytes {
        let count = blocks.clone().count();
        let held: usize = blocks.clone().map(|(_, block)| block.held_bytes()).sum();
        memory.joined(HEAD + count * ENTRY + held, [blocks], |blocks, out| {
            let start = out.len();
            out.put_bytes(0, HEAD + count * ENTRY);
            let mut compressed = vec![];
            let mut directory: Vec<[u8; ENTRY]> = blocks
                .map(|(hash, block)| {
                    let from = out.len();
                    let bytes = block.put(&mut compressed, out);
                    let words = [(from - start) as u32, bytes as u32, crc32c::crc32c(&out[from..])];
                    let mut entry = [0; ENTRY];
                    entry[..32].copy_from_slice(&hash.0);
                    entry[32..].copy_from_slice(words.map(u32::to_le_bytes).as_flattened());
                    entry
                })
                .collect();
            directory.sort_unstable();
            let directory = directory.as_flattened();
            let head = &mut out[start..];
            head[..4].copy_from_slice(&MAGIC);
            head[4] = VERSION;
            head[8..12].copy_from_slice(&(count as u32).to_le_bytes());
            head[12..HEAD].copy_from_slice(&crc32c::crc32c(directory).to_le_bytes());
            head[HEAD..][..directory.len()].copy_from_slice(directory);
        })
    }

    /// Parses a pack. Returns `None` unless the directory is valid and intact blocks fill the rest of the
    /// input.
    pub fn parse(bytes: Bytes) -> Option<Pack> {
        let blocks = directory_in(&bytes)?;
        let first = directory_end(&bytes)?;
        let mut filled = first;
        for (_, place) in &blocks {
            let from = place.from as usize;
            let end = place.from as usize + place.bytes as usize;
            filled += place.bytes as usize;
            if from < first || !place.holds(bytes.get(from..end)?) {
                return None;
            }
        }
        let is_sorted = blocks.is_sorted_by(|a, b| a.0 < b.0);
        (is_sorted && filled == bytes.len()).then_some(Pack { bytes, blocks })
    }

    /// Returns the compressed blocks, sorted by hash.
    pub fn blocks(&self) -> impl Iterator<Item = (Hash, Bytes)> {
        let block =
            |place: &Place| self.bytes.slice(place.from as usize..(place.from + place.bytes) as usize);
        self.blocks.iter().map(move |(hash, place)| (*hash, block(place)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compress::decompress;

    fn blocks() -> Vec<(Hash, Block)> {
        let plain = (0..40u8).map(|i| Bytes::from(vec![i; 100 + usize::from(i) * 120]));
        plain.map(|bytes| (Hash::of(&bytes), bytes.into())).collect()
    }

    #[test]
    fn pack_round_trips() {
        let blocks = blocks();
        let bytes = Pack::of(blocks.iter(), &mut Slabs::default());
        let pack = Pack::parse(bytes.clone()).unwrap();
        let found: Vec<(Hash, Bytes)> = pack.blocks().collect();
        assert!(found.is_sorted_by_key(|(hash, _)| *hash) && found.len() == blocks.len());
        let (head, rest) = bytes.split_first_chunk().unwrap();
        let directory = directory(head, &rest[..directory_bytes(head).unwrap()]).unwrap();
        for ((hash, held), (named, place)) in found.into_iter().zip(directory) {
            let (_, block) = blocks.iter().find(|(known, _)| *known == hash).unwrap();
            assert_eq!(Some(Bytes::from(decompress(&held, 8192).unwrap())), block.plain());
            assert_eq!(named, hash);
            assert_eq!(bytes[place.from as usize..][..place.bytes as usize], held);
        }
        assert!(Pack::parse(Pack::of([].iter(), &mut Slabs::default())).is_some());
    }

    #[test]
    fn rejects_invalid_pack() {
        let bytes = Pack::of(blocks().iter(), &mut Slabs::default());
        for length in [0, 3, 15, 16, 59, 1000, bytes.len() - 1] {
            assert_eq!(Pack::parse(bytes.slice(..length)), None, "{length}");
        }
        assert_eq!(Pack::parse([&bytes[..], &[0]].concat().into()), None, "trailing bytes");
        // Changes some bytes, and then corrects the directory's checksum.
        let changed = |at: usize, to: &[u8]| {
            let mut bytes = bytes.to_vec();
            bytes[at..at + to.len()].copy_from_slice(to);
            let crc = crc32c::crc32c(&bytes[HEAD..HEAD + 40 * ENTRY]);
            bytes[12..HEAD].copy_from_slice(&crc.to_le_bytes());
            Pack::parse(bytes.into())
        };
        assert!(changed(0, b"HDLP").is_some());
        assert_eq!(changed(0, b"h"), None, "wrong magic number");
        assert_eq!(changed(4, &[2]), None, "a later version");
        assert_eq!(changed(8, &[0xff; 4]), None, "block count too large");
        assert_eq!(changed(HEAD, &[0xff; 32]), None, "unsorted hashes");
        assert_eq!(changed(HEAD + 32, &[0; 4]), None, "offset inside the directory");
        assert_eq!(changed(HEAD + 32, &[0xff; 4]), None, "offset past the end");
        assert_eq!(changed(HEAD + 36, &[0xff; 4]), None, "length past the end");
        assert_eq!(changed(bytes.len() - 1, &[bytes[bytes.len() - 1] ^ 1]), None, "corrupt block");
        let mut corrupt = bytes.to_vec();
        corrupt[HEAD + 5] ^= 1;
        assert_eq!(Pack::parse(corrupt.into()), None, "corrupt directory");
    }
}
