//! Turns a hunt's finding into a bare-metal program, which shows the difference on plain QEMU.
//!
//! The program is a fixed harness with a table of registers and memory. The harness maps the memory at its recorded
//! addresses, so no instruction has to be decoded. It jumps to the code, and prints the table after the next trap.
//!
//! A program is offered only if all of these hold:
//! - The recording's emulator prints the recorded result. If a trap hides that result, the bug report has a note instead.
//! - The candidate prints something else, and each prints the same again.
//! - Without the instructions, both print the same.

mod excerpt;
mod item;
mod plain_qemu;
mod program;
mod targets;

use super::{Side, operands};
use crate::error::Inconclusive;
use crate::qemu::install::wrapper::recorded_options;
use anyhow::{Result, bail, ensure};
use excerpt::{Excerpt, History};
use heddle_proto::report::{Explanation, Reproducer, Reproduction};
use heddle_proto::verdict::Finding;
use item::{Item, name_of};
use program::Program;
use std::collections::BTreeSet;
use targets::Target;

const NO_DIFFERENCE: &str = "both emulators run the instruction alike in a bare-metal program, so the difference needs more \
    than registers and RAM, such as system registers, page tables or an interrupt";
const UNCHECKED: &str =
    "A trap follows the code in the original guest, so its result there could not be compared with this one.";

/// Runs programs on the baseline and the candidate.
struct Bench<'a> {
    sides: [&'a Side; 2],
    arguments: Vec<String>,
    /// The recorded CPU, if `arguments` have another.
    replaced_cpu: Option<String>,
    is_cancelled: &'a dyn Fn() -> bool,
}

/// The result of running a program.
enum Trial {
    /// The baseline has not printed all items.
    Incomplete,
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
    let single = history.excerpt(1)?;
    (target.check)(&single)?;
    let bench = Bench::new(sides, &Program::new(target, &single)?.without_code(), is_cancelled)?;
    let mut refusal = None;
    for length in 1..=history.length_max() {
        // A longer run may use a device, or be too large.
        let Ok(excerpt) = history.excerpt(length) else { continue };
        let Ok(program) = Program::new(target, &excerpt) else { continue };
        match bench.try_program(&program, &expected_lines(target, &excerpt)?)? {
            // Each longer run would have the same instruction.
            Trial::Incomplete => break,
            Trial::Unfaithful(line) => {
                refusal.get_or_insert(format!(
                    "a bare-metal program does not get the recorded result ({line}), so the instruction depends on more \
                     than the program loads, such as a system register"
                ));
            }
            Trial::Equal => refusal = Some(NO_DIFFERENCE.into()),
            Trial::Different(outputs) => return bench.offer(program, outputs, &excerpt),
        }
    }
    bail!(refusal.unwrap_or("the instruction halts or resets a bare-metal machine".into()))
}

/// Returns QEMU's arguments for a program on this CPU.
fn arguments(sides: [&Side; 2], board: &str, cpu: &str) -> Vec<String> {
    // Some builds prefer KVM, but a wrapper may choose an accelerator in a way that conflicts with this option.
    let has_accelerator =
        |side: &&Side| side.build.wrapper_options.iter().any(|option| option.contains("accel"));
    let accelerator = if sides.iter().any(has_accelerator) { "" } else { "-accel tcg" };
    let others = format!("{accelerator} -m 32 -nodefaults -display none -serial stdio -no-reboot");
    ["-M", board, "-cpu", cpu].into_iter().chain(others.split_whitespace()).map(String::from).collect()
}

/// Returns the lines that a program prints if it gets the recorded result.
fn expected_lines(target: &Target, excerpt: &Excerpt) -> Result<Vec<String>> {
    let Some((state, memory)) = &excerpt.after else { return Ok(vec![]) };
    let items = (target.setup)(state)?.items;
    Ok(items.iter().chain(memory).filter(|item| item.is_recorded()).map(Item::line).collect())
}

impl<'a> Bench<'a> {
    /// Chooses a CPU on which both emulators run `control` to its end. The recorded one may lack a 64-bit mode or an MMU.
    fn new(sides: [&'a Side; 2], control: &Program, is_cancelled: &'a dyn Fn() -> bool) -> Result<Bench<'a>> {
        let span = &sides[0].span;
        let recorded =
            [&recorded_options(&span.manifest).unwrap_or_default()[..], &span.spec()?.arguments].concat();
        let option = recorded.windows(2).rfind(|pair| pair[0] == "-cpu");
        let own = option.map_or(control.target.cpu, |pair| &pair[1]);
        let board = control.target.board;
        let mut failure = None;
        for cpu in [own, "max"] {
            let replaced_cpu = (cpu != own).then(|| own.into());
            let bench = Bench { sides, arguments: arguments(sides, board, cpu), replaced_cpu, is_cancelled };
            let outputs = [bench.run(0, control)?, bench.run(1, control)?];
            let Some(side) = outputs.iter().position(|lines| !control.has_loaded(lines)) else {
                return Ok(bench);
            };
            let error = outputs[side].last().filter(|line| line.starts_with('('));
            failure.get_or_insert(format!(
                "{} cannot run the code that loads and prints the registers, with -M {board} -cpu {cpu}{}",
                sides[side].build.name,
                error.map(|line| format!(" {line}")).unwrap_or_default()
            ));
        }
        bail!(failure.unwrap_or_default())
    }

    fn run(&self, side: usize, program: &Program) -> Result<Vec<String>> {
        plain_qemu::run(&self.sides[side].build, &self.arguments, &program.image(), self.is_cancelled)
    }

    fn try_program(&self, program: &Program, expected: &[String]) -> Result<Trial> {
        let recorded = self.run(0, program)?;
        let names = Vec::from_iter(recorded.iter().map(|line| name_of(line)));
        if !program.is_complete(&recorded) {
            return Ok(Trial::Incomplete);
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
        let mut notes = program.notes();
        notes.extend(excerpt.after.is_none().then(|| UNCHECKED.into()));
        notes.extend(
            self.replaced_cpu
                .as_ref()
                .map(|cpu| format!("The guest had -cpu {cpu}, which cannot run this program.")),
        );
        for Side { build, .. } in self.sides.into_iter().filter(|side| !side.build.wrapper_options.is_empty())
        {
            notes.push(format!(
                "A wrapper script adds `{}` for {}.",
                build.wrapper_options.join(" "),
                build.name
            ));
        }
        Ok(Reproducer {
            arch: self.sides[0].build.arch.clone(),
            source: program.source(),
            image: program.image(),
            arguments: self.arguments.clone(),
            instructions: excerpt.instructions.iter().map(|item| item.comment.clone()).collect(),
            inputs: program.inputs(),
            recorded,
            candidate,
            notes,
        })
    }
}
