//! Tests the race detector with scripts of accesses and traps.

use super::*;
use crate::hits::Window;

/// Runs a script, and returns the icounts of each race. Each word is one instruction, and its index is its icount and,
/// times 4, its pc. `r` and `w` access the variable that follows, `cpu1` and `cpu0` switch, `irq` enters a handler, `ret`
/// returns to the instruction after the `irq` whose index follows, and `lock` synchronizes. `=N` gives a value, `@N` another pc.
fn races(script: &str) -> Vec<Vec<u64>> {
    let mut bytes = vec![];
    let mut detector = RaceDetector::new(HitLog::new(Window::ALL, |written: &[u8]| bytes.extend(written)));
    for (word, icount) in script.split(' ').zip(0..) {
        let (word, pc) =
            word.split_once('@').map_or((word, icount), |(word, pc)| (word, pc.parse().unwrap()));
        let (word, value) =
            word.split_once('=').map_or((word, None), |(word, value)| (word, value.parse().ok()));
        let trap = |kind| RawHit::new(kind, icount, 0, pc * 4);
        let continuation = Continuation::at([pc * 4; 2]);
        match word {
            "irq" => detector.enter_handler(trap(Kind::Interrupt), icount, continuation),
            "call" => detector.enter_handler(trap(Kind::Exception), icount, continuation),
            "lock" => detector.synchronize(icount),
            "nop" => {}
            _ if let Some(to) = word.strip_prefix("ret") => {
                detector.leave_handler(to.parse::<u64>().unwrap() * 4, false, icount)
            }
            _ if let Some(cpu) = word.strip_prefix("cpu") => detector.run_on(cpu.parse().unwrap(), icount),
            _ => {
                let location = u64::from(word.as_bytes()[1]) * 4;
                let is_write = word.starts_with('w');
                detector.access(Access {
                    icount,
                    pc: pc * 4,
                    address: location,
                    location,
                    value,
                    bytes: 4,
                    is_device: false,
                    is_write,
                });
            }
        }
    }
    detector.finish();
    drop(detector);
    let hits = Vec::from_iter(bytes.as_chunks().0.iter().map(|hit| RawHit::decode(hit).unwrap()));
    let groups =
        hits.split_inclusive(|hit| hit.related == 0).filter(|group| group[0].kind != Kind::Interrupt);
    groups.map(|group| group.iter().map(|hit| hit.icount).collect()).collect()
}

#[test]
fn finds_the_interleavings_that_no_serial_order_explains() {
    for (script, expected) in [
        ("rx irq rx wx ret1 wx", &[0, 3, 5][..]),
        ("rx irq wx ret1 rx", &[0, 2, 4]),
        ("wx irq wx ret1 rx", &[0, 2, 4]),
        ("wx irq rx ret1 wx", &[0, 2, 4]),
        ("rx irq wy wx ret1 ry", &[0, 2, 3, 5]),
        ("wx irq rx ry ret1 wy", &[0, 2, 3, 5]),
        ("rx cpu1 wx cpu0 wx", &[0, 2, 4]),
        ("rx irq wx ret1 lock wx", &[0, 2, 5]),
        // The handler switches to a new thread, and a later one switches back.
        ("rx irq ret99 wx irq ret1 wx", &[0, 3, 6]),
        ("rx irq irq wx ret2 ret1 wx", &[0, 3, 6]),
    ] {
        assert_eq!(races(script), [expected], "{script}");
    }
}

#[test]
fn ignores_harmless_interleavings() {
    for script in [
        "rx irq rx ret1 wx",
        "wx irq wx ret1 wx",
        "rx irq wy ret1 wx",
        "rx irq wx ret1 ry",
        "rx wx lock irq wx ret3 rx wx",
        "rx cpu1 cpu0 lock cpu1 wx cpu0 lock wx",
        "rx=1 irq wx=2 wx=1 ret1 wx=5",
        "rx@9 irq wx ret1 rx@9",
        "rx irq wx@1 ret1 nop rx@0",
        "rx call wx ret1 rx",
        // The second access is in another thread.
        "rx irq wx ret99 wx",
    ] {
        assert_eq!(races(script), [[0; 0]; 0], "{script}");
    }
}

#[test]
fn distance_counts_only_the_instructions_of_the_context() {
    let nops = "nop ".repeat(NEARBY_INSTRUCTIONS as usize);
    assert_eq!(races(&format!("rx irq wx {nops}ret1 wx")).len(), 1);
    assert_eq!(races(&format!("rx irq wx ret1 {nops}wx")).len(), 0);
}
