//! Decides which replicas belong to the same cluster.
//!
//! Replica ids and addresses are reused when disks are lost, so they prove nothing. Each data directory therefore has
//! a random *incarnation*, and each cluster a random *identity*. Replicas introduce themselves with both, and remember
//! each peer's incarnation.
//!
//! A cluster gets its identity in one of three ways:
//!
//! - The first founder chooses it once it has seen that all founders are empty at the same time. A majority is not
//!   enough, because the absent founder may hold the data of an existing cluster.
//! - A cluster of an earlier release commits it through Raft, once all members have been upgraded.
//! - A [survivor](super::survivor) takes a new identity together with a new incarnation.
//!
//! An incarnation thus has at most one identity, so a replica can learn the identity from any peer that it knows.

#[cfg(test)]
mod tests;

use crate::state::apply::InjectedFault;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tonic::metadata::{MetadataMap, MetadataValue};

/// The gRPC metadata key of an [`Introduction`].
const INTRODUCTION_KEY: &str = "heddle-replica-bin";

/// What a replica knows about its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// The replica is empty, and waits for the other founders.
    Founding,
    /// The replica is empty, and waits until an existing cluster accepts it.
    Joining,
    /// The cluster was founded by an earlier release, and this replica knows no identity for it.
    Unnamed,
    /// The cluster has this identity.
    Named(u64),
}

impl Standing {
    /// Returns the standing of a replica that starts with this stored identity.
    pub fn at_start(identity: Option<u64>, is_founder: bool, is_empty: bool) -> Standing {
        match identity {
            Some(identity) => Standing::Named(identity),
            None if !is_empty => Standing::Unnamed,
            None if is_founder => Standing::Founding,
            None => Standing::Joining,
        }
    }

    /// Returns the cluster's identity, if it is known.
    pub fn identity(self) -> Option<u64> {
        if let Standing::Named(identity) = self { Some(identity) } else { None }
    }

    /// Returns whether the replica belongs to a cluster.
    pub fn has_cluster(self) -> bool {
        matches!(self, Standing::Unnamed | Standing::Named(_))
    }
}

/// Accompanies each request of the Raft transport, and each answer to a greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The sender's id.
    pub replica: u64,
    /// The incarnation of the sender's directory.
    pub incarnation: u64,
    /// The sender's standing.
    pub standing: Standing,
    /// The directory's previous incarnation, if the sender has recovered the cluster.
    pub predecessor: Option<u64>,
}

impl Introduction {
    /// Returns the introduction that stands in for a replica of an earlier release, which sends none.
    pub fn of_old_release(replica: u64, incarnation: u64) -> Introduction {
        Introduction { replica, incarnation, standing: Standing::Unnamed, predecessor: None }
    }

    pub(crate) fn of(metadata: &MetadataMap) -> Option<Introduction> {
        serde_json::from_slice(&metadata.get_bin(INTRODUCTION_KEY)?.to_bytes().ok()?).ok()
    }

    pub(crate) fn attach(self, metadata: &mut MetadataMap) {
        let json = serde_json::to_vec(&self).expect("an introduction has only string keys");
        metadata.insert_bin(INTRODUCTION_KEY, MetadataValue::from_bytes(&json));
    }
}

/// How another replica relates to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It belongs to this cluster, or may join it.
    Peer,
    /// One of the two has no cluster yet.
    Undecided,
    /// It has the id of a peer, but not that peer's directory.
    OtherDirectory,
    /// It belongs to another cluster.
    Stranger,
}

/// The answer to a greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The sender may send Raft messages.
    Accepted,
    /// The sender may try again.
    Deferred,
    /// The sender must stop.
    Refused,
}

/// What a replica does after its greeting was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// Send Raft messages.
    Connect,
    /// Greet again soon.
    Retry,
    /// Disregard the answer, because it may come from another cluster.
    Disregard,
    /// Obey the refusal.
    Stop,
    /// Stop, because the peer has recovered this cluster without this replica. Clients use the addresses of both, so
    /// they would otherwise spread their writes over two clusters.
    Yield,
}

