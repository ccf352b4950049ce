//! Finds the task that a CPU runs, and prepares the observation of the switches between tasks.

use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::observation::job;
use crate::paused::PausedMachine;
use crate::probe::task_log::TaskLog;
use anyhow::{Result, bail};
use heddle_observe::hits::{AccessFilter, Window};
use heddle_observe::job::{Goal, Job};
use heddle_proto::query::tasks::{Task, TaskRequest};
use heddle_proto::v1;
use heddle_symbols::{ExpressionError, Switches};
use std::sync::Arc;

/// Returns the task of a CPU, if it is running one that Heddle can read. This call blocks.
pub(crate) fn running(machine: &mut dyn PausedMachine, cpu: u32, symbols: &GuestSymbols) -> Option<Task> {
    let tasks = symbols.tasks()?;
    let mut guest = machine.guest_on(Some(cpu), symbols.table.isolated_address()).ok()?;
    tasks.running(&mut *guest).ok().filter(|task| task.address.0 != 0)
}

/// Returns the job that stops at the switches of a span, and the log for them. Returns `None` if the guest has no known
/// tasks, unless the request depends on them.
pub(crate) async fn follow(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    request: &TaskRequest,
    bounds: &v1::SpanBounds,
) -> Result<Option<(Job, TaskLog)>> {
    let shared = symbols.clone();
    let tasks = tokio::task::spawn_blocking(move || shared.tasks()).await?;
    let switches =
        tasks.as_ref().filter(|_| !execution.board.has_trustzone).and_then(|tasks| tasks.switches());
    let (tasks, switches) = match (tasks, switches) {
        (Some(tasks), Some(switches)) => (tasks, switches),
        _ if *request == TaskRequest::default() => return Ok(None),
        (None, _) => bail!(QueryError::Invalid(ExpressionError::NoProcesses.to_string())),
        (Some(_), None) => bail!(cannot_follow()),
    };
    let job = switches_job(switches, Window::ALL, symbols);
    let mut log = TaskLog::new(tasks, request.clone());
    let first = execution.first_icount();
    if first > 0 && bounds.from_icount <= first {
        let cpus = execution.manifest.cpus();
        let symbols = symbols.clone();
        let read = move |machine: &mut dyn PausedMachine| {
            Ok(Vec::from_iter((0..cpus).filter_map(|cpu| Some((cpu, running(machine, cpu, &symbols)?)))))
        };
        for (cpu, task) in execution.pause(first, read).await? {
            log.add_initial(first, cpu, task);
        }
    }
    Ok(Some((job, log)))
}

/// Returns the job that stops at the switches within `window`.
pub(crate) fn switches_job(switches: Switches, window: Window, symbols: &GuestSymbols) -> Job {
    match switches {
        Switches::Points(points) => job(Goal::Points(points), window, symbols),
        Switches::Writes(copies) => {
            let filter = AccessFilter {
                address: copies[0],
                bytes: 1,
                clips: true,
                is_write: true,
                is_physical: false,
                value: None,
            };
            Job { copies, ..job(Goal::Accesses(filter), window, symbols) }
        }
    }
}

/// Returns the error for a known kernel whose switches Heddle cannot observe.
pub(crate) fn cannot_follow() -> QueryError {
    QueryError::Invalid("Heddle cannot follow the tasks of this kernel on this board".into())
}
