//! The invariants of the simulation, checked after every step and at the end of a run.

use super::promised::{Promised, block};
use super::replica::SimReplica;
use crate::linearizability::check;
use crate::recording_model::RecordingModel;
use heddle_proto::compress::decompress;
use heddle_proto::{Hash, RecordingId};
use heddle_storage::journal::Location;
use heddle_storage::raft::Core;
use heddle_storage::state::apply::InjectedFault;
use heddle_storage::state::schema::{BlockRow, DesiredState, Key, RecordingRow, RecordingState, relocated};
use heddle_store::placement::{block_shard, placement};
use raft::eraftpb::{Message, MessageType};
use raft::{StateRole, Storage as _};
use std::collections::BTreeMap;

/// The observations that the invariants are checked against.
#[derive(Default)]
pub struct Checks {
    leaders: BTreeMap<(u32, u64), u64>,
    /// The term of each committed entry, by group and index.
    committed: BTreeMap<(u32, u64), u64>,
    commit: BTreeMap<(u64, u64, u32), u64>,
    /// The hash of a group's rows, by group and applied index.
    states: BTreeMap<(u32, u64), Hash>,
    applied: BTreeMap<(u64, u64, u32), u64>,
    led: BTreeMap<(u64, u64, u32), Option<u64>>,
    /// The candidate that each replica voted for, by replica, group and term.
    votes: BTreeMap<(u64, u32, u64), u64>,
    /// For each replica and group: the replica's run number (its count of starts), followed by two `(index,
    /// term)` pairs. The pairs are those of its last committed entry on disk and its last entry on disk.
    durable: BTreeMap<(u64, u32), (u64, [(u64, u64); 2])>,
    check_count: u64,
}

/// Hashes a group's rows. Journal locations are excluded because they differ between replicas.
fn state_of(core: &Core, group: u32) -> Hash {
    let mut bytes = vec![];
    let own = Key::group(group).0;
    let visited = core.catalog().visit_stored(Key::span_of_group(group), |key, value| {
        if key != own {
            bytes.extend_from_slice(key);
            bytes.extend(relocated(key, value, |at| Location { segment: 0, offset: 0, ..at })?);
        }
        Ok(())
    });
    visited.map_or(Hash::ZERO, |()| Hash::of(&bytes))
}

