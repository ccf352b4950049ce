//! Decides which cluster owns an archive. Only the owner writes to it and deletes from it.
//!
//! The *owner object* with the highest epoch in `owners/` names the owner. It is the oldest object of most
//! archives, so a bucket's lifecycle rule would expire it first. A cluster recreates a lost owner object if
//! the other objects show that this cluster was the last writer.
//!
//! A cluster has one random owner name for its archive, and another for all its backups. It keeps the name when it
//! moves the archive, or takes it back from another cluster.

use crate::bucket::Bucket;
use crate::catalog::Catalog;
use crate::fence::{claim, highest};
use crate::names::{EntryName, Name, OWNERS};
use crate::settings::{Archive, BACKUP_NOTES, NOTE, Settings};
use crate::{entries, notes};
use anyhow::{Result, bail};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Whether a cluster may change an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The newest owner object names this cluster.
    Ours,
    /// The object that names this cluster as the owner is missing, but this cluster was the last to write to
    /// the archive.
    OursUnmarked,
    /// Another cluster is the owner.
    Fenced,
    /// The location has no owner and no recordings.
    Empty,
}

/// The contents of an object in `owners/`. Release 0.5.0 wrote only the owner's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The object's epoch, which is part of its name.
    #[serde(skip)]
    pub epoch: u64,
    /// The owner's name. It is empty if the object is corrupt.
    pub owner: String,
    /// Whether the owner uses the location as a backup and not as its archive.
    pub is_backup: Option<bool>,
    /// The sequence number of the newest object in `notes/` when this epoch started, or zero if there was
    /// none.
    pub notes: Option<u64>,
}

/// Returns the owner of the highest epoch.
pub async fn newest(bucket: &Bucket) -> Result<Option<Owner>> {
    let epoch = highest(bucket, OWNERS).await?;
    if epoch == 0 {
        return Ok(None);
    }
    let parse = |bytes: Bytes| serde_json::from_slice::<Owner>(&bytes).ok();
    let owner = match bucket.get_checked(&Name::Owner(epoch), parse).await {
        Ok(owner) => owner,
        Err(error) => bucket.certain_damage(error).await.map(|_| Owner::default())?,
    };
    Ok(Some(Owner { epoch, ..owner }))
}

impl Archive {
    /// Makes this cluster the owner, in a new epoch. The previous owner can no longer write or delete.
    pub async fn claim(self) -> Result<Archive> {
        let epoch = claim(&self.bucket, OWNERS, Name::Owner, self.owner_object().await?).await?;
        Ok(Archive { settings: Settings { epoch, ..self.settings }, ..self })
    }

    /// Claims the cluster's archive or backup under its new `identity`, which locks out the members from before the recovery. Fails
    /// if another cluster is the owner.
    pub async fn claim_after_recovery(self, catalog: &Catalog, identity: &str) -> Result<Archive> {
        let mut recovered = self.clone();
        // The name includes the owner's, because that tells the archive from the backups.
        let recovered_as = Some(format!("{}-{identity}", self.settings.owner));
        recovered.settings.recovered_as = recovered_as.clone();
        if recovered.ownership().await? != Ownership::Ours {
            self.check_ours().await?;
            recovered = recovered.claim().await?;
        }
        if !self.settings.is_backup {
            return catalog.set_note(NOTE, &recovered.settings).await.map(|()| recovered);
        }
        for note in catalog.notes(BACKUP_NOTES).await? {
            let stored: Settings = serde_json::from_slice(&note.value)?;
            if stored.url == self.settings.url && stored.owner == self.settings.owner {
                // The epoch stays, because backups at new locations start from these settings.
                catalog
                    .set_note(&note.key, &Settings { recovered_as: recovered_as.clone(), ..stored })
                    .await?;
            }
        }
        Ok(recovered)
    }

    /// Determines whether this cluster is the owner. Writes nothing.
    pub async fn ownership(&self) -> Result<Ownership> {
        let newest = newest(&self.bucket).await?;
        if let Some(Owner { epoch, owner, notes, .. }) = &newest {
            if owner == self.settings.claimant() {
                // The newest owner object names this cluster. But if another cluster has written to `notes/`
                // since this epoch started, that cluster has taken over the archive, and the owner object
                // that it wrote was lost.
                let started = notes.unwrap_or(if *epoch == 1 { 0 } else { u64::MAX });
                let current = notes::current(&self.bucket).await?;
                let is_taken =
                    current.is_some_and(|(number, writer)| writer != self.settings.owner && number > started);
                return Ok(if is_taken { Ownership::Fenced } else { Ownership::Ours });
            }
            if *epoch > self.settings.epoch || *epoch == self.settings.epoch && !owner.is_empty() {
                return Ok(Ownership::Fenced);
            }
        }
        Ok(match self.was_last_writer().await? {
            Some(true) => Ownership::OursUnmarked,
            None if newest.is_none() => Ownership::Empty,
            _ => Ownership::Fenced,
        })
    }

