//! The file `ID.end` next to an outbox. It holds the rest of a recording whose guest has ended while the store did not
//! accept it: how the recording ends, and the snapshots that are not stored.
//!
//! The first line is JSON. The compressed blocks follow, in the order in which that line lists them.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, SnapshotPlace};
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Write};
use std::path::Path;

pub(super) const EXTENSION: &str = "end";
const VERSION: u32 = 1;

/// The end of a recording.
#[derive(Default)]
pub(super) struct End {
    /// The number of events in the whole recording, or `None` if the recording is truncated.
    pub(super) events: Option<u64>,
    pub(super) snapshots: Vec<SnapshotPlace>,
    pub(super) blocks: Vec<(Hash, Block)>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    version: u32,
    events: Option<u64>,
    snapshots: Vec<SnapshotPlace>,
    /// The hash, compressed size and plain size of each block.
    blocks: Vec<(Hash, u32, u32)>,
}

impl End {
    pub(super) fn write(self, path: &Path) -> Result<()> {
        let (sizes, data) = Block::pack(self.blocks.iter().map(|(_, block)| block), &mut Slabs::default());
        let blocks = self
            .blocks
            .iter()
            .zip(sizes)
            .map(|((hash, block), size)| (*hash, size, block.plain_bytes() as u32));
        let header = Header {
            version: VERSION,
            events: self.events,
            snapshots: self.snapshots,
            blocks: blocks.collect(),
        };
        write_atomically(path, &[&serde_json::to_vec(&header)?, b"\n", &data])
    }

    /// Reads the file. A recorder that has crashed leaves none.
    pub(super) fn read(path: &Path) -> Result<Option<End>> {
        let end = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(anyhow::Error::from).and_then(|bytes| End::parse(bytes.into())),
        };
        end.map(Some)
            .with_context(|| format!("cannot read {}; delete it to upload the events alone", path.display()))
    }

    fn parse(mut bytes: Bytes) -> Result<End> {
        let line_end = memchr::memchr(b'\n', &bytes).context("the file ends early")?;
        let header: Header = serde_json::from_slice(&bytes.split_to(line_end + 1))?;
        ensure!(
            header.version == VERSION,
            "the file has version {}; this release reads {VERSION}",
            header.version
        );
        let mut blocks = vec![];
        for (hash, size, plain_bytes) in header.blocks {
            ensure!(size as usize <= bytes.len(), "the file ends early");
            let block = Block::Compressed { bytes: bytes.split_to(size as usize), plain_bytes };
            ensure!(block.plain().is_some_and(|plain| Hash::of(&plain) == hash), "block {hash} is corrupt");
            blocks.push((hash, block));
        }
        Ok(End { events: header.events, snapshots: header.snapshots, blocks })
    }
}

/// Writes a file that is either complete or absent after a crash.
pub(super) fn write_atomically(path: &Path, parts: &[&[u8]]) -> Result<()> {
    let write = || {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.as_file().sync_all()?;
        file.persist(path).map(drop).map_err(std::io::Error::from)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_detects_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.end");
        let page = Bytes::from_iter(0..200);
        End { events: Some(7), snapshots: vec![], blocks: vec![(Hash::of(&page), page.clone().into())] }
            .write(&path)
            .unwrap();
        let end = End::read(&path).unwrap().unwrap();
        assert_eq!((end.events, end.blocks[0].1.plain()), (Some(7), Some(page)));
        let mut bytes = std::fs::read(&path).unwrap();
        assert!((0..bytes.len()).all(|length| End::parse(Bytes::copy_from_slice(&bytes[..length])).is_err()));
        *bytes.last_mut().unwrap() ^= 1;
        assert!(End::parse(bytes.into()).is_err());
    }
}
