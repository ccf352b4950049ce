//! Moves the data of 9p replies between the log and blocks, so that recordings which read the same files share them.
//!
//! ```text
//! reply         head | data
//! stored reply  head | u32 length of the data | the hash of each block
//! head          u32 hash of the request | u32 bytes in the following records | u16 skew | 11 bytes of the reply
//! ```
//!
//! Numbers are big-endian. `node/tap/devices/shared_folder.rs` writes and reads replies, and a log may have both forms.
//! The 11 bytes are the header of `Rread`, which differs between requests for the same data. The first block is shorter
//! by the *skew*, so that each block is a page of the file, wherever a read starts.

use crate::tap_record::TapRecord;
use heddle_proto::{Body, Hash};

const HEAD_BYTES: usize = 21;
const BLOCK_BYTES: usize = 4096;
/// The least data that is worth a block. It exceeds the size of a file's attributes.
const DATA_BYTES_MIN: usize = 256;
/// The most data that the tap puts into one record.
const DATA_BYTES_MAX: usize = 1 << 20;

/// A block with a part of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockPart {
    /// The block's hash.
    pub hash: Hash,
    /// The block's length.
    pub bytes: u32,
}

/// A reply whose data is in blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredReply {
    head: [u8; HEAD_BYTES],
    /// The blocks, in order.
    pub blocks: Vec<BlockPart>,
}

/// Returns the number of bytes that [`StoredReply::split`] would move out of an event.
pub fn movable_bytes(body: &Body) -> usize {
    large_reply(body).map_or(0, |(_, data)| data.len())
}

fn large_reply(body: &Body) -> Option<(&[u8; HEAD_BYTES], &[u8])> {
    let (TapRecord::Reply, record) = TapRecord::from_event(body)? else { return None };
    record.split_first_chunk().filter(|(_, data)| (DATA_BYTES_MIN..=DATA_BYTES_MAX).contains(&data.len()))
}

/// Returns the length of each block for `bytes` bytes of data.
fn block_lengths(head: &[u8; HEAD_BYTES], bytes: usize) -> impl Iterator<Item = usize> {
    let skew = usize::from(u16::from_be_bytes([head[8], head[9]])) % BLOCK_BYTES;
    let end = skew + bytes;
    (0..end).step_by(BLOCK_BYTES).map(move |at| end.min(at + BLOCK_BYTES) - at.max(skew))
}

impl StoredReply {
    /// Splits a large reply into its stored form and the contents of its blocks. Returns `None` for any other event.
    pub fn split(body: &Body) -> Option<(StoredReply, Vec<&[u8]>)> {
        let (head, mut data) = large_reply(body)?;
        let contents: Vec<&[u8]> =
            block_lengths(head, data.len()).map_while(|bytes| data.split_off(..bytes)).collect();
        let blocks =
            contents.iter().map(|block| BlockPart { hash: Hash::of(block), bytes: block.len() as u32 });
        Some((StoredReply { head: *head, blocks: blocks.collect() }, contents))
    }

    /// Decodes an event. Returns `None` if it is not a valid stored reply.
    pub fn from_event(body: &Body) -> Option<StoredReply> {
        let (TapRecord::StoredReply, record) = TapRecord::from_event(body)? else { return None };
        let (head, rest) = record.split_first_chunk()?;
        let (bytes, hashes) = rest.split_first_chunk()?;
        let bytes =
            Some(u32::from_be_bytes(*bytes) as usize).filter(|bytes| (1..=DATA_BYTES_MAX).contains(bytes))?;
        let parts = hashes.as_chunks().0.iter().zip(block_lengths(head, bytes));
        let blocks =
            parts.map(|(hash, bytes)| BlockPart { hash: Hash(*hash), bytes: bytes as u32 }).collect();
        (hashes.len() == block_lengths(head, bytes).count() * size_of::<Hash>())
            .then_some(StoredReply { head: *head, blocks })
    }

    /// Encodes the reply as an event.
    pub fn to_event(&self) -> Body {
        let mut record = [&self.head[..], &self.data_bytes().to_be_bytes()].concat();
        record.extend(self.blocks.iter().flat_map(|block| block.hash.0));
        TapRecord::StoredReply.to_event(record)
    }

    /// Returns the total length of the blocks.
    pub fn data_bytes(&self) -> u32 {
        self.blocks.iter().map(|block| block.bytes).sum()
    }

    /// Appends the start of the record that the tap reads. The contents of the blocks must follow.
    pub(crate) fn encode_head(&self, out: &mut Vec<u8>) {
        out.push(crate::log::RANDOM);
        out.extend((TapRecord::Reply as u32).to_be_bytes());
        out.extend((HEAD_BYTES as u32 + self.data_bytes()).to_be_bytes());
        out.extend(self.head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::encode_body;

    /// Returns the reply to a read of this range of a file that has no two equal pages.
    fn read(range: std::ops::Range<u32>) -> Body {
        let skew = (range.start as u16 % 4096).to_be_bytes();
        let data = range.map(|at| (at / 4096 + at % 251) as u8);
        TapRecord::Reply.to_event([7; 8].into_iter().chain(skew).chain([9; 11]).chain(data).collect())
    }

    #[test]
    fn reads_at_different_offsets_share_pages() {
        let blocks = |range| StoredReply::split(&read(range)).unwrap().0.blocks;
        let unaligned = blocks(4000..12300);
        assert_eq!(Vec::from_iter(unaligned.iter().map(|block| block.bytes)), [96, 4096, 4096, 12]);
        assert_eq!(unaligned[1..3], blocks(0..16384)[1..3]);
        assert_eq!(StoredReply::split(&read(0..255)), None);
    }

    #[test]
    fn stored_reply_restores_the_record() {
        for range in [0..256, 4095..4400, 1..4096, 8192..8192 + (1 << 20)] {
            let body = read(range);
            let (stored, contents) = StoredReply::split(&body).unwrap();
            let mut restored = vec![];
            StoredReply::from_event(&stored.to_event()).unwrap().encode_head(&mut restored);
            restored.extend(contents.concat());
            let mut expected = vec![];
            encode_body(&mut expected, &body).unwrap();
            assert!(restored == expected);
        }
    }

    #[test]
    fn rejects_wrong_number_of_hashes() {
        let event = StoredReply::split(&read(0..5000)).unwrap().0.to_event();
        let (_, record) = TapRecord::from_event(&event).unwrap();
        for record in
            [record[..record.len() - 32].to_vec(), [record, &[0; 32]].concat(), record[..24].to_vec()]
        {
            assert_eq!(StoredReply::from_event(&TapRecord::StoredReply.to_event(record)), None);
        }
    }
}
