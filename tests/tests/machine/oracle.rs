//! Runs random programs on the built-in machine and on Unicorn, a RISC-V emulator derived from QEMU, and
//! compares registers, flags and memory.
//!
//! `HEDDLE_SEED=N` repeats one program. `./test` installs Unicorn in `target/venv`, and the test is skipped
//! without it.

mod encoding;
mod program;

use heddle_replay_engine::machine::hart::{Hart, status};
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Exit, Machine, NullHost};
use heddle_tests::{Child, count, root, skip};
use program::{CODE, CODE_BYTES, PAGE, Program, SCRATCH, State};
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

/// The address of the trap handler, which is past the end of every program.
const TRAPS: u64 = CODE + 0x8000;
const WFI: u32 = 0x1050_0073;
/// An instruction limit above what any program can execute, even if it takes every backward jump.
const INSTRUCTIONS_MAX: u64 = 20_000;
const BOX: u64 = 0xffff_ffff << 32;

/// Runs `code` on the built-in machine. Returns the final state, or the reason why the program did not reach
/// its end.
fn run_builtin(code: &[u8], before: &State) -> Result<State, String> {
    let mut ram = Ram::new(CODE_BYTES as usize + PAGE);
    ram.write(0, code).unwrap();
    ram.write(code.len() as u64, &WFI.to_le_bytes()).unwrap();
    ram.write(TRAPS - CODE, &WFI.to_le_bytes()).unwrap();
    ram.write(SCRATCH - CODE, &before.memory).unwrap();
    let mut hart = Hart::new(CODE);
    hart.x[..32].copy_from_slice(&before.x);
    hart.f = before.f;
    hart.fcsr = before.fcsr as u8;
    hart.mstatus |= status::FS;
    hart.mtvec = TRAPS;
    let mut machine = Machine::new(ram, hart, 0, vec![]);
    let exit = machine.run(INSTRUCTIONS_MAX, &mut NullHost);
    let hart = machine.hart();
    if exit != Exit::Idle || hart.pc != CODE + code.len() as u64 + 4 {
        let cause = hart.mcause;
        let at = hart.mepc;
        let value = hart.mtval;
        return Err(format!("{exit:?} at {:#x}; mcause {cause}, mepc {at:#x}, mtval {value:#x}", hart.pc));
    }
    Ok(State {
        x: hart.x[..32].try_into().unwrap(),
        f: hart.f,
        fcsr: u64::from(hart.fcsr),
        memory: machine.ram().slice(SCRATCH - CODE, PAGE).unwrap().to_vec(),
    })
}

/// A Unicorn process that runs one program after another.
struct Unicorn {
    child: Child,
}

