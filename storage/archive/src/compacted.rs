//! A dense object: the packs of an object, each compressed as a whole against similar blocks of other packs, its *bases*.
//!
//! ```text
//! object    "HDLD" | version u32 | bytes of the head u32 | head | directories | bodies
//! head      a Head as JSON, sealed
//! directory a pack's bytes before its first block, as they are
//! body      number of uses u32 | of each: base u8, first block u16, blocks u16 | a zstd frame of the contents
//! contents  of each block, in the pack's order: is unpacked u8 | its bytes u32 | these
//! ```
//! Numbers are little-endian. The frame's prefix is the used blocks of the bases' contents, one behind the other. An
//! *unpacked* block is decompressed, and `compress_small` makes the pack's bytes of it again; other blocks are as the
//! pack has them. So a dense object gives back its object bit for bit, and entries and rows don't change.

use crate::format::{seal, unseal};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::{Buf, BufMut, Bytes};
use heddle_proto::compress::{SMALL_BYTES_MAX, compress_small, decompress};
use heddle_proto::{Hash, pack};
use serde::{Deserialize, Serialize};
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

const MAGIC: [u8; 4] = *b"HDLD";
const VERSION: u32 = 1;
/// Bytes before the head.
pub(crate) const FRONT: usize = 12;
const HEAD_BYTES_MAX: usize = 64 << 20;
/// Longest contents, and longest prefix: twice what the store takes as a pack.
pub(crate) const CONTENTS_BYTES_MAX: usize = 16 << 20;
/// The window spans both.
const WINDOW_LOG: u32 = 25;
/// Longest chain of bases below a pack: reading the pack reads them all.
pub(crate) const DEPTH_MAX: u8 = 4;
/// Most bases of a pack.
pub(crate) const BASES_MAX: usize = 12;
/// Bytes before a block's own in the contents.
const BLOCK_HEAD: usize = 5;

/// What a dense object has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// In their order.
    pub packs: Vec<Piece>,
}

/// One pack of a dense object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Its name.
    pub pack: Hash,
    /// Its first byte in the object as that was.
    pub from: u32,
    /// Its length there.
    pub bytes: u32,
    /// First byte, counted from the head's end, and length of its directory.
    pub directory: (u32, u32),
    /// The same of its body.
    pub body: (u32, u32),
    /// Higher than that of all its bases; zero without any.
    pub depth: u8,
    /// Object and `from` of each base.
    pub bases: Vec<(String, u32)>,
}

impl Head {
    /// The length of the head, by the bytes before it.
    pub(crate) fn bytes(mut front: &[u8]) -> Result<usize> {
        ensure!(front.len() >= FRONT && front.copy_to_bytes(4) == MAGIC[..], "it is no dense object");
        let (version, bytes) = (front.get_u32_le(), front.get_u32_le() as usize);
        ensure!(version == VERSION, "it has version {version}; this build reads {VERSION}");
        ensure!(bytes <= HEAD_BYTES_MAX, "its head has {bytes} bytes");
        Ok(bytes)
    }

    pub(crate) fn decode(sealed: &[u8]) -> Result<Head> {
        let head: Head = serde_json::from_slice(unseal(sealed).context("its head has other bytes")?)?;
        let is_bounded = |piece: &Piece| piece.depth <= DEPTH_MAX && piece.bases.len() <= BASES_MAX;
        ensure!(head.packs.iter().all(is_bounded), "a pack has too many bases");
        Ok(head)
    }

    /// Returns the length of the directories and bodies that follow the head.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.packs.iter().map(|piece| u64::from(piece.body.0) + u64::from(piece.body.1)).max().unwrap_or(0)
    }

    /// The pack that has this byte of the object as it was.
    pub(crate) fn at(&self, byte: u64) -> Result<&Piece> {
        let before = self.packs.partition_point(|piece| u64::from(piece.from) <= byte);
        let has = |piece: &&Piece| byte.wrapping_sub(piece.from.into()) < u64::from(piece.bytes);
        self.packs[..before].last().filter(has).context("the object ends before")
    }
}

/// A dense object in the making.
#[derive(Default)]
pub(crate) struct Writer {
    head: Head,
    directories: Vec<u8>,
    bodies: Vec<u8>,
}

impl Writer {
    /// Where the next pack begins in the object as it was.
    pub(crate) fn end(&self) -> u32 {
        self.head.packs.last().map_or(0, |last| last.from + last.bytes)
    }

    pub(crate) fn add(&mut self, pack: &Split, body: &[u8], depth: u8, bases: Vec<(String, u32)>) {
        let place = |all: &mut Vec<u8>, bytes: &[u8]| {
            all.extend_from_slice(bytes);
            ((all.len() - bytes.len()) as u32, bytes.len() as u32)
        };
        let (directory, body) =
            (place(&mut self.directories, &pack.directory), place(&mut self.bodies, body));
        let (from, bytes) = (self.end(), pack.bytes);
        self.head.packs.push(Piece { pack: pack.name, from, bytes, directory, body, depth, bases });
    }

    pub(crate) fn finish(mut self) -> Bytes {
        self.head.packs.iter_mut().for_each(|piece| piece.body.0 += self.directories.len() as u32);
        let head = seal(&serde_json::to_vec(&self.head).expect("a head has string keys only"));
        let front = [MAGIC, VERSION.to_le_bytes(), (head.len() as u32).to_le_bytes()];
        [front.as_flattened(), &head, &self.directories, &self.bodies].concat().into()
    }
}

