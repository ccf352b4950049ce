//! Rejects write attempts that the client has already abandoned.
//!
//! A client increments its *generation* when it gives up on an attempt. A leader rejects an attempt whose
//! generation is below the highest that it has seen from that client.
//!
//! The generations are not replicated, so a new leader does not know them. Each attempt therefore also
//! carries the *leadership stamp* of the replica that it was sent to. The stamp changes with every Raft term
//! and whenever the replica forgets generations, and the replica rejects an attempt with an old stamp. An
//! attempt can thus be proposed only in the term that it was sent for, and is never applied after its retry:
//!
//! - If the retry is committed in that term, the leader has seen the retry's higher generation.
//! - If the retry is committed in a later term, the attempt can only precede it in the log.

use heddle_store::wire::Attempt;
use std::collections::BTreeMap;

/// The maximum number of clients whose generation a replica remembers. At the limit, the replica forgets all
/// of them and changes its stamp.
const CLIENTS_MAX: usize = 16 << 10;

/// The highest generation of each client that has abandoned an attempt.
#[derive(Debug)]
pub(crate) struct Attempts {
    /// A value that is mixed into the leadership stamp. It changes when the replica restarts and when
    /// `generations` is cleared.
    salt: u64,
    generations: BTreeMap<u64, u64>,
}

impl Attempts {
    pub(crate) fn new(salt: u64) -> Attempts {
        Attempts { salt, generations: BTreeMap::new() }
    }

    /// Returns the leadership stamp, a value that changes whenever any group's Raft term does. `terms` is the
    /// sum of the terms of all groups.
    pub(crate) fn stamp(&self, terms: u64) -> u64 {
        self.salt.wrapping_add(terms)
    }

    /// Records a client's write attempt. Returns false if the attempt must be rejected because the client may
    /// have abandoned it.
    pub(crate) fn admit(&mut self, attempt: Attempt, terms: u64) -> bool {
        if self.generations.len() >= CLIENTS_MAX {
            *self = Attempts::new(self.salt.wrapping_add(1));
        }
        let highest = self.generations.get(&attempt.client).copied().unwrap_or(0);
        if attempt.generation > highest {
            self.generations.insert(attempt.client, attempt.generation);
        }
        attempt.stamp == self.stamp(terms) && attempt.generation >= highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_an_attempt_after_its_retry() {
        let mut attempts = Attempts::new(100);
        let first = Attempt { client: 1, generation: 0, stamp: attempts.stamp(5) };
        let retry = Attempt { generation: 1, ..first };
        assert!(attempts.admit(first, 5) && attempts.admit(retry, 5));
        assert!(!attempts.admit(first, 5));
        assert!(attempts.admit(retry, 5), "later writes use the same generation");
        assert!(attempts.admit(Attempt { client: 2, ..first }, 5), "other clients are not affected");
    }

    #[test]
    fn refuses_an_attempt_from_an_earlier_term() {
        let mut attempts = Attempts::new(100);
        let delayed = Attempt { client: 1, generation: 0, stamp: attempts.stamp(5) };
        assert!(!attempts.admit(delayed, 7));
    }

    #[test]
    fn refuses_an_attempt_whose_retry_was_forgotten() {
        let mut attempts = Attempts::new(100);
        let first = Attempt { client: 0, generation: 0, stamp: attempts.stamp(5) };
        for client in 0..=CLIENTS_MAX as u64 {
            attempts.admit(Attempt { client, generation: 1, ..first }, 5);
        }
        assert!(!attempts.generations.contains_key(&0));
        assert!(!attempts.admit(first, 5));
    }
}
