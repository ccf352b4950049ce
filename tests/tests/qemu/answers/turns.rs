//! Tests that chaos scheduling provokes races between QEMU's CPUs, and does no harm to a correct guest.

use super::races::{column, first_interleaving};
use super::{AARCH64, Board, Guest, RISCV64, X86_64, line_of, sources};
use heddle_tests::{CommandOutput, count};
use serde_json::json;

/// Builds `turns.c` with `defines`, and records it with `options`.
fn record(guest: &Guest, defines: &str, options: &str) -> CommandOutput {
    guest.build_kernel(&format!("{} {defines}", sources("turns.c")));
    let exit = if guest.board.qemu == X86_64.qemu {
        "-vga none -device isa-debug-exit,iobase=0xf4"
    } else {
        "-semihosting"
    };
    guest.heddle(&format!(
        "record qemu --smp 3 --symbols guest.elf --jobs 1 --success-code 0 {options} -- {} {exit} -display none -nic none -no-reboot -icount shift=3",
        guest.board.qemu
    ))
}

fn check_search(board: Board) {
    let Some(guest) = Guest::new(board) else { return };
    record(&guest, "", "--repeat 2 --no-chaos").expect(0);
    let series = record(&guest, "", "--chaos=1 --repeat 200 --until-fail").expect(3);
    assert!(series.err.contains("verified 1 recording"), "{}", series.err);
    let first = first_interleaving(&guest, &series);
    assert_eq!(
        (&first["kind"], column(&first, "line")),
        (&json!("lost-update"), json!(vec![line_of("turns.c", "The update"); 3]))
    );
    let cpus = column(&first, "cpu");
    assert!(cpus[0] == cpus[2] && cpus[0] != cpus[1], "{first:#}");
    check_undisturbed(&guest, "-DFIXED", count(6, 100));
}

/// Asserts that every run passes and replays, and that most of them differ.
fn check_undisturbed(guest: &Guest, defines: &str, runs: u64) {
    let series = record(guest, defines, &format!("--chaos=1 --repeat {runs} --keep all --verify")).expect(0);
    assert!(series.err.contains(&format!("verified {runs} recordings")), "{}", series.err);
    let (before, _) = series.out.split_once(" distinct execution").unwrap();
    let distinct: u64 = before.split_whitespace().last().unwrap().parse().unwrap();
    assert!(distinct > runs / 2, "{}", series.out);
}

#[test]
fn two_commands_lead_to_a_race_between_cpus_on_x86_64() {
    check_search(X86_64);
}

#[test]
fn two_commands_lead_to_a_race_between_cpus_on_aarch64() {
    check_search(AARCH64);
}

#[test]
fn two_commands_lead_to_a_race_between_cpus_on_riscv64() {
    check_search(RISCV64);
}

#[test]
fn switches_do_not_make_qemu_corrupt_the_flags() {
    let Some(guest) = Guest::new(X86_64) else { return };
    check_undisturbed(&guest, "-DEXCHANGES", count(4, 40));
}
