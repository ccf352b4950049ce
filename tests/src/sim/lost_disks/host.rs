//! A simulated host: a replica, and the files with which it tells its cluster from others.

use crate::sim::replica::SimReplica;
use heddle_storage::raft::admission::{Admission, Introduction, Relation, Standing, Verdict};
use heddle_storage::raft::{Core, survivor};
use heddle_storage::state::apply::InjectedFault;
use heddle_storage::state::schema::DesiredState;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};

/// The number of Raft groups on each replica.
pub const GROUPS: u32 = 3;

/// The replica at one address.
pub struct Host {
    pub replica: SimReplica,
    /// A restart keeps only the identity and the incarnations.
    pub admission: Admission,
    /// The peers to which the replica may send Raft messages.
    pub connected: BTreeSet<u64>,
    /// A random number that identifies the process, and with it its connections.
    pub process: u64,
    /// Whether the replica has stored an entry.
    pub has_data: bool,
    founders: Vec<u64>,
    fault: InjectedFault,
}

impl Host {
    /// Starts a replica on an empty disk. Without `founders`, it joins a cluster.
    pub fn new(id: u64, founders: Vec<u64>, fault: InjectedFault, rng: &mut ChaCha8Rng) -> Host {
        let own = Introduction::of_old_release(id, rng.random());
        let mut host = Host {
            replica: SimReplica::new(id, founders.clone()),
            admission: Admission::new(own, &[], BTreeMap::new(), 0, fault),
            connected: BTreeSet::new(),
            process: 0,
            has_data: false,
            founders,
            fault,
        };
        host.restart(rng);
        host
    }

    pub fn core(&self) -> Option<&Core> {
        self.replica.running.as_ref().map(|running| &running.core)
    }

    pub fn identity(&self) -> Option<u64> {
        self.admission.own().standing.identity()
    }

    pub fn stop(&mut self, rng: &mut ChaCha8Rng) {
        self.replica.power_loss(rng);
        self.connected.clear();
        self.process = rng.random();
    }

    pub fn restart(&mut self, rng: &mut ChaCha8Rng) {
        self.stop(rng);
        self.replica.start(rng, GROUPS, self.fault).unwrap();
        self.has_data = !self.core().unwrap().is_empty();
        self.set_standing(
            Standing::at_start(self.identity(), !self.founders.is_empty(), !self.has_data),
            rng,
        );
    }

    pub fn set_standing(&mut self, standing: Standing, rng: &mut ChaCha8Rng) {
        let own = Introduction { standing, ..self.admission.own() };
        let known = self.admission.incarnations().clone();
        self.admission = Admission::new(own, &self.founders, known, rng.random(), self.fault);
    }

    /// Answers a greeting for the replica `to`, as the transport does.
    pub fn answer(&mut self, theirs: Introduction, to: u64) -> Verdict {
        let members = self.core().unwrap().members().unwrap();
        let is_removed =
            members.get(&theirs.replica).is_some_and(|row| row.desired_state == DesiredState::Removed);
        match self.admission.relation(theirs) {
            Relation::Stranger => Verdict::Deferred,
            _ if is_removed => Verdict::Refused,
            _ if to != self.replica.id => Verdict::Deferred,
            _ => match self.admission.handle_greeting(theirs, true) {
                Relation::Peer => Verdict::Accepted,
                Relation::OtherDirectory => Verdict::Refused,
                Relation::Undecided | Relation::Stranger => Verdict::Deferred,
            },
        }
    }

    /// Recovers the cluster from this replica. The disk may fail during the first attempts.
    pub fn recover(&mut self, rng: &mut ChaCha8Rng) {
        let old = self.admission.own();
        let own = Introduction {
            incarnation: rng.random(),
            standing: Standing::Named(rng.random()),
            predecessor: Some(old.incarnation),
            ..old
        };
        self.admission = Admission::new(own, &[], BTreeMap::new(), 0, self.fault);
        for attempts_left in (0..rng.random_range(1..4)).rev() {
            self.restart(rng);
            let mut running = self.replica.running.take().unwrap();
            if attempts_left > 0 {
                self.replica.disk.fail_after(rng.random_range(0..=2 * (GROUPS + 1)));
            }
            let recovered =
                survivor::make_sole_member(running.core, &mut running.writer.journal, "survivor", |_| {
                    Ok(vec![])
                });
            assert!(attempts_left > 0 || recovered.is_ok(), "{recovered:?}");
        }
        self.restart(rng);
    }
}
