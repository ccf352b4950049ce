//! The export file format, which holds one complete recording.
//!
//! ```text
//! "HDLX" | version u32                       numbers are little-endian
//! record: kind u8 | 0 x3 | bytes u32 | payload
//!   1 manifest   JSON, byte for byte as in the store
//!   2 summary    JSON: state, events, icount, the chain's anchor, snapshots
//!   6 attachment name bytes u16 | name | a part of its contents, compressed with zstd
//!   3 block      32-byte hash, then the block, compressed with zstd
//!   4 chunk      header and payload
//!   5 end        BLAKE3 of every byte before this record
//! ```
//!
//! Records appear in this order. There is exactly one manifest, summary and end record. The block records
//! hold each block of the guest's files, snapshots and 9p replies once, and the chunk records hold the whole log.
//!
//! An *attachment* is a file that travels with the recording but is not stored with it. Its parts are consecutive
//! records with the same name. A file with attachments has version 2, and any other has version 1.
//!
//! Before returning any data, the reader verifies every hash, the chunk chain, the totals in the summary, and
//! that every referenced block is present.

use crate::files::blocks::{ListBlocks, blocks_in, builtin_snapshot_blocks, image_blocks, referenced_blocks};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_proto::compress::{compress, decompress};
use heddle_proto::query::SymbolFile;
use heddle_proto::{Chunk, ChunkHeader, EmulatorSpec, Hash, Manifest, RecordingId, SnapshotPlace};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreError;
use heddle_store::wire::BLOCK_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::os::unix::fs::FileExt;

const MAGIC: &[u8; 4] = b"HDLX";
const VERSION: u32 = 1;
const VERSION_WITH_ATTACHMENTS: u32 = 2;
const RECORD_HEADER_BYTES: usize = 8;
/// The maximum payload size of a record. The largest chunk fits with a margin.
const RECORD_BYTES_MAX: usize = 8 << 20;
/// The maximum size of all attachments together.
const ATTACHED_BYTES_MAX: usize = 2 << 30;
const ATTACHMENT_PART_BYTES: usize = 4 << 20;
const ZSTD_LEVEL: i32 = 3;

const MANIFEST: u8 = 1;
const SUMMARY: u8 = 2;
const BLOCK: u8 = 3;
const CHUNK: u8 = 4;
const END: u8 = 5;
const ATTACHMENT: u8 = 6;

/// The contents of attachments, by name.
pub type Attachments = BTreeMap<String, Bytes>;

/// The recording's metadata, as the store reported it at export time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Summary {
    /// Whether the recording is truncated: the recorder stopped unexpectedly, and only the committed events
    /// remain.
    pub is_cut: bool,
    pub events: u64,
    pub icount: u64,
    /// The hash at which the chain of chunks starts, which is the first chunk's `previous` field.
    pub anchor: Hash,
    pub snapshots: Vec<SnapshotPlace>,
}

/// Writes an export file.
pub struct Writer<W> {
    out: W,
    hasher: blake3::Hasher,
}

impl<W: Write> Writer<W> {
    /// Writes the file header, the manifest, the summary and the attachments to `out`.
    pub fn new(out: W, manifest: &[u8], summary: &Summary, attachments: &Attachments) -> Result<Writer<W>> {
        let attached_bytes: usize = attachments.values().map(Bytes::len).sum();
        ensure!(
            attached_bytes <= ATTACHED_BYTES_MAX,
            "cannot attach {attached_bytes} bytes: the limit is 2 GiB"
        );
        let version = if attachments.is_empty() { VERSION } else { VERSION_WITH_ATTACHMENTS };
        let mut writer = Writer { out, hasher: blake3::Hasher::new() };
        writer.write(&[&MAGIC[..], &version.to_le_bytes()].concat())?;
        writer.record(MANIFEST, &[manifest])?;
        writer.record(SUMMARY, &[&serde_json::to_vec(summary).context("cannot encode the summary")?])?;
        for (name, contents) in attachments {
            let name_bytes = u16::try_from(name.len()).context("the name of an attachment is too long")?;
            for part in contents.chunks(ATTACHMENT_PART_BYTES) {
                writer.record(
                    ATTACHMENT,
                    &[&name_bytes.to_le_bytes(), name.as_bytes(), &compress(part, ZSTD_LEVEL)],
                )?;
            }
        }
        Ok(writer)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        self.out.write_all(bytes).context("cannot write the export file")
    }