    /// Fails unless this cluster is the owner. Restores a lost owner object.
    pub async fn ensure_ours(&self) -> Result<()> {
        if self.check_ours().await? == Ownership::OursUnmarked {
            tracing::warn!(
                "the owner object of {} was lost, so it is being recreated; check that no lifecycle rule expires objects there",
                self.settings.url
            );
            let epoch = self.settings.epoch.max(highest(&self.bucket, OWNERS).await? + 1);
            // Another process of this cluster, or another cluster, may claim the epoch at the same time.
            let created = self.bucket.create(&Name::Owner(epoch), self.owner_object().await?).await;
            if self.check_ours().await? != Ownership::Ours {
                created?;
            }
        }
        Ok(())
    }

    /// Fails unless this cluster is the owner. Writes nothing.
    pub(crate) async fn check_ours(&self) -> Result<Ownership> {
        let url = &self.settings.url;
        match self.ownership().await? {
            Ownership::Fenced => bail!(
                "another cluster has taken the archive at {url} over, so this cluster cannot change it; to reverse \
                 that, run `heddle archive take-over {url} --take-back`"
            ),
            Ownership::Empty => bail!(
                "{url} contains no archive; check that it is the right bucket and that its disk is mounted. If \
                 the archive is lost, `heddle archive set {url} --force` rebuilds it from the replicas and backups"
            ),
            ours => Ok(ours),
        }
    }

    /// Returns whether this cluster was the last to write to the archive, or `None` if the archive has no
    /// entries and no notes.
    ///
    /// A cluster that takes over an archive first writes new notes, and then a newer entry for each
    /// recording. This function therefore checks who wrote the notes as well as who wrote the entries.
    async fn was_last_writer(&self) -> Result<Option<bool>> {
        let ours = &self.settings.owner;
        let notes_are_ours = notes::current(&self.bucket).await?.map(|(_, owner)| owner == *ours);
        let names = entries::all(&self.bucket).await?;
        if names.is_empty() {
            return Ok(notes_are_ours);
        }
        let is_superseded = |generations: &[EntryName]| {
            let has_ours = generations.iter().any(|name| name.owner == *ours);
            has_ours && generations.last().is_some_and(|newest| newest.owner != *ours)
        };
        let has_written = notes_are_ours.unwrap_or_else(|| names.iter().any(|name| name.owner == *ours));
        Ok(Some(has_written && !names.chunk_by(|a, b| a.recording == b.recording).any(is_superseded)))
    }

    async fn owner_object(&self) -> Result<Bytes> {
        let notes = Some(notes::current(&self.bucket).await?.map_or(0, |(number, _)| number));
        let owner = self.settings.claimant().into();
        let is_backup = Some(self.settings.is_backup);
        Ok(serde_json::to_vec(&Owner { epoch: 0, owner, is_backup, notes })?.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::{archive, take_over};

    async fn write_notes(archive: &Archive) {
        notes::NotesWriter::new(archive).await.unwrap().finish(vec![]).await.unwrap();
    }

    #[tokio::test]
    async fn another_cluster_with_the_same_epoch_is_not_the_owner() {
        let (one, _first) = archive().await;
        let (other, _second) = archive().await;
        assert_eq!(one.settings.epoch, other.settings.epoch);
        let swapped = Archive { bucket: other.bucket, ..one };
        assert_eq!(swapped.ownership().await.unwrap(), Ownership::Fenced);
    }

    #[tokio::test]
    async fn only_the_last_writer_restores_a_lost_owner_object() {
        let (old, dir) = archive().await;
        write_notes(&old).await;
        let new = take_over(&old).await;
        write_notes(&new).await;
        std::fs::remove_dir_all(dir.path().join(OWNERS)).unwrap();
        assert_eq!(old.ownership().await.unwrap(), Ownership::Fenced);
        assert_eq!(new.ownership().await.unwrap(), Ownership::OursUnmarked);
        new.ensure_ours().await.unwrap();
        let restored = newest(&new.bucket).await.unwrap().unwrap();
        assert_eq!((restored.epoch, restored.owner), (2, new.settings.owner));
    }

    #[tokio::test]
    async fn losing_the_newest_owner_object_does_not_reverse_a_takeover() {
        let (old, dir) = archive().await;
        let new = take_over(&old).await;
        write_notes(&new).await;
        std::fs::remove_file(dir.path().join(Name::Owner(2).to_string())).unwrap();
        assert_eq!(old.ownership().await.unwrap(), Ownership::Fenced);
        assert_eq!(new.ownership().await.unwrap(), Ownership::OursUnmarked);
        assert_eq!(old.claim().await.unwrap().ownership().await.unwrap(), Ownership::Ours);
    }

    #[tokio::test]
    async fn an_empty_mount_point_is_not_claimed() {
        let (archive, dir) = archive().await;
        std::fs::remove_dir_all(dir.path().join(OWNERS)).unwrap();
        assert!(archive.ensure_ours().await.unwrap_err().to_string().contains("contains no archive"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
