//! The settings of a cluster's archive or backup, which the coordinator stores as notes.

use crate::bucket::Bucket;
use crate::names::{DATA, DENSE, RECORDINGS};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The key of the coordinator note (a key-value pair) that holds the archive's settings.
pub const NOTE: &str = "archive/settings";

/// The key prefix of the coordinator notes that hold the settings of backups.
pub const BACKUP_NOTES: &str = "archive/backup/";

/// The configuration of a cluster's archive or of one of its backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The archive's location.
    pub url: String,
    /// The random name that identifies this cluster in the archive.
    pub owner: String,
    /// The name in the owner object, if a recovery has made it differ from `owner`. The entries keep their names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_as: Option<String>,
    /// The epoch in which this cluster became the owner. A takeover starts a higher one.
    pub epoch: u64,
    /// Whether this is a backup and not the cluster's archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_backup: bool,
    /// The maximum transfer rate of each worker node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The maximum size of the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

impl Settings {
    /// Returns the name under which the cluster claims the location.
    pub fn claimant(&self) -> &str {
        self.recovered_as.as_ref().unwrap_or(&self.owner)
    }
}

/// An open archive or backup.
#[derive(Clone, Debug)]
pub struct Archive {
    /// The bucket or directory that holds the objects.
    pub bucket: Bucket,
    /// The cluster's settings for this location.
    pub settings: Settings,
}

impl Archive {
    /// Opens an archive from its stored settings.
    pub fn open(settings: &[u8]) -> Result<Archive> {
        let settings: Settings =
            serde_json::from_slice(settings).context("cannot parse the archive's settings")?;
        let bucket = Bucket::open(&settings.url)?.with_rate_limit(settings.bytes_per_second);
        Ok(Archive { bucket, settings })
    }

    /// Returns the total size of the entries and data. This lists all objects.
    pub async fn bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for folder in [DATA, DENSE, RECORDINGS] {
            bytes += self.bucket.scan(folder, |object| Some(object.bytes)).await?.objects.iter().sum::<u64>();
        }
        Ok(bytes)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::names::new_owner;

    /// Creates an empty archive in a directory.
    pub(crate) async fn archive() -> (Archive, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        (claim(&format!("file:{}", dir.path().display())).await, dir)
    }

    /// Takes an archive over as another cluster.
    pub(crate) async fn take_over(archive: &Archive) -> Archive {
        claim(&archive.settings.url).await
    }

    async fn claim(url: &str) -> Archive {
        let settings = Settings { url: url.into(), owner: new_owner(), ..Settings::default() };
        Archive { bucket: Bucket::open(url).unwrap(), settings }.claim().await.unwrap()
    }
}
