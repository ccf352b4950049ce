//! Tracks how many peers each replica cannot reach, so that leadership can move away from a broken link.
//!
//! Many requests involve several shards, so a replica can serve them only if it reaches every leader. If the link
//! between two replicas breaks, each shard still has a majority, and Raft itself changes nothing. Both replicas
//! therefore hand their shards to one that reaches more peers. A replica that is down counts for all others alike.
//!
//! A replica's report also says whether it lacks disk space.

use raft::eraftpb::{Message, MessageType};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The number of ticks for which a failure counts. The transport reports a broken link more often than that.
const FAILURE_TICKS: u64 = 160;

/// The state of the links between replicas, as far as this replica knows it.
#[derive(Default)]
pub(crate) struct Links {
    /// The tick of the latest failure to reach each peer, unless it has been reached since.
    failed_at: BTreeMap<u64, u64>,
    /// The number of broken links that each peer has reported. Releases before 0.8.0 report none.
    reported: BTreeMap<u64, u64>,
    /// What each peer has last reported about its disk.
    disks: BTreeMap<u64, DiskState>,
}

/// The state of a replica's disk. The numbers are sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskState {
    Roomy = 0,
    /// The replica has deferred a snapshot, and its disk may still be too small for it.
    Tight = 1,
    Full = 2,
}

impl Links {
    pub(crate) fn record_failure(&mut self, peer: u64, now: u64) {
        self.failed_at.insert(peer, now);
        self.reported.remove(&peer);
    }

    pub(crate) fn record_connection(&mut self, peer: u64) {
        self.failed_at.remove(&peer);
    }

    /// Forgets old failures, such as those of a peer that has been removed.
    pub(crate) fn tick(&mut self, now: u64) {
        self.failed_at.retain(|_, at| now < *at + FAILURE_TICKS);
    }

    /// Forgets the reports about disks. They would grow stale while this replica leads no group, because only a leader
    /// receives new ones.
    pub(crate) fn forget_disks(&mut self) {
        self.disks.clear();
    }

    /// Adds this replica's report to a heartbeat response, in fields that Raft uses only for appends.
    pub(crate) fn write_report(&self, message: &mut Message, disk: DiskState) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            message.reject_hint = 1 + self.failed_at.len() as u64;
            message.log_term = disk as u64;
        }
    }

    pub(crate) fn read_report(&mut self, message: &Message) {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return;
        }
        if message.reject_hint > 0 {
            self.reported.insert(message.from, message.reject_hint - 1);
        }
        let disk = match message.log_term {
            0 => DiskState::Roomy,
            1 => DiskState::Tight,
            _ => DiskState::Full,
        };
        self.disks.insert(message.from, disk);
    }

    /// Returns what a peer has reported about its disk, or `None` if it is unreachable.
    pub(crate) fn disk(&self, peer: u64) -> Option<DiskState> {
        (!self.failed_at.contains_key(&peer))
            .then(|| self.disks.get(&peer).copied().unwrap_or(DiskState::Roomy))
    }

    /// Compares the number of replicas that `peer` reaches with the number that this replica reaches.
    pub(crate) fn compare_reach(&self, peer: u64) -> Ordering {
        self.reported.get(&peer).map_or(Ordering::Equal, |broken| (self.failed_at.len() as u64).cmp(broken))
    }
}
