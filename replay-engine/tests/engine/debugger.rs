//! Tests that a debugger session can seek anywhere in a recording and sees the same state as a linear replay.

use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{AsyncEvent, Body, Event, Hash, Position};
use heddle_replay_engine::debugger::{AccessKind, Hit, Origin, Session, Stop, StopPoints, Watchpoint};
use heddle_replay_engine::machine::Machine;
use heddle_replay_engine::page_tree::{BlockSource, Blocks};
use heddle_replay_engine::rng::SeededRng;
use heddle_replay_engine::schedule;
use heddle_replay_engine::{AsyncQueue, Build, Emulator, LogEnd, Replayer, guest};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const ROUNDS: u64 = 2;
/// The number of instructions between in-memory snapshots. It is small enough that the session has to drop
/// some of them.
const SPACING: u64 = 1 << 10;

fn positions() -> Positions {
    Positions { check_every: 10_000, digest_every: 50_000, snapshot_every: 0, snapshots_at: vec![] }
}

/// An in-memory recording of the shortened bundled guest.
#[derive(Clone, Default)]
struct Recorded {
    events: Vec<Event>,
    end: u64,
    snapshots: Vec<(Position, Hash)>,
    blocks: Blocks,
}

impl BlockSource for Recorded {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        self.blocks.blocks(hashes)
    }
}

impl Origin for Recorded {
    fn emulator(&mut self, from: Position) -> Result<Emulator, String> {
        let events = self.events[from.event as usize..].to_vec();
        let replayer = Replayer::new(Box::new(events.into_iter()), from, LogEnd::Complete);
        let machine = guest::short(ROUNDS, 1).unwrap();
        Ok(Emulator::replay(machine, replayer, positions(), Sleep::On, Build::default()))
    }

    fn snapshots(&self) -> Vec<(Position, Hash)> {
        self.snapshots.clone()
    }
}

/// Records the guest and adds `snapshots` evenly spaced snapshots to the recording.
fn record(seed: u64, snapshots: u64) -> Recorded {
    let queue = AsyncQueue::default();
    let mut emulator =
        Emulator::record(guest::short(ROUNDS, 1).unwrap(), positions(), Sleep::On, queue.clone());
    let input = vec![b"he".to_vec(), b"ddle\n".to_vec()];
    let events = schedule::record(&mut emulator, &queue, seed, input, 4_000_000);
    assert!(emulator.has_ended(), "seed {seed}: the guest did not end");
    let mut recorded = Recorded { events, end: emulator.position().icount, ..Recorded::default() };
    let mut replay = recorded.emulator(Position::default()).unwrap();
    replay.capture_at((1..=snapshots).map(|n| recorded.end * n / (snapshots + 1)).collect());
    schedule::replay(&mut replay, seed);
    for snapshot in replay.take_snapshots() {
        recorded.snapshots.push((snapshot.position, snapshot.root));
        recorded.blocks.extend(snapshot.blocks);
    }
    assert_eq!(recorded.snapshots.len() as u64, snapshots);
    recorded
}

fn session(recorded: &Recorded) -> Session {
    Session::with_spacing(Box::new(recorded.clone()), SPACING).unwrap()
}

/// Returns the pc, privilege mode and integer registers.
fn registers(machine: &Machine) -> (u64, u8, Vec<u64>) {
    let hart = machine.hart();
    (hart.pc, hart.mode as u8, hart.x[..32].to_vec())
}

fn never() -> impl FnMut(u64) -> bool {
    |_| false
}

fn random_icounts(rng: &mut SeededRng, end: u64, count: usize) -> Vec<u64> {
    (0..count).map(|_| rng.below(end)).collect()
}

#[test]
fn random_seeks_match_linear_replay() {
    for (seed, snapshots) in [(1, 0), (2, 3), (3, 1)] {
        let mut recorded = record(seed, snapshots);
        let mut rng = SeededRng::new(seed);
        let mut icounts = random_icounts(&mut rng, recorded.end, 40);
        // Also seek to icounts at which events occur.
        icounts.extend(recorded.events.iter().step_by(29).map(|event| event.icount).take(20));
        icounts.extend([0, 1, recorded.end]);
        let mut linear = recorded.emulator(Position::default()).unwrap();
        let mut expected = BTreeMap::new();
        for at in icounts.iter().copied().collect::<BTreeSet<u64>>() {
            schedule::advance(&mut linear, at);
            expected.insert(at, (registers(linear.machine()), linear.digest()));
        }
        let mut session = session(&recorded);
        for at in icounts {
            assert_eq!(session.goto(at).unwrap(), Stop::Reached);
            assert_eq!(session.icount(), at);
            let found = (registers(session.machine()), session.digest());
            assert_eq!(found, expected[&at], "seed {seed}, icount {at}");
            if rng.below(2) == 0 {
                session.settle();
                assert_eq!(session.icount(), at, "`settle` executed instructions");
            }
        }
        // The replay still reaches the recorded end after all these seeks.
        assert_eq!(session.goto(u64::MAX).unwrap(), Stop::End);
        assert_eq!(session.icount(), recorded.end);
        assert!(session.ending().unwrap().contains("exit code 0"), "{:?}", session.ending());
        let named: Vec<String> = session.leaves().into_iter().map(|(name, _)| name).collect();
        assert!(["ram", "disk-0", "hart", "clint"].iter().all(|leaf| named.iter().any(|n| n == leaf)));
    }
}

