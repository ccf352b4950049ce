//! Lists the tasks at one icount, each with its stack, its open calls and the mutex for which it waits.
//!
//! 1. A replay from the start finds each task's last *stop*, and its latest calls that may block.
//! 2. A second replay pauses at these stops, and unwinds there. It thus needs no saved registers.
//! 3. The machine at the icount shows which tasks exist, their states, and the holders of mutexes.

mod stacks;
mod status;

use crate::bounds::bounds_until;
use crate::cached::cached;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::observation::{job, probe};
use crate::paused::PausedMachine;
use crate::probe::Probe;
use crate::probe::task_history::TaskHistory;
use crate::{SYMBOLS_REMEDY, symbols, tasks};
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_observe::hits::Window;
use heddle_observe::job::Goal;
use heddle_proto::query::task_list::TaskList;
use heddle_proto::units::grouped;
use heddle_symbols::{ExpressionError, Globals, Scheduler};
use status::Lister;
use std::sync::Arc;

/// Returns the tasks that exist at `icount`, which must lie within the recording.
#[boxed]
pub async fn at(execution: &Execution, icount: u64) -> Result<TaskList> {
    cached(execution, ("tasks", icount), list(execution, icount)).await
}

#[boxed]
async fn list(execution: &Execution, mut icount: u64) -> Result<TaskList> {
    let symbols = symbols::load(execution).await?;
    let scheduler = Arc::new(recognize(execution, &symbols).await?);
    let history = follow(execution, &symbols, &scheduler, icount).await?;
    let mut notes = vec![];
    let mut stacks = stacks::unwind(execution, &symbols, &scheduler, &history, icount).await?;
    if stacks.running.is_empty() {
        let last = history.lives.values().filter_map(|life| life.stop).max();
        let unstarted =
            || QueryError::Invalid("the kernel has not started its tasks at this position".into());
        icount = last.ok_or_else(unstarted)?.icount;
        notes.push(format!(
            "no CPU is in the kernel or one of its tasks here, so the tasks are those at icount {}",
            grouped(icount)
        ));
        stacks = stacks::unwind(execution, &symbols, &scheduler, &history, icount).await?;
    }
    let lister = Lister { symbols, scheduler, history, stacks, icount };
    let mut list =
        execution.pause(icount, move |machine: &mut dyn PausedMachine| lister.list(machine)).await?;
    list.notes.splice(..0, notes);
    Ok(list)
}

async fn recognize(execution: &Execution, symbols: &Arc<GuestSymbols>) -> Result<Scheduler> {
    let symbols = symbols.clone();
    let find = move || {
        Scheduler::new(&Globals::new(
            &symbols.table,
            symbols.architecture.ok_or(ExpressionError::NoProcesses)?,
        ))
    };
    let scheduler =
        tokio::task::spawn_blocking(find).await?.map_err(|error| QueryError::Invalid(error.to_string()))?;
    let has_stops =
        scheduler.tasks.is_rtos() || scheduler.points().into_iter().any(|pc| scheduler.is_entry(pc));
    if execution.board.has_trustzone || !has_stops {
        bail!(tasks::cannot_follow());
    }
    Ok(scheduler)
}

/// Replays up to `icount`. An RTOS needs two replays, because an observer cannot watch both code and memory.
#[boxed]
async fn follow(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    scheduler: &Arc<Scheduler>,
    icount: u64,
) -> Result<TaskHistory> {
    let window = Window { before: icount, ..Window::ALL };
    let points = Some(scheduler.points()).filter(|points| !points.is_empty());
    let calls = points.map(|points| job(Goal::Points(points), window, symbols));
    let switches = scheduler.tasks.switches().filter(|_| scheduler.tasks.is_rtos());
    let switches = switches.map(|switches| tasks::switches_job(switches, window, symbols));
    let bounds = execution.cut_after(bounds_until(&execution.row, icount), icount).await?;
    let mut history = TaskHistory::new(scheduler.clone(), icount, execution.first_icount() > 0);
    for job in calls.into_iter().chain(switches) {
        let state = Probe::of_history(symbols.clone(), history)?;
        let (observed, state) = probe(execution, bounds.clone(), job, Some(state)).await?;
        history = state.and_then(|state| state.history).context("the emulator returned no tasks")?;
        if history.lacks_stops {
            let remedy =
                if observed.counts.lacks_internals { SYMBOLS_REMEDY } else { "use `heddle dump` instead" };
            bail!(QueryError::Invalid(format!(
                "this emulator does not show which task is switched out; {remedy}"
            )));
        }
    }
    Ok(history)
}