impl Unicorn {
    /// Starts the process, or returns the reason why Unicorn is unavailable.
    fn start() -> Result<Unicorn, String> {
        let python = root().join("target/venv/bin/python");
        if !python.exists() {
            return Err(format!("{} is missing: run ./test install", python.display()));
        }
        let mut command = Command::new(python);
        command.arg(root().join("tests/oracle.py")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = Child::try_spawn(&mut command).map_err(|error| error.to_string())?;
        let mut ready = String::new();
        // The process prints nothing more until it gets a request, so the buffer holds only this line.
        BufReader::new(child.stdout()).read_line(&mut ready).map_err(|error| error.to_string())?;
        if !ready.starts_with("ready ") {
            return Err(format!("unicorn does not start: {}", child.wait()));
        }
        eprintln!("unicorn {}", ready["ready ".len()..].trim());
        Ok(Unicorn { child })
    }

    /// Runs `code` on Unicorn. Returns the final state, or `None` after an exception.
    fn run(&mut self, code: &[u8], before: &State) -> Option<State> {
        let mut request = (code.len() as u32).to_le_bytes().to_vec();
        request.extend_from_slice(code);
        let registers = before.x[1..].iter().chain(&before.f).chain([&before.fcsr]);
        request.extend(registers.flat_map(|value| value.to_le_bytes()));
        request.extend_from_slice(&before.memory);
        self.child.write_input(&request).unwrap();
        let mut answers = self.child.stdout();
        let mut head = [0; 9];
        answers.read_exact(&mut head).unwrap();
        let mut word = || {
            let mut bytes = [0; 8];
            answers.read_exact(&mut bytes).unwrap();
            u64::from_le_bytes(bytes)
        };
        let mut after = State { x: [0; 32], f: [0; 32], fcsr: 0, memory: vec![0; PAGE] };
        after.x[1..].iter_mut().for_each(|x| *x = word());
        after.f.iter_mut().for_each(|f| *f = word());
        after.fcsr = word();
        answers.read_exact(&mut after.memory).unwrap();
        let pc = u64::from_le_bytes(head[1..].try_into().unwrap());
        (head[0] == 0 && pc == CODE + code.len() as u64).then_some(after)
    }
}

/// Describes each difference between the built-in machine's state (`ours`) and Unicorn's (`theirs`).
fn differences(ours: &State, theirs: &State) -> Vec<String> {
    let mut found = vec![];
    let mut compare = |name: String, ours: u64, theirs: u64| {
        if ours != theirs {
            found.push(format!("{name}: ours {ours:#018x}, unicorn's {theirs:#018x}"));
        }
    };
    for n in 1..32 {
        compare(format!("x{n}"), ours.x[n], theirs.x[n]);
    }
    for n in 0..16 {
        compare(format!("f{n}"), ours.f[n], theirs.f[n]);
    }
    for n in 16..32 {
        // Unicorn does not NaN-box binary32 values, but the built-in machine must.
        compare(format!("f{n}"), ours.f[n], theirs.f[n] | BOX);
    }
    compare("fcsr".into(), ours.fcsr, theirs.fcsr);
    let doubleword = |memory: &[u8], at: usize| u64::from_le_bytes(memory[at..at + 8].try_into().unwrap());
    for at in (0..PAGE).step_by(8) {
        compare(format!("memory + {at:#x}"), doubleword(&ours.memory, at), doubleword(&theirs.memory, at));
    }
    found
}

/// Runs the first `items` items of a program on both emulators, and returns the differences.
fn check(unicorn: &mut Unicorn, program: &Program, items: usize) -> Vec<String> {
    let code = program.code(items);
    match (run_builtin(&code, &program.state), unicorn.run(&code, &program.state)) {
        (Ok(ours), Some(theirs)) => differences(&ours, &theirs),
        (Err(why), Some(_)) => vec![format!("the program did not finish on the built-in machine: {why}")],
        (Ok(_), None) => vec!["the program did not finish on Unicorn".into()],
        (Err(why), None) => {
            vec![format!("the program finished on neither emulator, so the generator is wrong: {why}")]
        }
    }
}

#[test]
fn random_programs_match_unicorn() {
    let mut unicorn = match Unicorn::start() {
        Ok(unicorn) => unicorn,
        Err(why) => return skip(why),
    };
    let given = std::env::var("HEDDLE_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    // A normal run always uses the same programs, and `--full` uses random ones.
    let first = given.unwrap_or_else(|| count(1, u64::from(rand::random::<u32>())));
    let programs = if given.is_some() { 1 } else { count(2_000, 100_000) };
    eprintln!("running {programs} programs, starting at seed {first}");
    for seed in first..first + programs {
        let program = Program::new(seed);
        let found = check(&mut unicorn, &program, program.items());
        if found.is_empty() {
            continue;
        }
        // The shortest prefix that shows a difference ends with the faulty instruction.
        let shortest = (1..=program.items()).find(|items| !check(&mut unicorn, &program, *items).is_empty());
        let items = shortest.unwrap_or(program.items());
        let culprit = CODE + program.code(items - 1).len() as u64;
        panic!(
            "the first difference comes from the item at {culprit:#x} or a jump to it; repeat with HEDDLE_SEED={seed}:\n{}\n{}",
            program.listing(),
            found.join("\n")
        );
    }
}