/// Parses a JSON string of the form `0x...`.
fn number(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().unwrap().strip_prefix("0x").unwrap(), 16).unwrap()
}

/// Checks that the reported hart and device states are consistent. Returns those states and the deadline of
/// the CLINT timer, if it is armed.
fn check_leaves(session: &mut Session) -> (BTreeMap<String, Value>, Option<i64>) {
    let leaves: BTreeMap<String, Value> = session.leaf_values().into_iter().collect();
    let named = session.leaves().into_iter().map(|(name, _)| name);
    let with_values: BTreeSet<String> = named.filter(|name| name != "ram" && name != "disk-0").collect();
    assert!(leaves.keys().eq(&with_values), "{leaves:?}");
    let machine = session.machine();
    let clock = &leaves["clock"];
    let now = (machine.icount() << clock["shift"].as_u64().unwrap()) as i64 + clock["bias"].as_i64().unwrap();
    assert_eq!(now, machine.virtual_now());
    assert_eq!(leaves["machine"]["icount"], machine.icount());
    assert_eq!(number(&leaves["hart"]["pc"]), machine.hart().pc);
    assert_eq!(number(&leaves["hart"]["x"][2]), machine.hart().x[2]);
    // Every request that the device took from the queue is in flight or completed.
    let disk = &leaves["virtio-block-0"];
    let queue = &disk["transport"]["queues"][0];
    let in_flight = disk["in_flight"].as_array().unwrap().len() as u64;
    let completed = queue["next_used"].as_u64().unwrap();
    assert_eq!(queue["next_available"], completed + in_flight);
    assert_eq!(queue["next_available"], leaves["machine"]["next_request"]);
    let armed = leaves["timers"]["lists"]["Virtual"].as_array().unwrap().first().map(|timer| {
        let deadline = timer[0].as_i64().unwrap();
        assert_eq!(timer[1], json!({ "Clint": 0 }));
        // The deadline is the time at which the timer was set plus a whole number of ticks. It can therefore
        // be later than `mtimecmp`, but by less than one tick.
        let tick = number(&leaves["clint"]["harts"][0]["mtimecmp"]) as i64 * 100;
        assert!(
            (tick..tick + 100).contains(&deadline),
            "deadline {deadline} is not within one tick of {tick}"
        );
        deadline
    });
    (leaves, armed)
}

#[test]
fn state_leaves_reflect_device_state() {
    let mut in_flight = 0;
    let mut typed = 0;
    let mut armed = 0;
    for seed in 1..=4 {
        let recorded = record(seed, 0);
        let mut session = session(&recorded);
        for event in &recorded.events {
            let Body::Async(async_event) = &event.body else { continue };
            session.goto(event.icount).unwrap();
            let (leaves, deadline) = check_leaves(&mut session);
            armed += usize::from(deadline.is_some());
            match async_event {
                // Just before a completion event, the request may not have started yet, because a request can
                // start and complete at the same icount.
                AsyncEvent::Block { id } => {
                    let requests = leaves["virtio-block-0"]["in_flight"].as_array().unwrap().iter();
                    in_flight += requests.filter(|request| request["id"] == *id).count();
                }
                AsyncEvent::Char { data } => {
                    session.settle();
                    let (leaves, _) = check_leaves(&mut session);
                    let part = |name: &str| leaves["uart"][name].as_str().unwrap();
                    let waiting = format!("{}{}", part("fifo"), part("backlog"));
                    let digits: String = data.iter().map(|byte| format!("{byte:02x}")).collect();
                    assert!(waiting.contains(&digits), "{digits} is missing from {waiting}");
                    typed += 1;
                }
                AsyncEvent::BottomHalf { id } => {
                    let mut pending = leaves["machine"]["bottom_halves"].as_array().unwrap().iter();
                    assert!(pending.any(|half| half["id"] == *id), "{leaves:?}");
                }
            }
        }
        session.goto(recorded.end).unwrap();
        let (leaves, _) = check_leaves(&mut session);
        assert_eq!(leaves["plic"]["contexts"][0]["enable"], json!([1, 10]));
        assert_eq!(leaves["plic"]["priority"], json!({ "1": 1, "10": 1 }));
        assert_eq!((&leaves["uart"]["ier"], &leaves["uart"]["fifo_on"]), (&json!("0x1"), &json!(true)));
        assert_eq!(leaves["virtio-block-0"]["transport"]["queues"][0]["size"], 8);
    }
    assert!(in_flight > 0 && typed > 0 && armed > 0, "{in_flight} {typed} {armed}");
}

