//! The commands of the model test, and the guarantees that each one adds when it succeeds.

use super::expected::{Model, Set};
use super::recordings::Recording;
use super::world::{ARCHIVE, ARCHIVE_URL, BACKUP_URL};
use heddle_archive::format::labels_of;
use heddle_archive::objects::Objects;
use heddle_tests::Embedded;
use rand::RngExt;
use rand::seq::IteratorRandom;

impl Model {
    pub async fn record(&mut self) {
        let guest = self.random.random_range(0..2);
        self.record_guest(guest).await;
    }

    pub async fn record_guest(&mut self, guest: u64) -> usize {
        let index = self.recordings.len();
        self.recordings.push(Recording::record(&self.world.client.store, index as u8 + 1, guest).await);
        self.in_cluster.insert(index);
        index
    }

    pub async fn record_in_two_parts(&mut self) {
        // Use a unique guest, so that compaction does not store this recording's objects as deltas against
        // those of another recording.
        let index = self.record_guest(100 + self.recordings.len() as u64).await;
        let name = self.recordings[index].name.clone();
        self.world.heddle_without_crash(&["archive", "push", &name, "--keep-here"]).expect(0);
        self.recordings[index].add_similar_pack(&self.world.client.store).await;
        self.world.heddle_without_crash(&["label", &name, "parts=2"]).expect(0);
        self.world.heddle_without_crash(&["archive", "push", &name]).expect(0);
        self.in_archive.insert(index);
    }

    /// Runs a command on one recording, and returns whether it succeeded. Panics if it fails on a healthy
    /// recording.
    async fn succeeds(&mut self, index: usize, arguments: &[&str]) -> bool {
        let Some(output) = self.world.heddle(arguments).await else { return false };
        assert!(output.code == 0 || !self.is_healthy(index), "{arguments:?} failed");
        output.code == 0
    }

    pub async fn push(&mut self) {
        let Some((index, name)) = self.choose() else { return };
        let arguments = ["archive", "push", &name, "--keep-here"];
        let length = if self.random.random_bool(0.3) { 4 } else { 3 };
        if self.succeeds(index, &arguments[..length]).await {
            self.in_archive.insert(index);
            self.held_in_archive.extend(self.held_in_cluster.get(&index));
        }
    }

    pub async fn pull(&mut self) {
        let Some((index, name)) = self.choose() else { return };
        self.succeeds(index, &["archive", "pull", &name]).await;
    }

    pub async fn label(&mut self) {
        let label = format!("note={}", self.random.random::<u16>());
        self.set_label(&label).await;
    }

    /// Changes a label. Unless the command warns, the archive must then have the same labels as the cluster.
    pub async fn set_label(&mut self, label: &str) {
        let Some((index, name)) = self.choose() else { return };
        let Some(output) = self.world.heddle(&["label", &name, label]).await else { return };
        let recording = &self.recordings[index];
        let row = self.world.client.store.get(recording.id).await.unwrap();
        let has_warned = output.expect(0).err.contains("has not reached the archive");
        if row.archived.is_some() && self.is_healthy(index) && !has_warned {
            let (archive, _dir) = self.world.download(ARCHIVE);
            let entry = recording.read_from_bucket(&archive, &Objects::new(archive.clone())).await.unwrap();
            assert_eq!(labels_of(entry.manifest.as_bytes()), labels_of(&row.manifest), "{name}");
        }
    }

    pub async fn hold(&mut self) {
        let Some((index, name)) = self.choose() else { return };
        let row = self.world.client.store.get(self.recordings[index].id).await.unwrap();
        if self.succeeds(index, &["label", &name, "legal-hold=case-7"]).await {
            self.held_in_cluster.insert(index);
            self.held_in_archive.extend(row.archived.map(|_| index));
        }
    }

    pub async fn release_hold(&mut self) {
        let Some(&index) = self.held_in_cluster.iter().choose(&mut self.random) else { return };
        self.held_in_cluster.remove(&index);
        self.held_in_archive.remove(&index);
        let name = self.recordings[index].name.clone();
        self.succeeds(index, &["label", &name, "legal-hold-"]).await;
    }

    /// Deletes a recording by hand, or with a retention rule.
    pub async fn delete(&mut self, by_rule: bool) {
        let Some((index, name)) = self.choose() else { return };
        let selector = format!("name={name}");
        let grace = self.choose_grace();
        let rule = [
            "archive",
            "apply",
            "-l",
            &selector,
            "--delete-after",
            "1d",
            "--after",
            "1000y",
            "--grace",
            grace,
        ];
        let by_hand = ["delete", "recording", &name];
        self.world.heddle(if by_rule { &rule } else { &by_hand }).await;
        if !by_rule || grace == "0s" {
            self.check_deletion(index, by_rule).await;
        }
    }

