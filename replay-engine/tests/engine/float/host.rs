//! Tests the fast path that uses the host's floating-point unit once NX is set. Its results and flags must
//! equal those of the integer implementation.

use super::model::{DOUBLE, Layout, Operation, SINGLE};
use super::{LAYOUTS, run_in, seeds};
use heddle_replay_engine::machine::float::{Double, Environment, Rounding, Single, flag};
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

const OPERATIONS: [Operation; 6] = [
    Operation::Add,
    Operation::Subtract,
    Operation::Multiply,
    Operation::Divide,
    Operation::Root,
    Operation::MultiplyAdd,
];

/// Returns the result and flags of an operation. `is_inexact` specifies whether NX is already set.
fn run_after(
    layout: Layout,
    operation: Operation,
    operands: [u64; 3],
    mode: Rounding,
    is_inexact: bool,
) -> (u64, u8) {
    let env = Environment { is_inexact, ..Environment::new(mode) };
    match layout {
        SINGLE => run_in::<Single>(operation, operands, env),
        _ => run_in::<Double>(operation, operands, env),
    }
}

/// Runs an operation in all rounding modes, with and without the inexact flag (NX) already set, and compares
/// the results. Returns whether the fast path was seen to run. It can be recognized because it returns an
/// inexact result without raising NX again.
fn check(layout: Layout, operation: Operation, operands: [u64; 3], from: &str) -> bool {
    let mut used_host = false;
    for mode in Rounding::ALL {
        let expected = run_after(layout, operation, operands, mode, false);
        let found = run_after(layout, operation, operands, mode, true);
        assert_eq!(
            (found.0, found.1 | flag::NX),
            (expected.0, expected.1 | flag::NX),
            "{from}: {operation:?} {mode:?} of {operands:#x?}, binary{}",
            layout.width
        );
        used_host |= found.1 != expected.1;
    }
    used_host
}

#[test]
fn all_pairs_of_special_values_with_nx_raised() {
    for layout in LAYOUTS {
        let specials = layout.specials();
        for (i, a) in specials.iter().enumerate() {
            for (j, b) in specials.iter().enumerate() {
                let c = specials[(7 * i + 13 * j) % specials.len()];
                for operation in OPERATIONS {
                    check(layout, operation, [*a, *b, c], "special values");
                }
            }
        }
    }
}

#[test]
fn seeded_operands_with_nx_raised() {
    for seed in seeds(10) {
        let from = format!("HEDDLE_SEED={seed}");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut host_count = 0u32;
        for _ in 0..2000 {
            for layout in LAYOUTS {
                let operands = layout.operands(&mut rng);
                for operation in OPERATIONS {
                    host_count += u32::from(check(layout, operation, operands, &from));
                }
            }
        }
        // The limit is only a small share of the 24,000 operations. Many operands need the software
        // implementation, and `check` cannot detect the fast path if the result is exact.
        assert!(host_count > 1000, "{from}: the fast path was used only {host_count} times");
    }
}

#[test]
fn fast_path_requires_nearest_even_and_nx() {
    for layout in LAYOUTS {
        // All six results are inexact.
        let operands = match layout {
            SINGLE => [1.1f32, 0.03, 7.7].map(|number| u64::from(number.to_bits())),
            _ => [1.1f64, 0.03, 7.7].map(f64::to_bits),
        };
        for operation in OPERATIONS {
            for mode in Rounding::ALL {
                for is_inexact in [false, true] {
                    let used_host = is_inexact && mode == Rounding::NearestEven;
                    let raised = run_after(layout, operation, operands, mode, is_inexact).1;
                    let expected = if used_host { 0 } else { flag::NX };
                    assert_eq!(raised, expected, "{operation:?} {mode:?}, {is_inexact}, {layout:?}");
                }
            }
        }
    }
}

/// Checks explicit expected results and flags at the limits of the fast path.
#[test]
fn flags_at_the_edges_with_nx_raised() {
    use Operation::{Add, Divide, Multiply, MultiplyAdd, Root, Subtract};
    let most = f64::MAX;
    let least = f64::MIN_POSITIVE;
    let infinity = f64::INFINITY;
    // Half of this value lies exactly between the largest subnormal number and the smallest normal number. It
    // rounds up to the normal number, but still raises the underflow flag.
    let twice = least * (2.0 - f64::EPSILON);
    let tiny = flag::UF | flag::NX;
    let huge = flag::OF | flag::NX;
    let cases = [
        (Multiply, [twice, 0.5, 0.0], (least, tiny)),
        (Divide, [twice, 2.0, 0.0], (least, tiny)),
        (MultiplyAdd, [twice, 0.5, 0.0], (least, tiny)),
        // An exact subnormal result raises no flags.
        (Divide, [least, 2.0, 0.0], (least / 2.0, 0)),
        // Results that round to zero.
        (Multiply, [1e-200, 1e-200, 0.0], (0.0, tiny)),
        (Divide, [1e-200, 1e200, 0.0], (0.0, tiny)),
        (MultiplyAdd, [1e-200, 1e-200, 0.0], (0.0, tiny)),
        (MultiplyAdd, [-1e-200, 1e-200, 0.0], (-0.0, tiny)),
        // Exact results with a zero result or a zero operand.
        (Add, [0.0, -0.0, 0.0], (0.0, 0)),
        (Add, [-0.0, -0.0, 0.0], (-0.0, 0)),
        (Subtract, [1.5, 1.5, 0.0], (0.0, 0)),
        (Multiply, [-0.0, 5.0, 0.0], (-0.0, 0)),
        (Divide, [0.0, -5.0, 0.0], (-0.0, 0)),
        (Root, [-0.0, 0.0, 0.0], (-0.0, 0)),
        (MultiplyAdd, [0.0, 5.0, -0.0], (0.0, 0)),
        (MultiplyAdd, [0.0, -5.0, -0.0], (-0.0, 0)),
        (MultiplyAdd, [0.0, 5.0, least], (least, 0)),
        // Overflow. A fused operation does not overflow if only its intermediate product is too large.
        (Add, [most, most, 0.0], (infinity, huge)),
        (Multiply, [most, -2.0, 0.0], (-infinity, huge)),
        (Divide, [most, 0.5, 0.0], (infinity, huge)),
        (MultiplyAdd, [most, 2.0, 1.0], (infinity, huge)),
        (MultiplyAdd, [most, 2.0, -most], (most, 0)),
        (Divide, [1.0, -0.0, 0.0], (-infinity, flag::DZ)),
    ];
    for (operation, numbers, (number, flags)) in cases {
        let operands = numbers.map(f64::to_bits);
        let found = run_after(DOUBLE, operation, operands, Rounding::NearestEven, true);
        assert_eq!(found, (number.to_bits(), flags), "{operation:?} of {numbers:?}");
    }
}