#[test]
fn reverse_step_undoes_step() {
    let recorded = record(4, 2);
    let mut session = session(&recorded);
    let mut rng = SeededRng::new(4);
    for at in random_icounts(&mut rng, recorded.end - 10, 12) {
        session.goto(at).unwrap();
        session.settle();
        let mut seen = vec![registers(session.machine())];
        for n in 1..=6 {
            assert_eq!(session.run_forward(at + n, &mut never()).unwrap(), Stop::Reached);
            seen.push(registers(session.machine()));
        }
        for n in (0..6).rev() {
            assert_eq!(session.run_backward(at + n, &mut never()).unwrap(), Stop::Reached);
            assert_eq!(session.icount(), at + n);
            assert_eq!(registers(session.machine()), seen[n as usize], "icount {}", at + n);
        }
    }
}

/// Single-steps through `from..to` and returns the pc of each instruction.
fn stepped(session: &mut Session, from: u64, to: u64) -> Vec<u64> {
    session.goto(from).unwrap();
    session.settle();
    let mut pcs = vec![];
    for icount in from..to {
        pcs.push(session.machine().hart().pc);
        session.run_forward(icount + 1, &mut never()).unwrap();
    }
    pcs
}

/// Runs through `from..to` in the given direction and returns the icounts of all breakpoint hits.
fn hits(session: &mut Session, from: u64, to: u64, backward: bool) -> Vec<u64> {
    session.goto(if backward { to } else { from }).unwrap();
    let mut hits = vec![];
    loop {
        let stop = if backward {
            session.run_backward(from, &mut never())
        } else {
            session.run_forward(to, &mut never())
        };
        match stop.unwrap() {
            Stop::Found(Hit::Breakpoint) => hits.push(session.icount()),
            other => {
                assert_eq!(other, Stop::Reached);
                return hits;
            }
        }
    }
}

#[test]
fn breakpoints_are_hit_at_the_same_icounts_forwards_and_backwards() {
    let recorded = record(5, 2);
    let mut session = session(&recorded);
    session.goto(recorded.end / 2).unwrap();
    let trap_entry = session.machine().hart().mtvec & !3;
    // An interrupt enters its handler between two instructions, and a breakpoint there must still be hit.
    session.points.breakpoints.insert(trap_entry);
    let entered = hits(&mut session, 0, recorded.end, false);
    assert!(entered.len() > 4, "{entered:?}");
    let mut back = hits(&mut session, 0, recorded.end, true);
    back.reverse();
    assert_eq!(back, entered);
    for at in &entered {
        session.goto(*at).unwrap();
        session.settle();
        assert_eq!(session.machine().hart().pc, trap_entry);
    }
    // Compare breakpoint hits with single steps around one of the interrupts.
    let from = entered[2] - 150;
    let to = entered[2] + 150;
    session.points = StopPoints::default();
    let pcs = stepped(&mut session, from, to);
    for pc in [trap_entry, pcs[3], pcs[100], pcs[220]] {
        session.points.breakpoints = BTreeSet::from([pc]);
        let expected: Vec<u64> =
            (from..to).zip(&pcs).filter(|(_, at)| **at == pc).map(|(icount, _)| icount).collect();
        assert!(!expected.is_empty());
        // Running forwards does not report a breakpoint at the starting position.
        let forward = hits(&mut session, from, to, false);
        assert_eq!(forward, expected.iter().copied().filter(|at| *at > from).collect::<Vec<u64>>());
        let mut back = hits(&mut session, from, to, true);
        back.reverse();
        assert_eq!(back, expected);
    }
}

