//! A fuzz check that runs arbitrary bytes as guest code, both as native code and on the interpreter.

use heddle_replay_engine::machine::hart::{Hart, status};
use heddle_replay_engine::machine::ram::{PAGE, Ram};
use heddle_replay_engine::machine::{Execution, Machine, RAM_BASE};
use heddle_replay_engine::standalone::Standalone;

const RAM_BYTES: usize = 4 * PAGE;
/// The code starts shortly before a page boundary, so that most inputs cross it.
const CODE: usize = PAGE - 64;
const CODE_BYTES_MAX: usize = 1024;
/// A trap handler at the start of RAM that resumes two bytes after the trapping instruction, and keeps the pc within
/// the 2 KiB around the page boundary.
const HANDLER: [u32; 8] = [
    0x3410_2f73, // csrr t5, mepc
    0x402f_0f13, // addi t5, t5, 0x402
    0x7fef_7f13, // andi t5, t5, 0x7fe
    0x0000_1f97, // auipc t6, 1
    0xbf4f_8f93, // addi t6, t6, -0x40c
    0x01ff_0f33, // add t5, t5, t6
    0x341f_1073, // csrw mepc, t5
    0x3020_0073, // mret
];

/// Runs the input with and without the JIT, and panics if the states differ.
pub(super) fn check(code: &[u8]) -> bool {
    let code = &code[..code.len().min(CODE_BYTES_MAX)];
    let [mut interpreted, mut compiled] =
        [Execution::Interpreter, Execution::EagerJit { code_bytes: 1 << 20 }]
            .map(|execution| start(code, execution));
    for icount in [77, 500, 2000] {
        assert_eq!(interpreted.run(icount), compiled.run(icount));
        let a = interpreted.machine();
        let b = compiled.machine();
        assert_eq!((a.icount(), a.virtual_now(), a.hart()), (b.icount(), b.virtual_now(), b.hart()));
        assert!(a.ram().pages() == b.ram().pages(), "RAM differs at icount {icount}");
    }
    true
}

fn start(code: &[u8], execution: Execution) -> Standalone {
    let mut ram = Ram::new(RAM_BYTES);
    // Surround the input with `c.nop`, because zeros would trap at every step.
    let nops = [1, 0].repeat(1024);
    let handler: Vec<u8> = HANDLER.iter().flat_map(|word| word.to_le_bytes()).collect();
    for (at, bytes) in [(0, &handler[..]), (PAGE - 1024, &nops), (CODE, code)] {
        ram.write(at as u64, bytes).expect("the code is outside RAM");
    }
    let mut hart = Hart::new(RAM_BASE + CODE as u64);
    // Let the registers point into RAM, up to its very end.
    for (number, register) in (1..).zip(&mut hart.x[1..32]) {
        *register = RAM_BASE + RAM_BYTES as u64 - 264 * (number - 1);
    }
    hart.mtvec = RAM_BASE;
    hart.mstatus |= status::FS;
    hart.fcsr = 1;
    let mut machine = Machine::new(ram, hart, 0, vec![]);
    machine.set_execution(execution);
    Standalone::new(machine, 0)
}

/// Returns pieces of the benchmark guest, which is compiled C code.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let guest = include_bytes!("../../../replay-engine/guest/bench.bin");
    guest.chunks(512).take(6).map(<[u8]>::to_vec).collect()
}
