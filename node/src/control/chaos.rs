//! Derives the timing of a run's input, and the speed of a QEMU guest, from the seed of chaos scheduling. The built-in
//! machine schedules its own harts, interrupts and I/O, and the tap varies QEMU's interrupts and CPUs.

use crate::control::input_script::Script;
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_qemu::command::Plan;

/// The longest delay of an input is 2 to this power, in instructions.
const INPUT_DELAY_BITS: u64 = 22;
/// The shifts that replace `shift=auto`. Faster CPUs make delay loops expensive, and slower ones trigger watchdogs.
const AUTO_SHIFTS: [&str; 4] = ["auto", "3", "4", "5"];
/// The largest shift that QEMU supports.
const SHIFT_MAX: u32 = 10;

/// Returns a script that sends `input` at once, or line by line after each `prompt`. With a seed, each line is also
/// delayed by between one and a few million instructions.
pub fn input_script(input: &[u8], prompt: Option<&str>, seed: Option<u64>) -> Script {
    let lines = match (prompt, seed) {
        (None, None) => vec![input.to_vec()],
        _ => input.split_inclusive(|byte| matches!(byte, b'\r' | b'\n')).map(<[u8]>::to_vec).collect(),
    };
    let mut random = seed.map(|seed| blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
    Script::prompted(lines, prompt.unwrap_or_default(), || {
        let Some(random) = &mut random else { return 0 };
        let mut bytes = [0; 8];
        random.fill(&mut bytes);
        let bits = u64::from(bytes[0]) % (INPUT_DELAY_BITS + 1);
        (u64::from_le_bytes(bytes) >> 8) % (1 << bits)
    })
}

/// Returns `shift` itself, or the shift for half or twice the speed. Consecutive seeds cycle through the three.
pub fn vary_shift(shift: u32, seed: u64) -> u32 {
    match seed % 3 {
        0 => shift,
        1 => (shift + 1).min(SHIFT_MAX),
        _ => shift.saturating_sub(1),
    }
}

/// Changes the speed of a QEMU guest. A guest that starts from a saved state keeps its speed, because the state's
/// clock depends on it.
pub fn vary_qemu_speed(plan: &mut Plan, seed: u64, qemu: Capabilities, is_tapped: bool) {
    if plan.start_state.is_none() {
        let is_microcontroller = qemu.on_board(&plan.machine).has(Quirk::CortexM);
        plan.icount = vary_icount_options(&plan.icount, seed, is_tapped, is_microcontroller);
    }
}

/// With `has_jumps`, no shift is higher than the given or the initial one, because the tap's jumps of the clock may already halve the speed.
/// A real microcontroller is far slower than `shift=auto`, at which its tasks often finish before a tick can interrupt them.
fn vary_icount_options(options: &str, seed: u64, has_jumps: bool, is_microcontroller: bool) -> String {
    let vary = |option: &str| match option.strip_prefix("shift=").map(str::parse) {
        Some(Ok(shift)) if has_jumps => format!("shift={}", vary_shift(shift, seed).min(shift)),
        Some(Ok(shift)) => format!("shift={}", vary_shift(shift, seed)),
        Some(Err(_)) if has_jumps && !is_microcontroller => {
            format!("shift={}", AUTO_SHIFTS[(seed % 2) as usize])
        }
        Some(Err(_)) => format!("shift={}", AUTO_SHIFTS[(seed % AUTO_SHIFTS.len() as u64) as usize]),
        None => option.into(),
    };
    options.split(',').map(vary).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_replay_engine::io::InputScript;
    use std::collections::BTreeSet;

    #[test]
    fn consecutive_seeds_cycle_through_the_speeds() {
        let varied = |options| [0, 1, 2].map(|seed| vary_icount_options(options, seed, false, false));
        assert_eq!(
            varied("shift=10,sleep=on"),
            ["shift=10,sleep=on", "shift=10,sleep=on", "shift=9,sleep=on"]
        );
        assert_eq!(varied("shift=auto"), ["shift=auto", "shift=3", "shift=4"]);
        assert_eq!(vary_icount_options("shift=auto", 3, true, false), "shift=3");
        assert_eq!(vary_icount_options("shift=auto", 3, true, true), "shift=5");
        assert_eq!(varied("shift=5"), ["shift=5", "shift=6", "shift=4"]);
        assert_eq!(
            [0, 1, 2].map(|seed| vary_icount_options("shift=5", seed, true, true)),
            ["shift=5", "shift=5", "shift=4"]
        );
    }

    #[test]
    fn only_a_seed_delays_input() {
        let due = |seed| input_script(b"a\nb\n", None, seed).due_icount().unwrap();
        assert_eq!(due(None), 0);
        let delays: BTreeSet<u64> = (0..100).map(Some).map(due).collect();
        assert!(delays.first() < Some(&10) && delays.last() > Some(&100_000), "{delays:?}");
    }
}
