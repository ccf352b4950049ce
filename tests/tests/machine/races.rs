//! Tests that chaos scheduling finds the races of small guests, and raises no alarm for their corrections.

mod controls;
mod guest;
mod linux;

use guest::{Guest, Run};
use heddle_proto::{AsyncEvent, Body};
use heddle_replay_engine::{AsyncQueue, RecordControls};
use heddle_tests::{count, seed};
use std::collections::HashSet;

/// The number of seeds within which a race must be found.
const SEEDS: u64 = 100;
/// The icount at which a guest counts as hung.
const INSTRUCTIONS_MAX: u64 = 20_000_000;
/// Makes a guest run for a few million instructions before it reaches its race.
const LATE: &str = "-DSELF_TEST_ROUNDS=300000";

fn controls(chaos_seed: Option<u64>) -> RecordControls {
    RecordControls { chaos_seed, max_instructions: Some(INSTRUCTIONS_MAX), script: None }
}

fn compile(file: &str, harts: u32, options: &[&str]) -> Option<Guest> {
    let mut guest = Guest::compile(&format!("#include \"{file}.c\""), harts, options)?;
    guest.input = Some(b"status\n");
    Some(guest)
}

/// Asserts that the guest passes without chaos, that nine of ten searches find its race, that each failure
/// replays, and that the corrected guest always passes.
fn check_race(file: &str, harts: u32, options: &[&str]) {
    let Some(racy) = compile(file, harts, options) else { return };
    assert_eq!(racy.record(controls(None)).exit_code, 0, "{file} fails without chaos");
    let first = seed();
    let tries = count(1, 10);
    let mut found = 0;
    let mut runs = 0;
    for attempt in 0..tries {
        let seeds = (0..SEEDS).map(|number| first.wrapping_add(attempt * SEEDS + number));
        let mut recordings = seeds.inspect(|_| runs += 1).map(|seed| racy.record(controls(Some(seed))));
        if let Some(failure) = recordings.find(|run| run.exit_code != 0) {
            racy.replay(&failure);
            found += 1;
        }
    }
    eprintln!("{file} {options:?} on {harts} harts: found in {found} of {tries} tries, with {runs} runs");
    assert!(found * 10 >= tries * 9, "{file}: the race was found in only {found} of {tries} tries");

    let Some(fixed) = compile(file, harts, &[options, &["-DFIXED"]].concat()) else { return };
    let seeds = if options.contains(&LATE) { count(2, 200) } else { count(20, 200) };
    for seed in (0..seeds).map(|number| first.wrapping_add(number)) {
        let run = fixed.record(controls(Some(seed)));
        assert_eq!((run.exit_code, run.cutoff), (0, None), "the corrected {file} fails with seed {seed}");
    }
}

#[test]
fn finds_lost_update_between_harts() {
    check_race("lost_update", 2, &[]);
}

#[test]
fn finds_interrupt_against_mainline_code() {
    check_race("interrupt_update", 1, &[]);
}

#[test]
fn finds_check_then_act() {
    check_race("check_then_act", 2, &[]);
}

#[test]
fn finds_lock_order_deadlock() {
    check_race("lock_order", 2, &[]);
}

#[test]
fn finds_missed_wakeup() {
    check_race("missed_wakeup", 2, &[]);
}

#[test]
fn finds_use_before_initialization() {
    check_race("use_before_init", 2, &[]);
}

#[test]
fn finds_races_with_timer_and_uart_interrupts() {
    check_race("missed_timer", 1, &[]);
    check_race("uart_count", 1, &[]);
}

#[test]
fn finds_races_on_eight_harts_and_in_unoptimized_code() {
    check_race("check_then_act", 8, &[]);
    check_race("lost_update", 2, &["-O0"]);
}

#[test]
fn finds_races_that_occur_once_after_a_long_start_up() {
    check_race("use_before_init", 2, &[LATE]);
    check_race("missed_timer", 1, &[LATE]);
}

fn execution(run: &Run) -> (u64, heddle_proto::Hash) {
    (run.icount, run.digest)
}

#[test]
fn seed_determines_the_execution() {
    for (file, harts) in [("lost_update", 3), ("interrupt_update", 1)] {
        let Some(guest) = compile(file, harts, &["-DFIXED"]) else { return };
        let executions =
            || (0..8).map(|seed| execution(&guest.record(controls(Some(seed))))).collect::<Vec<_>>();
        let first = executions();
        assert_eq!(first, executions(), "{file}");
        assert!(first.iter().collect::<HashSet<_>>().len() > 4, "{file}: {first:?}");
    }
}

#[test]
fn single_hart_without_interrupts_has_one_execution() {
    let Some(guest) = compile("lost_update", 1, &[]) else { return };
    let regular = execution(&guest.record(controls(None)));
    for seed in 0..8 {
        assert_eq!(execution(&guest.record(controls(Some(seed)))), regular, "seed {seed}");
    }
}

#[test]
fn delayed_disk_completions_replay() {
    let machine = || heddle_replay_engine::guest::short(2, 1).unwrap();
    let mut completions = HashSet::new();
    for seed in 0..count(4, 40) {
        let run = guest::record(machine(), controls(Some(seed)), AsyncQueue::default());
        assert_eq!(run.exit_code, 0, "seed {seed}");
        guest::replay(machine(), &run);
        let blocks =
            run.events.iter().filter(|event| matches!(event.body, Body::Async(AsyncEvent::Block { .. })));
        completions.insert(blocks.map(|event| event.icount).collect::<Vec<_>>());
    }
    assert!(completions.len() > 2, "{completions:?}");
}
