//! Finds the addresses at which Linux has loaded the programs and libraries among the symbol files.
//!
//! Observers recognize running code by its contents. Only variables and gdb need these addresses, which cost a replay of
//! the whole recording.

use crate::cached::cached;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::{GuestSymbols, UsedFile};
use crate::hit_file::HitFile;
use crate::observation::{job, observe};
use crate::paused::{PausedMachine, check_hart};
use anyhow::Result;
use heddle_link::boxed;
use heddle_observe::hits::Window;
use heddle_observe::job::Goal;
use heddle_proto::query::{HITS_PER_ANSWER, MemoryRef};
use heddle_proto::v1;
use heddle_symbols::{Guest, Load, Process, Program};
use std::sync::Arc;

/// Returns the first instruction that each program runs at each of its addresses, in order.
#[boxed]
pub(crate) async fn loads(execution: &Execution, symbols: &GuestSymbols) -> Result<Arc<[Load]>> {
    let replay = async {
        let job = job(Goal::Loads, Window::ALL, symbols);
        let file = HitFile::new(observe(execution, v1::SpanBounds::default(), job).await?.hits)?;
        let mut found = vec![];
        for done in (0..file.count).step_by(HITS_PER_ANSWER) {
            found.extend(file.read(done, false)?.iter().map(|hit| [hit.icount, hit.code(), hit.pc_shift]));
        }
        Ok(found)
    };
    let find = || async {
        let found = cached(execution, "loads", replay).await?;
        anyhow::Ok(
            found.into_iter().map(|[icount, address, shift]| Load { icount, address, shift }).collect(),
        )
    };
    symbols.loads.get_or_try_init(find).await.cloned()
}

/// A CPU at one icount. The default CPU is the running one.
#[derive(Clone, Copy)]
pub struct Viewpoint {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU.
    pub cpu: Option<u32>,
}

/// Like [`GuestSymbols::resolve`], but the variable of a Linux program is that of the current process.
#[boxed]
pub async fn resolve(
    execution: &Execution,
    symbols: Arc<GuestSymbols>,
    memory: &MemoryRef,
    at: Viewpoint,
) -> Result<(u64, Option<u64>)> {
    let (address, bytes) = symbols.resolve(memory)?;
    let Some(program) = symbols.table.programs.at(address).filter(|_| symbols.is_in_program(memory, address))
    else {
        return Ok((address, bytes));
    };
    at.cpu.map(|cpu| check_hart(cpu as usize, execution.manifest.cpus() as usize)).transpose()?;
    let loads =
        if program.fixed_shift.is_some() { Arc::default() } else { loads(execution, &symbols).await? };
    let find = move |machine: &mut dyn PausedMachine| {
        let guest = &mut *machine.guest_on(at.cpu, None)?;
        let running = Load { icount: at.icount, address: u64::MAX, shift: 0 };
        let tasks = symbols.tasks();
        Ok(Process {
            guest,
            tasks: tasks.as_deref(),
            programs: &symbols.table.programs,
            running,
            loads: &loads,
        }
        .loaded_address(address))
    };
    let loaded = execution.pause(at.icount, find).await?;
    let absent = || {
        QueryError::Invalid(format!(
            "the task that runs at this position has not loaded the program of {memory}; `heddle state --tasks` shows \
             when each process last ran"
        ))
    };
    Ok((loaded.ok_or_else(absent)?, bytes))
}

/// Returns the symbol files with their addresses in the current process, and a note if that fails for some. If
/// `includes_others` is set, a program that this process has not loaded gets the address of its previous or first run.
#[boxed]
pub async fn loaded_files(
    execution: &Execution,
    symbols: &GuestSymbols,
    at: Viewpoint,
    includes_others: bool,
) -> (Vec<UsedFile>, Option<String>) {
    let all = &symbols.table.programs;
    let program = |file: &UsedFile| {
        if includes_others { all.moved_at(file.program?) } else { all.at(file.program?) }.cloned()
    };
    let (moved, mut files): (Vec<_>, Vec<_>) =
        symbols.files.iter().cloned().partition(|file| program(file).is_some());
    if moved.is_empty() {
        return (files, None);
    }
    let programs = Vec::from_iter(moved.iter().filter_map(program));
    let (loads, shifts) = match current_shifts(execution, symbols, programs.clone(), at).await {
        Ok(found) => found,
        Err(error) => {
            return (files, Some(format!("gdb gets no symbols of some programs: {error:#}")));
        }
    };
    for ((file, program), shift) in moved.into_iter().zip(programs).zip(shifts) {
        let nearest =
            program.loads(&loads).rfind(|load| load.icount <= at.icount).or(program.loads(&loads).next());
        let other =
            nearest.filter(|_| includes_others && program.fixed_shift.is_none()).map(|load| load.shift);
        // An earlier program has the same fixed address, but is not the one that runs.
        if shift.is_some() && program.fixed_shift.is_some() {
            files.retain(|earlier| earlier.program.is_none() || earlier.bias != 0);
        }
        files.extend(shift.or(other).map(|shift| UsedFile { bias: file.bias.wrapping_sub(shift), ..file }));
    }
    (files, None)
}

/// Returns the loads of the recording, and the shift of each program in the current process.
async fn current_shifts(
    execution: &Execution,
    symbols: &GuestSymbols,
    programs: Vec<Program>,
    at: Viewpoint,
) -> Result<(Arc<[Load]>, Vec<Option<u64>>)> {
    let are_fixed = programs.iter().all(|program| program.fixed_shift.is_some());
    let loads = if are_fixed { Arc::default() } else { loads(execution, symbols).await? };
    let find = move |machine: &mut dyn PausedMachine| {
        let mut guest = machine.guest_on(at.cpu, None)?;
        Ok((
            loads.clone(),
            programs.iter().map(|program| program.find(&mut *guest, &loads, at.icount)).collect(),
        ))
    };
    execution.pause(at.icount, find).await
}
