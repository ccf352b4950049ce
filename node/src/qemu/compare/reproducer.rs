//! Turns a hunt's finding into a bare-metal program, which shows the difference on plain QEMU.
//!
//! The program is a fixed harness with a table of registers and memory. The harness maps the memory at its recorded
//! addresses, so no instruction has to be decoded. It jumps to the code, and prints the table after the next trap.
//!
//! A program is offered only if all of these hold:
//! - The recording's emulator prints the recorded result.
//! - The candidate prints something else, and each prints the same again.
//! - Without the instructions, both print the same.

mod excerpt;
mod plain_qemu;
mod program;
mod targets;

use super::{Side, operands};
use crate::error::Inconclusive;
use crate::qemu::install::wrapper::recorded_options;
use anyhow::{Context, Result, ensure};
use excerpt::{Excerpt, History};
use heddle_proto::report::{Explanation, Reproducer, Reproduction};
use heddle_proto::verdict::Finding;
use program::{Item, Program, Role};
use std::collections::BTreeSet;
use targets::Target;

/// The numbers of instructions that are tried, up to the blamed one. A bug of the optimizer needs several.
const LENGTHS: [usize; 9] = [1, 2, 3, 4, 6, 8, 16, 32, 64];

/// Runs programs on the baseline and the candidate.
struct Bench<'a> {
    sides: [&'a Side; 2],
    arguments: Vec<String>,
    is_cancelled: &'a dyn Fn() -> bool,
}

/// The result of running a program.
enum Trial {
    /// The baseline has not printed the recorded result, which is this line.
    Unfaithful(String),
    Equal,
    Different([Vec<String>; 2]),
}

