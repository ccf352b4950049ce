//! Checks that a call which is left by a jump gets no result, wherever a trap or a snapshot comes.

use super::values::column;
use super::{BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, line_of, sources};
use crate::queries::number;
use serde_json::Value;
use std::collections::BTreeSet;

fn record(board: Board, options: &str) -> Option<Guest> {
    let guest = Guest::new(board)?;
    guest.record(&format!("{} {options}", sources("abandoned.c")));
    Some(guest)
}

/// Checks the results of the calls that return, and lists those of the others.
fn other_results(hits: &[Value], calls: usize) -> Vec<String> {
    let results = column(hits, "retval");
    let (pairs, _) = results.as_chunks();
    assert_eq!(results.len(), calls);
    for (index, [returned, _]) in pairs.iter().enumerate() {
        assert_eq!(*returned, 100 + 2 * index);
    }
    BTreeSet::from_iter(pairs.iter().map(|[_, left]| left.to_string().replace('"', ""))).into_iter().collect()
}

#[test]
fn abandoned_call_has_no_result() {
    for guest in
        [RISCV32, CORTEX_M, X86_64].into_iter().filter_map(|board| record(board, "-DCALLS=8 -DDELAY=0"))
    {
        assert_eq!(other_results(&guest.hits("calls job"), 8), ["<no return>"], "{}", guest.board.qemu);
    }
}

#[test]
fn abandoned_call_has_no_result_if_a_span_ends_at_its_return_address() {
    const SNAPSHOT: u64 = 1_000_000;
    let options = |idle: u64| format!("-DCALLS=8 -DDELAY=0 -DIDLE={idle}");
    let line = format!("line abandoned.c:{}", line_of("abandoned.c", "@passed"));
    let arrival = |guest: &Guest| number(&guest.hits(&line)[1]["icount"]);
    let Some(early) = record(BUILTIN, &options(0)) else { return };
    let guest = record(BUILTIN, &options(SNAPSHOT - arrival(&early))).unwrap();
    assert_eq!([guest.index()[0], arrival(&guest)], [SNAPSHOT; 2]);
    assert_eq!(other_results(&guest.hits("calls job --limit 100"), 8), ["<no return>"]);
}

#[test]
fn abandoned_call_has_no_result_wherever_a_trap_comes() {
    for (board, delay) in [(BUILTIN, 3), (RISCV32, 10), (CORTEX_M, 30)] {
        let Some(guest) = record(board, &format!("-DCALLS=2000 -DDELAY={delay}")) else { continue };
        // Only QEMU hides the target of the instruction before a trap.
        let expected = &["<no return>", "<unavailable>"][..1 + usize::from(!board.qemu.is_empty())];
        assert_eq!(other_results(&guest.hits("calls job"), 2000), expected, "{}", board.qemu);
    }
}
