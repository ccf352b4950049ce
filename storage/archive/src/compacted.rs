//! The format of a compacted object. Each pack is compressed as a whole, using similar blocks of other packs
//! (its *bases*) as the dictionary. These objects are stored in the folder `dense/`.
//!
//! ```text
//! object    "HDLD" | version u32 | head length u32 | head | directories | bodies
//! head      a Head as JSON, followed by its hash
//! directory a pack's header and directory, unchanged
//! body      number of ranges u32 | for each: base u8, first block u16, blocks u16 | contents as a zstd frame
//! contents  for each block, in the pack's order: is unpacked u8 | length u32 | data
//! ```
//! Numbers are little-endian. The zstd prefix of a frame is the concatenation of the listed block ranges of
//! the bases' contents. An *unpacked* block is stored decompressed, and `compress_small` recreates its bytes
//! in the pack. Other blocks are stored exactly as in the pack. The plain object can therefore be rebuilt bit
//! for bit, so compaction changes no entry and no row of the store.

use crate::format::{seal, unseal};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::{Buf, BufMut, Bytes};
use heddle_proto::compress::{SMALL_BYTES_MAX, compress_small, decompress};
use heddle_proto::{Hash, pack};
use serde::{Deserialize, Serialize};
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

const MAGIC: [u8; 4] = *b"HDLD";
const VERSION: u32 = 1;
/// The size of the magic number, version and head length that precede the head.
pub(crate) const FRONT: usize = 12;
const HEAD_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a pack's contents and of a zstd prefix. It is twice the largest pack that the store
/// accepts.
pub(crate) const CONTENTS_BYTES_MAX: usize = 16 << 20;
/// The base-2 logarithm of the zstd window size. The window is large enough for a pack's contents together
/// with its dictionary (the zstd prefix).
const WINDOW_LOG: u32 = 25;
/// The maximum length of a chain of packs in which each is compressed against the next. Reading a pack
/// requires reading its whole chain.
pub(crate) const DEPTH_MAX: u8 = 4;
/// The maximum number of packs (bases) that one pack is directly compressed against.
pub(crate) const BASES_MAX: usize = 12;
/// The size of the flag and length that precede each block in the contents.
const BLOCK_HEAD: usize = 5;

/// The table of contents of a compacted object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The packs, in the order of the plain object.
    pub packs: Vec<PackInfo>,
}

/// The description of one pack in a compacted object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackInfo {
    /// The pack's hash.
    pub pack: Hash,
    /// The pack's offset in the plain object.
    pub from: u32,
    /// The pack's length in the plain object.
    pub bytes: u32,
    /// The place of the pack's directory.
    pub directory: ByteRange,
    /// The place of the pack's body.
    pub body: ByteRange,
    /// The length of the pack's longest chain of bases, or zero if it has no bases.
    pub depth: u8,
    /// The object name and plain offset (`from`) of each base.
    pub bases: Vec<(String, u32)>,
}

/// A range of a compacted object's bytes. The head stores it as the array `[from, bytes]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u32, u32)", into = "(u32, u32)")]
pub struct ByteRange {
    /// The offset from the end of the head.
    pub from: u32,
    /// The length.
    pub bytes: u32,
}

impl From<(u32, u32)> for ByteRange {
    fn from((from, bytes): (u32, u32)) -> ByteRange {
        ByteRange { from, bytes }
    }
}

impl From<ByteRange> for (u32, u32) {
    fn from(extent: ByteRange) -> (u32, u32) {
        (extent.from, extent.bytes)
    }
}

impl Head {
    /// Parses the first `FRONT` bytes of an object, and returns the length of the head.
    pub(crate) fn bytes(mut front: &[u8]) -> Result<usize> {
        ensure!(
            front.len() >= FRONT && front.copy_to_bytes(4) == MAGIC[..],
            "not a compacted object: the magic number is missing"
        );
        let version = front.get_u32_le();
        let bytes = front.get_u32_le() as usize;
        ensure!(
            version == VERSION,
            "the compacted object has version {version}; this release reads {VERSION}"
        );
        ensure!(bytes <= HEAD_BYTES_MAX, "the object's head has {bytes} bytes, which exceeds the limit");
        Ok(bytes)
    }

