//! Continues a backtrace past trap handlers, from the history of the recording.
//!
//! Each handler has its own place for the interrupted registers, which its unwind tables seldom describe. So an
//! observation lists the earlier traps, and a replay pauses just before the one that is being handled and unwinds there.
//!
//! That trap is usually the last one that has not returned. But a handler may switch threads, so the choice is checked:
//! one frame of the backtrace must have the stack pointer with which the handler made its first call.

use crate::bounds::or_from_power_on;
use crate::bounds::{bounds_before, ending_at, usable_snapshots};
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::hit_file::HitFile;
use crate::observation::{job, observe};
use crate::paused::Moment;
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_observe::hits::{Kind, RawHit, Window};
use heddle_observe::job::Goal;
use heddle_proto::query::{Frame, HITS_PER_ANSWER};
use heddle_proto::v1;
use heddle_symbols::{Activation, Backtrace};
use std::sync::Arc;

/// The maximum number of nested handlers that a backtrace crosses.
pub(crate) const NESTING_MAX: usize = 8;
/// The number of instructions to search for a trap if nothing shows that the CPU is in a handler.
const SEARCHED_INSTRUCTIONS: u64 = 200_000_000;
/// The maximum number of events to keep from the history.
const EVENTS_MAX: u64 = 1_000_000;
/// The maximum number of earlier traps whose stack pointers are checked.
const CANDIDATES_MAX: usize = 200;
/// The distance from a handler's first stack pointer within which a frame may belong to that handler.
const STACK_BYTES: u64 = 2048;

/// Returns the whole backtrace of a CPU at `icount`, given the part that its registers and stack show.
///
/// If the history cannot be replayed, as on a QEMU without plugins, the result is that part.
pub(crate) async fn complete(
    execution: &Execution,
    icount: u64,
    cpu: u32,
    inner: Backtrace,
    symbols: Arc<GuestSymbols>,
) -> Vec<Frame> {
    with_activations(execution, icount, cpu, inner, symbols).await.0
}

/// Like [`complete`], but also returns the calls to which the frames belong.
#[boxed]
pub(crate) async fn with_activations(
    execution: &Execution,
    icount: u64,
    cpu: u32,
    mut inner: Backtrace,
    symbols: Arc<GuestSymbols>,
) -> (Vec<Frame>, Vec<Activation>) {
    let pc = inner.frames.first().map_or(0, |frame| frame.pc.0);
    let mut history = History { execution, symbols, cpu, icount, pc, events: vec![], start: None };
    let mut frames = vec![];
    let mut activations = vec![];
    let mut append = |part: Backtrace, kept: usize, is_guess: bool| {
        let own = part.activations.into_iter().filter(|activation| activation.frame < kept);
        activations.extend(own.map(|activation| activation.after(frames.len())));
        let own = part.frames.into_iter().take(kept);
        frames.extend(own.map(|frame| Frame { guessed: frame.guessed || is_guess, ..frame }));
    };
    let mut is_guess = false;
    for _ in 0..NESTING_MAX {
        let crossing = if inner.is_complete { Ok(None) } else { history.cross(&inner).await };
        if let Err(error) = &crossing {
            tracing::debug!("cannot find the interrupted code: {error:#}");
            history.execution.mark_incomplete();
        }
        let Ok(Some(Crossing { kept, interrupted, is_checked })) = crossing else { break };
        append(std::mem::replace(&mut inner, interrupted), kept, is_guess);
        is_guess |= !is_checked;
    }
    append(inner, usize::MAX, is_guess);
    (frames, activations)
}

/// The step from a handler to the code that it has interrupted.
struct Crossing {
    /// The number of frames that belong to the handler.
    kept: usize,
    interrupted: Backtrace,
    is_checked: bool,
}

/// A trap, by its index in the history, and the first call of its handler.
#[derive(Clone, Copy)]
struct Handler {
    index: usize,
    first_call: Option<RawHit>,
    is_open: bool,
}