    /// If a recording is gone from the cluster, checks that it was allowed to go, and updates the model.
    pub async fn check_deletion(&mut self, index: usize, by_rule: bool) {
        let name = &self.recordings[index].name;
        if self.world.client.store.get(self.recordings[index].id).await.is_ok() {
            return;
        }
        let is_held_in_archive = self.held_in_archive.contains(&index) && !self.damaged.contains(&index);
        assert!(!self.held_in_cluster.contains(&index), "{name} was deleted under legal hold");
        assert!(
            !(by_rule && is_held_in_archive),
            "a rule deleted {name}, which the archive has under legal hold"
        );
        self.in_cluster.remove(&index);
        self.in_backup.remove(&index);
        // If a rollback made the cluster forget a legal hold, a user can delete the recording from the
        // cluster. The archive still has the hold, and keeps its copy.
        if !is_held_in_archive {
            self.in_archive.remove(&index);
            self.deleted.insert(index);
        }
    }

    /// Runs a sweep or a compaction. Both commands exit with 1 if they find damage or the bucket refuses
    /// deletions.
    pub async fn clean_up(&mut self, arguments: &[&str]) {
        let Some(output) = self.world.heddle(arguments).await else { return };
        let has_reason = ["refused", "permission to delete", "missing or corrupt", "is damaged"];
        assert!(
            output.code == 0
                || output.code == 1 && has_reason.iter().any(|reason| output.err.contains(reason))
        );
    }

    pub async fn backup(&mut self) {
        let mut arguments = vec!["backup", BACKUP_URL];
        // Policies keep deleted recordings, so both kinds of sweep occur.
        arguments.push("--grace=0s");
        arguments.extend(self.needs_backup_takeover.then_some("--take-over"));
        arguments.extend(self.random.random_bool(0.3).then_some("--verify"));
        let Some(output) = self.world.heddle(&arguments).await else { return };
        self.needs_backup_takeover = false;
        // A damaged recording must not prevent the other recordings from being backed up.
        let promised: Set = self
            .in_cluster
            .iter()
            .copied()
            .filter(|index| output.code == 0 || self.is_healthy(*index))
            .collect();
        self.in_backup.extend(promised);
    }

    pub async fn restore_backup(&mut self) {
        let scratch = Embedded::default();
        self.world.heddle_in(&scratch, &["restore", BACKUP_URL]);
        self.world.heddle_in(&scratch, &["undelete", "-l", "name"]);
        let restored = self.world.heddle_in(&scratch, &["get", "recordings", "-o", "name"]).expect(0).out;
        for name in self.in_backup.iter().map(|index| &self.recordings[*index].name) {
            assert!(restored.lines().any(|line| line == name), "{name} was not restored from the backup");
        }
    }

    /// Runs `heddle archive take-over`, a second time if it crashes. Afterwards the cluster has all archived recordings.
    pub async fn restore_archive(&mut self, flags: &[&str]) {
        let arguments = [&["archive", "take-over", ARCHIVE_URL], flags].concat();
        let output = match self.world.heddle(&arguments).await {
            Some(output) => output,
            None => self.world.heddle_without_crash(&arguments),
        };
        for line in output.err.lines().filter(|line| line.contains("is not restored")) {
            let index =
                self.recordings.iter().position(|recording| line.contains(&recording.id.short())).unwrap();
            if line.contains("set the right value") {
                // The same label was changed both in the cluster and in the archive. The operator keeps the
                // cluster's value.
                self.world.heddle_without_crash(&[
                    "archive",
                    "push",
                    &self.recordings[index].name,
                    "--keep-here",
                ]);
            } else {
                assert!(!self.in_archive.contains(&index) || self.damaged.contains(&index), "{line}");
            }
        }
        // Update the model for every recording that the cluster now lists as archived, including those whose
        // push crashed after writing the archive entry.
        for index in (0..self.recordings.len()).filter(|index| !self.deleted.contains(index)) {
            let id = self.recordings[index].id;
            let is_archived = self.world.client.store.get(id).await.is_ok_and(|row| row.archived.is_some());
            self.in_archive.extend((is_archived && !output.err.contains(&id.short())).then_some(index));
        }
        assert!(output.err.contains("restored "), "the restore did not finish");
        self.in_cluster.extend(&self.in_archive - &self.damaged);
        self.held_in_cluster.extend(&(&self.held_in_archive - &self.damaged) & &self.in_cluster);
        self.is_stale = false;
    }
}