/// Returns a reproducer for the `finding` of the baseline `a` and the candidate `b`, or the reason why there is none.
pub(super) fn reproduce(
    [a, b]: [&Side; 2],
    finding: &Finding,
    explanation: &Explanation,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Reproduction> {
    match search([a, b], finding, explanation, is_cancelled) {
        Ok(reproducer) => Ok(Reproduction::Offered(reproducer.into())),
        Err(error) if error.is::<Inconclusive>() || is_cancelled() => Err(error),
        Err(error) => Ok(Reproduction::Refused(format!("{error:#}"))),
    }
}

fn search(
    sides: [&Side; 2],
    finding: &Finding,
    explanation: &Explanation,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Reproducer> {
    let [a, _] = sides;
    let target = Target::for_arch(&a.build.arch)?;
    let device = explanation.device.as_deref();
    ensure!(device.is_none(), "the instruction accesses a device: {}", device.unwrap_or_default());
    ensure!(!explanation.bytes.is_empty(), "Heddle's plugin could not trace the instruction");
    let history = History::read(a, finding, &hex::decode(&explanation.bytes)?)?;
    let bench = Bench { sides, arguments: arguments(sides, target)?, is_cancelled };
    let mut refusal = None;
    let mut is_faithful = false;
    for length in LENGTHS {
        let excerpt = match history.excerpt(length) {
            Ok(excerpt) => excerpt,
            Err(error) if length == 1 => return Err(error),
            Err(_) => break,
        };
        let items = (target.items)(&excerpt.before)?;
        let program = Program::new(target, [items, excerpt.memory.clone()].concat(), &excerpt.instructions)?;
        let expected = expected_lines(target, &excerpt)?;
        match bench.try_program(&program, &expected)? {
            Trial::Unfaithful(line) => refusal = refusal.or(Some(line)),
            Trial::Equal => is_faithful = true,
            Trial::Different(outputs) => return bench.offer(program, outputs, &excerpt),
        }
    }
    ensure!(
        !is_faithful,
        "both emulators run the instruction alike in a bare-metal program, so the difference needs more than its \
         registers and RAM, such as system registers, page tables or an interrupt"
    );
    let line = refusal.context("no program was tried")?;
    anyhow::bail!(
        "a bare-metal program does not get the recorded result ({line}), so the instruction uses more than registers and \
         RAM, such as a system register"
    )
}

/// Returns QEMU's arguments, which select the recorded CPU.
fn arguments(sides: [&Side; 2], target: &Target) -> Result<Vec<String>> {
    let span = &sides[0].span;
    let recorded =
        [&recorded_options(&span.manifest).unwrap_or_default()[..], &span.spec()?.arguments].concat();
    let cpu = recorded.windows(2).rfind(|pair| pair[0] == "-cpu").map_or(target.cpu, |pair| &pair[1]);
    // Some builds prefer KVM, but a wrapper may choose an accelerator in a way that conflicts with this option.
    let has_accelerator =
        |side: &&Side| side.build.wrapper_options.iter().any(|option| option.contains("accel"));
    let accelerator = if sides.iter().any(has_accelerator) { "" } else { "-accel tcg" };
    let others = format!("{accelerator} -m 32 -nodefaults -display none -serial stdio -no-reboot");
    Ok(["-M", target.board, "-cpu", cpu]
        .into_iter()
        .chain(others.split_whitespace())
        .map(String::from)
        .collect())
}

/// Returns the lines that a program prints if it gets the recorded result.
fn expected_lines(target: &Target, excerpt: &Excerpt) -> Result<Vec<String>> {
    let Some((state, memory)) = &excerpt.after else { return Ok(vec![]) };
    let items = (target.items)(state)?;
    let is_known = |item: &&Item| matches!(item.role, Role::Operand | Role::Status);
    Ok(items.iter().chain(memory).filter(is_known).map(Item::line).collect())
}

/// Returns the part of a printed line before its value.
fn name_of(line: &str) -> &str {
    line.split('=').next().unwrap_or_default()
}

impl Bench<'_> {
    fn run(&self, side: usize, program: &Program) -> Result<Vec<String>> {
        plain_qemu::run(&self.sides[side].build, &self.arguments, &program.image(), self.is_cancelled)
    }

    fn try_program(&self, program: &Program, expected: &[String]) -> Result<Trial> {
        let recorded = self.run(0, program)?;
        let names = Vec::from_iter(recorded.iter().map(|line| name_of(line)));
        if names != program.printed_names() {
            let last = recorded.last().map(|line| format!(" after `{line}`")).unwrap_or_default();
            return Ok(Trial::Unfaithful(format!("it stops{last}")));
        }
        let is_missing = |line: &&String| names.contains(&name_of(line)) && !recorded.contains(line);
        if let Some(line) = expected.iter().find(is_missing) {
            return Ok(Trial::Unfaithful(line.clone()));
        }
        let candidate = self.run(1, program)?;
        Ok(if candidate == recorded { Trial::Equal } else { Trial::Different([recorded, candidate]) })
    }

    /// Removes those of the registers `names` without which the emulators print the same for the remaining items.
    fn shrink(&self, program: &mut Program, outputs: &mut [Vec<String>; 2], names: &[String]) -> Result<()> {
        let smaller = program.without(names);
        let is_kept = |line: &&String| !names.iter().any(|name| name == name_of(line));
        let fewer = outputs.each_ref().map(|lines| Vec::from_iter(lines.iter().filter(is_kept).cloned()));
        if self.run(0, &smaller)? == fewer[0] && self.run(1, &smaller)? == fewer[1] {
            *program = smaller;
            *outputs = fewer;
        } else if names.len() > 1 {
            for half in names.chunks(names.len().div_ceil(2)) {
                self.shrink(program, outputs, half)?;
            }
        }
        Ok(())
    }

    /// Makes the remaining checks on a program whose `outputs` differ, and removes its unused registers.
    fn offer(
        &self,
        mut program: Program,
        mut outputs: [Vec<String>; 2],
        excerpt: &Excerpt,
    ) -> Result<Reproducer> {
        ensure!(
            [self.run(0, &program)?, self.run(1, &program)?] == outputs,
            "the instruction gives another result in each run, as one that reads a clock does"
        );
        let control = program.without_code();
        ensure!(
            self.run(0, &control)? == self.run(1, &control)?,
            "the emulators also differ in the code that loads and prints the registers"
        );
        let differing = outputs[0].iter().zip(&outputs[1]).filter(|(a, b)| a != b);
        let mut used = BTreeSet::from_iter(differing.map(|(line, _)| name_of(line).to_string()));
        for (executed, disassembly) in &excerpt.steps {
            used.extend(operands::names(executed, disassembly));
        }
        // An instruction can also read a register that it does not name, and QEMU cannot disassemble all instructions.
        let others =
            Vec::from_iter(program.operands().filter(|name| !used.contains(*name)).map(String::from));
        self.shrink(&mut program, &mut outputs, &others)?;
        let [recorded, candidate] = outputs;
        Ok(Reproducer {
            arch: self.sides[0].build.arch.clone(),
            source: program.source(),
            image: program.image(),
            arguments: self.arguments.clone(),
            instructions: excerpt.instructions.iter().map(|item| item.comment.clone()).collect(),
            inputs: program.inputs(),
            recorded,
            candidate,
        })
    }
}
