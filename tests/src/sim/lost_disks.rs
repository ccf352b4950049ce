//! Simulates clusters that lose any set of their disks, and an operator who replaces replicas or recovers from one.
//!
//! Periods with faults alternate with repairs. A wiped replica restarts as a founder, as it does under a supervisor.
//! A violation of these invariants panics:
//!
//! - No cluster is founded while a disk holds data.
//! - Replicas with one identity agree on each term's leader and on each committed entry.
//! - A replica with data never stops on the refusal of another cluster.
//! - After a repair, every replica has each acknowledged write that had reached the survivor.

mod host;

use bytes::Bytes;
use heddle_proto::RecordingId;
use heddle_storage::raft::admission::{Introduction, Reaction, Relation, Standing, Verdict};
use heddle_storage::raft::log::EntryId;
use heddle_storage::raft::{Answer, Envelope, Input, Output};
use heddle_storage::state::apply::InjectedFault;
use heddle_storage::state::command::{Command, Proposal};
use heddle_storage::state::schema::{DesiredState, Key, RecordingRow};
use heddle_store::replica_id::{next, number};
use host::{GROUPS, Host};
use raft::Storage as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// The number of periods with faults.
const PERIODS: usize = 4;
/// The number of ticks within which a repair must end.
const REPAIR_TICKS: u64 = 3000;
const MANIFEST: &[u8] = b"manifest";

enum Payload {
    Greeting { to: u64, round: u64, process: u64 },
    Answer { peer: u64, round: u64, verdict: Verdict },
    Raft(Envelope),
}

struct Packet {
    due: u64,
    sender: Introduction,
    to: usize,
    /// The process that the packet's connection leads to.
    process: u64,
    payload: Payload,
}

/// The creation of a recording.
struct Write {
    group: u32,
    id: RecordingId,
    /// The entry that holds the write, or a later one.
    entry: EntryId,
}

struct Site {
    rng: ChaCha8Rng,
    fault: InjectedFault,
    now: u64,
    hosts: Vec<Host>,
    packets: Vec<Packet>,
    /// The links that carry nothing from the first host to the second.
    cuts: BTreeSet<(usize, usize)>,
    loss: f64,
    pending: Vec<(usize, Write, oneshot::Receiver<Answer>)>,
    acknowledged: Vec<Write>,
    /// The leader of each term, and the term of each committed entry, by identity and group.
    leaders: BTreeMap<(u64, u32, u64), u64>,
    committed: BTreeMap<(u64, u32, u64), u64>,
    seen: BTreeMap<&'static str, u64>,
}

/// Runs the simulation for one seed, and returns how often each kind of event occurred.
pub(super) fn run(seed: u64, fault: InjectedFault) -> BTreeMap<&'static str, u64> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let founders = Vec::from_iter(1..=if rng.random_bool(0.8) { 3 } else { 5 });
    let mut hosts: Vec<Host> =
        founders.iter().map(|id| Host::new(*id, founders.clone(), fault, &mut rng)).collect();
    let is_upgraded = rng.random_bool(0.3);
    if is_upgraded {
        hosts.iter_mut().for_each(|host| host.set_standing(Standing::Unnamed, &mut rng));
    }
    let mut site = Site {
        rng,
        fault,
        now: 0,
        hosts,
        packets: vec![],
        cuts: BTreeSet::new(),
        loss: 0.0,
        pending: vec![],
        acknowledged: vec![],
        leaders: BTreeMap::new(),
        committed: BTreeMap::new(),
        seen: BTreeMap::new(),
    };
    if is_upgraded {
        site.count("upgraded clusters");
        site.run_with_faults(false);
        site.wait_until_whole();
    }
    for _ in 0..PERIODS {
        site.run_with_faults(true);
        site.repair();
    }
    site.seen
}

impl Site {
    fn count(&mut self, event: &'static str) {
        *self.seen.entry(event).or_default() += 1;
    }

