//! Reads the blocks in which a recording keeps the data of its 9p replies.
//!
//! A replay joins them as it writes the feed's file, so it holds only the references in memory, about 3% of the data.
//! Data that has stayed in the log is in memory as a whole.

use crate::delivery::rewrite::events_per_read;
use crate::files::blocks::{BlockCache, blocks_in};
use anyhow::{Context, Result, ensure};
use heddle_proto::{Hash, Manifest, v1};
use heddle_qemu::command::has_shared_folders;
use heddle_qemu::feed::Piece;
use heddle_store::StoreClient;
use std::collections::VecDeque;

/// The number of pieces that are joined at a time. They have about 4 MiB of blocks.
const PIECES_PER_READ: usize = 1024;

/// Removes the next few of a feed's `pieces`, and returns their bytes. This call blocks.
pub(crate) fn join_next(pieces: &mut VecDeque<Piece>, source: &BlockCache) -> Result<Vec<u8>> {
    let next: Vec<Piece> = pieces.drain(..pieces.len().min(PIECES_PER_READ)).collect();
    let hashes = next.iter().filter_map(|piece| match piece {
        Piece::Block(part) => Some(part.hash),
        Piece::Bytes(_) => None,
    });
    let blocks =
        source.read_once(&Vec::from_iter(hashes)).context("cannot fetch the files that the guest read")?;
    let mut blocks = blocks.into_iter();
    let mut joined = vec![];
    for piece in next {
        match piece {
            Piece::Bytes(bytes) => joined.extend(bytes),
            Piece::Block(part) => {
                let block = blocks.next().unwrap_or_default();
                ensure!(
                    block.len() == part.bytes as usize,
                    "block {} does not have the size that the log gives for it",
                    part.hash
                );
                joined.extend_from_slice(&block);
            }
        }
    }
    Ok(joined)
}

/// Returns the blocks that a stored recording's log refers to, with duplicates.
pub async fn blocks_in_log(
    store: &StoreClient,
    manifest: &Manifest,
    row: &v1::RecordingRow,
) -> Result<Vec<Hash>> {
    let has_replies = manifest.qemu().is_some_and(|spec| has_shared_folders(&spec.arguments));
    let mut hashes = vec![];
    let mut from = 0;
    while has_replies && from < row.committed_events {
        let chunks =
            store.read(manifest.id, from, (from + events_per_read(row)).min(row.committed_events)).await?;
        from =
            chunks.last().with_context(|| format!("the log ends early, at event {from}"))?.header.end_event();
        for chunk in chunks {
            hashes.extend(blocks_in(&chunk.events()?));
        }
    }
    Ok(hashes)
}
