//! Steps by one source line, forwards or backwards.
//!
//! A first replay unwinds the stack. Further ones observe the statements of the functions on it, in ranges of icounts
//! that grow until one has the end of the step.

use crate::bounds::{bounds_before, bounds_until, or_from_power_on};
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::location::{Location, resolve_within};
use crate::observation::{job, probe};
use crate::paused::{PausedMachine, check_hart};
use crate::probe::Probe;
use crate::probe::plan::unsupported_architecture;
use crate::probe::stepper::{Processes, Stepper, Thread};
use crate::{backtrace, symbols};
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_observe::hits::Window;
use heddle_observe::job::Goal;
use heddle_proto::question::{Direction, LineStep, StepEnd};
use heddle_proto::v1;
use std::ops::Range;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// The length of the first range, and the factor by which it grows. Each range costs a replay, and each hit in it a stop.
const FIRST_INSTRUCTIONS: u64 = 100_000;
const GROWTH: u64 = 30;
const DOUBT: &str = "this may be another call of the function, which has no stack frame that Heddle can read";

/// Returns the end of a step, or `None` if the thread reaches no such line. Also returns a note if the end is doubtful.
#[boxed]
pub async fn take(execution: &Execution, step: LineStep) -> Result<(Option<StepEnd>, Option<String>)> {
    let LineStep { from, direction, .. } = step;
    from.cpu.map(|cpu| check_hart(cpu as usize, execution.manifest.cpus() as usize)).transpose()?;
    let start = resolve_within(execution, &Location::Icount(from.icount)).await?;
    let symbols = symbols::load(execution).await?;
    let thread = Arc::new(thread_at(execution, &symbols, step).await?);
    let stepper = Stepper::new(thread, direction);
    let end = match direction {
        Direction::Back => search_back(execution, &symbols, stepper, start).await?,
        _ => search_on(execution, &symbols, stepper, start + 1..execution.row.committed_icount).await?,
    };
    Ok((end.map(|(end, _)| end), end.filter(|(_, is_doubtful)| *is_doubtful).map(|_| DOUBT.into())))
}

/// Searches `icounts` from their start. Returns the result of [`Stepper::end`].
async fn search_on(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    mut stepper: Stepper,
    mut icounts: Range<u64>,
) -> Result<Option<(StepEnd, bool)>> {
    let mut length = FIRST_INSTRUCTIONS;
    while !icounts.is_empty() {
        let end = icounts.start.saturating_add(length).min(icounts.end);
        stepper = observe(execution, symbols, stepper, icounts.start..end).await?;
        if let found @ Some(_) = stepper.end(false) {
            return Ok(found);
        }
        icounts.start = end;
        length = length.saturating_mul(GROWTH);
    }
    Ok(None)
}

/// Searches the icounts before `before`, the latest first. Returns the result of [`Stepper::end`].
async fn search_back(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    mut stepper: Stepper,
    before: u64,
) -> Result<Option<(StepEnd, bool)>> {
    let first = execution.first_icount();
    let mut length = FIRST_INSTRUCTIONS;
    let found = loop {
        let from = before.saturating_sub(length).max(first);
        stepper = observe(execution, symbols, stepper, from..before).await?;
        let found = stepper.end(from == first);
        if found.is_some() || from == first {
            break found;
        }
        stepper.skip_long_line();
        length = length.saturating_mul(GROWTH);
    };
    let Some(stepper) = stepper.for_skipped_line() else { return Ok(found) };
    search_on(execution, symbols, stepper, found.map_or(first, |(end, _)| end.position.icount)..before).await
}

#[boxed]
async fn thread_at(execution: &Execution, symbols: &Arc<GuestSymbols>, step: LineStep) -> Result<Thread> {
    let Some(architecture) = symbols.architecture.filter(|_| !symbols.table.is_big_endian()) else {
        bail!(unsupported_architecture());
    };
    let shared = symbols.clone();
    let read = move |machine: &mut dyn PausedMachine| {
        let cpu = machine.select(step.from.cpu)?;
        let inner = machine.unwind(&shared.table);
        let processes = Processes::new(&shared);
        let process = processes.running(&mut *machine.guest(shared.table.isolated_address())?, architecture);
        Ok((cpu, inner, processes, process))
    };
    let icount = step.from.icount;
    let (cpu, inner, processes, process) = execution.pause(icount, read).await?;
    let (frames, mut activations) =
        backtrace::with_activations(execution, icount, cpu, inner, symbols.clone()).await;
    let is_known = |frame: usize| frames.get(frame).is_some_and(|frame| !frame.guessed);
    if step.frame > 0 && !is_known(step.frame) {
        bail!(QueryError::Invalid(format!(
            "cannot step in frame {}, which is only a guess or does not exist",
            step.frame
        )));
    }
    activations.retain(|activation| activation.frame >= step.frame && is_known(activation.frame));
    let symbols = symbols.clone();
    let thread =
        spawn_blocking(move || Thread::new(symbols, architecture, processes, process, activations, step))
            .await?;
    if !thread.has_lines() {
        bail!(QueryError::Invalid(
            "no function on this stack has source lines; step by instruction, or attach a build with -g"
                .into()
        ));
    }
    Ok(thread)
}

/// Replays a range of icounts, and passes the executions of its points to the stepper.
#[boxed]
async fn observe(
    execution: &Execution,
    symbols: &Arc<GuestSymbols>,
    stepper: Stepper,
    icounts: Range<u64>,
) -> Result<Stepper> {
    let stepper = stepper.within(icounts.clone());
    let points = &stepper.points();
    if icounts.is_empty() || points.is_empty() {
        return Ok(stepper);
    }
    let v1::SpanBounds { snapshot_root, from_icount, from_event, .. } =
        bounds_before(&execution.row, icounts.start);
    let bounds = v1::SpanBounds {
        snapshot_root,
        from_icount,
        from_event,
        ..bounds_until(&execution.row, icounts.end)
    };
    // Without QEMU's symbols, the last instruction of a replay has no registers.
    let bounds = execution.cut_after(bounds, icounts.end + 1).await?;
    let window = Window { from: icounts.start, before: icounts.end, ..Window::ALL };
    let stepper = &stepper;
    let replay = |bounds| async move {
        let state = Probe::of_stepper(symbols.clone(), stepper.clone())?;
        let (_, state) =
            probe(execution, bounds, job(Goal::Points(points.clone()), window, symbols), Some(state)).await?;
        state.and_then(|state| state.stepper).context("the emulator returned no hits")
    };
    or_from_power_on(&execution.manifest, &bounds, replay).await
}