    fn run_with_faults(&mut self, wipes: bool) {
        self.loss = [0.0, 0.1][self.rng.random_range(0..2)];
        for _ in 0..self.rng.random_range(5..200) {
            let [one, other] = [(); 2].map(|()| self.rng.random_range(0..self.hosts.len()));
            match self.rng.random_range(0..100) {
                0 if wipes => {
                    let set: u32 = self.rng.random();
                    (0..self.hosts.len())
                        .filter(|index| set >> index & 1 == 1)
                        .for_each(|index| self.wipe(index));
                }
                1..=2 => self.hosts[one].stop(&mut self.rng),
                3..=6 => self.hosts[one].restart(&mut self.rng),
                7..=10 => _ = self.cuts.insert((one, other)),
                11..=12 => self.cuts.clear(),
                _ => self.write(one),
            }
            self.step();
        }
        self.cuts.clear();
        self.loss = 0.0;
        self.pending.clear();
        self.hosts.iter_mut().for_each(|host| host.restart(&mut self.rng));
    }

    fn wipe(&mut self, index: usize) {
        self.count("wiped disks");
        let founders = (1..=self.hosts.len() as u64).collect();
        self.hosts[index] = Host::new(index as u64 + 1, founders, self.fault, &mut self.rng);
        if self.hosts.iter().all(|host| !host.has_data) {
            self.acknowledged.clear();
        }
    }

    fn write(&mut self, index: usize) {
        let group = self.rng.random_range(1..GROUPS);
        let id = RecordingId(self.rng.random());
        let answer = self.propose(index, group, Command::Open { recording: id, token: vec![], fence: false });
        self.pending.push((index, Write { group, id, entry: EntryId::default() }, answer));
    }

    fn propose(&mut self, index: usize, group: u32, command: Command) -> oneshot::Receiver<Answer> {
        let (reply, answer) = oneshot::channel();
        self.input(
            index,
            Input::Propose(group, Proposal { command, bulk: Bytes::from_static(MANIFEST) }, reply),
        );
        answer
    }

    fn input(&mut self, index: usize, input: Input) {
        if let Some(running) = &mut self.hosts[index].replica.running {
            running.core.take(input).unwrap();
        }
    }

    /// Acts as the operator, until all hosts are members of one cluster.
    fn repair(&mut self) {
        let all = 0..self.hosts.len();
        let intact: Vec<usize> = all.clone().filter(|index| self.hosts[*index].has_data).collect();
        let Some(survivor) = intact.iter().copied().choose(&mut self.rng) else {
            all.for_each(|index| self.wipe(index));
            return self.wait_until_whole();
        };
        // The operator may also recover because the majority only seems lost.
        if 2 * intact.len() < all.len() || self.rng.random_bool(0.2) {
            self.recover_from(survivor);
        }
        (0..30).for_each(|_| self.step());
        for index in all {
            if self.hosts[index].identity() != self.hosts[survivor].identity()
                || self.hosts[index].core().is_none()
            {
                self.replace(index, survivor);
            }
        }
        self.wait_until_whole();
    }

    fn recover_from(&mut self, survivor: usize) {
        self.count("recoveries");
        let host = &mut self.hosts[survivor];
        self.acknowledged.retain(|write| {
            let log = host.core().unwrap().groups()[write.group as usize].node.store();
            write.entry.index <= log.before().index || log.term(write.entry.index) == Ok(write.entry.term)
        });
        host.recover(&mut self.rng);
        for write in &self.acknowledged {
            let shard = host.core().unwrap().catalog().get(&Key::placement(write.id)).unwrap();
            assert_eq!(shard, Some(write.group), "shard 0 does not know a recovered recording");
        }
    }