impl Checks {
    /// Checks an outgoing message: a replica must vote for only one candidate per term, even after a crash.
    /// Returns the violation, if any.
    pub fn check_vote(&mut self, id: u64, group: u32, message: &Message) -> Option<String> {
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestVote => id,
            MessageType::MsgRequestVoteResponse if !message.reject => message.to,
            _ => return None,
        };
        let first = *self.votes.entry((id, group, message.term)).or_insert(candidate);
        let term = message.term;
        let is_other = first != candidate;
        is_other.then(|| {
            format!("replica {id} voted for {first} and {candidate} in term {term} of group {group}")
        })
    }

    /// Checks the invariants of a replica after it has taken a step. Returns the violations.
    pub fn check_replica(
        &mut self,
        replicas: &[SimReplica],
        index: usize,
        injected_fault: InjectedFault,
        seen: &mut BTreeMap<&'static str, u64>,
    ) -> Vec<String> {
        self.check_count += 1;
        let mut found = vec![];
        let replica = &replicas[index];
        let Some(running) = &replica.running else { return found };
        for group in running.core.groups() {
            let raft = &group.node.raft;
            if raft.state == StateRole::Leader {
                let leader = *self.leaders.entry((group.id, raft.term)).or_insert(replica.id);
                if leader != replica.id {
                    found.push(format!(
                        "replicas {leader} and {} both lead group {} in term {}",
                        replica.id, group.id, raft.term
                    ));
                }
            }
            // A real replica exits if it finds that it has lost log entries.
            if group.has_lost_entries && injected_fault == InjectedFault::None {
                found.push(format!(
                    "replica {} believes that it was restored from an older copy in group {}",
                    replica.id, group.id
                ));
            }
            let commit = raft.raft_log.committed;
            let key = (replica.id, replica.run_number, group.id);
            let before = self.commit.insert(key, commit).unwrap_or(group.node.store().before().index);
            for entry in before + 1..=commit {
                let Ok(term) = group.node.store().term(entry) else { continue };
                let known = *self.committed.entry((group.id, entry)).or_insert(term);
                if known != term {
                    found.push(format!(
                        "entry {entry} of group {} was committed in term {known}, and by replica {} in {term}",
                        group.id, replica.id
                    ));
                }
            }
            let log = &raft.raft_log;
            let durable = [log.persisted.min(commit), log.persisted];
            let durable = durable.map(|index| (index, log.term(index).unwrap_or(0)));
            let (run_number, old) = self
                .durable
                .insert((replica.id, group.id), (replica.run_number, durable))
                .unwrap_or_default();
            if run_number > 0 && run_number != replica.run_number {
                let store = group.node.store();
                let is_gone = |(index, term): &(u64, u64)| {
                    self.committed.get(&(group.id, *index)) == Some(term)
                        && *index > store.before().index
                        && store.term(*index).ok() != Some(*term)
                };
                found.extend(old.iter().filter(|&entry| is_gone(entry)).map(|(index, term)| {
                    format!(
                        "replica {} forgot the synced entry {index} of group {}, of term {term}",
                        replica.id, group.id
                    )
                }));
            }
            // A leader may commit an entry by counting replicas only if the entry is from its own term (Raft
            // paper, section 5.4.2).
            let led = self.led.insert(key, (raft.state == StateRole::Leader).then_some(raft.term));
            if led == Some(Some(raft.term)) && raft.state == StateRole::Leader && commit > before {
                let term = group.node.store().term(commit);
                if term.as_ref().is_ok_and(|term| *term != raft.term) {
                    found.push(format!(
                        "replica {} committed entry {commit} of group {}, of term {term:?}, in term {}",
                        replica.id, group.id, raft.term
                    ));
                }
            }
            if raft.state == StateRole::Leader && commit > before {
                found.extend(bytes_are_held(replicas, group.id, commit));
            }
            let applied = group.applied.index;
            let last = self.applied.insert(key, applied);
            // Hashing all rows is expensive, so do it only at some applied indices. Different replicas still
            // often hash their rows at the same index, which allows a comparison.
            if last != Some(applied) && (applied % 4 == 0 || self.check_count % 16 == 0) {
                let state = state_of(&running.core, group.id);
                let known = *self.states.entry((group.id, applied)).or_insert(state);
                if known != state {
                    found.push(format!(
                        "replicas disagree on the state of group {} at applied index {applied}",
                        group.id
                    ));
                }
            }
            if group.fetch.is_some() {
                *seen.entry("checks during a snapshot transfer").or_default() += 1;
            }
        }
        found
    }

    /// Checks, after the fault-free period, that every replica has all acknowledged data and that all
    /// histories are linearizable. `lost` holds the ids of the permanently lost replicas. Returns the violations.
    pub fn finish(
        replicas: &[SimReplica],
        groups: u32,
        lost: &[u64],
        promised: &mut Promised,
    ) -> Vec<String> {
        let mut found = vec![];
        let shards = groups - 1;
        // A removed replica may not know of its removal, so consult all running replicas.
        let removed = |index: usize| {
            let running = replicas.iter().filter_map(|replica| replica.running.as_ref());
            running.filter_map(|running| running.core.members().ok()).any(|members| {
                members.get(&(index as u64 + 1)).is_some_and(|row| row.desired_state == DesiredState::Removed)
            })
        };
        for group in 0..groups {
            let leads = |r: &SimReplica| {
                r.running.as_ref().is_some_and(|r| r.core.groups()[group as usize].is_leader())
            };
            if !replicas.iter().any(leads) {
                found.push(format!("group {group} has no leader after the fault-free period"));
            }
        }
        for (index, replica) in replicas.iter().enumerate() {
            if lost.contains(&(index as u64 + 1)) {
                continue;
            }
            let Some(running) = &replica.running else {
                found.push(format!("replica {} did not restart", index + 1));
                continue;
            };
            let is_member = running
                .core
                .groups()
                .iter()
                .all(|group| group.node.store().conf_state().voters.contains(&(index as u64 + 1)));
            if removed(index) || !is_member {
                continue;
            }
            let segments = running.writer.journal.segments();
            let catalog = running.core.catalog();
            for ((id, first), chunk) in &promised.chunks {
                if promised.deleted.contains(id) {
                    continue;
                }
                let at = catalog.chunks_at(placement(*id, shards), *id, *first);
                let row =
                    at.ok().and_then(|(_, rows)| rows.into_iter().find(|row| row.first_event == *first));
                let bytes = row.map(|row| segments.read(row.at).map_err(|error| error.to_string()));
                match bytes {
                    Some(Ok(bytes)) if bytes == chunk.bytes => {}
                    other => found.push(format!(
                        "replica {} lost the acknowledged chunk at event {first} of {id}: {:?}",
                        index + 1,
                        other.map(|bytes| bytes.map(|bytes| bytes.len()))
                    )),
                }
            }
            for (owner, blocks) in &promised.blocks {
                let row = catalog.get::<RecordingRow>(&Key::recording(placement(*owner, shards), *owner));
                let is_there =
                    row.is_ok_and(|row| row.is_some_and(|row| row.state != RecordingState::Deleted));
                if promised.deleted.contains(owner) || !is_there {
                    continue;
                }
                for number in blocks {
                    let (hash, raw) = block(*number);
                    let row = catalog.get::<BlockRow>(&Key::block(block_shard(hash, shards), hash));
                    let bytes = row.ok().flatten().and_then(|row| segments.read(row.at).ok());
                    let bytes = bytes.and_then(|bytes| decompress(&bytes, 1 << 20));
                    if bytes.as_deref() != Some(&raw[..]) {
                        found.push(format!("replica {} lost block {number} of {owner}", index + 1));
                    }
                }
            }
        }
        let histories: Vec<(RecordingId, Vec<_>)> =
            std::mem::take(&mut promised.history).into_iter().collect();
        for (id, history) in histories {
            if let Err(stuck) = check(&RecordingModel, &history) {
                let ops: Vec<String> = stuck.iter().map(|i| format!("{:?}", history[*i])).collect();
                found.push(format!("the history of recording {id} is not linearizable: {}", ops.join("; ")));
            }
        }
        found
    }
}