    fn record(&mut self, kind: u8, parts: &[&[u8]]) -> Result<()> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        ensure!(
            bytes <= RECORD_BYTES_MAX,
            "cannot export a record of {bytes} bytes: the limit is {RECORD_BYTES_MAX}"
        );
        let mut head = [0; RECORD_HEADER_BYTES];
        head[0] = kind;
        head[4..].copy_from_slice(&(bytes as u32).to_le_bytes());
        self.write(&head)?;
        parts.iter().try_for_each(|part| self.write(part))
    }

    /// Appends a block record. All blocks must be written before the first chunk.
    pub fn block(&mut self, hash: Hash, bytes: &[u8]) -> Result<()> {
        self.record(BLOCK, &[&hash.0, &compress(bytes, ZSTD_LEVEL)])
    }

    /// Appends a chunk record.
    pub fn chunk(&mut self, chunk: &Chunk) -> Result<()> {
        self.record(CHUNK, &[&chunk.bytes])
    }

    /// Writes the end record, flushes, and returns the underlying writer.
    pub fn finish(mut self) -> Result<W> {
        let hash = *self.hasher.finalize().as_bytes();
        self.record(END, &[&hash])?;
        self.out.flush().context("cannot write the export file")?;
        Ok(self.out)
    }
}

/// An open export file whose entire contents have been verified.
pub struct Container {
    file: File,
    /// The encoded manifest.
    pub manifest: Vec<u8>,
    /// The recording's id.
    pub id: RecordingId,
    /// The recording's metadata.
    pub summary: Summary,
    /// The file's checksum, from the end record.
    pub hash: Hash,
    /// The attachments.
    pub attachments: Attachments,
    /// The file offset and length of each compressed block.
    blocks: HashMap<Hash, (u64, u32)>,
    /// The file offset and length of each chunk.
    chunks: Vec<(u64, u32)>,
}

/// Reads records sequentially and computes the file's checksum.
struct Records<'a> {
    input: BufReader<&'a File>,
    hasher: blake3::Hasher,
    at: u64,
}

impl Records<'_> {
    fn take(&mut self, bytes: usize) -> Result<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        let truncated = || {
            format!(
                "the file is truncated: it ends in the middle of a record, before byte {}",
                self.at + bytes as u64
            )
        };
        self.input.read_exact(&mut buffer).with_context(truncated)?;
        self.at += bytes as u64;
        Ok(buffer)
    }

    /// Returns the kind, payload offset and payload of the next record.
    fn next(&mut self) -> Result<(u8, u64, Vec<u8>)> {
        let start_offset = self.at;
        let head = self.take(RECORD_HEADER_BYTES)?;
        let bytes = u32::from_le_bytes(head[4..].try_into().expect("4 bytes")) as usize;
        ensure!(
            (MANIFEST..=ATTACHMENT).contains(&head[0]) && head[1..4] == [0; 3] && bytes <= RECORD_BYTES_MAX,
            "invalid record header at byte {start_offset}"
        );
        let at = self.at;
        let payload = self.take(bytes)?;
        if head[0] != END {
            self.hasher.update(&head);
            self.hasher.update(&payload);
        }
        Ok((head[0], at, payload))
    }
}