    /// Starts an empty replica on a host, and has it admitted to the cluster of `survivor`.
    fn replace(&mut self, index: usize, survivor: usize) {
        let members = self.hosts[survivor].core().unwrap().members().unwrap();
        let number_of_host = index as u64 + 1;
        let old = members.into_keys().rfind(|id| number(*id) == number_of_host).unwrap_or(number_of_host);
        self.hosts[index] = Host::new(next(old), vec![], self.fault, &mut self.rng);
        // The new replica has the addresses of the cluster's members only.
        self.hosts[index].stop(&mut self.rng);
        for (id, desired_state) in [(next(old), DesiredState::Member), (old, DesiredState::Removed)] {
            self.wait_until("a change of the members", |site| {
                for index in 0..site.hosts.len() {
                    if site.now % 10 == 0 && site.hosts[index].identity() == site.hosts[survivor].identity() {
                        drop(site.propose(
                            index,
                            0,
                            Command::Member { id, address: "host".into(), desired_state },
                        ));
                    }
                }
                let members = site.hosts[survivor].core().unwrap().members().unwrap();
                members.get(&id).is_some_and(|row| row.desired_state == desired_state)
            });
        }
    }

    fn wait_until_whole(&mut self) {
        self.hosts
            .iter_mut()
            .filter(|host| host.core().is_none())
            .for_each(|host| host.restart(&mut self.rng));
        self.wait_until("all replicas to vote in one cluster", |site| {
            let ids: BTreeSet<u64> = site.hosts.iter().map(|host| host.replica.id).collect();
            site.hosts.iter().all(|host| {
                let core = host.core().expect("a member has stopped");
                // Until a joint change has ended, the cluster also needs a majority of its old voters.
                let mut confs = core.groups().iter().map(|group| group.node.store().conf_state());
                let votes =
                    confs.all(|conf| conf.voters.len() == ids.len() && conf.voters_outgoing.is_empty());
                let is_named = host.identity().is_some() && host.identity() == site.hosts[0].identity();
                is_named && votes && host.has_data && core.active_members().as_ref() == Some(&ids)
            })
        });
        self.wait_until("all replicas to have the acknowledged writes", |site| {
            site.hosts.iter().all(|host| {
                let running = host.replica.running.as_ref().unwrap();
                site.acknowledged.iter().all(|write| {
                    let row =
                        running.core.catalog().get::<RecordingRow>(&Key::recording(write.group, write.id));
                    row.unwrap().is_some_and(|row| {
                        running.writer.journal.segments().read(row.manifest).unwrap() == MANIFEST
                    })
                })
            })
        });
    }

    fn wait_until(&mut self, what: &str, condition: impl Fn(&mut Site) -> bool) {
        let deadline = self.now + REPAIR_TICKS;
        while !condition(self) {
            assert!(self.now < deadline, "waited in vain for {what}");
            self.step();
        }
    }

    /// Advances all hosts by one tick.
    fn step(&mut self) {
        self.now += 1;
        let now = self.now;
        for packet in Vec::from_iter(self.packets.extract_if(.., |packet| packet.due <= now)) {
            self.deliver(packet);
        }
        for index in 0..self.hosts.len() {
            if self.hosts[index].core().is_some() {
                self.greet_peers(index);
                self.work(index);
                self.check(index);
            }
        }
        for (index, write, mut answer) in std::mem::take(&mut self.pending) {
            match answer.try_recv() {
                Ok(Ok(_)) => {
                    let entry = self.hosts[index].core().unwrap().groups()[write.group as usize].applied;
                    self.acknowledged.push(Write { entry, ..write });
                }
                Err(oneshot::error::TryRecvError::Empty) => self.pending.push((index, write, answer)),
                _ => {}
            }
        }
    }

