//! Which archive a cluster has, and whose it is: only one cluster writes there and deletes.

use crate::bucket::Bucket;
use crate::fence::{claim, newest};
use crate::format::{DATA, DENSE, OWNERS, RECORDINGS};
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

/// The coordinator's note that has the settings.
pub const NOTE: &str = "archive/settings";

/// The notes that have the settings of its backups begin so.
pub const BACKUP_NOTES: &str = "archive/backup/";

/// What a cluster keeps of its archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Where it is.
    pub url: String,
    /// This cluster's name there, which is drawn.
    pub owner: String,
    /// Since when it is this cluster's: whoever takes it over has a higher one.
    pub epoch: u64,
    /// What each node may send there, if that is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// What the archive may take, if that is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Owner {
    owner: String,
}

/// An archive that is open.
#[derive(Clone, Debug)]
pub struct Archive {
    /// Its objects.
    pub bucket: Bucket,
    /// Which it is.
    pub settings: Settings,
}

impl Archive {
    /// Opens the archive of a cluster, from the settings as they are stored.
    pub fn open(settings: &[u8]) -> Result<Archive> {
        let settings: Settings = serde_json::from_slice(settings).context("read the archive's settings")?;
        let bucket = Bucket::open(&settings.url)?.held_to(settings.bytes_per_second);
        Ok(Archive { bucket, settings })
    }

    /// Makes the archive at `url` this cluster's: whoever had it before can't write or delete any more.
    pub async fn take(url: &str) -> Result<Archive> {
        let bucket = Bucket::open(url)?;
        let owner = format!("{:012x}", rand::random::<u64>() >> 16);
        let named = serde_json::to_vec(&Owner { owner: owner.clone() }).context("name the owner")?;
        let epoch = claim(&bucket, OWNERS, named.into()).await?;
        Ok(Archive { bucket, settings: Settings { url: url.into(), owner, epoch, ..Settings::default() } })
    }

    /// Bytes that its recordings take together. All objects are listed for that.
    pub async fn bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for folder in [DATA, DENSE, RECORDINGS] {
            bytes += self.bucket.list(folder).await?.iter().map(|object| object.bytes).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Fails if another cluster has taken the archive over.
    pub async fn ensure_ours(&self) -> Result<()> {
        let newest = newest(&self.bucket, OWNERS).await?;
        ensure!(newest > 0, "{} has no archive any more: is it the right bucket or disk?", self.settings.url);
        ensure!(
            newest == self.settings.epoch,
            "another cluster has taken the archive at {} over: this one changes nothing there",
            self.settings.url
        );
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// An empty archive in a directory.
    pub(crate) async fn archive() -> (Archive, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        (Archive::take(&format!("file:{}", dir.path().display())).await.unwrap(), dir)
    }
}
