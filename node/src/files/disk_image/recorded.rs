//! The disk of a built-in machine that is being recorded.
//!
//! The guest must see the stored image, even if the user overwrites its file while the guest runs. Each block
//! that is read from the file is therefore verified, and a block that has changed is fetched from the store.

use super::description::{Description, ZEROS};
use super::{DiskImage, read_blocks};
use anyhow::Result;
use bytes::Bytes;
use heddle_proto::{Hash, RecordingId};
use heddle_replay_engine::machine::{BaseImage, ReadImage};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use tokio::runtime::Handle;

struct RecordedImage {
    image: DiskImage,
    description: Arc<Description>,
    store: StoreClient,
    runtime: Handle,
    /// The block that was read last. Guests mostly read consecutive sectors.
    last: Mutex<Option<(Hash, Bytes)>>,
}

impl DiskImage {
    /// Returns the image as a disk for the recording `id`. The caller must store the image for that recording
    /// before the guest runs, and must not run the guest on a Tokio worker thread.
    pub(crate) async fn for_recording(&self, store: &StoreClient, id: RecordingId) -> Result<BaseImage> {
        if self.file().is_none() {
            return Ok(self.clone().into());
        }
        let recorded = RecordedImage {
            image: self.clone(),
            description: self.description().await?,
            store: store.reading(id),
            runtime: Handle::current(),
            last: Mutex::default(),
        };
        Ok(BaseImage::new(self.bytes(), recorded))
    }
}

impl RecordedImage {
    fn block(&self, number: u32, hash: Hash) -> io::Result<Bytes> {
        let mut last = self.last.lock();
        if let Some((_, block)) = last.as_ref().filter(|(known, _)| *known == hash) {
            return Ok(block.clone());
        }
        let block: Bytes = match self.image.unchanged_block(number, hash) {
            Ok(block) => block.into(),
            Err(_) => {
                self.runtime.block_on(self.store.get_blocks(&[hash])).map_err(io::Error::other)?.remove(0)
            }
        };
        *last = Some((hash, block.clone()));
        Ok(block)
    }
}

impl ReadImage for RecordedImage {
    fn read_at(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        read_blocks(at, out, |number| match self.description.data_hash(number) {
            Some(hash) => self.block(number, hash),
            None => Ok(Bytes::from_static(&ZEROS)),
        })
    }
}