/// A replica's knowledge of its cluster and its peers' directories. The driver must store the identity and the
/// incarnations before it acts on a result.
#[derive(Clone, Debug)]
pub struct Admission {
    own: Introduction,
    /// The random identity that the cluster gets if this replica chooses it.
    candidate: u64,
    incarnations: BTreeMap<u64, u64>,
    /// The peers that have greeted this replica since it started, each with whether it knows about identities.
    greeted: BTreeMap<u64, bool>,
    meeting: Meeting,
    injected_fault: InjectedFault,
}

/// A founder's progress in meeting the others.
#[derive(Clone, Debug, Default)]
struct Meeting {
    others: BTreeSet<u64>,
    /// The last answer of each founder. It is `None` for an earlier release.
    seen: BTreeMap<u64, Option<Introduction>>,
    /// Increases whenever `seen` changes.
    round: u64,
    /// The founders that have answered a greeting of this round. Once all have, `seen` was true of all at once.
    confirmed: BTreeSet<u64>,
    /// A replica that joined an existing cluster later, and takes this replica for a member.
    witness: Option<u64>,
}

impl Admission {
    /// Creates the state of a replica that has started. `incarnations` are the stored ones, and `candidate` is random.
    pub fn new(
        own: Introduction,
        founders: &[u64],
        incarnations: BTreeMap<u64, u64>,
        candidate: u64,
        injected_fault: InjectedFault,
    ) -> Admission {
        let others = founders.iter().copied().filter(|id| *id != own.replica).collect();
        let meeting = Meeting { others, ..Meeting::default() };
        let mut admission =
            Admission { own, candidate, incarnations, greeted: BTreeMap::new(), meeting, injected_fault };
        if own.standing == Standing::Founding {
            admission.incarnations.clear();
            admission.found_if_all_met();
        }
        admission
    }

    /// Returns this replica's introduction.
    pub fn own(&self) -> Introduction {
        self.own
    }

    /// Returns the incarnation of each known peer.
    pub fn incarnations(&self) -> &BTreeMap<u64, u64> {
        &self.incarnations
    }

    /// Returns the value to pass to [`Admission::handle_answer`] for a greeting that is sent now.
    pub fn round(&self) -> u64 {
        self.meeting.round
    }

    /// Returns how the sender of a request relates to this replica. Only a peer's Raft messages may be delivered.
    pub fn relation(&self, theirs: Introduction) -> Relation {
        use Standing::{Founding, Joining, Named, Unnamed};
        let is_known = self.incarnations.get(&theirs.replica).map(|known| *known == theirs.incarnation);
        match (self.own.standing, theirs.standing, is_known) {
            (Founding | Joining, ..) => Relation::Undecided,
            (Named(ours), Named(other), _) if ours != other => Relation::Stranger,
            (_, _, Some(true)) => Relation::Peer,
            (Unnamed, Named(_), _) | (Named(_), Unnamed, None) => Relation::Stranger,
            (_, _, Some(false)) => Relation::OtherDirectory,
            // Only the first founder knows at once which directories took part in the founding.
            (Named(_), Founding, None) => Relation::Undecided,
            (_, _, None) => Relation::Peer,
        }
    }

    /// Handles a greeting. `is_upgraded` is false if `theirs` only stands in for an earlier release.
    pub fn handle_greeting(&mut self, theirs: Introduction, is_upgraded: bool) -> Relation {
        let relation = self.relation(theirs);
        self.greeted.remove(&theirs.replica);
        if relation == Relation::Peer {
            self.greeted.insert(theirs.replica, is_upgraded);
            self.learn_from(theirs);
        } else if theirs.standing.has_cluster() && !self.meeting.others.contains(&theirs.replica) {
            self.meeting.witness = Some(theirs.replica);
        }
        relation
    }