    pub(crate) fn decode(sealed: &[u8]) -> Result<Head> {
        let head: Head =
            serde_json::from_slice(unseal(sealed).context("the object's head does not match its hash")?)?;
        let is_bounded = |piece: &PackInfo| piece.depth <= DEPTH_MAX && piece.bases.len() <= BASES_MAX;
        ensure!(head.packs.iter().all(is_bounded), "a pack has too many bases");
        Ok(head)
    }

    /// Returns the length of the directories and bodies that follow the head.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.packs
            .iter()
            .map(|piece| u64::from(piece.body.from) + u64::from(piece.body.bytes))
            .max()
            .unwrap_or(0)
    }

    /// Returns the pack that contains this offset of the plain object.
    pub(crate) fn at(&self, byte: u64) -> Result<&PackInfo> {
        let before = self.packs.partition_point(|piece| u64::from(piece.from) <= byte);
        let has = |piece: &&PackInfo| byte.wrapping_sub(piece.from.into()) < u64::from(piece.bytes);
        self.packs[..before]
            .last()
            .filter(has)
            .with_context(|| format!("offset {byte} is past the end of the object"))
    }
}

/// Builds a compacted object pack by pack.
#[derive(Default)]
pub(crate) struct Writer {
    head: Head,
    directories: Vec<u8>,
    bodies: Vec<u8>,
}

impl Writer {
    /// Returns the offset of the next pack in the plain object.
    pub(crate) fn end(&self) -> u32 {
        self.head.packs.last().map_or(0, |last| last.from + last.bytes)
    }

    pub(crate) fn add(&mut self, pack: &SplitPack, body: &[u8], depth: u8, bases: Vec<(String, u32)>) {
        let append = |all: &mut Vec<u8>, bytes: &[u8]| {
            all.extend_from_slice(bytes);
            ByteRange { from: (all.len() - bytes.len()) as u32, bytes: bytes.len() as u32 }
        };
        let directory = append(&mut self.directories, &pack.directory);
        let body = append(&mut self.bodies, body);
        let from = self.end();
        let bytes = pack.bytes;
        self.head.packs.push(PackInfo { pack: pack.name, from, bytes, directory, body, depth, bases });
    }

    pub(crate) fn finish(mut self) -> Bytes {
        self.head.packs.iter_mut().for_each(|piece| piece.body.from += self.directories.len() as u32);
        let head = seal(&serde_json::to_vec(&self.head).expect("a head has string keys only"));
        let front = [MAGIC, VERSION.to_le_bytes(), (head.len() as u32).to_le_bytes()];
        [front.as_flattened(), &head, &self.directories, &self.bodies].concat().into()
    }
}

/// A pack that is split into its directory and its blocks.
pub struct SplitPack {
    pub(crate) name: Hash,
    pub(crate) bytes: u32,
    directory: Bytes,
    /// The pack's blocks.
    pub contents: Contents,
}

impl SplitPack {
    /// Splits the pack at the start of `bytes`. Returns `None` if that pack is truncated or corrupt.
    pub fn first(bytes: &Bytes) -> Option<SplitPack> {
        let mut places = pack::directory_in(bytes)?;
        let directory = bytes.slice(..pack::directory_end(bytes)?);
        places.sort_unstable_by_key(|(_, place)| place.from);
        let mut end = directory.len();
        let mut all = vec![];
        let mut recompressed = vec![];
        for (_, place) in places {
            let block = bytes.get(end..end + place.bytes as usize).filter(|block| place.holds(block))?;
            end += block.len();
            let unpacked = decompress(block, SMALL_BYTES_MAX).filter(|plain| {
                recompressed.clear();
                compress_small(plain, &mut recompressed);
                recompressed == block
            });
            let kept = unpacked.as_deref().unwrap_or(block);
            all.put_u8(unpacked.is_some().into());
            all.put_u32_le(kept.len() as u32);
            all.extend_from_slice(kept);
            if all.len() > CONTENTS_BYTES_MAX {
                return None;
            }
        }
        let contents = Contents::parse(all)?;
        Some(SplitPack { name: Hash::of(&bytes[..end]), bytes: end as u32, directory, contents })
    }
}

/// A range of blocks in a base pack that is used as part of the zstd dictionary (the prefix).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRange {
    /// The index of the base in the pack's list of bases.
    pub base: u8,
    /// The index of the first block in the base.
    pub first: u16,
    /// The number of blocks.
    pub blocks: u16,
}

