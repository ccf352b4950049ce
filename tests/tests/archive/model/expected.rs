//! The expected state of the cluster, the archive and the backup, and the check that compares it with the
//! real state.

use super::recordings::Recording;
use super::world::{ARCHIVE, ARCHIVE_URL, BACKUP, World};
use heddle_archive::format::labels_of;
use heddle_archive::objects::Objects;
use heddle_proto::manifest::HOLD;
use heddle_proto::trash::is_in_trash;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};

/// Recordings, by their index in [`Model::recordings`].
pub type Set = BTreeSet<usize>;

pub struct Model {
    pub world: World,
    pub random: StdRng,
    pub recordings: Vec<Recording>,
    /// The recordings that must be in the cluster, in the archive and in the backup.
    pub in_cluster: Set,
    pub in_archive: Set,
    pub in_backup: Set,
    /// Those of `in_cluster` that were in the trash at the last check.
    pub in_trash: Set,
    /// The number of recordings that a policy has deleted because another policy was deleted.
    pub exposed: usize,
    /// The recordings that must have a legal hold in the cluster, and in the archive.
    pub held_in_cluster: Set,
    pub held_in_archive: Set,
    /// The recordings that a user deleted. The model expects nothing of them.
    pub deleted: Set,
    /// The recordings that lost their only copy in an accident. Heddle reports them as damaged.
    pub damaged: Set,
    /// The recordings in the saved copy of the cluster's data directory, if a copy was made.
    pub in_copy: Option<Set>,
    /// Whether the cluster was rolled back and has not run `archive take-over` since. Its rows may then be out of date.
    pub is_stale: bool,
    /// Whether the cluster may have forgotten that it owns the backup, so that the next backup needs
    /// `--take-over`.
    pub needs_backup_takeover: bool,
    pub foreign: BTreeMap<String, Vec<u8>>,
    /// The number of copies that the checks have read.
    copies_read: usize,
}

impl Model {
    pub async fn start(random: StdRng) -> Model {
        let mut world = World::start().await;
        world.heddle_without_crash(&["archive", "set", ARCHIVE_URL]).expect(0);
        Model {
            world,
            random,
            recordings: vec![],
            in_cluster: Set::new(),
            in_archive: Set::new(),
            in_backup: Set::new(),
            in_trash: Set::new(),
            exposed: 0,
            held_in_cluster: Set::new(),
            held_in_archive: Set::new(),
            deleted: Set::new(),
            damaged: Set::new(),
            in_copy: None,
            is_stale: false,
            needs_backup_takeover: false,
            foreign: BTreeMap::new(),
            copies_read: 0,
        }
    }

    pub async fn finish(mut self) {
        assert!(self.copies_read > 200, "the checks read only {} copies", self.copies_read);
        assert!(self.exposed > 0, "no policy has deleted a recording by mistake");
        for index in self.in_trash.clone() {
            self.take_out_of_trash(index);
        }
        self.check().await;
        self.world.stop().await;
    }

    /// Chooses a recording of the cluster, most often the newest. Returns its index and name.
    pub fn choose(&mut self) -> Option<(usize, String)> {
        let listed = &self.in_cluster - &self.in_trash;
        let newest = listed.last().filter(|_| self.random.random_bool(0.7));
        let index = *newest.or_else(|| listed.iter().choose(&mut self.random))?;
        Some((index, self.recordings[index].name.clone()))
    }

    /// Returns whether commands on this recording must succeed.
    pub fn is_healthy(&self, index: usize) -> bool {
        !self.is_stale && !self.damaged.contains(&index)
    }

    /// Checks that every expected copy and legal hold exists, and that no foreign object has changed.
    pub async fn check(&mut self) {
        for (key, bytes) in &self.foreign {
            assert_eq!(
                self.world.google.state().objects.get(key),
                Some(bytes),
                "the foreign object {key} changed"
            );
        }
        self.in_trash.clear();
        let store = &self.world.client.store;
        let (archive, _first) = self.world.download(ARCHIVE);
        let (backup, _second) = self.world.download(BACKUP);
        let archive_objects = Objects::new(archive.clone());
        let backup_objects = Objects::new(backup.clone());
        for (index, recording) in self.recordings.iter().enumerate() {
            let name = &recording.name;
            let is_intact = !self.damaged.contains(&index);
            if self.in_archive.contains(&index) && is_intact {
                let entry = recording.read_from_bucket(&archive, &archive_objects).await;
                let entry = entry.unwrap_or_else(|error| panic!("{name} in the archive: {error}"));
                assert!(
                    entry.hold().is_some() || !self.held_in_archive.contains(&index),
                    "{name} lost its archived hold"
                );
                self.copies_read += 1;
            }
            if self.in_backup.contains(&index) {
                let entry = recording.read_from_bucket(&backup, &backup_objects).await;
                entry.unwrap_or_else(|error| panic!("{name} in the backup: {error}"));
                self.copies_read += 1;
            }
            if self.in_cluster.contains(&index) {
                let row = store
                    .get(recording.id)
                    .await
                    .unwrap_or_else(|error| panic!("{name} in the cluster: {error}"));
                self.in_trash.extend(is_in_trash(&labels_of(&row.manifest)).then_some(index));
                let is_held = labels_of(&row.manifest).contains_key(HOLD);
                assert!(is_held || !self.held_in_cluster.contains(&index), "{name} lost its hold");
                if self.is_healthy(index) {
                    recording
                        .read_from_store(store)
                        .await
                        .unwrap_or_else(|error| panic!("{name} in the cluster: {error}"));
                    assert!(
                        recording.has_packs_in(store, &archive_objects).await,
                        "{name} refers to lost packs"
                    );
                    self.copies_read += 1;
                }
            }
        }
    }
}
