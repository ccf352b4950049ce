//! Tests of runs with a soft limit, and of stop requests from the host.

use crate::machine::cpu::scheduler::QUANTUM;
use crate::machine::exec::run::POLL_INTERVAL;
use crate::machine::hart::Hart;
use crate::machine::observe::{Interest, Observer};
use crate::machine::ram::Ram;
use crate::machine::{Execution, Exit, HostInterface, Machine, NullHost, RAM_BASE};
use crate::rng::SeededRng;
use heddle_proto::ClockKind;

/// The RAM offset of the guest's data.
const DATA: u64 = 0x10_0000;
/// The maximum number of instructions by which a run can pass its soft limit: the length of the longest block
/// minus one.
const OVERSHOOT_MAX: u64 = 62;

/// Creates a machine whose harts all start at the first word of `code`, each with its hart number in x8.
fn machine(code: &[u32], harts: u64) -> Machine {
    let mut ram = Ram::new(2 << 20);
    let bytes: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    assert!(ram.write(0, &bytes).is_some());
    let hart = |number: u64| {
        let mut hart = Hart::new(RAM_BASE);
        hart.x[4] = RAM_BASE + DATA;
        hart.x[8] = number;
        hart
    };
    let mut machine = Machine::new(ram, hart(0), 0, vec![]);
    (1..harts).for_each(|number| machine.add_hart(hart(number)));
    machine
}

/// Encodes a jump backwards by `words` instructions.
fn jump_back(words: usize) -> u32 {
    let to = (words as u32 * 4).wrapping_neg();
    (to >> 20 & 1) << 31 | (to >> 1 & 0x3ff) << 21 | (to >> 11 & 1) << 20 | (to >> 12 & 0xff) << 12 | 0x6f
}

/// Generates a loop that spans two pages. The loop has short and long sequences of straight-line code, each
/// followed by a branch over one instruction. Every 32nd iteration executes `pause`, so some time slices end
/// early at a `pause` and others run to their full length.
fn program(random: &mut SeededRng) -> Vec<u32> {
    let mut code = vec![];
    for length in [1, 2, 150, 3, 63, 64, 20, 62, 700, 5, 130] {
        for _ in 0..length {
            let mut register = || 8 + random.below(8) as u32;
            let rd = register();
            let a = register();
            let b = register();
            let at = random.below(256) as u32 * 8;
            code.push(match random.below(5) {
                0 => at << 20 | a << 15 | rd << 7 | 0x13,           // addi
                1 => b << 20 | a << 15 | rd << 7 | 0x33,            // add
                2 => b << 20 | a << 15 | 4 << 12 | rd << 7 | 0x33,  // xor
                3 => at << 20 | 4 << 15 | 3 << 12 | rd << 7 | 0x03, // ld, relative to x4
                _ => (at >> 5) << 25 | b << 20 | 4 << 15 | 3 << 12 | (at & 31) << 7 | 0x23, // sd
            });
        }
        // bltu x9, x8, .+8; addi x10, x10, 1
        code.extend([8 << 20 | 9 << 15 | 6 << 12 | 4 << 8 | 0x63, 1 << 20 | 10 << 15 | 10 << 7 | 0x13]);
    }
    // addi x5, x5, 1; andi x6, x5, 31; bnez x6, .+8; pause
    code.extend([1 << 20 | 5 << 15 | 5 << 7 | 0x13, 31 << 20 | 5 << 15 | 7 << 12 | 6 << 7 | 0x13]);
    code.extend([6 << 15 | 1 << 12 | 4 << 8 | 0x63, 0x0100_000f]);
    code.push(jump_back(code.len()));
    code
}

fn run_to(machine: &mut Machine, icount: u64) {
    while machine.run(icount, &mut NullHost) == Exit::Work {}
    assert_eq!(machine.icount(), icount);
}

fn assert_same(a: &Machine, b: &Machine) {
    let icount = a.icount();
    assert_eq!((icount, a.time_slice()), (b.icount(), b.time_slice()));
    for (number, (one, other)) in a.all_harts().zip(b.all_harts()).enumerate() {
        assert_eq!(one.pc, other.pc, "hart {number} at icount {icount}");
        assert_eq!(one.x[..32], other.x[..32], "hart {number} at icount {icount}");
        assert_eq!((one.mcause, other.mcause), (0, 0), "hart {number} at icount {icount}");
    }
    let page = (DATA / 4096) as u32;
    assert!(a.ram().page(page) == b.ram().page(page), "the data differs at icount {icount}");
}

#[test]
fn approximate_run_stops_near_target_and_matches_exact_run() {
    for harts in [1, 3] {
        let mut random = SeededRng::new(harts);
        let code = program(&mut random);
        let mut approximate = machine(&code, harts);
        let mut exact = machine(&code, harts);
        let mut overshoots = 0;
        for _ in 0..500 {
            let scale = random.below(14);
            let mut ahead = |from: u64, bound: u64| from + 1 + random.below(bound);
            let target = ahead(approximate.icount(), 1 << scale);
            // Choose the hard limit `until` in one of three places: near the current icount, at most one
            // block past `target`, or far past `target`.
            let until = match target % 3 {
                0 => ahead(approximate.icount(), 1 << scale),
                1 => ahead(target, OVERSHOOT_MAX) - 1,
                _ => target + 100_000,
            };
            while approximate.run_approximately(target, until, &mut NullHost) == Exit::Work {}
            let least = target.min(until);
            let most = until.min(target + OVERSHOOT_MAX);
            let icount = approximate.icount();
            assert!((least..=most).contains(&icount), "{icount} is not in {least}..={most}");
            overshoots += u64::from(icount > target);
            run_to(&mut exact, icount);
            assert_same(&approximate, &exact);
        }
        assert!(overshoots > 50, "only {overshoots} runs went past the soft limit, expected more than 50");
        assert!(
            approximate.icount() > 3 * QUANTUM,
            "the test is too short for every hart to get a time slice"
        );
    }
}

