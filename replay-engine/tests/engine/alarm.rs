//! Tests that the real-time clock's alarm replays identically under any thread interleaving.

use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{Body, CheckpointKind, ClockKind, DivergenceKind, Event, Hash, Position, Role};
use heddle_replay_engine::io::{self, RecordSink, ReplayOptions};
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use heddle_replay_engine::page_tree::Blocks;
use heddle_replay_engine::standalone::{Standalone, StopReason};
use heddle_replay_engine::timer::TimerClock;
use heddle_replay_engine::{AsyncQueue, Build, Emulator, LogEnd, Replayer, Snapshot, schedule};
use std::sync::{Arc, Mutex};

const RAM_BYTES: usize = 1 << 20;
const SOURCE: u64 = 11;
const PLIC: u64 = 0xc00_0000;
const ROUNDS: u64 = 4;
/// How far in the future the guest sets the alarm. Under some schedules, the alarm time has already passed
/// when the guest arms the alarm.
const AHEAD_NS: u64 = 50_000;
/// The number of host clock reads by the vCPU. Setting the time takes two. Each round takes three: reading
/// the time, checking whether the alarm is already due, and reading the time again.
const READS: u64 = 2 + 3 * ROUNDS;
const SECOND_NS: u64 = 1_000_000_000;
const SEEDS: std::ops::Range<u64> = 0..24;

/// The wait instruction that sleeps until the alarm.
const WFI: u32 = 0x1050_0073;
/// The wait instruction that busy-polls for the alarm.
const NOP: u32 = 0x13;
/// The index of the wait instruction in [`CODE`].
const WAIT: usize = 16;

/// A guest that sets the clock and then waits for a series of alarms. It keeps the largest alarm latency in
/// a0 and the sum of the claimed interrupt sources in a1.
const CODE: [u32; 37] = [
    0x0384_a623, //  0  sw s8, 44(s1)    the source's priority
    0x017b_2023, //  4  sw s7, 0(s6)     enabled
    0x304b_9073, //  8  csrw mie, s7
    0x0184_2823, //  c  sw s8, 16(s0)    IRQ_ENABLED
    0x01b4_2223, // 10  sw s11, 4(s0)    TIME_HIGH
    0x01a4_2023, // 14  sw s10, 0(s0)    TIME_LOW
    // Start of a round: compute the alarm time in t0.
    0x0004_2283, // 18  lw t0, 0(s0)
    0x0044_2303, // 1c  lw t1, 4(s0)
    0x0202_9293, // 20  slli t0, t0, 32
    0x0202_d293, // 24  srli t0, t0, 32
    0x0203_1313, // 28  slli t1, t1, 32
    0x0062_82b3, // 2c  add t0, t0, t1
    0x0142_82b3, // 30  add t0, t0, s4
    0x0202_d313, // 34  srli t1, t0, 32
    0x0064_2623, // 38  sw t1, 12(s0)    ALARM_HIGH
    0x0054_2423, // 3c  sw t0, 8(s0)     ALARM_LOW
    WFI,         // 40  wfi, or nop
    0x3440_23f3, // 44  csrr t2, mip
    0x0173_f3b3, // 48  and t2, t2, s7
    0xfe03_8ae3, // 4c  beqz t2, 0x40
    // Claim the interrupt and measure its latency.
    0x000c_a383, // 50  lw t2, 0(s9)
    0x0004_2e03, // 54  lw t3, 0(s0)
    0x0044_2e83, // 58  lw t4, 4(s0)
    0x020e_1e13, // 5c  slli t3, t3, 32
    0x020e_5e13, // 60  srli t3, t3, 32
    0x020e_9e93, // 64  slli t4, t4, 32
    0x01de_0e33, // 68  add t3, t3, t4
    0x405e_0e33, // 6c  sub t3, t3, t0
    0x01c5_7463, // 70  bgeu a0, t3, 0x78
    0x000e_0513, // 74  mv a0, t3
    0x0004_2e23, // 78  sw zero, 28(s0)  CLEAR_INTERRUPT
    0x007c_a023, // 7c  sw t2, 0(s9)     completed
    0x0075_85b3, // 80  add a1, a1, t2
    0xfffa_8a93, // 84  addi s5, s5, -1
    0xf80a_98e3, // 88  bnez s5, 0x18
    0x0139_2023, // 8c  sw s3, 0(s2)
    0x0000_006f, // 90  j 0x90
];

