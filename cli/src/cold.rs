//! The replicas' way to the archive: they know which objects they need, and nothing of where these are.

use anyhow::Result;
use heddle_archive::objects::Objects;
use heddle_storage::{Archive, Reading};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The objects of the cluster's archive, with the settings that they were opened by.
#[derive(Debug, Default)]
struct Cold(Mutex<Option<(Vec<u8>, Arc<Objects>)>>);

/// What a replica of this process reads the archive with.
pub fn archive() -> Option<Arc<dyn Archive>> {
    Some(Arc::new(Cold::default()))
}

impl Cold {
    fn open(&self) -> MutexGuard<'_, Option<(Vec<u8>, Arc<Objects>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn objects(&self, settings: &[u8]) -> Result<Arc<Objects>> {
        let mut open = self.open();
        if let Some((_, objects)) = open.as_ref().filter(|(known, _)| known == settings) {
            return Ok(objects.clone());
        }
        // Somebody waits for a replay: no rate holds it back.
        let objects = Arc::new(Objects::new(heddle_archive::Archive::open(settings)?.bucket.held_to(None)));
        *open = Some((settings.to_vec(), objects.clone()));
        Ok(objects)
    }
}

impl Archive for Cold {
    fn read<'a>(&'a self, settings: &'a [u8], object: u64, from: u32, bytes: u32) -> Reading<'a> {
        Box::pin(async move {
            let read = async { self.objects(settings)?.read(object, from.into(), bytes.into()).await };
            read.await.map_err(|error| format!("{error:#}"))
        })
    }

    fn forget(&self, object: u64) {
        self.open().iter().for_each(|(_, objects)| objects.forget(object));
    }
}
