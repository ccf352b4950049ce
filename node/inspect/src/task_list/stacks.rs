//! Unwinds the stack of each task at its last stop.

use crate::backtrace::{self, NESTING_MAX};
use crate::bounds::{bounds_before, bounds_from};
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::hit_file::HitFile;
use crate::observation::{job, observe};
use crate::paused::{Moment, PausedMachine};
use crate::probe::task_history::{Stop, TaskHistory};
use anyhow::Result;
use heddle_link::boxed;
use heddle_observe::hits::{Kind, RawHit, Window};
use heddle_observe::job::Goal;
use heddle_proto::query::HITS_PER_ANSWER;
use heddle_symbols::{Backtrace, Scheduler};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The stacks of all tasks that have run.
#[derive(Default)]
pub(super) struct Stacks {
    /// The task of each CPU that shows one. It is 0 until an RTOS starts.
    pub running: BTreeMap<u32, u64>,
    /// The stacks by the addresses of their tasks.
    pub of_tasks: BTreeMap<u64, Stack>,
}

/// The stack of a task.
#[derive(Clone)]
pub(super) struct Stack {
    pub stop: Stop,
    pub backtrace: Backtrace,
}

/// Returns the stack of each task at its last stop, or at `icount` if it is running there.
#[boxed]
pub(super) async fn unwind(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    scheduler: &Arc<Scheduler>,
    history: &TaskHistory,
    icount: u64,
) -> Result<Stacks> {
    let is_rtos = scheduler.tasks.is_rtos();
    let known = history.lives.iter().filter(|(task, life)| **task != 0 && (is_rtos || !life.has_ended));
    let known = known.filter_map(|(task, life)| Some((life.stop?, Some(*task))));
    let current = history.stops_at(icount, execution.manifest.cpus());
    let unknown = history.first_stops.iter().copied().chain(current).map(|stop| (stop, None));
    let mut stops = Vec::from_iter(known.chain(unknown));
    stops.sort_by_key(|(stop, task)| (stop.icount, task.is_none(), stop.cpu));
    let mut tasks = vec![];
    let mut stacks = vec![];
    // Restoring a snapshot is quicker than replaying up to it.
    let span = |stop: &Stop| bounds_before(&execution.row, stop.icount).from_icount;
    for group in stops.chunk_by(|(first, _), (second, _)| span(first) == span(second)) {
        for (task, stack) in visit(execution, symbols, scheduler, group.into()).await? {
            tasks.push(task);
            stacks.push(stack);
        }
    }
    if is_rtos {
        cross_traps(execution, symbols, &mut stacks).await?;
    } else {
        for Stack { stop, backtrace } in stacks.iter_mut().filter(|stack| !stack.backtrace.is_complete) {
            let inner = std::mem::take(backtrace);
            backtrace.frames =
                backtrace::complete(execution, stop.icount, stop.cpu, inner, symbols.clone()).await;
        }
    }
    let mut found = Stacks::default();
    let mut latest: BTreeMap<u32, (u64, Option<u64>)> = BTreeMap::new();
    for (task, mut stack) in tasks.into_iter().zip(stacks) {
        let Stop { cpu, icount: stopped, .. } = stack.stop;
        let root = stack.backtrace.stack_pointers.last().copied().flatten();
        let previous = latest.insert(cpu, (task, root));
        if history.lives.get(&task).is_some_and(|life| Some(stopped) < life.created) {
            continue;
        }
        if stopped == icount {
            found.running.insert(cpu, task);
            // During a switch, the CPU still has the trap, the stack or the page table of another task.
            let is_switching = if is_rtos {
                let is_previous = |(other, other_root)| {
                    ![task, 0].contains(&other)
                        && (stack.backtrace.handler.is_some() || (root.is_some() && other_root == root))
                };
                previous.is_some_and(is_previous)
            } else {
                stack.backtrace.has_any(&["__schedule", "__switch_to", "__switch_to_asm"])
            };
            if is_switching {
                stack.backtrace = found.of_tasks.remove(&task).map(|own| own.backtrace).unwrap_or_default();
            }
        }
        found.of_tasks.insert(task, stack);
    }
    found.of_tasks.remove(&0);
    Ok(found)
}