fn guest(wait: u32) -> Machine {
    let mut code = CODE;
    code[WAIT] = wait;
    let mut ram = Ram::new(RAM_BYTES);
    ram.write(0, &code.map(u32::to_le_bytes).concat()).unwrap();
    let mut hart = Hart::new(RAM_BASE);
    let registers = [
        (8, 0x10_1000),
        (9, PLIC),
        (18, 0x10_0000),
        (19, 0x5555),
        (20, AHEAD_NS),
        (21, ROUNDS),
        (22, PLIC + 0x2000),
        (23, 1 << SOURCE),
        (24, 1),
        (25, PLIC + 0x20_0004),
        // The time that the guest sets: years before the host's time, and just before the lower 32 bits
        // overflow.
        (26, 0xffff_0000),
        (27, 0x1000_0000),
    ];
    for (register, value) in registers {
        hart.x[register] = value;
    }
    Machine::new(ram, hart, 3, vec![])
}

/// Returns the largest alarm latency in nanoseconds. An early alarm wraps around to a huge value.
fn lateness(machine: &Machine) -> u64 {
    let x = &machine.hart().x;
    assert_eq!((x[11], x[21]), (ROUNDS * SOURCE, 0), "the guest did not claim every alarm interrupt");
    x[10]
}

fn positions(check_every: u64) -> Positions {
    Positions { check_every, digest_every: 4 * check_every, snapshot_every: 0, snapshots_at: vec![] }
}

struct Recorded {
    wait: u32,
    sleep: Sleep,
    events: Vec<Event>,
    digest: Hash,
}

/// Records the guest. It sleeps with even seeds and spins with odd seeds.
fn record(seed: u64) -> Recorded {
    let wait = if seed % 2 == 0 { WFI } else { NOP };
    let sleep = if seed % 4 < 2 { Sleep::On } else { Sleep::Off };
    let queue = AsyncQueue::default();
    let mut emulator = Emulator::record(guest(wait), positions(16), sleep, queue.clone());
    let events = schedule::record(&mut emulator, &queue, seed, vec![], 1_000_000);
    assert!(emulator.has_ended(), "seed {seed}: the guest did not end");
    let late = lateness(emulator.machine());
    assert!(late < SECOND_NS, "seed {seed}: the alarm was {late} ns late");
    Recorded { wait, sleep, events, digest: emulator.digest() }
}

impl Recorded {
    /// Returns the indices of the events at which the alarm timer fired.
    fn alarms(&self) -> Vec<usize> {
        let is_alarm = |event: &Event| event.body == Body::Checkpoint(CheckpointKind::ClockHost);
        (0..self.events.len()).filter(|at| is_alarm(&self.events[*at])).collect()
    }

    fn replay(&self, events: &[Event], from: Position) -> Emulator {
        let events: Vec<Event> = events.to_vec();
        let replayer = Replayer::new(Box::new(events.into_iter()), from, LogEnd::Complete);
        Emulator::replay(guest(self.wait), replayer, positions(16), self.sleep, Build::default())
    }

    /// Replays to the end and asserts that the result matches the recording.
    fn check(&self, emulator: &mut Emulator, seed: u64, context: &str) {
        schedule::replay(emulator, seed);
        let verdict = emulator.verdict().unwrap();
        assert!(verdict.is_match(), "{context}: {:?}", verdict.outcome);
        assert_eq!(verdict.digest, Some(self.digest), "{context}");
        assert_eq!(verdict.role_mismatches, 0, "{context}");
    }
}

fn is_host_clock(event: &Event) -> bool {
    matches!(event.body, Body::Clock { clock: ClockKind::Host, .. })
}

#[test]
fn replays_under_any_interleaving() {
    let mut by_timer = 0;
    let mut at_once = 0;
    for seed in SEEDS {
        let recorded = record(seed);
        let alarms = recorded.alarms();
        for at in &alarms {
            let [timer, clock] = [&recorded.events[*at], &recorded.events[*at + 1]];
            assert!(is_host_clock(clock), "seed {seed}: {}", clock.body);
            assert_eq!([timer.role, clock.role], [Role::Iothread; 2], "seed {seed}");
        }
        let reads = recorded.events.iter().filter(|event| is_host_clock(event) && event.role == Role::Vcpu);
        assert_eq!(reads.count() as u64, READS, "seed {seed}");
        by_timer += alarms.len() as u64;
        at_once += ROUNDS - alarms.len() as u64;
        for replay_seed in [seed ^ 0x5555, seed.wrapping_mul(7919) + 1] {
            let mut emulator = recorded.replay(&recorded.events, Position::default());
            recorded.check(&mut emulator, replay_seed, &format!("seed {seed} (replay {replay_seed})"));
            assert!(lateness(emulator.machine()) < SECOND_NS);
        }
    }
    assert!(
        by_timer > 0 && at_once > 0,
        "{by_timer} alarms fired later and {at_once} immediately; expected some of each"
    );
}

