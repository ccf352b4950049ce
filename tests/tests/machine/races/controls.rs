//! Tests the recorder's instruction limit, its detection of hung guests, and scripted input.

use super::guest::{CHECK_EVERY, Guest, Run};
use heddle_proto::{AsyncEvent, Body};
use heddle_replay_engine::machine::MachineVersion;
use heddle_replay_engine::{Cutoff, InputScript, RecordControls};
use parking_lot::Mutex;
use std::sync::Arc;

const LIMIT: u64 = 5 * CHECK_EVERY + 7;

fn compile(harts: u32, body: &str) -> Option<Guest> {
    Guest::compile(&format!("#include \"board.h\"\nint main(int hart) {{ {body} return 0; }}"), harts, &[])
}

/// Records `guest` with an instruction limit, and checks that the recording replays.
fn record(guest: &Guest, script: Option<Box<dyn InputScript>>) -> Run {
    let run = guest.record(RecordControls { max_instructions: Some(LIMIT), script, chaos_seed: None });
    guest.replay(&run);
    assert_eq!(run.exit_code, u16::from(run.cutoff.is_some()));
    run
}

#[test]
fn instruction_limit_is_exact_on_every_machine() {
    let Some(mut guest) = compile(2, "compute(-1);") else { return };
    for version in MachineVersion::all() {
        guest.version = version;
        let run = record(&guest, None);
        assert_eq!((run.cutoff, run.icount), (Some(Cutoff::InstructionLimit), LIMIT));
    }
}

#[test]
fn trap_loop_ends_the_guest_only_if_no_hart_can_continue() {
    let fault = "*(volatile int *)8 = 1;";
    let sleep = "MTIMECMP[0] = MTIME + 10; set_handler(0, TIMER_IRQ);";
    for (harts, body, is_hung) in [
        (1, fault.to_string(), true),
        (3, fault.to_string(), true),
        (2, format!("if (hart == 0) {fault}"), true),
        (2, format!("if (hart == 1) {fault} for (;;) {{}}"), true),
        (2, format!("if (hart == 1) {fault} compute(20000);"), false),
        (2, format!("if (hart == 1) {fault} {sleep} compute(20000); wfi();"), false),
    ] {
        let Some(guest) = compile(harts, &body) else { return };
        let run = record(&guest, None);
        assert!(run.icount >= CHECK_EVERY, "{body}");
        match run.cutoff {
            Some(Cutoff::TrapLoop(trap_loop)) if is_hung => {
                let text = trap_loop.to_string();
                assert!(text.starts_with("store access fault") && text.contains("traps for ever"), "{text}");
            }
            cutoff => assert!(cutoff.is_none() && !is_hung, "{body}: {cutoff:?}"),
        }
    }
}

#[test]
fn deadlock_needs_every_wakeup_to_be_impossible() {
    let timer = "MTIMECMP[hart] = MTIME + 10000;";
    let uart = "enable_uart_interrupt();";
    for (setup, is_console_open, cutoff) in [
        (String::new(), true, Some(Cutoff::Deadlock)),
        (timer.to_string(), true, Some(Cutoff::Deadlock)),
        (format!("{timer} set_handler(0, TIMER_IRQ);"), true, None),
        ("MTIMECMP[hart] = -1; set_handler(0, TIMER_IRQ);".into(), true, Some(Cutoff::Deadlock)),
        (uart.to_string(), true, Some(Cutoff::Deadlock)),
        ("set_handler(0, EXTERNAL_IRQ);".into(), true, Some(Cutoff::Deadlock)),
        (format!("{uart} set_handler(0, EXTERNAL_IRQ);"), false, Some(Cutoff::Deadlock)),
    ] {
        let Some(mut guest) = compile(2, &format!("{setup} wfi();")) else { return };
        guest.input = (!is_console_open).then_some(b"");
        assert_eq!(record(&guest, None).cutoff, cutoff, "{setup}");
    }
}

/// Types one byte `delay` instructions after each `>`.
struct Typist {
    delay: u64,
    due: Option<u64>,
    printed: Arc<Mutex<Vec<u64>>>,
}

impl InputScript for Typist {
    fn printed(&mut self, icount: u64, byte: u8) {
        self.printed.lock().push(icount);
        if byte == b'>' {
            self.due = Some(icount + self.delay);
        }
    }
    fn due_icount(&self) -> Option<u64> {
        self.due
    }
    fn take(&mut self, _: u64) -> Vec<u8> {
        self.due = None;
        b"x".to_vec()
    }
}

fn input_icounts(run: &Run) -> Vec<u64> {
    let inputs = run.events.iter().filter(|event| matches!(event.body, Body::Async(AsyncEvent::Char { .. })));
    inputs.map(|event| event.icount).collect()
}

#[test]
fn script_delivers_input_at_its_exact_icount() {
    let body = r#"for (int i = 0; i < 3; i++) { print("=>"); while (!(UART[5] & 1)) {} (void)UART[0]; }"#;
    let Some(guest) = compile(1, body) else { return };
    for delay in [0, 1, 2, 7, 150_001] {
        let printed = Arc::<Mutex<Vec<u64>>>::default();
        let run = record(&guest, Some(Box::new(Typist { delay, due: None, printed: printed.clone() })));
        let replayed = guest.replay(&run).console_icounts;
        assert_eq!(*printed.lock(), replayed);
        let expected: Vec<u64> = replayed.chunks(2).map(|prompt| prompt[1] + delay).collect();
        assert_eq!((run.cutoff, expected.len(), input_icounts(&run)), (None, 3, expected));
    }
}

#[test]
fn script_delivers_input_early_only_if_no_timer_wakes_the_guest() {
    let wait = "set_handler(0, EXTERNAL_IRQ); enable_uart_interrupt(); wfi();";
    let nap = "MTIMECMP[0] = MTIME + 10000; set_handler(0, TIMER_IRQ); wfi(); compute(1000);";
    let Some(guest) = compile(1, &format!("print(\">\"); {nap} {wait}")) else { return };
    let run = record(&guest, Some(Box::new(Typist { delay: LIMIT, due: None, printed: Arc::default() })));
    let inputs = input_icounts(&run);
    assert_eq!((run.cutoff, inputs.len()), (None, 1));
    assert!((3000..run.icount).contains(&inputs[0]), "{inputs:?}");
}
