//! Compares the machine with a simple reference interpreter on random programs.
//!
//! The interpreter shares no code with the machine, and uses the exact model from the `float` tests for
//! floating point. `HEDDLE_SEED=S` reruns a single program.

mod atomics;
mod bits;
mod compressed;
pub mod encoding;
mod floats;
pub mod instructions;
mod interpreter;
pub mod program;

use heddle_replay_engine::machine::hart::{Hart, status};
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Execution, Exit, Machine, NullHost};
use interpreter::{CLOCK_SHIFT, Interpreter, Unsupported};
use program::{RAM_BYTES, program};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

const STEPS_MAX: u64 = 600;

/// Runs one program on both implementations and returns the number of executed instructions. One in five programs
/// runs as native code.
fn check(seed: u64) -> u64 {
    let before = program(seed);
    let execution =
        [Execution::Interpreter, Execution::EagerJit { code_bytes: 1 << 20 }][(seed % 5 / 4) as usize];
    run(&before, execution, step_sizes(seed)).unwrap_or_else(|found| {
        let single = run(&before, execution, || 1).err();
        let single = single.unwrap_or_else(|| "there is no difference".into());
        panic!("HEDDLE_SEED={seed}: {found}\n\nOne instruction at a time:\n{single}");
    })
}

/// Returns a generator of the number of instructions between comparisons. Depending on the seed, a program
/// runs all at once or in short random steps.
fn step_sizes(seed: u64) -> impl FnMut() -> u64 {
    let mut rng = ChaCha8Rng::seed_from_u64(!seed);
    let (least, most) = [(STEPS_MAX, STEPS_MAX), (1, 70), (1, 9)][(seed % 3) as usize];
    move || rng.random_range(least..=most)
}

/// Runs the interpreter and the machine in lockstep. Returns the number of executed instructions, or a
/// description of the first difference.
fn run(
    before: &Interpreter,
    execution: Execution,
    mut step_size: impl FnMut() -> u64,
) -> Result<u64, String> {
    let mut machine = machine(before);
    let mut reference = before.clone();
    machine.set_execution(execution);
    loop {
        let pc = reference.pc;
        let from = reference.icount;
        let to = (from + step_size()).min(STEPS_MAX);
        let mut is_over = to == STEPS_MAX;
        while reference.icount < to {
            if let Err(Unsupported) = reference.step() {
                is_over = true;
                break;
            }
        }
        let exit = machine.run(reference.icount, &mut NullHost);
        let found =
            if exit == Exit::Budget { difference(&machine, &reference) } else { Some(format!("{exit:?}")) };
        if let Some(found) = found {
            let to = reference.icount;
            let text = machine.instruction_at(pc);
            return Err(format!("after {from} instructions and up to {to}, from {pc:#x}  {text}\n{found}"));
        }
        if is_over {
            return Ok(reference.icount);
        }
    }
}

fn machine(reference: &Interpreter) -> Machine {
    let mut ram = Ram::new(RAM_BYTES);
    ram.write(0, &reference.memory).unwrap();
    let mut hart = Hart::new(reference.pc);
    hart.x[..32].copy_from_slice(&reference.x);
    hart.f = reference.f;
    hart.fcsr = reference.fcsr as u8;
    hart.mstatus |= if reference.has_floats { status::FS } else { 0 };
    hart.mtvec = reference.mtvec;
    Machine::new(ram, hart, CLOCK_SHIFT, vec![])
}

fn difference(machine: &Machine, reference: &Interpreter) -> Option<String> {
    let hart = machine.hart();
    let memory = machine.ram().slice(0, RAM_BYTES).unwrap();
    let others = [
        ("pc", hart.pc, reference.pc),
        ("icount", machine.icount(), reference.icount),
        ("fcsr", u64::from(hart.fcsr), reference.fcsr),
        ("instret", hart.instret(machine.icount()), reference.instret),
        ("faults", machine.faults(), reference.faults),
        ("mscratch", hart.mscratch, reference.mscratch),
        ("mepc", hart.mepc, reference.mepc),
        ("mcause", hart.mcause, reference.mcause),
        ("mtval", hart.mtval, reference.mtval),
    ];
    let is_same = hart.x[..32] == reference.x[..] && hart.f == reference.f && *memory == reference.memory[..];
    if is_same && others.iter().all(|(_, machine, reference)| machine == reference) {
        return None;
    }
    let mut pairs: Vec<(String, u64, u64)> =
        (0..32).map(|n| (format!("x{n}"), hart.x[n], reference.x[n])).collect();
    pairs.extend((0..32).map(|n| (format!("f{n}"), hart.f[n], reference.f[n])));
    pairs.extend(others.map(|(name, machine, reference)| (name.to_string(), machine, reference)));
    let byte = memory.iter().zip(&reference.memory).position(|(a, b)| a != b);
    if let Some(at) = byte {
        pairs.push((format!("memory + {at:#x}"), u64::from(memory[at]), u64::from(reference.memory[at])));
    }
    let found: Vec<String> = pairs
        .into_iter()
        .filter(|(_, machine, reference)| machine != reference)
        .map(|(name, machine, reference)| format!("{name}: machine {machine:#x}, reference {reference:#x}"))
        .collect();
    Some(found.join("\n"))
}

#[test]
fn random_programs_match_reference_interpreter() {
    if let Ok(seed) = std::env::var("HEDDLE_SEED") {
        check(seed.parse().unwrap());
        return;
    }
    // The default run uses fixed seeds. `./test --full` starts at a random seed.
    let (first, programs) = match std::env::var_os("HEDDLE_FULL") {
        Some(_) => (u64::from(rand::random::<u32>()), 200_000),
        None => (1, 10_000),
    };
    let executed: u64 = (first..first + programs).map(check).sum();
    eprintln!("{programs} programs from seed {first} on, {executed} instructions");
    // Guard against programs that end immediately and so compare nothing.
    assert!(executed > 60 * programs, "{executed} instructions");
}
