//! Membership changes in the simulated cluster: adding, draining and removing replicas, and replacing a
//! replica that bit rot has stopped.

use super::World;
use crate::sim::replica::SimReplica;
use bytes::Bytes;
use heddle_storage::raft::Input;
use heddle_storage::state::command::{Command, Proposal};
use heddle_storage::state::schema::DesiredState;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use tokio::sync::oneshot;

impl World {
    /// Proposes a random membership change to shard 0.
    pub(super) fn change_members(&mut self, rng: &mut ChaCha8Rng) {
        let Some(leader) = self.leader_of_members() else { return };
        let (id, desired) = if self.replicas.len() == 3 {
            self.count_event("replicas added");
            self.add_replica(rng);
            (4, DesiredState::Member)
        } else if rng.random_bool(0.5) {
            (rng.random_range(1..=3), DesiredState::Drained)
        } else if rng.random_bool(0.5) || self.rot.is_some() {
            // Never remove a replica if this simulation injects bit rot. The bit rot may destroy a second
            // replica, which could leave too few.
            (4, DesiredState::Member)
        } else {
            // Only replica 2 is ever removed, so that enough replicas remain.
            (2, DesiredState::Removed)
        };
        if desired == DesiredState::Removed {
            self.count_event("replicas removed");
        }
        self.propose_member(leader, id, desired, rng);
    }

    /// Marks a replica as permanently lost after it has stopped because of corruption.
    pub(super) fn lose(&mut self, index: usize) {
        self.count_event("replicas stopped by bit rot");
        self.replicas[index].running = None;
        self.removed.push(index as u64 + 1);
    }

    /// Replaces a lost replica as an operator would, by adding a replica with a new id and removing the old
    /// one. Each call proposes the changes that are not in the catalog yet.
    pub(super) fn replace(&mut self, lost: u64, rng: &mut ChaCha8Rng) {
        let Some(leader) = self.leader_of_members() else { return };
        let known = self.rot.as_ref().and_then(|rot| rot.replacement);
        let new = known.unwrap_or_else(|| {
            self.count_event("replicas replaced");
            self.add_replica(rng)
        });
        if let Some(rot) = &mut self.rot {
            rot.replacement = Some(new);
        }
        let leading = self.replicas[leader].running.as_ref();
        let members = leading.and_then(|running| running.core.members().ok()).unwrap_or_default();
        for (id, desired) in [(new, DesiredState::Member), (lost, DesiredState::Removed)] {
            if members.get(&id).is_none_or(|row| row.desired_state != desired) {
                self.propose_member(leader, id, desired, rng);
            }
        }
    }

    fn leader_of_members(&self) -> Option<usize> {
        let leads = |r: &SimReplica| r.running.as_ref().is_some_and(|r| r.core.groups()[0].is_leader());
        self.replicas.iter().position(leads)
    }

    /// Starts a new replica with an empty disk and returns its id.
    fn add_replica(&mut self, rng: &mut ChaCha8Rng) -> u64 {
        let index = self.replicas.len();
        let id = index as u64 + 1;
        self.replicas.push(SimReplica::new(id, vec![]));
        self.start(index, rng);
        id
    }

    fn propose_member(&mut self, leader: usize, id: u64, desired: DesiredState, rng: &mut ChaCha8Rng) {
        let command = Command::Member { id, address: format!("http://replica-{id}"), desired_state: desired };
        let (reply, _) = oneshot::channel();
        self.input(leader, Input::Propose(0, Proposal { command, bulk: Bytes::new() }, reply));
        self.process_outputs(leader, rng);
    }
}
