//! Tests that chaos scheduling provokes races on QEMU, and that `query` and `diff` name them.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, line_of, sources};
use crate::queries::number;
use heddle_tests::{CommandOutput, count, multiboot, root};
use serde_json::{Value, json};

pub(super) fn column(race: &Value, key: &str) -> Value {
    race["steps"].as_array().unwrap().iter().map(|step| step[key].clone()).collect()
}

/// Compares the races with the guest's own counts, and their accesses with those that `reads` and `writes` list.
fn check_races(board: Board) {
    let Some(guest) = Guest::new(board) else { return };
    guest.record(&sources("races.c"));
    let last_value = |variable| number(&guest.hits(&format!("writes {variable} --last"))[0]["value"]);
    let mut races = guest.hits("races");
    races.sort_by_key(|race| race["kind"].to_string());
    let found =
        Vec::from_iter(races.iter().map(|race| (race["kind"].as_str().unwrap(), number(&race["count"]))));
    assert_eq!(found, [("lost-update", last_value("lost")), ("torn-read", last_value("torn"))], "{races:#?}");

    let [update, halves] = &races[..] else { unreachable!() };
    let lines = ["update's read", "handler's update", "update's write"].map(|text| line_of("races.c", text));
    assert_eq!(
        (column(update, "line"), column(update, "intruder")),
        (json!(lines), json!([false, true, false]))
    );
    assert_eq!(column(halves, "variable"), json!(["low", "low", "high", "high"]));
    let accesses = [guest.hits("reads total"), guest.hits("writes total")].concat();
    for (step, callers) in update["steps"].as_array().unwrap().iter().zip([
        &["update", "run"][..],
        &["on_tick"],
        &["update", "run"],
    ]) {
        let is_same = |hit: &Value| {
            ["icount", "kind", "pc", "address", "value"].iter().all(|key| hit[key] == step[key])
        };
        assert!(accesses.iter().any(is_same), "{step}");
        let functions =
            Vec::from_iter(step["backtrace"].as_array().unwrap().iter().map(|frame| &frame["function"]));
        assert_eq!(functions[..callers.len()], *callers, "{step}");
    }
    assert_eq!(guest.hits("races high"), std::slice::from_ref(halves));
    guest.heddle("query guest races updates").expect(4);
}

#[test]
fn races_match_the_guests_own_counts_on_the_builtin_machine() {
    check_races(BUILTIN);
}

#[test]
fn races_match_the_guests_own_counts_on_riscv32() {
    check_races(RISCV32);
}

#[test]
fn races_match_the_guests_own_counts_on_cortex_m() {
    check_races(CORTEX_M);
}

#[test]
fn races_match_the_guests_own_counts_on_aarch64() {
    check_races(AARCH64);
}

#[test]
fn races_match_the_guests_own_counts_on_x86_64() {
    check_races(X86_64);
}

#[test]
fn races_between_threads_match_the_guests_own_count() {
    for guest in [BUILTIN, RISCV32].into_iter().filter_map(Guest::new) {
        guest.record(&sources("threads.c"));
        let lost = number(&guest.hits("writes lost")[0]["value"]);
        let races = guest.hits("races");
        let found =
            Vec::from_iter(races.iter().map(|race| (column(race, "function"), number(&race["count"]))));
        assert_eq!(found, [(json!(["run", "second_thread", "run"]), lost)], "{races:#?}");
        let shared = guest.heddle("diff guest guest guest").expect(0);
        assert!(shared.err.contains("races that a good run has too"), "{}", shared.err);
    }
}

#[test]
fn equal_runs_have_the_same_interleavings_if_one_lacks_symbols() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.build_kernel(&sources("races.c"));
    guest.tool("strip guest.elf -o stripped.elf");
    for name in ["guest", "stripped"] {
        guest.heddle(&format!("record builtin --name {name} --sleep off --kernel {name}.elf")).expect(0);
    }
    for runs in ["stripped stripped guest", "guest guest stripped"] {
        let diff = guest.heddle(&format!("diff {runs} -o json")).expect(0);
        assert_eq!(diff.json()["interleavings"], json!([]), "{runs}");
        assert!(diff.err.contains("races that a good run has too"), "{}", diff.err);
    }
}

/// Builds `chaos.c` with `defines`, and records it with `options`.
fn record_series(guest: &Guest, defines: &str, options: &str) -> CommandOutput {
    guest.build(&format!("{} {defines} -o guest.elf", sources("chaos.c")));
    guest.heddle(&format!(
        "record qemu --chaos=1 {options} -- {} -display none -nic none -icount shift=5",
        guest.board.qemu
    ))
}

/// Runs the `heddle diff` command with which a series has ended, and returns the first interleaving.
pub(super) fn first_interleaving(guest: &Guest, series: &CommandOutput) -> Value {
    let (_, diff) = series.out.lines().last().unwrap().split_once(": heddle ").unwrap();
    guest.heddle(&format!("{diff} -o json")).json()["interleavings"][0].clone()
}

fn check_search(board: Board) {
    let Some(guest) = Guest::new(board) else { return };
    let series = record_series(&guest, "", "--repeat 200 --until-fail --jobs 1").expect(3);
    assert!(series.err.contains("verified 1 recording"), "{}", series.err);
    let first = first_interleaving(&guest, &series);
    let lines = ["early announcement", "handler's check"].map(|text| line_of("chaos.c", text));
    assert_eq!([&first["steps"][0]["line"], &first["steps"][2]["line"]], lines, "{first:#}");

    // A series of reruns finds the race again, but not in the corrected guest.
    let failed = series.out.split_whitespace().last().unwrap();
    guest.heddle(&format!("rerun {failed} --repeat 200 --until-fail")).expect(3);
    guest.build(&format!("{} -DFIXED -o fixed.elf", sources("chaos.c")));
    let fixed = guest.heddle(&format!("rerun {failed} --repeat 10 --with kernel=fixed.elf")).expect(0);
    // 0.7411 to the power of 10 is 0.05.
    assert!(
        fixed.out.contains("10 distinct executions") && fixed.out.contains("failure rate of 25.89 %"),
        "{}",
        fixed.out
    );
}