/// The blocks of a pack. A block is held decompressed if compressing it again reproduces its original bytes.
/// Any other block is held as it is in the pack.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    all: Vec<u8>,
    /// The start offset of each block, followed by the end offset of the last block.
    offsets: Vec<usize>,
}

impl Contents {
    fn parse(all: Vec<u8>) -> Option<Contents> {
        let mut rest = &all[..];
        let mut offsets = vec![0];
        while !rest.is_empty() {
            let is_unpacked = rest.try_get_u8().ok()? != 0;
            let bytes = rest.try_get_u32_le().ok()? as usize;
            rest = rest.get(bytes..).filter(|_| !is_unpacked || bytes <= SMALL_BYTES_MAX)?;
            offsets.push(all.len() - rest.len());
        }
        Some(Contents { all, offsets })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.offsets.windows(2).map(|pair| &self.all[pair[0]..pair[1]])
    }

    pub(crate) fn run(&self, first: u16, blocks: u16) -> Option<&[u8]> {
        let first = usize::from(first);
        let end = first + usize::from(blocks);
        Some(&self.all[*self.offsets.get(first)?..*self.offsets.get(end)?])
    }

    /// Rebuilds the original pack from these blocks and its directory.
    pub fn pack(&self, directory: &[u8]) -> Vec<u8> {
        let mut pack = directory.to_vec();
        for block in self.blocks() {
            match block[0] {
                0 => pack.extend_from_slice(&block[BLOCK_HEAD..]),
                _ => compress_small(&block[BLOCK_HEAD..], &mut pack),
            }
        }
        pack
    }

    /// Compresses the blocks into a body at the given zstd level. `uses` selects the blocks of `bases` for
    /// the prefix.
    pub fn encode(&self, bases: &[&Contents], uses: &[BlockRange], level: i32) -> Result<Vec<u8>> {
        let prefix = prefix(bases, uses)?;
        let mut context = CCtx::create();
        for parameter in [
            CParameter::CompressionLevel(level),
            CParameter::WindowLog(WINDOW_LOG),
            CParameter::EnableLongDistanceMatching(true),
            CParameter::ChecksumFlag(true),
        ] {
            context.set_parameter(parameter).map_err(zstd_error)?;
        }
        context.ref_prefix(&prefix).map_err(zstd_error)?;
        let mut frame = Vec::with_capacity(zstd_safe::compress_bound(self.all.len()));
        context.compress2(&mut frame, &self.all).map_err(zstd_error)?;
        let mut body = (uses.len() as u32).to_le_bytes().to_vec();
        for used in uses {
            body.put_u8(used.base);
            body.put_u16_le(used.first);
            body.put_u16_le(used.blocks);
        }
        body.extend(frame);
        Ok(body)
    }

    /// Decompresses a body, given the contents of its bases.
    pub fn decode(mut body: &[u8], bases: &[&Contents]) -> Result<Contents> {
        let mut uses = vec![];
        for _ in 0..body.try_get_u32_le()? {
            uses.push(BlockRange {
                base: body.try_get_u8()?,
                first: body.try_get_u16_le()?,
                blocks: body.try_get_u16_le()?,
            });
        }
        let prefix = prefix(bases, &uses)?;
        let bytes = zstd_safe::get_frame_content_size(body).ok().flatten();
        let bytes = bytes
            .filter(|bytes| *bytes <= CONTENTS_BYTES_MAX as u64)
            .context("the compacted pack has a missing or invalid decompressed length")?;
        let mut context = DCtx::create();
        let mut all = Vec::with_capacity(bytes as usize);
        context.ref_prefix(&prefix).map_err(zstd_error)?;
        context.decompress(&mut all, body).map_err(zstd_error)?;
        Contents::parse(all).context("the compacted pack ends in the middle of a block")
    }
}

fn prefix(bases: &[&Contents], uses: &[BlockRange]) -> Result<Vec<u8>> {
    let mut prefix = vec![];
    for used in uses {
        let run = bases.get(usize::from(used.base)).and_then(|base| base.run(used.first, used.blocks));
        prefix.extend_from_slice(run.context("the compacted pack refers to a block that its base lacks")?);
        ensure!(prefix.len() <= CONTENTS_BYTES_MAX, "the compacted pack refers to too many blocks");
    }
    Ok(prefix)
}

fn zstd_error(code: usize) -> anyhow::Error {
    anyhow!("zstd: {}", zstd_safe::get_error_name(code))
}