/// A pack, taken apart.
pub struct Split {
    pub(crate) name: Hash,
    pub(crate) bytes: u32,
    directory: Bytes,
    /// Its blocks.
    pub contents: Contents,
}

impl Split {
    /// The pack that these bytes begin with; none, if they begin with no whole one.
    pub fn first(bytes: &Bytes) -> Option<Split> {
        let (head, rest) = bytes.split_first_chunk::<{ pack::HEAD }>()?;
        let length = pack::directory_bytes(head)?;
        let mut places = pack::directory(head, rest.get(..length)?)?;
        places.sort_unstable_by_key(|(_, place)| place.from);
        let (mut end, mut all, mut again) = (pack::HEAD + length, vec![], vec![]);
        for (_, place) in places {
            let block = bytes.get(end..end + place.bytes as usize).filter(|block| place.holds(block))?;
            end += block.len();
            let unpacked = decompress(block, SMALL_BYTES_MAX).filter(|plain| {
                again.clear();
                compress_small(plain, &mut again);
                again == block
            });
            let kept = unpacked.as_deref().unwrap_or(block);
            all.put_u8(unpacked.is_some().into());
            all.put_u32_le(kept.len() as u32);
            all.extend_from_slice(kept);
            if all.len() > CONTENTS_BYTES_MAX {
                return None;
            }
        }
        let (directory, contents) = (bytes.slice(..pack::HEAD + length), Contents::parse(all)?);
        Some(Split { name: Hash::of(&bytes[..end]), bytes: end as u32, directory, contents })
    }
}

/// A run of a base's blocks in a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Use {
    /// Which base.
    pub base: u8,
    /// Its first block.
    pub first: u16,
    /// How many.
    pub blocks: u16,
}

/// The blocks of a pack.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    all: Vec<u8>,
    /// Where each block begins, and the last one ends.
    borders: Vec<usize>,
}

impl Contents {
    fn parse(all: Vec<u8>) -> Option<Contents> {
        let (mut rest, mut borders) = (&all[..], vec![0]);
        while !rest.is_empty() {
            let (is_unpacked, bytes) = (rest.try_get_u8().ok()? != 0, rest.try_get_u32_le().ok()? as usize);
            rest = rest.get(bytes..).filter(|_| !is_unpacked || bytes <= SMALL_BYTES_MAX)?;
            borders.push(all.len() - rest.len());
        }
        Some(Contents { all, borders })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.borders.windows(2).map(|pair| &self.all[pair[0]..pair[1]])
    }

    pub(crate) fn run(&self, first: u16, blocks: u16) -> Option<&[u8]> {
        let (first, end) = (usize::from(first), usize::from(first) + usize::from(blocks));
        Some(&self.all[*self.borders.get(first)?..*self.borders.get(end)?])
    }

    /// The pack again.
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

    /// As a body, at a level of zstd.
    pub fn encode(&self, bases: &[&Contents], uses: &[Use], level: i32) -> Result<Vec<u8>> {
        let prefix = prefix(bases, uses)?;
        let mut context = CCtx::create();
        for parameter in [
            CParameter::CompressionLevel(level),
            CParameter::WindowLog(WINDOW_LOG),
            CParameter::EnableLongDistanceMatching(true),
            CParameter::ChecksumFlag(true),
        ] {
            context.set_parameter(parameter).map_err(of_zstd)?;
        }
        context.ref_prefix(&prefix).map_err(of_zstd)?;
        let mut frame = Vec::with_capacity(zstd_safe::compress_bound(self.all.len()));
        context.compress2(&mut frame, &self.all).map_err(of_zstd)?;
        let mut body = (uses.len() as u32).to_le_bytes().to_vec();
        for used in uses {
            body.put_u8(used.base);
            body.put_u16_le(used.first);
            body.put_u16_le(used.blocks);
        }
        body.extend(frame);
        Ok(body)
    }

    /// From a body.
    pub fn decode(mut body: &[u8], bases: &[&Contents]) -> Result<Contents> {
        let mut uses = vec![];
        for _ in 0..body.try_get_u32_le()? {
            uses.push(Use {
                base: body.try_get_u8()?,
                first: body.try_get_u16_le()?,
                blocks: body.try_get_u16_le()?,
            });
        }
        let prefix = prefix(bases, &uses)?;
        let bytes = zstd_safe::get_frame_content_size(body).ok().flatten();
        let bytes =
            bytes.filter(|bytes| *bytes <= CONTENTS_BYTES_MAX as u64).context("a body has no length")?;
        let (mut context, mut all) = (DCtx::create(), Vec::with_capacity(bytes as usize));
        context.ref_prefix(&prefix).map_err(of_zstd)?;
        context.decompress(&mut all, body).map_err(of_zstd)?;
        Contents::parse(all).context("a body ends in a block")
    }
}

fn prefix(bases: &[&Contents], uses: &[Use]) -> Result<Vec<u8>> {
    let mut prefix = vec![];
    for used in uses {
        let run = bases.get(usize::from(used.base)).and_then(|base| base.run(used.first, used.blocks));
        prefix.extend_from_slice(run.context("a body uses a block that its base lacks")?);
        ensure!(prefix.len() <= CONTENTS_BYTES_MAX, "a body uses too many blocks");
    }
    Ok(prefix)
}

fn of_zstd(code: usize) -> anyhow::Error {
    anyhow!("zstd: {}", zstd_safe::get_error_name(code))
}
