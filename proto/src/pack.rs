//! A pack: blocks that were stored together, behind a directory of them.
//!
//! ```text
//! pack       "HDLP" | version u8 | 0 x3 | number of blocks u32 | CRC32C of the directory u32
//! directory  of each block, by rising hash: hash (32 bytes) | where it begins u32 | its bytes u32 |
//!            their CRC32C u32
//!            the blocks, compressed (see compress.rs), one behind the other
//! ```
//! Numbers are little-endian, and places are counted from the pack's first byte. A pack's name is the
//! BLAKE3 hash of all of it; what it holds never changes. Directory and blocks can be read by themselves.

use crate::block::Block;
use crate::id::Hash;
use crate::slabs::Slabs;
use bytes::{BufMut, Bytes};

const MAGIC: [u8; 4] = *b"HDLP";
const VERSION: u8 = 1;
/// Bytes before the directory.
pub const HEAD: usize = 16;
const ENTRY: usize = 44;

/// Where a block lies in its pack, and the CRC32C of its bytes there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The first byte, from the pack's beginning.
    pub from: u32,
    /// How many.
    pub bytes: u32,
    /// Of them.
    pub crc: u32,
}

impl Place {
    /// Whether these are the block's bytes.
    pub fn holds(&self, block: &[u8]) -> bool {
        crc32c::crc32c(block) == self.crc
    }
}

/// Bytes of the directory of a pack that begins like this; `None`, if none does.
pub fn directory_bytes(head: &[u8; HEAD]) -> Option<usize> {
    let is_one = head[..4] == MAGIC && head[4..8] == [VERSION, 0, 0, 0];
    let count = u32::from_le_bytes(head[8..12].try_into().expect("4 bytes")) as usize;
    is_one.then(|| count.checked_mul(ENTRY))?
}

/// A pack's blocks by rising hash, from its head and directory; `None`, if these are not whole.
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

/// A pack whose directory is in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pack {
    bytes: Bytes,
    blocks: Vec<(Hash, Place)>,
}

impl Pack {
    /// The bytes of a pack of these blocks, each of which is named once.
    pub fn of<'a>(blocks: impl Iterator<Item = &'a (Hash, Block)> + Clone, memory: &mut Slabs) -> Bytes {
        let count = blocks.clone().count();
        let held: usize = blocks.clone().map(|(_, block)| block.held_bytes()).sum();
        memory.joined(HEAD + count * ENTRY + held, [blocks], |blocks, out| {
            let begin = out.len();
            out.put_bytes(0, HEAD + count * ENTRY);
            let mut compressed = vec![];
            let mut directory: Vec<[u8; ENTRY]> = blocks
                .map(|(hash, block)| {
                    let from = out.len();
                    let bytes = block.put(&mut compressed, out);
                    let words = [(from - begin) as u32, bytes as u32, crc32c::crc32c(&out[from..])];
                    let mut entry = [0; ENTRY];
                    entry[..32].copy_from_slice(&hash.0);
                    entry[32..].copy_from_slice(words.map(u32::to_le_bytes).as_flattened());
                    entry
                })
                .collect();
            directory.sort_unstable();
            let directory = directory.as_flattened();
            let head = &mut out[begin..];
            head[..4].copy_from_slice(&MAGIC);
            head[4] = VERSION;
            head[8..12].copy_from_slice(&(count as u32).to_le_bytes());
            head[12..HEAD].copy_from_slice(&crc32c::crc32c(directory).to_le_bytes());
            head[HEAD..][..directory.len()].copy_from_slice(directory);
        })
    }

    /// A pack, if these bytes are one: a directory in order, and blocks that fill the rest.
    pub fn parse(bytes: Bytes) -> Option<Pack> {
        let (head, rest) = bytes.split_first_chunk::<HEAD>()?;
        let length = directory_bytes(head)?;
        let blocks = directory(head, rest.get(..length)?)?;
        let first = HEAD + length;
        let mut filled = first;
        for (_, place) in &blocks {
            let (from, end) = (place.from as usize, place.from as usize + place.bytes as usize);
            filled += place.bytes as usize;
            if from < first || !place.holds(bytes.get(from..end)?) {
                return None;
            }
        }
        let is_rising = blocks.is_sorted_by(|a, b| a.0 < b.0);
        (is_rising && filled == bytes.len()).then_some(Pack { bytes, blocks })
    }

    /// All blocks, compressed, by rising hash.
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
    fn a_pack_gives_back_what_went_into_it() {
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
    fn what_is_no_pack_is_refused() {
        let bytes = Pack::of(blocks().iter(), &mut Slabs::default());
        for length in [0, 3, 15, 16, 59, 1000, bytes.len() - 1] {
            assert_eq!(Pack::parse(bytes.slice(..length)), None, "{length}");
        }
        assert_eq!(Pack::parse([&bytes[..], &[0]].concat().into()), None, "bytes behind the last block");
        // With the directory's checksum made good.
        let changed = |at: usize, to: &[u8]| {
            let mut bytes = bytes.to_vec();
            bytes[at..at + to.len()].copy_from_slice(to);
            let crc = crc32c::crc32c(&bytes[HEAD..HEAD + 40 * ENTRY]);
            bytes[12..HEAD].copy_from_slice(&crc.to_le_bytes());
            Pack::parse(bytes.into())
        };
        assert!(changed(0, b"HDLP").is_some());
        assert_eq!(changed(0, b"h"), None, "another beginning");
        assert_eq!(changed(4, &[2]), None, "a later version");
        assert_eq!(changed(8, &[0xff; 4]), None, "more blocks than it has");
        assert_eq!(changed(HEAD, &[0xff; 32]), None, "hashes that fall");
        assert_eq!(changed(HEAD + 32, &[0; 4]), None, "a block in the directory");
        assert_eq!(changed(HEAD + 32, &[0xff; 4]), None, "a block behind the end");
        assert_eq!(changed(HEAD + 36, &[0xff; 4]), None, "a length behind the end");
        assert_eq!(changed(bytes.len() - 1, &[bytes[bytes.len() - 1] ^ 1]), None, "a block's other bytes");
        let mut rotten = bytes.to_vec();
        rotten[HEAD + 5] ^= 1;
        assert_eq!(Pack::parse(rotten.into()), None, "a directory without its checksum");
    }
}