impl Container {
    /// Opens an export file and verifies all of it. Fails if any part is invalid.
    pub fn open(file: File) -> Result<Container> {
        let reading = file.try_clone().context("cannot read the export file")?;
        let mut records = Records { input: BufReader::new(&reading), hasher: blake3::Hasher::new(), at: 0 };
        let start = records.take(8).context("the file is not an exported recording")?;
        ensure!(&start[..4] == MAGIC, "the file is not an exported recording: it does not start with HDLX");
        let version = u32::from_le_bytes(start[4..].try_into().expect("4 bytes"));
        ensure!(
            (VERSION..=VERSION_WITH_ATTACHMENTS).contains(&version),
            "the file has format version {version}, but this release reads only versions 1 and 2"
        );
        records.hasher.update(&start);
        let (kind, _, manifest) = records.next()?;
        ensure!(kind == MANIFEST, "the file's first record is not a manifest");
        let decoded = Manifest::decode(&manifest)?;
        let (kind, _, summary) = records.next()?;
        ensure!(kind == SUMMARY, "the file's second record is not a summary");
        let summary: Summary = serde_json::from_slice(&summary).context("cannot parse the file's summary")?;
        let mut blocks = HashMap::new();
        let mut chunks = vec![];
        let mut in_log = vec![];
        let mut previous: Option<ChunkHeader> = None;
        let mut attached = BTreeMap::<String, Vec<u8>>::new();
        let mut attached_bytes = 0;
        let hash = loop {
            let (kind, at, payload) = records.next()?;
            match kind {
                BLOCK => {
                    ensure!(chunks.is_empty(), "unexpected block after the chunks, at byte {at}");
                    ensure!(payload.len() > 32, "the block at byte {at} is empty");
                    let hash = Hash::from_slice(&payload[..32])?;
                    let raw = decompress(&payload[32..], BLOCK_BYTES_MAX);
                    ensure!(
                        raw.is_some_and(|raw| Hash::of(&raw) == hash),
                        "the block at byte {at} is corrupt: it does not match its hash"
                    );
                    blocks.insert(hash, (at + 32, payload.len() as u32 - 32));
                }
                CHUNK => {
                    let bytes = payload.len() as u32;
                    let chunk = Chunk::parse(payload.into())
                        .with_context(|| format!("invalid chunk at byte {at}"))?;
                    ensure!(
                        chunk.header.recording == decoded.id,
                        "the chunk at byte {at} belongs to another recording"
                    );
                    let follows = chunk.check_follows(previous.as_ref(), summary.anchor);
                    follows.with_context(|| format!("invalid chunk at byte {at}"))?;
                    let events = chunk.events().with_context(|| format!("invalid chunk at byte {at}"))?;
                    in_log.extend(blocks_in(&events));
                    previous = Some(chunk.header);
                    chunks.push((at, bytes));
                }
                ATTACHMENT => {
                    let part = parse_attachment(&payload).filter(|_| version == VERSION_WITH_ATTACHMENTS);
                    let (name, part) = part.with_context(|| format!("invalid attachment at byte {at}"))?;
                    attached_bytes += part.len();
                    ensure!(attached_bytes <= ATTACHED_BYTES_MAX, "the file's attachments exceed 2 GiB");
                    attached.entry(name.into()).or_default().extend(part);
                }
                END => break Hash::from_slice(&payload)?,
                _ => bail!("unexpected second manifest or summary at byte {at}"),
            }
        };
        ensure!(
            hash.0 == *records.hasher.finalize().as_bytes(),
            "the file does not match its checksum: it was modified or truncated"
        );
        let mut one = [0];
        ensure!(
            records.input.read(&mut one).context("cannot read the export file")? == 0,
            "the file has extra bytes after its end record"
        );
        let (events, icount) = previous.map_or((0, 0), |last| (last.end_event(), last.last_icount));
        ensure!(
            (events, icount) == (summary.events, summary.icount),
            "the file has {events} events up to icount {icount}, but its summary lists {} events up to icount {}",
            summary.events,
            summary.icount
        );
        let attachments = attached.into_iter().map(|(name, contents)| (name, contents.into())).collect();
        let mut container =
            Container { file, manifest, id: decoded.id, summary, hash, attachments, blocks, chunks };
        let referenced = blocks_of(&decoded, &container.summary.snapshots.clone(), in_log, &mut container)?;
        let missing = referenced.iter().find(|hash| !container.blocks.contains_key(hash));
        ensure!(missing.is_none(), "the file lacks a block that the recording refers to");
        ensure!(
            referenced.len() == container.blocks.len(),
            "the file contains blocks that the recording does not refer to"
        );
        Ok(container)
    }

