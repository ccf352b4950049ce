//! Compares native code with the interpreter on random programs with paging, interrupts, self-modifying code and
//! several harts.
//!
//! `HEDDLE_SEEDS=N` runs N programs, and `HEDDLE_SEED=S` runs only program S.

mod float;
pub mod program;

use heddle_replay_engine::machine::{Execution, Machine};
use heddle_replay_engine::standalone::Standalone;
use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// The number of instructions for which each program runs.
pub const INSTRUCTIONS: u64 = 25_000;
pub const EAGER: Execution = Execution::EagerJit { code_bytes: 16 << 20 };
/// A cache that overflows after a few compilations.
const EAGER_AND_SMALL: Execution = Execution::EagerJit { code_bytes: 32 << 10 };

/// Returns whether this host can run native code. If not, prints that the calling test is skipped.
pub fn has_jit() -> bool {
    Execution::check_jit().inspect_err(|error| println!("skipped: {error}")).is_ok()
}

pub fn start(seed: u64, execution: Execution) -> Standalone {
    let mut machine = program::machine(seed);
    machine.set_execution(execution);
    Standalone::new(machine, 0)
}

fn assert_same(expected: &Machine, found: &Machine, context: &str) {
    let summary = |machine: &Machine| {
        let progress = (machine.icount(), machine.faults(), machine.virtual_now(), machine.current_hart());
        (progress, machine.ram().dirty().to_vec())
    };
    assert_eq!(summary(expected), summary(found), "{context}");
    assert_eq!(expected.register_hash(), found.register_hash(), "{context}");
    for (expected, found) in expected.all_harts().zip(found.all_harts()) {
        assert_eq!(
            (expected.pc, &expected.x[..32], expected.f),
            (found.pc, &found.x[..32], found.f),
            "{context}"
        );
        assert_eq!(expected, found, "{context}");
    }
    let page = expected.ram().pages().iter().zip(found.ram().pages()).position(|(a, b)| a != b);
    assert_eq!(page, None, "a page of RAM differs: {context}");
}

/// Runs a program on the interpreter, as native code, and switching at random. Returns the number of instructions
/// that the second of these executed, and the number of those that ran as native code.
fn compare(seed: u64) -> (u64, u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(!seed);
    let [mut interpreted, mut compiled, mut switching] =
        [Execution::Interpreter, EAGER, Execution::Jit].map(|execution| start(seed, execution));
    // The remainder modulo 3 selects the privilege mode.
    if seed % 4 == 0 {
        for guest in [&mut interpreted, &mut compiled, &mut switching] {
            guest.machine_mut().hash_registers();
        }
    }
    let mut icount = 0;
    while icount < INSTRUCTIONS {
        let scale = rng.random_range(0..14);
        icount = INSTRUCTIONS.min(icount + rng.random_range(1..=1 << scale));
        if rng.random_ratio(1, 8) {
            let executions = [Execution::Interpreter, Execution::Jit, Execution::Jit, EAGER_AND_SMALL];
            switching.machine_mut().set_execution(*executions.choose(&mut rng).unwrap());
        }
        let stop = interpreted.run(icount);
        for (name, guest) in [("compiled", &mut compiled), ("switching", &mut switching)] {
            let context = format!("HEDDLE_SEED={seed}, {name}, icount {icount}");
            assert_eq!(guest.run(icount), stop, "{context}");
            assert_same(interpreted.machine(), guest.machine(), &context);
        }
    }
    assert_eq!(interpreted.machine().native_instructions(), 0);
    (compiled.machine().icount(), compiled.machine().native_instructions())
}

#[test]
fn random_programs_give_the_same_states_with_and_without_the_jit() {
    if !has_jit() {
        return;
    }
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("HEDDLE_SEED") {
        compare(seed);
        return;
    }
    let (first, programs) = match std::env::var_os("HEDDLE_FULL") {
        Some(_) => (u64::from(rand::random::<u32>()), 100_000),
        None => (0, 2000),
    };
    let programs = number("HEDDLE_SEEDS").unwrap_or(programs);
    let (all, native) = (first..first + programs).map(compare).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    eprintln!("{programs} programs from seed {first} on: {native} of {all} instructions ran as native code");
    assert!(all > programs * INSTRUCTIONS * 9 / 10, "too many programs stopped early");
    assert!(native * 10 >= all * 9, "less than 90% of the instructions ran as native code");
}

#[test]
fn hashing_registers_does_not_change_the_execution() {
    for seed in 0..100 {
        let [mut plain, mut hashed] = [Execution::Interpreter; 2].map(|execution| start(seed, execution));
        hashed.machine_mut().hash_registers();
        assert_eq!(plain.run(INSTRUCTIONS), hashed.run(INSTRUCTIONS));
        assert!(plain.machine().all_harts().eq(hashed.machine().all_harts()), "seed {seed}");
        assert!(plain.machine().ram().pages() == hashed.machine().ram().pages(), "seed {seed}");
    }
}

/// The native code of a running machine must be mapped executable, and nowhere writable.
#[test]
fn native_code_is_never_writable() {
    if !has_jit() {
        return;
    }
    let mut guest = start(1, EAGER);
    guest.run(INSTRUCTIONS);
    assert!(guest.machine().native_instructions() > 0);
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let permissions = |line: &str| line.split(' ').nth(1).unwrap().to_string();
    let ours: Vec<String> =
        maps.lines().filter(|line| line.contains("memfd:heddle-jit")).map(permissions).collect();
    assert!(!ours.is_empty() && ours.iter().all(|permissions| permissions == "r-xs"), "{maps}");
    assert!(!maps.lines().any(|line| permissions(line).contains("wx")), "{maps}");
}