#[test]
fn two_commands_lead_to_a_race_with_an_interrupt_on_cortex_m() {
    check_search(CORTEX_M);
}

#[test]
fn two_commands_lead_to_a_race_with_an_interrupt_on_riscv32() {
    check_search(RISCV32);
}

#[test]
fn chaos_leaves_a_guest_half_of_each_timeout() {
    let Some(guest) = Guest::new(RISCV32) else { return };
    let repeat = format!("--repeat {} --keep first-good", count(9, 200));
    let relaxed = record_series(&guest, "-DBUSY_PERCENT=48", &repeat).expect(0);
    // No interrupt ever arrives, so only the speed distinguishes the runs.
    assert!(relaxed.out.contains("nothing varied"), "{}", relaxed.out);
    record_series(&guest, "-DBUSY_PERCENT=90", &format!("{repeat} --until-fail")).expect(3);
}

/// Starts the PIT, and keeps switching the RTC's periodic interrupt. Each such write wakes QEMU's main loop, and then logs a
/// read of a clock.
const BUSY_DEVICE: &str = "
.long 0x1badb002,0,-0x1badb002
.globl _start
_start: mov $0x34,%al; out %al,$0x43; mov $0x80,%al; out %al,$0x40; mov $0,%al; out %al,$0x40
    mov $20000,%ecx
1:  mov $0x0b,%al; out %al,$0x70
    mov %cl,%al; and $1,%al; shl $6,%al; or $2,%al; out %al,$0x71
    loop 1b
    mov $0x604,%dx; mov $0x2000,%ax; out %ax,%dx
2:  hlt; jmp 2b
";

/// Starts the PIT, and exchanges a quadword in a loop. Fails if QEMU fills the flags with garbage 20 times. The host's timing
/// can cause that now and then, but an interrupt that is aimed at the exchange nearly always does.
const WIDE_EXCHANGES: &str = "
.long 0x1badb002,0,-0x1badb002
.globl _start
_start: mov $0x200000,%esp; mov $0x34,%al; out %al,$0x43; mov $0x80,%al; out %al,$0x40; mov $0,%al; out %al,$0x40
    mov $200000,%esi; mov $0x44400,%edi; mov $20,%ecx
1:  add %edi,%ebp; cmpxchg8b (%edi); sete %al; test %al,%al; jmp 2f
2:  pushf; pop %eax; test %edi,%eax; jz 3f
    pushl $0; popf; loop 3f; out %al,$0xf4
3:  sub $1,%esi; jnz 1b
    mov $0x604,%dx; mov $0x2000,%ax; out %ax,%dx; hlt
";

/// Asserts that two runs of an x86 guest pass with chaos, and replay.
fn check_undisturbed(source: &str) {
    let Some(guest) = Guest::new(X86_64) else { return };
    multiboot(guest.dir.path(), source);
    let qemu = "qemu-system-x86_64 -m 16 -display none -nic none -device isa-debug-exit,iobase=0xf4 -icount shift=5 -kernel k.elf";
    let series =
        guest.heddle(&format!("record qemu --chaos=3 --repeat 2 --keep all --verify -- {qemu}")).expect(0);
    assert!(series.err.contains("verified 2 recordings"), "{}", series.err);
}

#[test]
fn chaos_does_not_move_the_clock_during_an_access_to_a_device() {
    check_undisturbed(BUSY_DEVICE);
}

#[test]
fn chaos_does_not_make_qemu_corrupt_the_flags() {
    check_undisturbed(WIDE_EXCHANGES);
}

#[test]
fn two_commands_lead_to_a_race_between_harts() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    let source = root().join("tests/tests/machine/races/lost_update.c");
    guest.tool(&format!(
        "gcc -g -O1 -ffreestanding -nostdlib {} -DHARTS=2 -Wl,-n,--section-start=.text=0x80000000 {} -o guest.elf",
        BUILTIN.options,
        source.display()
    ));
    let series = guest
        .heddle("record builtin --harts 2 --chaos=1 --repeat 200 --until-fail --jobs 1 --kernel guest.elf")
        .expect(3);
    let first = first_interleaving(&guest, &series);
    assert_eq!(
        (&first["kind"], column(&first, "variable")),
        (&json!("lost-update"), json!(["bytes_sent"; 3].to_vec()))
    );
    let cpus = column(&first, "cpu");
    assert!(cpus[0] == cpus[2] && cpus[0] != cpus[1], "{first:#}");

    // With this seed, the first run fails, so Heddle has to add both passing runs.
    let seed =
        series.err.split("--chaos=").nth(1).unwrap().split(|c: char| !c.is_ascii_digit()).next().unwrap();
    let line = format!(
        "record builtin --name j --harts 2 --chaos={seed} --repeat 9 --until-fail --jobs 1 --kernel guest.elf -o json"
    );
    assert_eq!(guest.heddle(&line).expect(3).json()["next"], "heddle diff j-good-1 j-good-2 j-1");
    let has_note = |line| guest.heddle(line).err.contains("must be the last");
    assert_eq!(["diff j-good-1 j-good-2 j-1", "diff j-1 j-good-1 j-good-2"].map(has_note), [false, true]);
    assert!(guest.heddle("diff j-good-1 j-1").expect(3).err.contains("a second passing run"));
}