/// A host that requests a stop when the machine polls it for the Nth time, where N is `at`.
struct StopsAt {
    polls: u64,
    at: u64,
}

impl HostInterface for StopsAt {
    fn read_clock(&mut self, _: ClockKind, _: i64, icount: u64, _: &Hart) -> i64 {
        icount as i64
    }

    fn must_stop(&mut self) -> bool {
        self.polls += 1;
        self.polls == self.at
    }
}

#[test]
fn stop_request_is_polled_in_time_at_a_block_boundary() {
    // A loop of 100 `addi x5, x5, 1` instructions and a jump, which decodes into blocks of 63 and 38
    // instructions.
    let mut code = vec![1 << 20 | 5 << 15 | 5 << 7 | 0x13; 100];
    code.push(jump_back(code.len()));
    let end = 16 * POLL_INTERVAL;
    for harts in [1, 3] {
        let mut uninterrupted = machine(&code, harts);
        run_to(&mut uninterrupted, end);
        for at in 2..7 {
            let mut m = machine(&code, harts);
            let mut host = StopsAt { polls: 0, at };
            assert_eq!(m.run_approximately(12 * POLL_INTERVAL, 18 * POLL_INTERVAL, &mut host), Exit::Stopped);
            assert_eq!(host.polls, at);
            // The first poll happens before the first instruction.
            let icount = m.icount();
            assert!(
                icount <= (at - 1) * (POLL_INTERVAL + OVERSHOOT_MAX),
                "stopped at {icount}, after {at} polls"
            );
            if at == 2 || harts == 1 {
                assert!(icount >= (at - 1) * POLL_INTERVAL, "stopped at {icount}, after {at} polls");
                let offset = m.hart().pc - RAM_BASE;
                assert!([0, 4 * 63].contains(&offset), "stopped at {offset:#x}");
            }
            run_to(&mut m, end);
            assert_same(&m, &uninterrupted);
        }
    }
}

/// Handling events between polls must not postpone the next poll.
#[test]
fn stop_request_is_polled_in_time_while_guest_keeps_trapping() {
    // The program sets mtvec to its own start, so each `ecall` restarts it.
    let ecall = 0x73;
    let csrw_mtvec_x6 = 0x305 << 20 | 6 << 15 | 1 << 12 | 0x73;
    let auipc_x6 = 6 << 7 | 0x17;
    for at in 2..5 {
        let mut m = machine(&[auipc_x6, csrw_mtvec_x6, ecall], 1);
        let mut host = StopsAt { polls: 0, at };
        assert_eq!(m.run_approximately(12 * POLL_INTERVAL, 18 * POLL_INTERVAL, &mut host), Exit::Stopped);
        let icount = m.icount();
        assert!(
            (at - 1) * POLL_INTERVAL <= icount && icount <= (at - 1) * (POLL_INTERVAL + OVERSHOOT_MAX),
            "stopped at {icount}"
        );
    }
}

/// Lists the arrivals at the first addresses, and adds the next address after every 500 arrivals.
struct Arrivals {
    addresses: Vec<u64>,
    /// Whether to examine every instruction instead of setting breakpoints.
    steps: bool,
    seen: Vec<(u64, u64)>,
}

impl Observer for Arrivals {
    fn interest(&self) -> Interest {
        let breakpoints = self.addresses.first().filter(|_| !self.steps).into_iter().copied().collect();
        Interest { instructions: self.steps, breakpoints, ..Interest::default() }
    }

    fn instruction(&mut self, machine: &Machine) {
        if self.addresses.iter().take(1 + self.seen.len() / 500).any(|address| *address == machine.hart().pc)
        {
            self.breakpoint(machine);
        }
    }

    fn breakpoint(&mut self, machine: &Machine) -> Vec<u64> {
        self.seen.push((machine.icount(), machine.hart().trace_checksum()));
        self.addresses.get(self.seen.len() / 500).into_iter().copied().collect()
    }
}

#[test]
fn breakpoints_in_compiled_pages_agree_with_single_steps() {
    for harts in [1, 3] {
        let code = program(&mut SeededRng::new(harts));
        let [stepped, stopped] = [true, false].map(|steps| {
            let mut machine = machine(&code, harts);
            let addresses = [40, 1100, 0, 41, 1023, 1024, 600].map(|word| RAM_BASE + 4 * word).into();
            machine.attach(Arrivals { addresses, steps, seen: vec![] });
            run_to(&mut machine, 2_000_000);
            machine
        });
        assert_same(&stepped, &stopped);
        let [expected, seen] =
            [&stepped, &stopped].map(|machine| &machine.observer::<Arrivals>().unwrap().seen);
        assert!(expected.len() > 3500 && expected == seen);
        assert!(Execution::check_jit().is_err() || stopped.native_instructions() > 500_000);
    }
}