/// Checks that a majority of voters has a committed entry's bytes on disk. Returns the violation, if any.
fn bytes_are_held(replicas: &[SimReplica], group: u32, commit: u64) -> Option<String> {
    let mut voters = 0;
    let mut holders = 0;
    let leader = replicas.iter().filter_map(|r| r.running.as_ref()).find(|r| {
        let group = &r.core.groups()[group as usize];
        group.is_leader() && group.node.raft.raft_log.committed == commit
    })?;
    let conf = leader.core.groups()[group as usize].node.store().conf_state();
    if !conf.voters_outgoing.is_empty() {
        return None;
    }
    for id in &conf.voters {
        voters += 1;
        let replica = replicas.get(*id as usize - 1)?;
        let Some(running) = &replica.running else {
            // Count a stopped replica as having the entry, because it may have acknowledged the entry before
            // it went down.
            holders += 1;
            continue;
        };
        let log = running.core.groups()[group as usize].node.store();
        let is_held = commit <= log.before().index
            || log.location(commit).is_some_and(|at| {
                let name = format!("{:016x}.seg", at.segment);
                let bytes = replica.disk.durable(&name, at.offset as usize, at.bytes as usize);
                // Count an entry that bit rot has damaged, because the entry was intact when the replica
                // acknowledged it.
                let is_rotten = replica.disk.is_corrupt(&name, at.offset as usize, at.bytes as usize);
                is_rotten || bytes.is_some_and(|bytes| crc32c::crc32c(&bytes) == at.crc)
            });
        holders += u32::from(is_held);
    }
    // Require a majority of only `voters - 1` replicas. This entry may have added the newest voter, and then
    // it needed only a majority of the previous voters to be committed.
    (holders <= (voters - 1) / 2).then(|| {
        format!("entry {commit} of group {group} is committed, but only {holders} of {voters} voters have it")
    })
}
