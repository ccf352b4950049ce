//! The operator accidents of the model test, and the guarantees that each one invalidates.

use super::expected::Model;
use super::world::{ARCHIVE, ARCHIVE_URL, BACKUP, BACKUP_URL};
use heddle_archive::names::Name;
use heddle_archive::objects::Objects;
use heddle_tests::Embedded;
use rand::seq::IteratorRandom;
use std::collections::BTreeMap;

/// Names of foreign objects that resemble the names of Heddle's objects.
const FOREIGN_NAMES: [&str; 9] = [
    "notes/2024/thesis.txt",
    "notes/2024-minutes",
    "data/team-b/data/00000000000000aa",
    "data/00000000000000ab.bak",
    "data/00000000000000ac",
    "dense/old/00000000000000ad",
    "recordings/01010101010101010101010101010101/1-copy",
    "rounds/final.txt",
    "turns/2024/99",
];

impl Model {
    pub async fn copy_cluster(&mut self) {
        self.world.restart_with_copy("cluster", "copy").await;
        self.in_copy = Some(self.in_cluster.clone());
    }

    pub async fn roll_back(&mut self) {
        let Some(in_copy) = self.in_copy.clone() else { return };
        self.world.restart_with_copy("copy", "cluster").await;
        self.in_cluster = &in_copy - &self.deleted;
        self.forget_cluster();
    }

    pub async fn take_over(&mut self) {
        self.world.replace_cluster().await;
        self.in_cluster.clear();
        self.in_copy = None;
        self.forget_cluster();
        self.restore_archive(&[]).await;
    }

    /// Removes the model's expectations that relied on state which the cluster has just lost.
    fn forget_cluster(&mut self) {
        self.held_in_cluster.clear();
        self.is_stale = true;
        self.needs_backup_takeover = true;
    }

    pub async fn take_over_and_back(&mut self) {
        let drill = Embedded::default();
        self.world.heddle_in(&drill, &["archive", "take-over", ARCHIVE_URL]);
        self.world.heddle_in(&drill, &["archive", "sweep", "--older-than", "0s"]);
        let before = self.world.google.state().objects.clone();
        for command in [&["archive", "sweep", "--older-than", "0s"][..], &["archive", "compact"]] {
            assert!(self.world.heddle_without_crash(command).expect(1).err.contains("--take-back"));
        }
        assert!(self.world.google.state().objects == before, "the fenced cluster changed the archive");
        self.restore_archive(&["--take-back"]).await;
    }

    /// Brings back deleted or lost objects, as versioning or a mirror would.
    pub fn undelete(&mut self, count: usize) {
        let mut state = self.world.google.state();
        // Restoring an old deletion lease (in `rounds/`) would only make the next command wait for it to
        // expire.
        let keys = state.deleted.keys().filter(|key| !key.contains("/rounds/")).cloned();
        for key in keys.sample(&mut self.random, count.min(state.deleted.len())) {
            let bytes = state.deleted.remove(&key).unwrap();
            state.objects.entry(key).or_insert(bytes);
        }
    }

    pub async fn undelete_each_and_compact(&mut self) {
        let (archive, _dir) = self.world.download(ARCHIVE);
        let Some(recording) = self.in_archive.last().map(|index| &self.recordings[*index]) else { return };
        let Ok(entry) = recording.read_from_bucket(&archive, &Objects::new(archive.clone())).await else {
            return;
        };
        for key in entry.objects().into_iter().map(|object| format!("{ARCHIVE}{}", Name::Data(object))) {
            let Some(bytes) = self.world.google.state().deleted.remove(&key) else { continue };
            self.world.google.state().objects.insert(key, bytes);
            self.clean_up(&["archive", "compact", "--level", "1"]).await;
            self.check().await;
        }
    }

    /// Removes one object of the archive. Each recording that this affects must be repaired or reported.
    pub async fn lose_object(&mut self) {
        // A repair works only if the cluster's catalog is up to date, which it may not be after a rollback.
        if self.is_stale {
            self.restore_archive(&[]).await;
        }
        {
            let mut state = self.world.google.state();
            let folders = ["data/", "dense/", "recordings/", "owners/", "deletions/"]
                .map(|folder| format!("{ARCHIVE}{folder}"));
            let is_candidate = |key: &&String| {
                folders.iter().any(|folder| key.starts_with(folder)) && !self.foreign.contains_key(*key)
            };
            let key = state.objects.keys().filter(is_candidate).choose(&mut self.random).unwrap().clone();
            let lost = state.objects.remove_entry(&key);
            state.deleted.extend(lost);
            self.world.log.push(format!("  lost {key}"));
        }
        let (archive, _dir) = self.world.download(ARCHIVE);
        let objects = Objects::new(archive.clone());
        for index in &(&self.in_cluster | &self.in_archive) - &self.damaged {
            let recording = self.recordings[index].clone();
            let store = self.world.client.store.clone();
            let row = store.get(recording.id).await.ok();
            let archived = row.as_ref().and_then(|row| row.archived.as_ref());
            let entry = recording.read_from_bucket(&archive, &objects).await;
            let is_known = entry
                .as_ref()
                .is_ok_and(|entry| archived.is_none_or(|row| row.unix_ms == entry.archived_unix_ms));
            let has_packs = recording.has_packs_in(&store, &objects).await;
            if has_packs && (is_known || archived.is_none() && !self.in_archive.contains(&index)) {
                continue;
            }
            let Some(archived) = archived else {
                self.damaged.insert(index);
                continue;
            };
            let output = self.world.heddle_without_crash(&["archive", "verify", &recording.name]);
            if output.code != 0 {
                let is_local =
                    !archived.shelved && has_packs && recording.read_from_store(&store).await.is_ok();
                let has_backup = self.in_backup.contains(&index) && !self.needs_backup_takeover;
                assert!(!is_local && !has_backup, "{} has another copy and was not repaired", recording.name);
                assert!(output.out.contains("is damaged in the archive"));
                self.damaged.insert(index);
            }
        }
    }

    pub fn add_foreign_files(&mut self) {
        for key in
            [ARCHIVE, BACKUP].iter().flat_map(|prefix| FOREIGN_NAMES.map(|name| format!("{prefix}{name}")))
        {
            self.foreign.insert(key.clone(), format!("foreign {key}").into());
        }
        self.world.google.state().objects.extend(self.foreign.clone());
    }

    /// Runs the nightly backup while another cluster's backup is mounted at its location.
    pub async fn swap_backup_disk(&mut self) {
        let other = Embedded::default();
        let ours = self.unmount_backup();
        self.world
            .heddle_in(&other, &["record", "builtin", "--name", "precious", "--until", "round 0"])
            .expect(0);
        self.world.heddle_in(&other, &["backup", BACKUP_URL]).expect(0);
        let theirs = self.unmount_backup();
        self.world.google.state().objects.extend(theirs.clone());
        let output = self.world.heddle_without_crash(&["backup", BACKUP_URL]);
        assert!(self.unmount_backup() == theirs, "the other cluster's backup changed");
        assert!(output.code != 0 && output.err.contains("another cluster"));
        let mut state = self.world.google.state();
        state.objects.extend(ours);
        state.deleted.retain(|key, _| !key.starts_with(BACKUP));
    }

    fn unmount_backup(&mut self) -> BTreeMap<String, Vec<u8>> {
        self.world.google.state().objects.extract_if(.., |key, _| key.starts_with(BACKUP)).collect()
    }
}