/// Pauses at each stop. Returns the stacks with their tasks, without those whose task is neither given nor readable.
async fn visit(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    scheduler: &Arc<Scheduler>,
    stops: Vec<(Stop, Option<u64>)>,
) -> Result<Vec<(u64, Stack)>> {
    let start = stops[0].0.icount;
    let symbols = symbols.clone();
    let scheduler = scheduler.clone();
    let read = move |machine: &mut dyn PausedMachine| {
        let mut stacks = vec![];
        for &(stop, task) in &stops {
            machine.move_to(Moment::At { icount: stop.icount, cpu: Some(stop.cpu) })?;
            let task = task.or_else(|| {
                scheduler
                    .tasks
                    .running_address(&mut *machine.guest(symbols.table.isolated_address()).ok()?)
                    .ok()
            });
            stacks.extend(task.map(|task| (task, Stack { stop, backtrace: machine.unwind(&symbols.table) })));
        }
        Ok(stacks)
    };
    execution.pause(start, read).await
}

/// Continues the stacks of an RTOS that end in a trap handler. A trap is a task's own if it has started since the task got
/// its CPU, and has not returned.
#[boxed]
async fn cross_traps(execution: &Execution, symbols: &Arc<GuestSymbols>, stacks: &mut [Stack]) -> Result<()> {
    let mut unfinished = Vec::from_iter(stacks.iter_mut().filter(|stack| !stack.backtrace.is_complete));
    let traps = open_traps(execution, symbols, &unfinished).await?;
    let mut ordered = Vec::from_iter(
        traps
            .into_iter()
            .zip(0..)
            .flat_map(|(traps, index): (_, usize)| traps.into_iter().map(move |trap| (trap, index))),
    );
    ordered.sort_by_key(|(trap, _)| trap.icount);
    let mut interrupted = vec![];
    let span = |trap: &RawHit| bounds_before(&execution.row, trap.icount).from_icount;
    for group in ordered.chunk_by(|(first, _), (second, _)| span(first) == span(second)) {
        let moments = group.iter().map(|(trap, _)| Moment::BeforeTrap(*trap));
        interrupted.extend(execution.unwind(moments.collect(), symbols.clone()).await?);
    }
    for ((_, index), (_, outer)) in ordered.into_iter().zip(interrupted).rev() {
        unfinished[index].backtrace.append_interrupted(outer);
    }
    Ok(())
}

/// Returns the open traps of each stack, outermost first.
async fn open_traps(
    execution: &Execution,
    symbols: &GuestSymbols,
    stacks: &[&mut Stack],
) -> Result<Vec<Vec<RawHit>>> {
    let mut open: Vec<Vec<RawHit>> = vec![vec![]; stacks.len()];
    let by_end = BTreeMap::from_iter(stacks.iter().map(|stack| (stack.stop.cpu, stack.stop.icount)).zip(0..));
    let Some(last) = stacks.iter().map(|stack| stack.stop.icount).max() else { return Ok(open) };
    let from = stacks.iter().map(|stack| stack.stop.since).min().unwrap_or(0);
    let job = job(Goal::Handlers, Window { from, before: last + 1, ..Window::ALL }, symbols);
    let bounds = execution.cut_after(bounds_from(None), last).await?;
    let file = HitFile::new(observe(execution, bounds, job).await?.hits)?;
    for done in (0..file.count).step_by(HITS_PER_ANSWER) {
        for event in file.read(done, false)? {
            let cpu = u32::from(event.cpu);
            let Some((_, &index)): Option<(_, &usize)> =
                by_end.range((cpu, event.icount)..=(cpu, u64::MAX)).next()
            else {
                continue;
            };
            let Stack { stop, backtrace } = &*stacks[index];
            // A trap at the last icount has been taken if the CPU is in its handler.
            let is_past = event.icount < stop.icount
                || backtrace.frames.first().is_some_and(|frame| frame.pc.0 == event.related);
            match event.kind {
                _ if event.icount < stop.since || !is_past => {}
                Kind::TrapReturn => drop(open[index].pop()),
                Kind::Interrupt | Kind::Exception => {
                    let traps = &mut open[index];
                    traps.drain(..traps.len().saturating_sub(NESTING_MAX));
                    traps.push(event);
                }
                _ => {}
            }
        }
    }
    Ok(open)
}
