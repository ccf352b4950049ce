//! Recovers a cluster from the data directory of one replica, after the majority was lost.
//!
//! Each recovery has a name and happens once. The name is stored in the directory and in the cluster's metadata, so
//! an option that stays in a unit file has no further effect, not even on a replica that is replaced later.

use crate::error::Error;
use crate::raft::{CoreConfig, survivor};
use crate::server::identity::{Identity, check_identity, read_identity, update_identity};
use crate::server::layout::{self, IDENTITY};
use crate::server::threads::{self, Opened};
use crate::server::{ReplicaConfig, lock};
use crate::state::catalog::Catalog;
use crate::state::schema::{Key, locations};
use heddle_proto::recovery::{RECOVERY_NOTE, Recovery};
use heddle_store::replica_id::number;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;

/// The prefix of the metadata keys that name the cluster's past recoveries.
const RECOVERED: &str = "store/recovered/";

/// A stopped replica from which the cluster can be recovered. Its catalog stays locked until the process ends.
pub struct Survivor {
    config: ReplicaConfig,
    name: String,
    identity: Identity,
    opened: Opened,
    _lock: File,
}

impl Survivor {
    /// Opens an existing replica for the recovery `name`. Returns `None` if the directory has seen that name before.
    pub fn open(config: &ReplicaConfig, name: &str) -> Result<Option<Survivor>, Error> {
        let stored = read_identity(&config.dir.join(IDENTITY))?;
        if stored.recoveries.contains(name) && !stored.is_recovering {
            return Ok(None);
        }
        let lock = lock(&config.dir)?;
        let identity = check_identity(config)?;
        let core = CoreConfig::new(identity.replica, rand::random());
        let opened = threads::open(&config.dir, core, identity.shards + 1, &identity.voters)?;
        Ok(Some(Survivor { config: config.clone(), name: name.into(), identity, opened, _lock: lock }))
    }

    /// Returns whether the replica has never stored anything.
    pub fn is_empty(&self) -> bool {
        self.opened.core().is_empty()
    }

    /// Returns whether the replica was still joining, and has nothing of some shard.
    pub fn lacks_shards(&self) -> bool {
        self.opened.core().active_members().is_none()
    }

    /// Returns whether a crash has interrupted the recovery, which must then be finished.
    pub fn is_interrupted(&self) -> bool {
        self.identity.is_recovering
    }

    /// Returns whether the cluster has had a recovery with this name, from another directory.
    pub fn is_repetition(&self) -> Result<bool, Error> {
        let key = Key::meta(&format!("{RECOVERED}{}", self.name));
        Ok(!self.is_interrupted() && self.opened.core().catalog().raw(&key.0)?.is_some())
    }

    /// Returns the addresses of the other replicas. A configured address takes the place of the stored one.
    pub fn other_addresses(&self) -> Result<Vec<String>, Error> {
        let rows = self.opened.core().members()?;
        let mut all: BTreeMap<u64, String> =
            rows.into_iter().map(|(id, row)| (number(id), row.address)).collect();
        all.extend(self.config.peers.clone());
        all.remove(&number(self.identity.replica));
        Ok(all.into_values().collect())
    }

    /// Returns whether this replica and the `others` are a majority in every shard.
    pub fn has_majority_with(&self, others: &BTreeSet<u64>) -> bool {
        let is_majority = |voters: &[u64]| {
            let present = voters.iter().filter(|id| **id == self.identity.replica || others.contains(id));
            2 * present.count() > voters.len()
        };
        let mut confs = self.opened.core().groups().iter().map(|group| group.node.store().conf_state());
        confs.all(|conf| {
            is_majority(&conf.voters)
                && (conf.voters_outgoing.is_empty() || is_majority(&conf.voters_outgoing))
        })
    }

    /// Records that this directory never performs the recovery.
    pub fn decline(self) -> Result<(), Error> {
        update_identity(&self.config.dir, |identity| _ = identity.recoveries.insert(self.name))
    }

    /// Copies the replica's files into a new subdirectory, and returns its path.
    pub fn keep_copy(&self) -> Result<PathBuf, Error> {
        let copy = layout::keep_copy(&self.config.dir)?;
        // An operator who undoes the recovery with the copy may have kept the option.
        update_identity(&copy, |identity| _ = identity.recoveries.insert(self.name.clone())).map(|()| copy)
    }

    /// Makes the replica the only member of a cluster with a new identity, in which deletions are paused.
    pub fn recover(self) -> Result<Recovery, Error> {
        let dir = &self.config.dir;
        let cluster_identity: u64 = rand::random();
        // The identity changes first, so that the old members never see the changed journal.
        update_identity(dir, |identity| {
            if !identity.is_recovering {
                identity.predecessor = Some(identity.incarnation);
            }
            identity.incarnation = rand::random();
            identity.cluster_identity = Some(cluster_identity);
            identity.is_recovering = true;
            identity.is_superseded = false;
            identity.recoveries.insert(self.name.clone());
        })?;
        layout::forget_peers(dir)?;

        let mut recovery = Recovery::default();
        recovery.identity = format!("{cluster_identity:016x}");
        recovery.at_unix_ms = heddle_link::clock::unix_ms();
        let address = self.config.peers.get(&number(self.identity.replica)).map_or("", String::as_str);
        let (core, mut journal) = self.opened.into_parts();
        survivor::make_sole_member(core, &mut journal, address, |catalog| {
            for shard in 1..=self.identity.shards {
                recovery.newest_unix_ms.push(newest_recording_unix_ms(catalog, shard)?);
            }
            let json = serde_json::to_vec(&recovery).expect("a recovery has only string keys");
            Ok(vec![
                (format!("{RECOVERED}{}", self.name), json.clone()),
                (format!("note/{RECOVERY_NOTE}"), json),
            ])
        })?;
        update_identity(dir, |identity| identity.is_recovering = false)?;
        Ok(recovery)
    }
}

/// Returns the creation time of a shard's newest readable recording, or zero if it has none.
fn newest_recording_unix_ms(catalog: &Catalog, shard: u32) -> Result<u64, Error> {
    let mut newest = 0;
    catalog.visit(Key::span_of(shard, b'r', &[]), |key, value| {
        for manifest in locations(key, value)?.into_iter().filter_map(|at| catalog.read(key, at).ok()) {
            newest = newest.max(crate::service::created_unix_ms(&manifest));
        }
        Ok(())
    })?;
    Ok(newest)
}
