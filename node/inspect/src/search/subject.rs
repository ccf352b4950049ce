//! Resolves the names and expressions of a search, and notes what its answer may miss.

use crate::board::Board;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::probe::plan::{Plan, unsupported_architecture};
use anyhow::{Result, bail};
use heddle_observe::hits::AccessFilter;
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::Goal;
use heddle_observe::shadow::SHADOW_BYTES_MAX;
use heddle_proto::query::values::ValueRequest;
use heddle_proto::query::{Frame, MemoryBase};
use heddle_proto::question::{Search, Subject};
use std::sync::Arc;

/// The physical addresses at which RISC-V boards have their RAM.
const RISCV_RAM: std::ops::Range<u64> = 0x8000_0000..1 << 32;

/// A search without names.
pub(super) struct Resolved {
    pub goal: Goal,
    pub notes: Vec<String>,
    /// The places at which the searched source line starts.
    pub frames: Vec<Frame>,
    /// The expressions, if the search has any.
    pub plan: Option<Arc<Plan>>,
    /// Whether the goal is the memory of a Linux program, by its address in the symbol table.
    pub is_variable: bool,
}

/// Resolves a search on a blocking thread, because that may read all of a kernel's debug information.
pub(super) async fn resolve(
    execution: &Execution,
    search: &Search,
    symbols: &Arc<GuestSymbols>,
) -> Result<Resolved> {
    let board = execution.board.clone();
    let search = search.clone();
    let symbols = symbols.clone();
    let resolve = move || {
        let mut resolved = goal(&board, &search.subject, &symbols)?;
        if search.values.is_some() {
            add_plan(&mut resolved, &board, &search, &symbols)?;
        } else if resolved.is_variable {
            // Only a probe can tell whether a process has loaded the program of a variable.
            let mut no_values = ValueRequest::default();
            no_values.print = Some(vec![]);
            add_plan(&mut resolved, &board, &Search { values: Some(no_values), ..search }, &symbols)?;
        }
        Ok(resolved)
    };
    tokio::task::spawn_blocking(resolve).await?
}

/// Returns whether the hits of a search are executions of chosen instructions, which no summary has.
pub(super) fn has_points(subject: &Subject) -> bool {
    subject.is_instruction() || matches!(subject, Subject::Syscalls(_))
}

/// Resolves the names in `subject`. Also returns notes on the hits that the emulator cannot see.
fn goal(board: &Board, subject: &Subject, symbols: &GuestSymbols) -> Result<Resolved> {
    let mut frames = vec![];
    let mut is_variable = false;
    let mut notes = symbols.notes.clone();
    let goal = match subject {
        Subject::Syscalls(names) => Goal::Points(symbols.syscalls(names)?),
        Subject::Line { file, line } => {
            let code = symbols.table.find_line(file, *line).map_err(|error| symbols.explain(&error))?;
            if code.is_approximate {
                notes.push(
                    "in optimized code, the compiler's line table can miss executions of a line or add some"
                        .into(),
                );
            }
            frames = code.starts;
            Goal::Points(frames.iter().map(|frame| frame.pc.0).collect())
        }
        Subject::Calls(name) => Goal::Calls(symbols.functions(name)?),
        Subject::Exceptions => Goal::Exceptions,
        Subject::Traps => Goal::Traps,
        Subject::Console(_) | Subject::Races(_) => bail!("this search has its own kind of replay"),
        &Subject::Accesses { ref memory, is_write, is_physical, value } => {
            if is_physical && matches!(memory.base, MemoryBase::Symbol(_)) {
                bail!(QueryError::Invalid(format!(
                    "--physical needs an address, because {memory} has a virtual one"
                )));
            }
            let (address, bytes) = symbols.resolve(memory)?;
            notes.extend(symbols.note_on(memory));
            is_variable = symbols.is_in_program(memory, address);
            if symbols.table.programs.may_be_copied(address) {
                notes.push(format!(
                    "a program that uses {memory} may have its own copy; add that program with --symbols"
                ));
            }
            if board.hides_device_values && value.is_some() {
                notes.push(
                    "this QEMU does not show the values of device registers, so --value matches only memory"
                        .into(),
                );
            }
            let clips = bytes.is_some();
            let bytes = bytes.unwrap_or(1).max(1);
            let filter = AccessFilter { address, bytes, clips, is_write, is_physical, value };
            notes.extend(blind_spot(board, &filter).map(String::from));
            Goal::Accesses(filter)
        }
    };
    Ok(Resolved { goal, notes, frames, plan: None, is_variable })
}

fn add_plan(
    resolved: &mut Resolved,
    board: &Board,
    search: &Search,
    symbols: &Arc<GuestSymbols>,
) -> Result<()> {
    let Some(architecture) = board.architecture.filter(|_| !symbols.table.is_big_endian()) else {
        if !search.needs_values() {
            return Ok(());
        }
        bail!(unsupported_architecture());
    };
    let request = search.values.clone().unwrap_or_default();
    let plan =
        Plan::new(symbols, architecture, &search.subject, &resolved.goal, resolved.is_variable, &request)?;
    resolved.notes.extend(plan.notes.clone());
    // A summary can answer for a function without arguments and result.
    resolved.plan = (search.needs_values() || plan.has_values() || resolved.is_variable).then(|| plan.into());
    if board.has_trustzone && resolved.plan.is_some() {
        resolved
            .notes
            .push("on this board, Heddle cannot read most RAM, so values in memory are <unmapped>".into());
    }
    if search.subject.is_instruction() && board.hides_registers {
        resolved.notes.push("QEMU 8 shows no registers at most lines, so local variables are <unavailable>; record with QEMU 7.2 or 9.2 and later".into());
    }
    Ok(())
}

/// Describes the accesses that a search cannot see.
fn blind_spot(board: &Board, filter: &AccessFilter) -> Option<&'static str> {
    if !filter.is_write {
        return Some("the reads of devices (DMA) are not listed");
    }
    if filter.bytes > SHADOW_BYTES_MAX && (board.is_qemu || !filter.is_physical) {
        return Some(
            "for a range of more than 1 MiB, only the CPU's ordinary stores are listed, and not DMA or trap frames",
        );
    }
    if board.has_trustzone {
        return Some(
            "on this board, only the CPU's ordinary stores are listed, and not DMA or exception frames",
        );
    }
    let is_riscv = matches!(board.instruction_set, InstructionSet::Riscv32 | InstructionSet::Riscv64);
    let is_identity = board.is_cortex_m || (is_riscv && RISCV_RAM.contains(&filter.address));
    (board.is_qemu && !filter.is_physical && !is_identity && !board.can_translate).then_some(
        "this QEMU cannot follow a virtual address, so only the CPU's ordinary stores are listed; use --physical to \
         see DMA too",
    )
}