#[test]
fn snapshot_preserves_pending_alarm() {
    let mut restored = 0;
    for seed in SEEDS {
        let recorded = record(seed);
        // Take a snapshot at each icount at which the alarm fires. A snapshot is taken before the timers at
        // that icount run, so in each snapshot the alarm has not fired yet.
        let icounts = recorded.alarms().into_iter().map(|at| recorded.events[at].icount);
        let mut whole = recorded.replay(&recorded.events, Position::default());
        whole.capture_at(icounts.collect());
        recorded.check(&mut whole, seed + 1, &format!("seed {seed}"));
        let snapshots = whole.take_snapshots();
        assert_eq!(snapshots.len(), recorded.alarms().len(), "seed {seed}");
        let mut blocks = Blocks::from_iter(snapshots.iter().flat_map(|snapshot| snapshot.blocks.clone()));
        for snapshot in &snapshots {
            let from = snapshot.position;
            let mut emulator = recorded.replay(&recorded.events[from.event as usize..], from);
            assert_eq!(emulator.restore(snapshot.root, &mut blocks).unwrap(), from);
            assert_eq!(emulator.digest(), snapshot.digest);
            assert!(emulator.deadline(TimerClock::Host).is_some(), "seed {seed} from {from}");
            recorded.check(&mut emulator, seed + 2, &format!("seed {seed} from {from}"));
            restored += 1;
        }
    }
    assert!(restored > SEEDS.count(), "only {restored} snapshots were restored");
}

#[test]
fn alarm_with_wrong_role_or_time_diverges() {
    let recorded = SEEDS.map(record).find(|recorded| !recorded.alarms().is_empty()).unwrap();
    let at = recorded.alarms()[0];
    let verdict = |events: &[Event]| {
        let mut emulator = recorded.replay(events, Position::default());
        schedule::replay(&mut emulator, 3);
        emulator.verdict().unwrap()
    };
    let mut events = recorded.events.clone();
    events[at].role = Role::Vcpu;
    let flipped = verdict(&events);
    let divergence = flipped.divergence().unwrap();
    let found = (divergence.kind, divergence.position.event as usize);
    assert_eq!(found, (DivergenceKind::WrongRole, at), "{divergence}");
    // With the recorded clock value set to zero, the alarm is not due yet.
    let mut events = recorded.events.clone();
    if let Body::Clock { value, .. } = &mut events[at + 1].body {
        *value = 0;
    }
    let divergence = verdict(&events).divergence().unwrap().clone();
    assert!(divergence.position.event as usize > at + 1, "{divergence}");
}

#[derive(Clone, Default)]
struct MemorySink(Arc<Mutex<Vec<Event>>>);

impl RecordSink for MemorySink {
    fn events(&mut self, events: Vec<Event>) {
        self.0.lock().unwrap().extend(events);
    }
    fn snapshot(&mut self, _: Snapshot) {}
    fn console(&mut self, _: &[u8]) {}
    fn is_full(&self) -> bool {
        false
    }
    fn paused(&mut self, _: bool) {}
}

#[test]
fn alarm_wakes_sleeping_and_spinning_guests_on_two_threads() {
    for wait in [WFI, NOP] {
        let positions = || positions(100_000);
        let queue = AsyncQueue::default();
        let emulator = Emulator::record(guest(wait), positions(), Sleep::On, queue.clone());
        let sink = MemorySink::default();
        let done = io::record(emulator, queue, Box::new(sink.clone()), |_| {}).unwrap();
        let events = sink.0.lock().unwrap().clone();
        let replayer = Replayer::new(Box::new(events.into_iter()), Position::default(), LogEnd::Complete);
        let emulator = Emulator::replay(guest(wait), replayer, positions(), Sleep::On, Build::default());
        let verdict = io::replay(emulator, &ReplayOptions::default()).unwrap().verdict;
        assert!(verdict.is_match(), "{:?}", verdict.outcome);
        assert_eq!(verdict.digest, Some(done.digest));
    }
}

#[test]
fn standalone_alarm_latency_depends_only_on_guest_instructions() {
    // A sleeping guest reads the clock five instructions (8 ns each) after the alarm. A spinning guest needs
    // up to three more.
    for (wait, least, most) in [(WFI, 40, 40), (NOP, 40, 64)] {
        let mut bare = Standalone::new(guest(wait), 1_700_000_000_000_000_000);
        assert_eq!(bare.run(1_000_000), StopReason::PoweredOff);
        let late = lateness(bare.machine());
        assert!((least..=most).contains(&late), "the alarm was {late} ns late");
    }
}