#[test]
fn watchpoint_stops_before_access_forwards_and_after_it_backwards() {
    let recorded = record(6, 1);
    let mut session = session(&recorded);
    session.goto(recorded.end / 2).unwrap();
    session.points.breakpoints.insert(session.machine().hart().mtvec & !3);
    assert_eq!(
        session.run_forward(recorded.end, &mut never()).unwrap(),
        Stop::Found(Hit::Breakpoint),
        "no interrupt occurs in the second half of the recording"
    );
    // The handler allocates a stack frame and then saves ra.
    let entry = session.icount();
    let sp = session.machine().hart().x[2];
    let ra = session.machine().hart().x[1];
    let watchpoint = Watchpoint { address: sp - 136, bytes: 8, kind: AccessKind::Write };
    let read = Watchpoint { kind: AccessKind::Read, ..watchpoint };
    session.points = StopPoints { watchpoints: vec![watchpoint], ..StopPoints::default() };
    let found = Stop::Found(Hit::Watchpoint(watchpoint));
    assert_eq!(session.run_forward(recorded.end, &mut never()).unwrap(), found);
    let saved = session.icount();
    assert_eq!(saved, entry + 1);
    assert_eq!(
        session.run_forward(recorded.end, &mut never()).unwrap(),
        found,
        "running again did not stop at the same access"
    );
    assert_eq!(session.icount(), saved);
    let value = |session: &Session| {
        let mut bytes = [0; 8];
        assert_eq!(session.machine().peek(sp - 136, &mut bytes), 8);
        u64::from_le_bytes(bytes)
    };
    session.goto(saved + 1).unwrap();
    assert_eq!(value(&session), ra);
    // Run backwards from well after the store. The write watchpoint must ignore the loads in between.
    session.goto(saved + 20).unwrap();
    assert_eq!(session.run_backward(0, &mut never()).unwrap(), found);
    assert_eq!(session.icount(), saved + 1);
    assert_eq!(value(&session), ra);
    session.points.watchpoints = vec![read];
    assert_eq!(session.run_forward(recorded.end, &mut never()).unwrap(), Stop::Found(Hit::Watchpoint(read)));
    assert!(session.icount() > saved);
    let text = session.machine().instruction_at(session.machine().hart().pc);
    assert!(text.starts_with("ld"), "{text}");
}

#[test]
fn long_searches_stop_where_the_interpreter_does() {
    let recorded = record(8, 2);
    let mut rng = SeededRng::new(8);
    let mut filtering = session(&recorded);
    // With a single step, a search interprets every instruction.
    let mut interpreting = Session::with_spacing(Box::new(recorded.clone()), 1 << 40).unwrap();
    let mut distant_hits = 0;
    for (round, at) in random_icounts(&mut rng, recorded.end, 60).into_iter().enumerate() {
        interpreting.goto(at).unwrap();
        let hart = interpreting.machine().hart();
        let kind = [AccessKind::Read, AccessKind::Write, AccessKind::Any][round % 3];
        let watchpoint =
            Watchpoint { address: hart.x[[2, 10, 11, 15][rng.below(4) as usize]], bytes: 1, kind };
        let points = match round % 2 {
            0 => StopPoints { breakpoints: BTreeSet::from([hart.pc]), ..StopPoints::default() },
            _ => StopPoints { watchpoints: vec![watchpoint], ..StopPoints::default() },
        };
        for is_backward in [false, true] {
            let from = rng.below(recorded.end);
            let [found, expected] = [&mut filtering, &mut interpreting].map(|session| {
                session.points = points.clone();
                session.goto(from).unwrap();
                let stop = match is_backward {
                    true => session.run_backward(0, &mut never()),
                    false => session.run_forward(u64::MAX, &mut never()),
                };
                (stop.unwrap(), session.icount(), registers(session.machine()))
            });
            assert_eq!(found, expected, "{points:?} from {from}");
            distant_hits +=
                usize::from(matches!(found.0, Stop::Found(_)) && found.1.abs_diff(from) > 8 * SPACING);
        }
    }
    assert!(distant_hits >= 8, "only {distant_hits} searches were long");
}

#[test]
fn interrupted_run_can_resume() {
    let recorded = record(7, 0);
    let mut session = session(&recorded);
    session.points.breakpoints.insert(1);
    let mut polls = 0;
    let mut third = |_| {
        polls += 1;
        polls == 3
    };
    assert_eq!(session.run_forward(u64::MAX, &mut third).unwrap(), Stop::Interrupted);
    let here = session.icount();
    assert!(here > 0 && here < recorded.end);
    assert_eq!(session.run_forward(u64::MAX, &mut never()).unwrap(), Stop::End);
    assert_eq!(session.run_backward(0, &mut |_| true).unwrap(), Stop::Interrupted);
    assert_eq!(session.icount(), recorded.end);
    assert_eq!(session.run_backward(here, &mut never()).unwrap(), Stop::Reached);
    assert_eq!(session.icount(), here);
}