/// The traps of one CPU, which are fetched span by span, from the latest to the earliest.
struct History<'a> {
    execution: &'a Execution,
    symbols: Arc<GuestSymbols>,
    cpu: u32,
    /// The icount at which the backtrace starts.
    icount: u64,
    /// The program counter at that icount.
    pc: u64,
    /// The hits of [`Goal::Handlers`] before the frames that remain to be explained.
    events: Vec<RawHit>,
    /// The icount from which `events` is complete.
    start: Option<u64>,
}

impl History<'_> {
    /// Finds the trap whose handler `inner` shows, and drops it and all later events.
    async fn cross(&mut self, inner: &Backtrace) -> Result<Option<Crossing>> {
        let Some(open) = self.find_open(inner).await? else { return Ok(None) };
        let moments = [self.before(open)].into_iter().chain(open.first_call.map(|call| self.at(call)));
        let mut unwound = self.unwind(moments.collect()).await?;
        let call_sp = unwound.get(1).and_then(Backtrace::innermost_sp);
        let interrupted = unwound.swap_remove(0);
        if has_gone_back(unwound.first().unwrap_or(inner), &interrupted) {
            return Ok(None);
        }
        let kept = if open.first_call.is_none() {
            Some(inner.innermost_frames())
        } else {
            inner.frames_up_to(call_sp)
        };
        let (handler, crossing) = if let Some(kept) = kept {
            (open, Crossing { kept, interrupted, is_checked: true })
        } else if let Some((earlier, kept)) = self.find_by_stack(inner).await? {
            let interrupted = self.unwind(vec![self.before(earlier)]).await?.swap_remove(0);
            (earlier, Crossing { kept, interrupted, is_checked: true })
        } else if let Some(kept) = guess_kept(inner, call_sp) {
            (open, Crossing { kept, interrupted, is_checked: false })
        } else {
            return Ok(None);
        };
        self.events.truncate(handler.index);
        Ok(Some(crossing))
    }

    /// Returns the last trap that has not returned.
    async fn find_open(&mut self, inner: &Backtrace) -> Result<Option<Handler>> {
        let limit =
            if inner.handler.is_some() { 0 } else { self.icount.saturating_sub(SEARCHED_INSTRUCTIONS) };
        loop {
            let open = self.handlers().into_iter().find(|handler| handler.is_open);
            let is_exhausted =
                self.start.is_some_and(|start| start <= limit.max(self.execution.first_icount()));
            if open.is_some() || is_exhausted || self.events.len() as u64 >= EVENTS_MAX {
                return Ok(open);
            }
            self.fetch_earlier().await?;
        }
    }

    /// Returns the last trap whose first call was made by one of the frames, and the number of frames up to that one.
    async fn find_by_stack(&self, inner: &Backtrace) -> Result<Option<(Handler, usize)>> {
        let is_in_frame = |call: &RawHit| {
            let name = self.symbols.table.function_at(call.pc).map(|function| function.name());
            name.is_some() && inner.frames.iter().any(|frame| frame.function.as_deref() == name.as_deref())
        };
        let handlers = self.handlers().into_iter();
        let candidates =
            handlers.filter_map(|handler| Some((handler, handler.first_call.filter(is_in_frame)?)));
        let mut candidates = Vec::from_iter(candidates.take(CANDIDATES_MAX));
        candidates.sort_by_key(|(_, call)| call.icount);
        let unwound = self.unwind(candidates.iter().map(|(_, call)| self.at(*call)).collect()).await?;
        let mut latest_first = candidates.iter().zip(unwound).rev();
        Ok(latest_first.find_map(|((handler, _), at_call)| {
            Some((*handler, inner.frames_up_to(at_call.innermost_sp())?))
        }))
    }

    fn before(&self, handler: Handler) -> Moment {
        Moment::BeforeTrap(self.events[handler.index])
    }

    fn at(&self, call: RawHit) -> Moment {
        Moment::At { icount: call.icount, cpu: Some(self.cpu) }
    }

    /// Returns the traps, the latest first.
    fn handlers(&self) -> Vec<Handler> {
        // The earliest call that has been seen at each level of nesting.
        let mut handlers = vec![];
        let mut calls = vec![None];
        for (index, event) in self.events.iter().enumerate().rev() {
            match event.kind {
                Kind::TrapReturn => calls.push(None),
                Kind::Call => calls.last_mut().into_iter().for_each(|call| *call = Some(*event)),
                _ => {
                    let first_call = calls.pop().flatten();
                    handlers.push(Handler { index, first_call, is_open: calls.is_empty() });
                    calls.resize(calls.len().max(1), None);
                }
            }
        }
        handlers
    }

    /// Adds the events of the span before the known ones.
    async fn fetch_earlier(&mut self) -> Result<()> {
        let Execution { row, manifest, .. } = self.execution;
        let History { icount, pc, .. } = *self;
        let mut bounds = bounds_before(row, self.start.unwrap_or(icount).saturating_sub(1));
        if let Some(snapshot) = usable_snapshots(row).find(|snapshot| Some(snapshot.icount) == self.start) {
            bounds = ending_at(bounds, snapshot);
        } else {
            bounds = self.execution.cut_after(bounds, icount).await?;
        }
        let window = Window { from: 0, before: icount + 1, limit: EVENTS_MAX, keeps_last: true };
        let job = job(Goal::Handlers, window, &self.symbols);
        let replay = |bounds: v1::SpanBounds| async {
            let start = bounds.from_icount;
            Ok((observe(self.execution, bounds, job.clone()).await?, start))
        };
        let (observed, start) = or_from_power_on(manifest, &bounds, replay).await?;
        let file = HitFile::new(observed.hits)?;
        let mut events = vec![];
        for done in (0..file.count).step_by(HITS_PER_ANSWER) {
            events.extend(file.read(done, false)?);
        }
        // A trap at the last icount has been taken if the CPU is in its handler. Only QEMU names that handler.
        let is_past = |event: &RawHit| match event.kind {
            _ if event.icount < icount => true,
            Kind::Interrupt | Kind::Exception if manifest.qemu().is_some() => event.related == pc,
            Kind::Interrupt => event.pc != pc,
            _ => false,
        };
        events.retain(|event| u32::from(event.cpu) == self.cpu && is_past(event));
        self.events.splice(..0, events);
        self.start = Some(start);
        Ok(())
    }

    async fn unwind(&self, moments: Vec<Moment>) -> Result<Vec<Backtrace>> {
        let unwound = self.execution.unwind(moments, self.symbols.clone()).await;
        Ok(unwound.context("cannot replay up to the trap")?.into_iter().map(|(_, stack)| stack).collect())
    }
}

/// Returns whether the guest is back in one of the interrupted frames at `later`. It has then left the handler with a jump,
/// as code does that probes for a register.
fn has_gone_back(later: &Backtrace, interrupted: &Backtrace) -> bool {
    let current = later.frames.iter().find(|frame| !frame.inlined).and_then(|frame| frame.function.as_ref());
    let mut frames = interrupted.frames.iter().zip(&interrupted.stack_pointers);
    frames.any(|(frame, sp)| {
        current.is_some() && frame.function.as_ref() == current && later.innermost_sp() >= *sp
    })
}

/// Returns the number of frames that may belong to a handler whose first call has matched none of them. That handler may
/// be returning, or unwinding may have failed below it.
fn guess_kept(inner: &Backtrace, call_sp: Option<u64>) -> Option<usize> {
    if inner.handler == Some(inner.innermost_frames()) {
        return inner.handler;
    }
    let below = inner.stack_pointers.iter().take_while(|sp| **sp <= call_sp).count();
    let kept = below.clamp(inner.innermost_frames(), inner.handler.unwrap_or(usize::MAX));
    (inner.innermost_sp()?.abs_diff(call_sp?) <= STACK_BYTES).then_some(kept)
}
