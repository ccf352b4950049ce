//! Tests that a recording made under any thread interleaving replays to the same digests under any other.
//!
//! `HEDDLE_SEEDS=N` runs N seeds, and `HEDDLE_SEED=S` runs only seed S.

use heddle_proto::Hash;
use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{AsyncEvent, Body, CheckpointKind, DivergenceKind, Event, Position, Role, Verdict};
use heddle_replay_engine::machine::Execution;
use heddle_replay_engine::page_tree::Blocks;
use heddle_replay_engine::rng::SeededRng;
use heddle_replay_engine::schedule;
use heddle_replay_engine::{AsyncQueue, Build, Emulator, Fault, LogEnd, Replayer, guest};

const STEPS_MAX: u64 = 4_000_000;

fn positions() -> Positions {
    Positions { check_every: 10_000, digest_every: 50_000, snapshot_every: 0, snapshots_at: vec![] }
}

struct Recorded {
    events: Vec<Event>,
    digest: Hash,
    console: Vec<u8>,
    end: Position,
    sleep: Sleep,
}

fn record(seed: u64, rounds: u64) -> Recorded {
    record_with(Execution::default(), seed, rounds)
}

fn record_with(execution: Execution, seed: u64, rounds: u64) -> Recorded {
    let queue = AsyncQueue::default();
    let sleep = if seed % 4 == 3 { Sleep::Off } else { Sleep::On };
    let mut emulator = Emulator::record(guest::short(rounds, 1).unwrap(), positions(), sleep, queue.clone());
    emulator.machine_mut().set_execution(execution);
    let input = vec![b"he".to_vec(), b"ddle\n".to_vec(), vec![b'x'; 40]];
    let events = schedule::record(&mut emulator, &queue, seed, input, STEPS_MAX);
    assert!(emulator.has_ended(), "seed {seed}: the guest did not end");
    let console = emulator.machine_mut().take_console();
    Recorded { events, digest: emulator.digest(), console, end: emulator.position(), sleep }
}

fn replayer(events: Vec<Event>, from: Position, end: LogEnd) -> Replayer {
    Replayer::new(Box::new(events.into_iter()), from, end)
}

fn emulator(events: Vec<Event>, sleep: Sleep, rounds: u64) -> Emulator {
    let replayer = replayer(events, Position::default(), LogEnd::Complete);
    Emulator::replay(guest::short(rounds, 1).unwrap(), replayer, positions(), sleep, Build::default())
}

fn replay(events: Vec<Event>, sleep: Sleep, rounds: u64, seed: u64) -> (Verdict, Vec<u8>) {
    let mut emulator = emulator(events, sleep, rounds);
    schedule::replay(&mut emulator, seed);
    let verdict = emulator.verdict().unwrap();
    (verdict, emulator.machine_mut().take_console())
}

/// Returns an emulator that replays two rounds of the guest from `replayer`.
fn replay_by(replayer: Replayer, sleep: Sleep) -> Emulator {
    Emulator::replay(guest::short(2, 1).unwrap(), replayer, positions(), sleep, Build::default())
}

fn is_full() -> bool {
    std::env::var_os("HEDDLE_FULL").is_some()
}

