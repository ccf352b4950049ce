//! Creates and validates `identity.json`, which records the owner and format version of a data directory.

use crate::error::{Error, IoContext};
use crate::server::ReplicaConfig;
use crate::server::atomic_file::write_synced;
use crate::server::layout::{IDENTITY, has_segments};
use crate::state::levels::RESUME;
use heddle_store::replica_id::number;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The directory version of a new replica. Versions 3 and 4 added compression formats for small blocks.
const IDENTITY_VERSION: u32 = 4;
/// The directory version that is set once the journal holds data of a feature level above 0. Release 0.4.0
/// cannot read such data.
const IDENTITY_VERSION_OF_PACKS: u32 = 5;
/// The directory version that is set with feature level 3, which releases before 0.8.0 cannot read.
const IDENTITY_VERSION_MAX: u32 = 6;
/// The oldest directory version that this release reads.
const IDENTITY_VERSION_MIN: u32 = 2;
/// The maximum number of shards in a cluster.
const SHARDS_MAX: u32 = 1024;

/// The contents of `identity.json`, which ties a data directory to one replica of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) version: u32,
    pub(super) cluster: u64,
    pub(super) replica: u64,
    /// The initial voters of the cluster, or empty if this replica joined later. Later membership changes are
    /// stored in the Raft groups, not here.
    pub(super) voters: Vec<u64>,
    /// The number of shards, excluding shard 0. It is fixed when the cluster is created.
    pub(super) shards: u32,
    /// A random number chosen when the directory is created. Peers remember it, so that a wiped replica
    /// cannot rejoin under its old id and contradict the votes that it has forgotten.
    pub(super) incarnation: u64,
    /// The cluster's random identity, once this replica knows it.
    pub(super) cluster_identity: Option<u64>,
    /// The incarnation from before the last recovery.
    pub(super) predecessor: Option<u64>,
    /// The names of the recoveries that this directory has performed or must not perform.
    #[serde(default)]
    pub(super) recoveries: BTreeSet<String>,
    /// Whether a recovery has started but not ended.
    #[serde(default)]
    pub(super) is_recovering: bool,
    /// Whether another replica has recovered the cluster without this one.
    #[serde(default)]
    pub(super) is_superseded: bool,
}

pub(super) fn check_identity(config: &ReplicaConfig) -> Result<Identity, Error> {
    let path = config.dir.join(IDENTITY);
    let bad = |message: String| Error::Identity { path: path.clone(), what: message };
    if !path.exists() {
        if !(1..=SHARDS_MAX).contains(&config.shards) {
            return Err(bad(format!("a cluster has 1 to {SHARDS_MAX} shards, not {}", config.shards)));
        }
        let voters = if config.joins { vec![] } else { config.peers.keys().copied().collect() };
        let stored_identity = Identity {
            version: IDENTITY_VERSION,
            cluster: config.cluster,
            replica: config.id,
            voters,
            shards: config.shards,
            incarnation: rand::random(),
            recoveries: config.declined_recovery.iter().cloned().collect(),
            ..Identity::default()
        };
        write_synced(&config.dir, &path, &serde_json::to_vec(&stored_identity).unwrap_or_default())?;
        return Ok(stored_identity);
    }
    let mut found = read_identity(&path)?;
    if !(IDENTITY_VERSION_MIN..=IDENTITY_VERSION_MAX).contains(&found.version) {
        let message = format!(
            "has version {}; this release reads {IDENTITY_VERSION_MIN} to {IDENTITY_VERSION_MAX}",
            found.version
        );
        return Err(bad(message));
    }
    if (found.cluster, number(found.replica)) != (config.cluster, number(config.id)) {
        let cluster = found.cluster;
        let id = number(found.replica);
        return Err(bad(format!(
            "the directory belongs to replica {id} of cluster {cluster:x}, not replica {} of cluster {:x}",
            number(config.id),
            config.cluster
        )));
    }
    // The replica would start with an empty log, and its peers would still take it for a member.
    if found.cluster_identity.is_some() && !has_segments(&config.dir) {
        return Err(bad(
            "the journal is missing; mount it, or start with an empty directory and --replace".into()
        ));
    }
    if found.shards != config.shards {
        tracing::warn!(
            "this store keeps its {} shards; --shards {} applies only to a new store",
            found.shards,
            config.shards
        );
    }
    if found.version < IDENTITY_VERSION {
        found.version = IDENTITY_VERSION;
        write_synced(&config.dir, &path, &serde_json::to_vec(&found).unwrap_or_default())?;
    }
    Ok(found)
}

/// Keeps the releases that do not support feature level `level` from opening `dir`.
pub(super) fn raise_version(dir: &Path, level: u32) -> Result<(), Error> {
    let version = if level < RESUME { IDENTITY_VERSION_OF_PACKS } else { IDENTITY_VERSION_MAX };
    update_identity(dir, |identity| identity.version = identity.version.max(version))
}

/// Durably changes the identity file in `dir`. Writes nothing if it stays the same.
pub(super) fn update_identity(dir: &Path, change: impl FnOnce(&mut Identity)) -> Result<(), Error> {
    // The journal's writer and the transport change different fields from different threads.
    static UPDATING: Mutex<()> = Mutex::new(());
    let _updating = UPDATING.lock();
    let path = dir.join(IDENTITY);
    let before = read_identity(&path)?;
    let mut after = before.clone();
    change(&mut after);
    if after == before {
        Ok(())
    } else {
        write_synced(dir, &path, &serde_json::to_vec(&after).unwrap_or_default())
    }
}

pub(super) fn read_identity(path: &Path) -> Result<Identity, Error> {
    serde_json::from_slice(&fs::read(path).at("read", path)?).map_err(|error| Error::Identity {
        path: path.to_path_buf(),
        what: format!("{error}; the file is damaged or from another release, so replace this replica"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// Opening an older directory raises its version, so that older releases refuse it afterwards.
    #[test]
    fn upgrades_old_directory_versions_and_rejects_unknown_ones() {
        let dir = tempfile::tempdir().unwrap();
        let config = ReplicaConfig {
            id: 1,
            cluster: 7,
            dir: dir.path().to_path_buf(),
            peers: BTreeMap::from([(1, String::new())]),
            shards: 4,
            joins: false,
            trusts_copy: false,
            declined_recovery: None,
            archive: None,
        };
        let new = check_identity(&config).unwrap();
        let path = dir.path().join("identity.json");
        let store = |version| {
            let identity = Identity { version, ..new.clone() };
            fs::write(&path, serde_json::to_vec(&identity).unwrap()).unwrap();
        };
        store(IDENTITY_VERSION_MIN);
        assert_eq!(check_identity(&config).unwrap(), new);
        let read: Identity = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(read, new);
        for other in [IDENTITY_VERSION_MIN - 1, IDENTITY_VERSION_MAX + 1] {
            store(other);
            let error = check_identity(&config).unwrap_err().to_string();
            assert!(error.contains(&format!("has version {other}; this release reads")), "{error}");
        }
    }
}