    fn read(&self, (at, bytes): (u64, u32)) -> Result<Vec<u8>> {
        let mut buffer = vec![0; bytes as usize];
        self.file.read_exact_at(&mut buffer, at).context("cannot read the export file")?;
        Ok(buffer)
    }

    /// Returns the hashes of all blocks in the file, in the file's order. That order keeps the blocks of an
    /// image together, so that later recordings can share their packs.
    pub fn block_hashes(&self) -> Vec<Hash> {
        let mut hashes: Vec<Hash> = self.blocks.keys().copied().collect();
        hashes.sort_by_cached_key(|hash| self.blocks[hash]);
        hashes
    }

    /// Returns the chunks, relinked into a chain that starts from [`Hash::ZERO`].
    pub fn chunks(&self) -> impl Iterator<Item = Result<Chunk>> {
        let mut previous = Hash::ZERO;
        self.chunks.iter().map(move |extent| {
            let chunk = Chunk::parse(self.read(*extent)?.into())?;
            let header = ChunkHeader { previous, ..chunk.header };
            let payload = &chunk.bytes[heddle_proto::chunk::HEADER_BYTES..];
            let chunk = Chunk::parse([&header.encode()[..], payload].concat().into())?;
            previous = chunk.id();
            Ok(chunk)
        })
    }
}

/// Returns the name and the decompressed part in the payload of an attachment record.
fn parse_attachment(payload: &[u8]) -> Option<(&str, Vec<u8>)> {
    let (name_bytes, rest) = payload.split_first_chunk()?;
    let (name, part) = rest.split_at_checked(u16::from_le_bytes(*name_bytes).into())?;
    Some((str::from_utf8(name).ok()?, decompress(part, ATTACHMENT_PART_BYTES)?))
}

impl BlockSource for Container {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let read_block = |hash: &Hash| {
            let extent = self.blocks.get(hash).ok_or_else(|| format!("block {hash} is not in the file"))?;
            let bytes = self.read(*extent).map_err(|error| format!("{error:#}"))?;
            // The file may have been changed since it was verified.
            let raw = decompress(&bytes, BLOCK_BYTES_MAX).filter(|raw| Hash::of(raw) == *hash);
            raw.ok_or_else(|| format!("block {hash} is corrupt: the file changed after it was verified"))
        };
        hashes.iter().map(read_block).collect()
    }
}

/// Returns the hashes of all blocks that a recording's files, symbol files and `snapshots` consist of, together with
/// `in_log`, the blocks that its log refers to. The result has no duplicates.
pub fn blocks_of(
    manifest: &Manifest,
    snapshots: &[SnapshotPlace],
    in_log: Vec<Hash>,
    source: &mut dyn BlockSource,
) -> Result<Vec<Hash>> {
    let mut blocks = referenced_blocks(manifest, snapshots, snapshot_lister(manifest), source)?;
    // Anyone can set a label, so a symbol file that is missing must not make the recording unusable.
    let may_have_block =
        |error: &StoreError| !matches!(error, StoreError::NotFound(_) | StoreError::Corrupt(_));
    let mut seen: HashSet<Hash> = blocks.iter().copied().collect();
    blocks.extend(in_log.into_iter().filter(|hash| seen.insert(*hash)));
    for file in SymbolFile::from_labels(&manifest.labels) {
        match image_blocks(&file.image, source) {
            Ok(hashes) => blocks.extend(hashes.into_iter().filter(|hash| seen.insert(*hash))),
            Err(error) if error.chain().filter_map(|cause| cause.downcast_ref()).any(may_have_block) => {
                return Err(error);
            }
            Err(error) => tracing::warn!("leaving out the symbol file {:?}: {error:#}", file.image.name),
        }
    }
    Ok(blocks)
}

/// Returns the function that lists the blocks of this recording's snapshots.
pub(crate) fn snapshot_lister(manifest: &Manifest) -> ListBlocks {
    match manifest.emulator {
        EmulatorSpec::Builtin { .. } => builtin_snapshot_blocks,
        EmulatorSpec::Qemu(_) => crate::qemu::snapshot::list_blocks,
    }
}