fn seeds(default: u64) -> std::ops::Range<u64> {
    let read = |name| std::env::var(name).ok().and_then(|text: String| text.parse::<u64>().ok());
    match (read("HEDDLE_SEED"), read("HEDDLE_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (_, count) => 0..count.unwrap_or(default),
    }
}

#[test]
fn replays_under_any_interleaving() {
    let mut digests = std::collections::HashSet::new();
    let mut roles = std::collections::HashSet::new();
    let seeds = seeds(if is_full() { 2000 } else { 500 });
    let count = seeds.clone().count();
    for seed in seeds {
        let recorded = record(seed, 2);
        let mut checkpoint_role = Role::Vcpu;
        for event in &recorded.events {
            match &event.body {
                Body::Checkpoint(_) => checkpoint_role = event.role,
                Body::Async(AsyncEvent::Block { .. }) => {
                    assert_eq!(event.role, checkpoint_role);
                    roles.insert(event.role);
                }
                _ => {}
            }
        }
        digests.insert(recorded.digest);
        for replay_seed in [seed ^ 0x5555, seed.wrapping_mul(7919) + 1] {
            let (verdict, console) = replay(recorded.events.clone(), recorded.sleep, 2, replay_seed);
            assert!(verdict.is_match(), "HEDDLE_SEED={seed} (replay {replay_seed}): {:?}", verdict.outcome);
            assert_eq!(verdict.digest, Some(recorded.digest), "HEDDLE_SEED={seed}");
            assert_eq!(console, recorded.console, "HEDDLE_SEED={seed}");
            assert_eq!(verdict.role_mismatches, 0);
        }
    }
    eprintln!("{count} seeds, {} different outcomes", digests.len());
    if count > 10 {
        assert!(digests.len() as u64 > count as u64 / 2, "too few seeds produced different executions");
        assert_eq!(roles.len(), 2, "only one of the two threads delivered I/O completions");
    }
}

#[test]
fn replay_resumes_from_snapshot_at_any_icount() {
    for seed in seeds(20) {
        let recorded = record(seed, 2);
        let mut rng = SeededRng::new(seed);
        let mut at: Vec<u64> = (0..12).map(|_| 1 + rng.below(recorded.end.icount - 1)).collect();
        // Also snapshot right after asynchronous events, when requests are in flight.
        let busy = recorded.events.iter().filter(|e| e.body.is_async()).map(|e| e.icount + 1);
        at.extend(busy.take(12));
        at.sort_unstable();
        at.dedup();
        let mut emulator = emulator(recorded.events.clone(), recorded.sleep, 2);
        emulator.capture_at(at);
        schedule::replay(&mut emulator, seed + 1);
        assert_eq!(emulator.verdict().unwrap().digest, Some(recorded.digest), "HEDDLE_SEED={seed}");
        let mut blocks = Blocks::default();
        let snapshots = emulator.take_snapshots();
        assert!(snapshots.len() > 10);
        for snapshot in &snapshots {
            blocks.extend(snapshot.blocks.iter().cloned());
        }
        for snapshot in &snapshots {
            let from = snapshot.position;
            let rest = recorded.events[from.event as usize..].to_vec();
            let replayer = replayer(rest, from, LogEnd::Complete);
            let mut emulator = replay_by(replayer, recorded.sleep);
            assert_eq!(emulator.restore(snapshot.root, &mut blocks).unwrap(), from);
            assert_eq!(emulator.digest(), snapshot.digest);
            schedule::replay(&mut emulator, seed + 2);
            let verdict = emulator.verdict().unwrap();
            assert!(verdict.is_match(), "HEDDLE_SEED={seed} from {from}: {:?}", verdict.outcome);
            assert_eq!(verdict.digest, Some(recorded.digest), "HEDDLE_SEED={seed} from {from}");
        }
    }
}

fn diverges(events: Vec<Event>, recorded: &Recorded, kind: DivergenceKind, at_event: usize) -> Verdict {
    let mut last = None;
    for seed in 0..3 {
        let (verdict, _) = replay(events.clone(), recorded.sleep, 2, seed);
        let divergence = verdict
            .divergence()
            .unwrap_or_else(|| panic!("expected a divergence ({kind}), but the replay matched"))
            .clone();
        assert_eq!(divergence.kind, kind, "{divergence}");
        assert_eq!(divergence.position.event as usize, at_event, "{divergence}");
        last = Some(verdict);
    }
    last.unwrap()
}

fn position_of(recorded: &Recorded, nth: usize, predicate: impl Fn(&Body) -> bool) -> usize {
    let mut found = recorded.events.iter().enumerate().filter(|(_, event)| predicate(&event.body));
    found.nth(nth).unwrap().0
}

#[test]
fn detects_flipped_role_at_every_kind_of_checkpoint() {
    let recorded = record(1, 2);
    for kind in [
        CheckpointKind::ClockWarpStart,
        CheckpointKind::ClockWarpAccount,
        CheckpointKind::ClockVirtual,
        CheckpointKind::ClockVirtualRt,
        CheckpointKind::Init,
    ] {
        let at = position_of(&recorded, 0, |body| *body == Body::Checkpoint(kind));
        let mut events = recorded.events.clone();
        events[at].role = events[at].role.other();
        let verdict = diverges(events, &recorded, DivergenceKind::WrongRole, at);
        let divergence = verdict.divergence().unwrap();
        assert_eq!(divergence.expected.role, Some(recorded.events[at].role.other()));
        assert_eq!(divergence.found.role, Some(recorded.events[at].role));
        assert!(divergence.found.what.contains(&format!("{kind:?}")), "{divergence}");
        assert_eq!(verdict.role_mismatches, 1);
    }
}

#[test]
fn reports_each_kind_of_divergence() {
    let recorded = record(1, 2);
    let is = |kind: CheckpointKind| move |body: &Body| *body == Body::Checkpoint(kind);

    // Wrong kind: replace the vCPU's `ClockWarpAccount` checkpoint in the log with a host clock checkpoint.
    let at = position_of(&recorded, 1, is(CheckpointKind::ClockWarpAccount));
    let mut events = recorded.events.clone();
    events[at].body = Body::Checkpoint(CheckpointKind::ClockHost);
    diverges(events, &recorded, DivergenceKind::WrongKind, at);

    // Wrong icount: the log has the clock read at a different instruction.
    let at = position_of(&recorded, 0, |body| {
        matches!(body, Body::Clock { clock: heddle_proto::ClockKind::Host, .. })
    });
    for shift in [-3i64, 3] {
        let mut events = recorded.events.clone();
        events[at].icount = events[at].icount.wrapping_add_signed(shift);
        diverges(events, &recorded, DivergenceKind::WrongIcount, at);
    }

    // Wrong payload: a completion of a request that is not in flight.
    let at = position_of(&recorded, 0, |body| matches!(body, Body::Async(AsyncEvent::Block { .. })));
    let mut events = recorded.events.clone();
    events[at].body = Body::Async(AsyncEvent::Block { id: 99 });
    diverges(events, &recorded, DivergenceKind::WrongPayload, at);

    // Wrong state: the guest loads a modified clock value into a register.
    let at = position_of(&recorded, 0, |body| {
        matches!(body, Body::Clock { clock: heddle_proto::ClockKind::Host, .. })
    });
    let mut events = recorded.events.clone();
    if let Body::Clock { value, .. } = &mut events[at].body {
        *value ^= 1 << 13;
    }
    let next_check = at + events[at..].iter().position(|e| e.body.is_mark()).unwrap();
    let verdict = diverges(events, &recorded, DivergenceKind::State, next_check);
    let divergence = verdict.divergence().unwrap();
    assert!((divergence.last_good.event as usize) <= at && at < next_check, "{divergence}");

    // Wrong output: only the checksum of the console output differs.
    let at = position_of(&recorded, 2, |body| matches!(body, Body::Check { .. }));
    let mut events = recorded.events.clone();
    if let Body::Check { output, .. } = &mut events[at].body {
        *output ^= 1;
    }
    diverges(events, &recorded, DivergenceKind::Output, at);

    // The log ends early, or has extra events.
    let mut events = recorded.events.clone();
    events.pop();
    let end = events.len();
    diverges(events, &recorded, DivergenceKind::LogEndedEarly, end);
    let mut events = recorded.events.clone();
    let last = events.last().unwrap().clone();
    events.push(last);
    diverges(events, &recorded, DivergenceKind::LogLeftOver, end + 1);
    let at = position_of(&recorded, 0, |body| matches!(body, Body::Shutdown { .. }));
    let mut events = recorded.events.clone();
    let icount = events[at].icount;
    events.insert(
        at,
        Event { icount, role: Role::Vcpu, body: Body::Checkpoint(CheckpointKind::ClockWarpAccount) },
    );
    diverges(events, &recorded, DivergenceKind::LogLeftOver, at);
}

#[test]
fn replay_without_pinned_roles_diverges() {
    let mut differing = 0;
    for seed in 0..12 {
        let recorded = record(seed * 4, 2);
        let mut replayer = replayer(recorded.events.clone(), Position::default(), LogEnd::Complete);
        replayer.unpin();
        let mut emulator = replay_by(replayer, recorded.sleep);
        schedule::replay(&mut emulator, seed);
        differing += u32::from(!emulator.verdict().unwrap().is_match());
    }
    assert!(differing > 6, "only {differing} of 12 replays differed when thread roles were ignored");
}

#[test]
fn hunt_locates_injected_fault_or_reports_it_masked() {
    let recorded = record(8, 2);
    let mut rng = SeededRng::new(99);
    let random = |_| Fault {
        icount: 1 + rng.below(recorded.end.icount),
        register: 1 + rng.below(31) as u8,
        bit: rng.below(64) as u8,
    };
    let faults: Vec<Fault> = seeds(200).map(random).collect();
    let counts = hunted(&recorded, &faults);
    assert!(counts.exact > 0 && counts.masked > 0, "{counts:?}");
    // Corrupt a register just before an event adds the registers to the running checksum. The guest soon
    // overwrites the register, so no later state differs, but the replay still diverges at the next state
    // check.
    let is_checkpoint = |event: &&Event| matches!(event.body, Body::Checkpoint(_)) && event.icount > 1000;
    let events = recorded.events.iter().filter(is_checkpoint).step_by(recorded.events.len() / 12);
    let faults: Vec<Fault> = events
        .flat_map(|event| [5, 14, 15].map(|register| Fault { icount: event.icount - 1, register, bit: 34 }))
        .collect();
    assert!(hunted(&recorded, &faults).diverged_and_masked > 0);
}

/// The number of injected faults in each category that the divergence search (hunt) reports.
#[derive(Debug, Default)]
struct HuntCounts {
    exact: usize,
    masked: usize,
    /// The number of faults whose effect on the state disappeared again, but whose replay still diverged from
    /// the log.
    diverged_and_masked: usize,
}

/// Searches for the divergence that each fault causes, and asserts that it is found at the instruction where
/// the fault was injected.
fn hunted(recorded: &Recorded, faults: &[Fault]) -> HuntCounts {
    use heddle_replay_engine::lockstep::{Pair, first_difference};
    let mut hunted = HuntCounts::default();
    for fault in faults.iter().copied() {
        let side = |fault| {
            Emulator::replay(
                guest::short(2, 1).unwrap(),
                replayer(recorded.events.clone(), Position::default(), LogEnd::Complete),
                positions(),
                recorded.sleep,
                Build { fault, ..Build::default() },
            )
        };
        let make = || Ok(Pair { a: side(None), b: side(Some(fault)) });
        let mut b = side(Some(fault));
        schedule::replay(&mut b, 5);
        let verdict = b.verdict().unwrap();
        let has_diverged = !verdict.is_match();
        let to = recorded.end.icount;
        let (finding, _) = first_difference(make, 0, to, !has_diverged, &|| false).unwrap();
        let finding = finding.unwrap_or_else(|| panic!("{fault:?} was not found"));
        assert_eq!(finding.icount, fault.icount, "{fault:?} {finding:?}");
        match finding.masked {
            None => hunted.exact += 1,
            Some(m) => {
                assert!(m.from == fault.icount && m.to > m.from, "{fault:?} {m:?}");
                hunted.masked += 1;
                hunted.diverged_and_masked += usize::from(has_diverged);
            }
        }
    }
    eprintln!("{hunted:?}");
    hunted
}

#[test]
fn log_truncated_anywhere_gives_clear_verdict() {
    let recorded = record(5, 2);
    let count = recorded.events.len();
    let step = if is_full() { 1 } else { (count / 60).max(1) };
    for cut in (0..count).step_by(step) {
        let events = recorded.events[..cut].to_vec();
        let (verdict, _) = replay(events.clone(), recorded.sleep, 2, cut as u64);
        let divergence =
            verdict.divergence().unwrap_or_else(|| panic!("truncated at {cut}, but the replay matched"));
        assert_eq!(divergence.kind, DivergenceKind::LogEndedEarly, "truncated at {cut}: {divergence}");
        // If the same shortened log is marked as truncated, the replay matches and stops at the log's last
        // event.
        let replayer = replayer(events.clone(), Position::default(), LogEnd::Truncated);
        let mut emulator = replay_by(replayer, recorded.sleep);
        schedule::replay(&mut emulator, cut as u64);
        let verdict = emulator.verdict().unwrap();
        assert!(verdict.is_match(), "truncated at {cut}: {:?}", verdict.outcome);
        assert_eq!(verdict.events, cut as u64);
    }
}

#[test]
fn mutated_log_never_panics_or_hangs() {
    let recorded = record(6, 2);
    let changes = seeds(if is_full() { 2000 } else { 150 }).count();
    let mut rng = SeededRng::new(4242);
    let mut diverged = 0;
    let mut matched = 0;
    for change in 0..changes {
        let mut events = recorded.events.clone();
        let at = rng.below(events.len() as u64) as usize;
        let mutation = rng.below(7);
        match mutation {
            0 => events[at].role = events[at].role.other(),
            1 => events[at].icount = events[at].icount.wrapping_add(rng.below(2000)).wrapping_sub(1000),
            2 => drop(events.remove(at)),
            3 => events.insert(at, recorded.events[rng.below(recorded.events.len() as u64) as usize].clone()),
            4 => {
                let other = rng.below(events.len() as u64) as usize;
                events.swap(at, other);
            }
            5 => {
                events[at].body =
                    recorded.events[rng.below(recorded.events.len() as u64) as usize].body.clone()
            }
            _ => events[at].icount = rng.next_u64(),
        }
        let is_same = events == recorded.events;
        let (verdict, _) = replay(events, recorded.sleep, 2, change as u64);
        match verdict.divergence() {
            None => matched += 1,
            Some(divergence) => {
                diverged += 1;
                assert_ne!(divergence.kind, DivergenceKind::Stall, "change {mutation} at {at}: {divergence}");
            }
        }
        assert!(!is_same || verdict.is_match());
    }
    eprintln!("{diverged} diverged, {matched} matched");
    assert!(diverged > changes * 8 / 10);
}

/// The recorder may end a time slice at any block boundary, so this also checks that those boundaries are the same.
#[test]
fn recording_has_the_same_events_with_and_without_the_jit() {
    for seed in seeds(8) {
        let interpreted = record_with(Execution::Interpreter, seed, 2);
        for execution in [Execution::Jit, Execution::EagerJit { code_bytes: 1 << 24 }] {
            let compiled = record_with(execution, seed, 2);
            assert!(compiled.events == interpreted.events, "seed {seed} with {execution:?}");
        }
    }
}