    fn greet_peers(&mut self, index: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != index) {
            let host = &self.hosts[index];
            // An empty founder knows only the original ids.
            let is_founding = host.admission.own().standing == Standing::Founding;
            let to = if is_founding { other as u64 + 1 } else { self.hosts[other].replica.id };
            if !host.connected.contains(&to) || self.now % 16 == 0 {
                let greeting = Payload::Greeting { to, round: host.admission.round(), process: host.process };
                self.send(index, other, greeting);
            }
        }
    }

    fn work(&mut self, index: usize) {
        self.input(index, Input::Tick);
        let host = &mut self.hosts[index];
        let core = &mut host.replica.running.as_mut().unwrap().core;
        if host.admission.own().standing == Standing::Unnamed {
            let candidate =
                core.active_members().and_then(|members| host.admission.identity_to_propose(&members));
            core.agree_on_identity(candidate)
                .unwrap()
                .into_iter()
                .for_each(|identity| host.admission.name(identity));
        }
        let mut outputs = host.replica.work().unwrap();
        if !host.replica.running.as_ref().unwrap().writer.is_idle() {
            host.replica.write().unwrap();
        }
        host.replica.maintain().unwrap();
        outputs.extend(host.replica.work().unwrap());
        host.has_data = !host.core().unwrap().is_empty();
        let segments = host.replica.running.as_ref().unwrap().writer.journal.segments();
        for output in outputs {
            let (to, envelope) = match output {
                Output::Send(to, envelope) => (to, envelope),
                Output::Serve(serve) => {
                    (serve.to, Envelope::Page(serve.read(|_, at| segments.read(at)).unwrap()))
                }
                Output::Write(..) | Output::Maintain(_) => continue,
            };
            // A replica keeps sending to an address whose process has changed, so the receiver's check is tested too.
            if self.hosts[index].connected.contains(&to) && self.hosts[host_of(to)].replica.id == to {
                self.send(index, host_of(to), Payload::Raft(envelope));
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, payload: Payload) {
        if self.hosts[to].core().is_some()
            && !self.cuts.contains(&(from, to))
            && !self.rng.random_bool(self.loss)
        {
            let due =
                self.now + if self.rng.random_bool(self.loss) { self.rng.random_range(2..30) } else { 1 };
            let sender = self.hosts[from].admission.own();
            self.packets.push(Packet { due, sender, to, process: self.hosts[to].process, payload });
        }
    }

    fn deliver(&mut self, Packet { sender, to: index, process, payload, .. }: Packet) {
        let host = &mut self.hosts[index];
        match payload {
            _ if host.process != process => {}
            Payload::Raft(envelope) if host.admission.relation(sender) == Relation::Peer => {
                self.input(index, Input::Message(sender.replica, envelope));
            }
            Payload::Raft(_) => {}
            Payload::Greeting { to: peer, round, process } => {
                let verdict = host.answer(sender, peer);
                if self.hosts[host_of(sender.replica)].process == process {
                    self.send(index, host_of(sender.replica), Payload::Answer { peer, round, verdict });
                }
            }
            Payload::Answer { peer, round, verdict } => {
                let before = host.identity();
                let reaction = host.admission.handle_answer(peer, round, Some(sender), verdict);
                let is_foreign = host.identity() != sender.standing.identity();
                let has_founded = host.identity() != before && is_foreign;
                assert!(
                    !(reaction == Reaction::Stop && host.has_data && is_foreign),
                    "a replica obeyed a stranger"
                );
                match reaction {
                    Reaction::Connect => {
                        host.connected.insert(peer);
                        let level = host.replica.level;
                        self.input(index, Input::PeerLevel(peer, level));
                    }
                    // An old member may also fail to reach the survivor, and keep running.
                    Reaction::Yield if process % 2 == 0 => {}
                    Reaction::Stop | Reaction::Yield => host.stop(&mut self.rng),
                    Reaction::Retry | Reaction::Disregard => {}
                }
                if has_founded {
                    self.count("foundings");
                    assert!(
                        self.hosts.iter().all(|host| !host.has_data),
                        "empty replicas founded a second cluster"
                    );
                }
            }
        }
    }

    fn check(&mut self, index: usize) {
        let host = &self.hosts[index];
        let Some(identity) = host.identity() else { return };
        for group in host.core().unwrap().groups() {
            if group.is_leader() {
                let me = host.admission.own().incarnation;
                let leader = *self.leaders.entry((identity, group.id, group.node.raft.term)).or_insert(me);
                assert!(leader == me, "two clusters have one identity: a term has two leaders");
            }
            let EntryId { index, term } = group.applied;
            let known = *self.committed.entry((identity, group.id, index)).or_insert(term);
            assert!(known == term, "two clusters have one identity: they committed different entries");
            assert!(!group.has_lost_entries, "a replica that has forgotten entries was admitted");
        }
    }
}

fn host_of(id: u64) -> usize {
    number(id) as usize - 1
}
