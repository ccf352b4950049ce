//! Answers the reads of a replaying QEMU's disk images, which the tap passes on (see `tap/disks.rs`).

use super::ring::disks::{DISK_BLOCK_BYTES, DISK_REPLIES, DISK_REQUESTS, DiskRequest};
use crate::error::Inconclusive;
use crate::files::disk_image::DiskImage;
use anyhow::{Context, Result, ensure};
use heddle_replay_engine::machine::ReadImage;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The server of one QEMU. Its thread ends when this value has been dropped and QEMU has exited.
pub struct DiskServer {
    count: usize,
    status: Arc<DiskStatus>,
    /// QEMU's ends of the pipes, which keep the thread waiting until QEMU has opened its own.
    _pipes: [File; 2],
}

/// The state of a [`DiskServer`].
#[derive(Debug, Default)]
pub(super) struct DiskStatus {
    is_reading: AtomicBool,
    error: OnceLock<String>,
}

impl DiskServer {
    /// Creates the pipes in `dir`, and starts to serve `images`.
    pub(super) fn start(dir: &Path, images: Vec<DiskImage>) -> Result<DiskServer> {
        let create = |name: &CStr, is_written: bool| -> std::io::Result<[File; 2]> {
            let path = dir.join(OsStr::from_bytes(name.to_bytes()));
            mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            let both = File::options().read(true).write(true).open(&path)?;
            Ok([File::options().read(!is_written).write(is_written).open(&path)?, both])
        };
        let context =
            || format!("cannot create a named pipe in {}; set TMPDIR to another directory", dir.display());
        let [requests, requests_end] = create(DISK_REQUESTS, false).with_context(context)?;
        let [replies, replies_end] = create(DISK_REPLIES, true).with_context(context)?;
        let server =
            DiskServer { count: images.len(), status: Arc::default(), _pipes: [requests_end, replies_end] };
        let status = server.status.clone();
        let span = tracing::Span::current();
        let run = move || {
            if let Err(error) = span.in_scope(|| serve(&images, requests, replies, &status)) {
                status.error.get_or_init(|| format!("{error:#}"));
            }
        };
        std::thread::Builder::new().name("disks".into()).spawn(run).context("cannot start a thread")?;
        Ok(server)
    }

    /// Returns the number of disks.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn status(&self) -> Arc<DiskStatus> {
        self.status.clone()
    }
}

impl DiskStatus {
    /// Returns whether QEMU is waiting for a block.
    pub(super) fn is_reading(&self) -> bool {
        self.is_reading.load(Ordering::Relaxed)
    }

    /// Fails if a block could not be read. QEMU then waits for ever.
    pub(super) fn check(&self) -> Result<(), Inconclusive> {
        self.error.get().map_or(Ok(()), |error| Err(Inconclusive(error.clone())))
    }
}

/// Answers requests until QEMU has exited. An uploaded QEMU can send any request.
fn serve(images: &[DiskImage], mut requests: File, mut replies: File, status: &DiskStatus) -> Result<()> {
    let mut request = [[0; 8]; size_of::<DiskRequest>() / 8];
    let mut buffer = vec![0; DISK_BLOCK_BYTES as usize];
    while requests.read_exact(request.as_flattened_mut()).is_ok() {
        let [disk, offset, bytes]: DiskRequest = request.map(u64::from_ne_bytes);
        let image = images.get(disk as usize).context("QEMU has read a disk that does not exist")?;
        ensure!(offset.saturating_add(bytes.max(1)) <= image.bytes(), "QEMU has read past the end of a disk");
        let range = match bytes {
            0 => {
                offset - offset % DISK_BLOCK_BYTES
                    ..(offset + 1).next_multiple_of(DISK_BLOCK_BYTES).min(image.bytes())
            }
            _ => offset..offset + bytes,
        };
        for at in range.clone().step_by(buffer.len()) {
            let part = &mut buffer[..(range.end - at).min(DISK_BLOCK_BYTES) as usize];
            status.is_reading.store(true, Ordering::Relaxed);
            image.read_at(at, part)?;
            status.is_reading.store(false, Ordering::Relaxed);
            let written = match bytes {
                0 => replies.write_all(&[part.iter().any(|byte| *byte != 0).into()]),
                _ => replies.write_all(part),
            };
            if written.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
