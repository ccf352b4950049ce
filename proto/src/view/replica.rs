//! The views of the store's replicas and shards, and of a scrub.

use super::View;
use crate::v1;
use crate::wire::ReplicaRole;
use serde::Serialize;

/// A replica of the store, as `heddle get replicas` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaView {
    /// The replica's name, such as `replica-1`.
    pub name: String,
    /// The name of the replica's [`ReplicaRole`] in shard 0.
    pub role: String,
    /// The replica's Raft term.
    pub term: u64,
    /// The replica's Raft commit index.
    pub committed: u64,
    /// The index of the last Raft entry that the replica has applied.
    pub applied: u64,
    /// The size of the replica's journal.
    pub journal_bytes: u64,
    /// The number of bytes in the journal that are still referenced.
    pub live_bytes: u64,
    /// The state that an operator requested: `member`, `drained` or `removed`.
    #[serde(rename = "wish")]
    pub desired_state: String,
    /// Whether the replica's disk is full.
    pub full: bool,
    /// The replica's URL.
    pub address: String,
}

impl ReplicaView {
    /// Creates the view. `number` is the number by which operators know the replica, which stays the same when the
    /// replica is replaced and gets a new id.
    pub fn new(row: v1::ReplicaRow, number: u64) -> ReplicaView {
        ReplicaView {
            name: format!("replica-{number}"),
            role: row.role,
            term: row.term,
            committed: row.committed,
            applied: row.applied,
            journal_bytes: row.journal_bytes,
            live_bytes: row.live_bytes,
            desired_state: row.wish,
            full: row.full,
            address: row.address,
        }
    }
}

impl View for ReplicaView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }
}

/// A shard of the store, as `heddle get shards` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ShardView {
    /// The shard's number in decimal.
    pub name: String,
    /// The kinds of data that the shard stores.
    pub holds: &'static str,
    /// The number of the replica that leads the shard, if there is a leader.
    pub leader: Option<u64>,
    /// The shard's Raft term.
    pub term: u64,
    /// The shard's Raft commit index.
    pub committed: u64,
    /// The index of the first entry that the Raft log still contains.
    pub first: u64,
    /// The numbers of the replicas that vote.
    pub voters: Vec<u64>,
    /// The numbers of the replicas that receive the log but do not vote.
    pub learners: Vec<u64>,
    /// The applied index of each replica, as in `1:40 2:40 3:38`.
    pub applied: String,
}

impl ShardView {
    /// Returns each shard as its leader reports it, or as the first replica does if the shard has no leader.
    /// `to_number` converts a replica's id to its number.
    pub fn from_replicas(replicas: &[v1::ReplicaRow], to_number: fn(u64) -> u64) -> Vec<ShardView> {
        let count = replicas.iter().map(|replica| replica.shards.len()).max().unwrap_or(0) as u32;
        (0..count).filter_map(|shard| ShardView::new(shard, replicas, to_number)).collect()
    }

    fn new(shard: u32, replicas: &[v1::ReplicaRow], to_number: fn(u64) -> u64) -> Option<ShardView> {
        let reports: Vec<(u64, &v1::ShardRow)> = replicas
            .iter()
            .filter_map(|replica| {
                Some((to_number(replica.id), replica.shards.iter().find(|row| row.shard == shard)?))
            })
            .collect();
        let leader = reports.iter().find(|(_, row)| row.role == ReplicaRole::Leader);
        let (_, row) = leader.or(reports.first())?;
        let applied: Vec<String> =
            reports.iter().map(|(number, row)| format!("{number}:{}", row.applied)).collect();
        Some(ShardView {
            name: shard.to_string(),
            holds: if shard == 0 { "members, jobs" } else { "recordings, blocks" },
            leader: leader.map(|(number, _)| *number),
            term: row.term,
            committed: row.committed,
            first: row.first,
            voters: row.voters.iter().copied().map(to_number).collect(),
            learners: row.learners.iter().copied().map(to_number).collect(),
            applied: applied.join(" "),
        })
    }
}

impl View for ShardView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }
}

/// The result of `heddle scrub` on one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ScrubView {
    /// The replica's name.
    pub name: String,
    /// The number of catalog rows that were checked.
    pub rows: u64,
    /// The number of journal extents that were checked.
    #[serde(rename = "parts")]
    pub extents: u64,
    /// The number of bytes that were checked.
    pub bytes: u64,
    /// The number of corrupt extents.
    pub damaged: u64,
    /// The number of corrupt extents that were repaired.
    #[serde(rename = "mended")]
    pub repaired: u64,
}

impl ScrubView {
    /// Creates the view from the last progress report of the replica called `name`.
    pub fn new(name: String, report: v1::ScrubReply) -> ScrubView {
        let v1::ScrubReply { rows, parts, bytes, damaged, mended } = report;
        ScrubView { name, rows, extents: parts, bytes, damaged, repaired: mended }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_uses_the_leaders_report_if_there_is_one() {
        let replica = |id, role: ReplicaRole, applied| v1::ReplicaRow {
            id,
            shards: vec![v1::ShardRow {
                role: role.into(),
                applied,
                committed: applied,
                ..Default::default()
            }],
            ..Default::default()
        };
        let replicas = [replica(1, ReplicaRole::Follower, 38), replica(102, ReplicaRole::Leader, 40)];
        let shard = ShardView::from_replicas(&replicas, |id| id % 100).remove(0);
        assert_eq!((shard.leader, shard.committed, shard.applied.as_str()), (Some(2), 40, "1:38 2:40"));
        let shard = ShardView::from_replicas(&replicas[..1], |id| id).remove(0);
        assert_eq!((shard.leader, shard.committed), (None, 38));
    }
}