    /// Handles the answer to a greeting that was sent to `peer` in `round`. An earlier release sends no introduction.
    pub fn handle_answer(
        &mut self,
        peer: u64,
        round: u64,
        theirs: Option<Introduction>,
        verdict: Verdict,
    ) -> Reaction {
        let standing = theirs.map_or(Standing::Unnamed, |theirs| theirs.standing);
        match (self.own.standing, verdict, standing) {
            (Standing::Unnamed | Standing::Named(_), ..) => {}
            // An empty replica loses nothing by believing anyone.
            (_, Verdict::Refused, _) => return Reaction::Stop,
            (Standing::Joining, Verdict::Accepted, _) | (_, Verdict::Accepted, Standing::Named(_)) => {
                self.own.standing = standing;
            }
            (Standing::Founding, Verdict::Accepted, _) | (Standing::Founding, _, Standing::Founding) => {
                self.meet(peer, round, theirs);
                return Reaction::Retry;
            }
            _ => return Reaction::Retry,
        }
        let Some(theirs) = theirs else {
            return match verdict {
                Verdict::Accepted => Reaction::Connect,
                Verdict::Deferred => Reaction::Retry,
                Verdict::Refused if self.greeted.contains_key(&peer) => Reaction::Stop,
                Verdict::Refused => Reaction::Disregard,
            };
        };
        if theirs.predecessor.is_some_and(|old| self.incarnations.get(&theirs.replica) == Some(&old)) {
            return Reaction::Yield;
        }
        match verdict {
            _ if !standing.has_cluster() => Reaction::Retry,
            _ if self.relation(theirs) != Relation::Peer => Reaction::Disregard,
            Verdict::Accepted => {
                self.learn_from(theirs);
                Reaction::Connect
            }
            Verdict::Deferred => Reaction::Retry,
            Verdict::Refused => Reaction::Stop,
        }
    }

    /// Returns the identity to propose for an unnamed cluster, if all of its `members` have been upgraded.
    pub fn identity_to_propose(&self, members: &BTreeSet<u64>) -> Option<u64> {
        let is_upgraded = |id: &u64| *id == self.own.replica || self.greeted.get(id) == Some(&true);
        members.iter().all(is_upgraded).then_some(self.candidate)
    }

    /// Gives an unnamed cluster its identity.
    pub fn name(&mut self, identity: u64) {
        if self.own.standing == Standing::Unnamed {
            self.own.standing = Standing::Named(identity);
        }
    }

    /// Explains what a founder waits for. Returns `None` if the replica is not founding a cluster.
    pub fn explain_wait(&self) -> Option<String> {
        if self.own.standing != Standing::Founding {
            return None;
        }
        let Meeting { others, confirmed, witness, .. } = &self.meeting;
        let absent: Vec<String> = others.difference(confirmed).map(|id| format!("replica {id}")).collect();
        let reason = match witness {
            Some(id) => {
                format!("replica {} belongs to an existing cluster", heddle_store::replica_id::number(*id))
            }
            None if absent.is_empty() => "the first founder has not reached all others yet".into(),
            None => format!("it has not met {} yet", absent.join(" and ")),
        };
        Some(format!(
            "it is empty, and founds no cluster because {reason}. If its directory was lost, start it with --replace"
        ))
    }

    fn learn_from(&mut self, peer: Introduction) {
        self.incarnations.insert(peer.replica, peer.incarnation);
        if let Some(identity) = peer.standing.identity() {
            self.name(identity);
        }
    }

    fn meet(&mut self, peer: u64, round: u64, theirs: Option<Introduction>) {
        let meeting = &mut self.meeting;
        if !meeting.others.contains(&peer) {
            return;
        }
        if meeting.seen.insert(peer, theirs) != Some(theirs) {
            meeting.round += 1;
            meeting.confirmed.clear();
        } else if round == meeting.round {
            meeting.confirmed.insert(peer);
            self.found_if_all_met();
        }
    }

    fn found_if_all_met(&mut self) {
        let Meeting { others, seen, confirmed, witness, .. } = &self.meeting;
        let needed = match self.injected_fault {
            InjectedFault::FoundedByMajority => others.len().div_ceil(2),
            _ => others.len(),
        };
        if confirmed.len() < needed {
            return;
        }
        if seen.values().any(|theirs| theirs.is_none_or(|theirs| theirs.standing == Standing::Unnamed)) {
            // An earlier release founds a cluster without waiting.
            self.own.standing = Standing::Unnamed;
            // These members may agree on an identity before they reach this replica again.
            let members = seen.values().flatten().filter(|theirs| theirs.standing == Standing::Unnamed);
            self.incarnations.extend(members.map(|theirs| (theirs.replica, theirs.incarnation)));
        } else if witness.is_none() && others.iter().all(|id| *id > self.own.replica) {
            self.own.standing = Standing::Named(self.candidate);
            self.incarnations
                .extend(seen.values().flatten().map(|theirs| (theirs.replica, theirs.incarnation)));
        }
    }
}
