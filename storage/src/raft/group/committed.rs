//! Applies a group's committed entries to the catalog, and holds back those that must wait.

use super::{Group, Round};
use crate::error::Error;
use crate::journal::Location;
use crate::raft::log::{EntryId, hard_state_frame};
use crate::raft::{RequestError, WriteToken};
use crate::state::apply::{ApplyContext, CommandOutcome, InjectedFault, Refusal};
use crate::state::catalog::{Catalog, Txn};
use crate::state::command::{self, Proposal};
use crate::state::schema::Key;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

/// The number of ticks for which an entry waits for the repair of a table that it needs. The replica then stops.
const REPAIR_TICKS: u64 = 200;

impl Group {
    /// Applies committed entries, but holds back a membership change until its commit is durable.
    ///
    /// Otherwise, a replica could restart with the old membership and without knowing that the change was
    /// committed. It could then win an election with the votes of replicas that are no longer members.
    pub(super) fn hold_or_apply(
        &mut self,
        committed: Vec<Entry>,
        catalog: &Catalog,
        round: &mut Round,
    ) -> Result<(), Error> {
        let last_change =
            committed.iter().rev().find(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let commit = self.node.raft.raft_log.committed;
        let must_write = last_change.is_some_and(|entry| entry.index > self.durable_commit);
        if must_write {
            let hard_state = self.node.raft.hard_state();
            round.frames.push(hard_state_frame(self.id, &hard_state));
            round.tokens.push((WriteToken::Commit { group: self.id, commit }, 1));
        }
        if must_write || !self.held.is_empty() {
            self.held.extend(committed);
            return Ok(());
        }
        self.apply(committed, catalog)
    }

    /// Records that the commit index `commit` is durable, and applies the entries that were waiting for it.
    pub fn commit_is_durable(&mut self, commit: u64, catalog: &Catalog) -> Result<(), Error> {
        self.durable_commit = self.durable_commit.max(commit);
        let waits = |entry: &Entry| {
            entry.get_entry_type() != EntryType::EntryNormal && entry.index > self.durable_commit
        };
        let ready = self.held.iter().position(waits).unwrap_or(self.held.len());
        let ready: Vec<Entry> = self.held.drain(..ready).collect();
        self.apply(ready, catalog)
    }

    /// Tries again to apply an entry that needs a corrupt table. Call this once per tick.
    pub fn retry_stalled(&mut self, catalog: &Catalog) -> Result<(), Error> {
        // A snapshot that Raft has accepted replaces the held entries.
        let Some(ticks) = self.stalled_ticks.as_mut().filter(|_| self.node.snap().is_none()) else {
            return Ok(());
        };
        *ticks += 1;
        self.commit_is_durable(self.durable_commit, catalog)
    }

    /// Applies committed entries to the catalog, and replies to their proposers.
    fn apply(&mut self, entries: Vec<Entry>, catalog: &Catalog) -> Result<(), Error> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut answers = vec![];
        let before = self.applied;
        let mut rows = catalog.begin();
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            let index = entry.index;
            let term = entry.term;
            if index <= self.applied.index {
                continue;
            }
            let outcomes = if entry.get_entry_type() != EntryType::EntryNormal {
                let mut change = ConfChangeV2::default();
                if change.merge_from_bytes(&entry.data).is_ok() {
                    let conf_state = self.node.apply_conf_change(&change)?;
                    // A removed leader must step down, or raft-rs keeps leading and panics at the next
                    // commit.
                    let me = self.node.raft.id;
                    let is_voter =
                        conf_state.voters.contains(&me) || conf_state.voters_outgoing.contains(&me);
                    if self.is_leader() && !is_voter {
                        let term = self.node.raft.term;
                        self.node.raft.become_follower(term, 0);
                    }
                    self.node.mut_store().set_conf_state(conf_state);
                }
                vec![]
            } else if entry.data.is_empty() {
                vec![]
            } else {
                match rows.attempt(|rows| self.apply_commands(&entry, rows)) {
                    Err(Error::DamagedTable { .. }) if self.stalled_ticks < Some(REPAIR_TICKS) => {
                        self.stalled_ticks.get_or_insert(0);
                        self.held.splice(..0, [entry].into_iter().chain(entries));
                        break;
                    }
                    outcomes => outcomes?,
                }
            };
            self.stalled_ticks = None;
            self.applied = EntryId { index, term };
            if let Some(proposed) = self.waiting.remove(&index) {
                answers.push((proposed.replies, (proposed.term == term).then_some(outcomes)));
            }
        }
        if self.applied == before {
            return Ok(());
        }
        rows.put(&Key::group(self.id), &self.row());
        drop(rows);
        catalog.changed().notify_waiters();
        self.node.mut_store().set_applied(self.applied.index);
        self.node.advance_apply_to(self.applied.index);
        for (replies, outcomes) in answers {
            let mut outcomes = outcomes.map(Vec::into_iter);
            for reply in replies {
                let outcome = outcomes.as_mut().and_then(Iterator::next);
                let _ = reply.send(outcome.ok_or(RequestError::Retry));
            }
        }
        Ok(())
    }

    pub(in crate::raft) fn apply_commands(
        &self,
        entry: &Entry,
        rows: &mut Txn<'_>,
    ) -> Result<Vec<CommandOutcome>, Error> {
        if let Some(version) = command::newer_version(&entry.data, self.level) {
            return Err(Error::Newer { version, index: entry.index, group: self.id });
        }
        let commands = match command::decode(&entry.data) {
            Ok(commands) => commands,
            Err(error) => {
                // Every replica fails to decode the entry in the same way, so skipping it is safe.
                tracing::error!(%error, index = entry.index, "cannot decode a committed entry");
                return Ok(vec![CommandOutcome::Refused(Refusal::Invalid(error.to_string()))]);
            }
        };
        let at = self.node.store().location(entry.index);
        // With the injected fault, an entry can be applied before it has been written.
        let entry_at = match (at, self.injected_fault) {
            (Some(at), _) => at,
            (None, InjectedFault::AckBeforeFsync) => Location::NONE,
            (None, _) => return Err(raft::Error::Store(raft::StorageError::Unavailable).into()),
        };
        let group = self.id;
        let index = entry.index;
        let apply = |(proposal, bulk_from): (Proposal, usize)| {
            let bulk = proposal.bulk.clone();
            ApplyContext {
                group,
                index,
                bulk,
                entry_at,
                bulk_from,
                rows,
                injected_fault: self.injected_fault,
            }
            .apply(proposal)
        };
        commands.into_iter().map(apply).collect()
    }
}
