//! Compares single floating-point instructions in native code with the interpreter, on operands near the limits of
//! the formats.

use super::{EAGER, has_jit};
use crate::float::model::{DOUBLE, SINGLE};
use crate::reference::encoding::j_type;
use crate::reference::instructions::Generator;
use heddle_replay_engine::machine::float::flag;
use heddle_replay_engine::machine::hart::{Hart, status};
use heddle_replay_engine::machine::ram::{PAGE, Ram};
use heddle_replay_engine::machine::{Execution, Machine, NullHost, RAM_BASE};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// Values at and around the limits of the integer types.
const LIMITS: [f64; 5] = [0.0, 2147483648.0, 4294967296.0, 9223372036854775808.0, 18446744073709551616.0];

/// Returns a machine that executes `instruction` and then loops.
fn machine(instruction: u32, execution: Execution) -> Machine {
    let mut ram = Ram::new(PAGE);
    ram.write(0, [instruction, j_type(0, 0)].map(u32::to_le_bytes).as_flattened()).unwrap();
    let mut machine = Machine::new(ram, Hart::new(RAM_BASE), 0, vec![]);
    machine.set_execution(execution);
    machine
}

/// Returns a hart with interesting values in the registers that `instruction` reads.
fn hart(random: &mut Generator, instruction: u32) -> Hart {
    let mut hart = Hart::new(RAM_BASE);
    hart.mtvec = RAM_BASE + 4;
    hart.mstatus |= status::FS;
    hart.fcsr = flag::NX;
    hart.x[..32].copy_from_slice(&random.registers());
    let doubles = DOUBLE.operands(&mut random.rng);
    let singles = SINGLE.operands(&mut random.rng);
    for (operand, shift) in [15, 20, 27].into_iter().enumerate() {
        let mut double = doubles[operand];
        let mut single = singles[operand];
        if random.one_in(6) {
            let near =
                random.one_of(&LIMITS) * random.one_of(&[1.0, -1.0]) + f64::from(random.below(9)) / 4.0 - 1.0;
            double = near.to_bits();
            single = (near as f32).to_bits().into();
        }
        // The generator usually keeps doubles in the first 16 registers.
        let register = (instruction >> shift & 31) as usize;
        hart.f[register] = if register < 16 { double } else { single | u64::MAX << 32 };
    }
    hart
}

#[test]
fn float_instructions_give_the_same_results_and_flags() {
    if !has_jit() {
        return;
    }
    let mut random = Generator { rng: ChaCha8Rng::seed_from_u64(1), has_floats: true };
    let instructions = if std::env::var_os("HEDDLE_FULL").is_some() { 50_000 } else { 1500 };
    let mut cases = 0;
    let mut native = 0;
    for _ in 0..instructions {
        let instruction = random.float();
        let mut machines = [Execution::Interpreter, EAGER].map(|execution| machine(instruction, execution));
        for _ in 0..random.rng.random_range(100..200) {
            let before = hart(&mut random, instruction);
            let native_before = machines[1].native_instructions();
            for machine in &mut machines {
                *machine.hart_mut() = before.clone();
                // Native code stops one instruction before the end of a run.
                machine.run(machine.icount() + 3, &mut NullHost);
            }
            let [expected, found] = machines.each_ref().map(Machine::hart);
            let text = || machines[0].instruction_at(RAM_BASE);
            assert!(
                expected == found,
                "{} with {:x?}: {:x?} != {:x?}",
                text(),
                before.f,
                expected.f,
                found.f
            );
            cases += 1;
            native += u64::from(machines[1].native_instructions() > native_before && found.mcause == 0);
        }
    }
    assert!(native * 3 > cases, "only {native} of {cases} cases ran as native code");
}
