//! Reads the archive on behalf of a storage replica. The store crate identifies archived objects only by
//! number, and this module finds them in the bucket.

use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_archive::format::{PackPart, object_name, object_number};
use heddle_archive::history::{History, read_entry_or_newer};
use heddle_archive::names::Name;
use heddle_archive::objects::{Objects, PartialReader, is_corruption, is_inaccessible};
use heddle_archive::owner::Ownership;
use heddle_archive::probe::read_first_byte;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_storage::journal::Location;
use heddle_storage::{Archive, Layout, Probing, ReadError, Reading};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// A cache of the opened archive, together with the encoded settings that it was opened with.
#[derive(Debug, Default)]
struct ArchiveReader(Mutex<Option<(Vec<u8>, Arc<OpenArchive>)>>);

#[derive(Debug)]
struct OpenArchive {
    archive: heddle_archive::Archive,
    objects: Objects,
    directories: PartialReader,
}

/// Creates the archive reader for a replica in this process.
pub fn archive() -> Option<Arc<dyn Archive>> {
    Some(Arc::new(ArchiveReader::default()))
}

impl ArchiveReader {
    fn cache(&self) -> MutexGuard<'_, Option<(Vec<u8>, Arc<OpenArchive>)>> {
        self.0.lock()
    }

    /// Returns the archive for `settings`, and reopens it if the settings have changed.
    fn opened(&self, settings: &[u8]) -> Result<Arc<OpenArchive>> {
        let mut cache = self.cache();
        if let Some((_, opened)) = cache.as_ref().filter(|(known, _)| known == settings) {
            return Ok(opened.clone());
        }
        let mut archive = heddle_archive::Archive::open(settings)?;
        // Disable the rate limit, because these reads serve replays that a user is waiting for.
        archive.bucket = archive.bucket.with_rate_limit(None);
        let opened = Arc::new(OpenArchive {
            objects: Objects::new(archive.bucket.clone()),
            directories: PartialReader::new(archive.bucket.clone()),
            archive,
        });
        *cache = Some((settings.to_vec(), opened.clone()));
        Ok(opened)
    }

    async fn read_layout(
        &self,
        settings: &[u8],
        id: RecordingId,
        generation: u64,
        unix_ms: u64,
    ) -> Result<Layout> {
        let entry = read_entry_or_newer(&self.opened(settings)?.archive, id, generation, unix_ms).await?;
        let at = |object: &str, from: u32, bytes: u32| {
            anyhow::Ok(Location::in_archive(
                object_number(object).context("invalid object name")?,
                from,
                bytes,
                0,
            ))
        };
        let log = entry.log.iter().map(|part| Ok((at(&part.object, part.from, part.bytes)?, part.chunks)));
        let packs = entry.packs.iter().map(|part| Ok((part.pack, at(&part.object, part.from, part.bytes)?)));
        Ok(Layout {
            is_requested: entry.archived_unix_ms == unix_ms,
            events: entry.events,
            last_chunk: entry.last_chunk,
            log: log.collect::<Result<_>>()?,
            packs: packs.collect::<Result<_>>()?,
        })
    }

    /// Checks that the requested objects are readable, looks up the requested recording, and reports the
    /// archive's state.
    async fn check(
        &self,
        settings: &[u8],
        request: &v1::ProbeArchiveRequest,
    ) -> Result<v1::ProbeArchiveReply> {
        let archive = &self.opened(settings)?.archive;
        let mut reply = v1::ProbeArchiveReply { state: "ok".into(), ..Default::default() };
        for name in &request.objects {
            let name = Name::parse(name).with_context(|| format!("{name:?} is not the name of an object"))?;
            read_first_byte(&archive.bucket, &name).await?;
        }
        if !request.recording.is_empty() {
            let history =
                History::read(&archive.bucket, RecordingId::from_slice(&request.recording)?).await?;
            reply.has_entry = history.newest_name().is_some();
            reply.has_hold = history.current().is_some_and(|(_, entry)| entry.hold().is_some());
        }
        if request.objects.is_empty() && !reply.has_entry {
            match archive.ownership().await? {
                Ownership::Ours | Ownership::OursUnmarked => {}
                Ownership::Fenced => reply.state = "fenced".into(),
                Ownership::Empty => reply.state = "missing".into(),
            }
        }
        Ok(reply)
    }
}

impl Archive for ArchiveReader {
    fn read<'a>(&'a self, settings: &'a [u8], object: u64, from: u32, bytes: u32) -> Reading<'a> {
        Box::pin(async move {
            let opened =
                self.opened(settings).map_err(|error| ReadError::Unavailable(format!("{error:#}")))?;
            opened.objects.read(object, from.into(), bytes.into()).await.map_err(|error| {
                let message = format!("{error:#}");
                if is_corruption(&error) {
                    ReadError::Corrupt(message)
                } else {
                    ReadError::Unavailable(message)
                }
            })
        })
    }

    fn directory<'a>(&'a self, settings: &'a [u8], name: Hash, at: Location) -> Reading<'a, Option<Bytes>> {
        Box::pin(async move {
            let unavailable = |error: anyhow::Error| ReadError::Unavailable(format!("{error:#}"));
            let Some(object) = at.object().map(object_name) else { return Ok(None) };
            let part = PackPart { pack: name, object, from: at.offset, bytes: at.bytes };
            match self.opened(settings).map_err(unavailable)?.directories.directory(&part).await {
                Err(error) if is_inaccessible(&error) => Err(unavailable(error)),
                read => Ok(read.ok().map(|directory| directory.bytes())),
            }
        })
    }

    fn layout<'a>(
        &'a self,
        settings: &'a [u8],
        id: RecordingId,
        generation: u64,
        unix_ms: u64,
    ) -> Reading<'a, Layout> {
        Box::pin(async move {
            let layout = self.read_layout(settings, id, generation, unix_ms).await;
            layout.map_err(|error| ReadError::Unavailable(format!("{error:#}")))
        })
    }

    fn forget(&self, object: u64) {
        self.cache().iter().for_each(|(_, opened)| opened.objects.forget(object));
    }

    fn probe<'a>(&'a self, settings: &'a [u8], request: &'a v1::ProbeArchiveRequest) -> Probing<'a> {
        Box::pin(async move {
            self.check(settings, request).await.unwrap_or_else(|error| v1::ProbeArchiveReply {
                state: "unreachable".into(),
                error: format!("{error:#}"),
                ..Default::default()
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_archive::Settings;

    #[tokio::test]
    async fn distinguishes_corrupt_objects_from_unavailable_ones() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings { url: format!("file:{}", dir.path().display()), ..Settings::default() };
        let settings = serde_json::to_vec(&settings).unwrap();
        let reader = ArchiveReader::default();
        assert!(matches!(reader.read(&settings, 1, 0, 8).await, Err(ReadError::Unavailable(_))));

        let path = dir.path().join(Name::Compacted(1).to_string());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, [0xff; 256]).unwrap();
        assert!(matches!(reader.read(&settings, 1, 0, 8).await, Err(ReadError::Corrupt(_))));
    }
}
