//! The in-memory form of a block, either uncompressed or compressed.

use crate::compress::{compress_block, decompress};
use crate::slabs::Slabs;
use bytes::{Bytes, BytesMut};

/// The contents of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// Uncompressed contents.
    Plain(Bytes),
    /// Contents in the form in which they are sent and stored; see [`crate::compress`].
    Compressed {
        /// The compressed bytes.
        bytes: Bytes,
        /// The uncompressed length in bytes.
        plain_bytes: u32,
    },
}

impl Block {
    /// Returns the number of bytes that the block occupies in memory.
    pub fn held_bytes(&self) -> usize {
        let (Block::Plain(bytes) | Block::Compressed { bytes, .. }) = self;
        bytes.len()
    }

    /// Returns the uncompressed length in bytes.
    pub fn plain_bytes(&self) -> usize {
        match self {
            Block::Plain(bytes) => bytes.len(),
            Block::Compressed { plain_bytes, .. } => *plain_bytes as usize,
        }
    }

    /// Returns the uncompressed contents, or `None` if they do not decompress to the declared length.
    pub fn plain(&self) -> Option<Bytes> {
        match self {
            Block::Plain(bytes) => Some(bytes.clone()),
            Block::Compressed { bytes, plain_bytes } => {
                let plain = decompress(bytes, *plain_bytes as usize)?;
                (plain.len() == *plain_bytes as usize).then(|| plain.into())
            }
        }
    }

    /// Concatenates the compressed forms of the blocks. Returns the length of each block and the
    /// concatenation.
    pub fn pack<'a>(all: impl Iterator<Item = &'a Block> + Clone, memory: &mut Slabs) -> (Vec<u32>, Bytes) {
        let bytes = all.clone().map(Block::held_bytes).sum();
        let mut lengths = vec![];
        let mut compressed = vec![];
        let packed =
            memory.joined(bytes, all, |block, out| lengths.push(block.put(&mut compressed, out) as u32));
        (lengths, packed)
    }

    /// Appends the compressed form of the block to `out`, and returns its length. `compressed` is a scratch
    /// buffer.
    pub(crate) fn put(&self, compressed: &mut Vec<u8>, out: &mut BytesMut) -> usize {
        let bytes = match self {
            Block::Plain(plain) => {
                compressed.clear();
                compress_block(plain, compressed);
                compressed
            }
            Block::Compressed { bytes, .. } => &bytes[..],
        };
        out.extend_from_slice(bytes);
        bytes.len()
    }

    /// Copies the block into its own allocation. Blocks that were created together share an allocation, so
    /// keeping one of them keeps the memory of all.
    pub fn apart(&self) -> Block {
        match self {
            Block::Plain(bytes) => Block::Plain(Bytes::copy_from_slice(bytes)),
            Block::Compressed { bytes, plain_bytes } => {
                Block::Compressed { bytes: Bytes::copy_from_slice(bytes), plain_bytes: *plain_bytes }
            }
        }
    }

    /// Compresses each slice into a block, allocating from `memory`.
    pub fn compressed<'a>(all: impl IntoIterator<Item = &'a [u8]>, memory: &mut Slabs) -> Vec<Block> {
        let mut lengths = vec![];
        let packed = memory.made(all, |plain, out| {
            lengths.push(plain.len() as u32);
            compress_block(plain, out);
        });
        packed
            .into_iter()
            .zip(lengths)
            .map(|(bytes, plain_bytes)| Block::Compressed { bytes, plain_bytes })
            .collect()
    }
}

impl From<Bytes> for Block {
    fn from(bytes: Bytes) -> Block {
        Block::Plain(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compress::SMALL_BYTES_MAX;

    #[test]
    fn compressed_and_plain_blocks_are_equivalent() {
        let all = [vec![], vec![7; 4096], (0..255).collect(), vec![1; SMALL_BYTES_MAX + 1]];
        let compressed = Block::compressed(all.iter().map(Vec::as_slice), &mut Slabs::default());
        assert_eq!(compressed.len(), all.len());
        let plain: Vec<Block> = all.iter().map(|bytes| Bytes::copy_from_slice(bytes).into()).collect();
        let (lengths, packed) = Block::pack(compressed.iter(), &mut Slabs::default());
        assert_eq!(Block::pack(plain.iter(), &mut Slabs::default()), (lengths.clone(), packed.clone()));
        assert_eq!(lengths, Vec::from_iter(compressed.iter().map(|block| block.held_bytes() as u32)));
        assert_eq!(packed.len(), lengths.iter().sum::<u32>() as usize);
        for ((compressed, plain), bytes) in compressed.into_iter().zip(plain).zip(all) {
            for block in [&compressed, &plain, &compressed.apart(), &plain.apart()] {
                assert_eq!((block.plain().as_deref(), block.plain_bytes()), (Some(&bytes[..]), bytes.len()));
            }
        }
    }

    #[test]
    fn rejects_wrong_length_or_corrupt_data() {
        let blocks = Block::compressed([&[7; 4096][..]], &mut Slabs::default());
        let Block::Compressed { bytes, .. } = &blocks[0] else { panic!("expected a compressed block") };
        for plain_bytes in [4095, 4097, 0, u32::MAX] {
            assert_eq!(Block::Compressed { bytes: bytes.clone(), plain_bytes }.plain(), None);
        }
        assert_eq!(Block::Compressed { bytes: bytes.slice(1..), plain_bytes: 4096 }.plain(), None);
    }
}
