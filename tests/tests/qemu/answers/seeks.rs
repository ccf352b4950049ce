//! Checks that the shortcuts for seeking and for faulty snapshots do not change an answer.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, functions, number};
use heddle_tests::count;
use heddle_tests::gdb::values;

/// Calls `mark` twice, far from each other and from power-on.
const TWO_MARKS: &str = r#"volatile unsigned marks;
    __attribute__((noipa)) void mark(void) { marks++; }
    __attribute__((noipa)) void spin(unsigned steps) { for (volatile unsigned step = 0; step < steps; step++) {} }
    __attribute__((noipa)) void last(void) { spin(100); finish(); }
    void run(void) { spin(400000); mark(); spin(600000); mark(); spin(5000); last(); }"#;

#[test]
fn backward_moves_find_near_and_distant_hits() {
    for board in [BUILTIN, CORTEX_M, X86_64, AARCH64].into_iter().take(count(2, 4) as usize) {
        let Some(guest) = Guest::running(board, TWO_MARKS) else { return };
        let icounts =
            |question| Vec::from_iter(guest.hits(question).iter().map(|hit| number(&hit["icount"])));
        let calls = icounts("calls mark");
        let writes = icounts("writes marks");
        let last = icounts("calls last")[0];
        // The first backward step after `continue` is far from QEMU's own snapshots.
        let steps = ["break *last", "continue", "delete", "reverse-stepi", "where", "reverse-stepi", "where"];
        let searches = ["reverse-continue", "where"].repeat(3);

        let (output, stops) = guest.gdb(100, &[&steps[..], &["break *mark"], &searches].concat());
        assert_eq!(stops, [last - 1, last - 2, calls[1], calls[0], 0], "{output}");

        let (output, stops) = guest.gdb(100, &[&steps[..], &["watch -location marks"], &searches].concat());
        // QEMU stops after a write, and the built-in machine at it.
        let after = u64::from(!guest.board.qemu.is_empty());
        assert_eq!(stops, [last - 1, last - 2, writes[1] + after, writes[0] + after, 0], "{output}");

        let pc = guest.state(&format!("--at {}", last - 2))["pc"].clone();
        let (output, _) = guest.gdb(100, &[&steps[..], &["p/x $pc"]].concat());
        assert_eq!(values(&output), [pc.as_str().unwrap()], "{output}");
    }
}

/// An idle guest has events of the main loop just before each interrupt, so QEMU's own pause comes before it.
#[test]
fn interrupt_is_taken_before_a_pause_at_its_icount() {
    for board in [CORTEX_M, AARCH64] {
        let Some(guest) = Guest::new(board) else { return };
        let source = r#"volatile unsigned ticks; void on_fault(void) {} void on_tick(void) { ticks++; acknowledge_timer(); }
            void run(void) { start_timer(); while (ticks < 20) __asm__ volatile("wfi"); finish(); }"#;
        guest.write("main.c", source);
        guest.record("main.c");
        let icounts = Vec::from_iter(guest.hits("traps --limit 6").iter().map(|hit| number(&hit["icount"])));
        let states = Vec::from_iter(icounts.iter().map(|icount| guest.state(&format!("--at {icount}"))));
        let handler = &states[0]["pc"];
        assert_ne!(functions(&states[0])[0], "run");
        for (icount, state) in icounts.iter().zip(&states) {
            assert_eq!((number(&state["icount"]), &state["pc"]), (*icount, handler));
        }
        let stop_in_handler = format!("break *{}", handler.as_str().unwrap());
        let commands = ["where", &stop_in_handler, "reverse-continue", "where", "p/x $pc"];
        let (output, stops) = guest.gdb(icounts[3], &commands);
        assert_eq!(stops, [icounts[3], icounts[2]], "{output}");
        assert_eq!(values(&output), [handler.as_str().unwrap()], "{output}");
    }
}

fn span_count(guest: &Guest) -> usize {
    guest.heddle("replay guest --spans 10 -o json").expect(0).json()["spans"].as_array().unwrap().len()
}

/// Only a replay shows that the later snapshots of this guest lack `mseccfg`, which QEMU 7.2 does not save.
#[test]
fn faulty_snapshots_are_tried_only_once() {
    let source = r#"volatile unsigned level;
        volatile unsigned security;
        void on_fault(void) {} void on_tick(void) {}
        static void spin(void) { for (volatile unsigned step = 0; step < 20000; step++) {} }
        void run(void) {
            for (unsigned round = 1; round <= 40; round++) {
                if (round == 20) __asm__ volatile("csrwi 0x747, 4");
                __asm__ volatile("csrr %0, 0x747" : "=r"(security));
                // Each byte of output is an event, between which snapshots can be taken.
                *(volatile char *)0x10000000 = '.';
                level = round;
                spin();
            }
            finish();
        }"#;
    for question in [None, Some("writes level"), Some("writes level --last --limit 30")] {
        let qemu = "qemu-system-riscv32 -M virt -cpu rv32,x-epmp=on -m 16 -bios none -serial stdio -kernel guest.elf";
        let Some(guest) = Guest::new(Board { qemu, ..RISCV32 }) else { return };
        guest.write("main.c", source);
        guest.record("main.c");
        let serial = question.map(|question| guest.hits(&format!("{question} --spans 1")));
        assert!(guest.index().len() > 5);
        match question {
            Some(question) => assert_eq!(Some(guest.hits(&format!("{question} --spans 10"))), serial),
            None => assert!(span_count(&guest) > 1),
        }
        assert_eq!(span_count(&guest), 1, "{question:?}");
    }
}
