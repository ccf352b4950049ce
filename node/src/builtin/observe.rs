//! Replays a span of the built-in machine with an observer that collects hits or a profile.

use super::execution::{Attempt, replay_confirmed};
use super::profiler::Profiler;
use super::range::run_to;
use super::replay::{INCONSISTENT, Span};
use crate::control::Control;
use crate::observe::call_tree::SpanCounts;
use crate::observe::hits::{AccessFilter, HitLog, Kind, RawHit};
use crate::observe::job::Goal;
use crate::observe::{Job, Observed};
use anyhow::{Context, Result, anyhow, ensure};
use heddle_replay_engine::machine::Machine;
use heddle_replay_engine::machine::hart::Trap;
use heddle_replay_engine::machine::observe::{AccessKind, Interest, MemoryAccess, Observer, Watch};
use heddle_replay_engine::machine::{RAM_BASE, ram::PAGE};
use heddle_replay_engine::{Build, Emulator};
use parking_lot::Mutex;
use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

/// The size of the largest virtual range for which device writes are found. Each write translates all of its pages.
pub(crate) const DEVICE_WRITE_RANGE_MAX: u64 = 1 << 20;

pub(super) type Hits = HitLog<Box<dyn FnMut(&[u8]) + Send>>;

/// Replays `span` and collects what `job` describes. The interpreter confirms a divergence.
pub(crate) async fn observe(span: Span, build: Build, job: Arc<Job>, control: Control) -> Result<Observed> {
    let id = span.manifest().id;
    let attempt = move |execution| {
        let (span, job, control) = (span.clone(), job.clone(), control.clone());
        let run = move || {
            let emulator = span.emulator_with(build, execution).map_err(|error| anyhow!(error))?;
            run(emulator, &span, job, &control)
        };
        async move { tokio::task::spawn_blocking(run).await? }
    };
    let (observed, is_consistent) = replay_confirmed(id, attempt).await?;
    ensure!(is_consistent, INCONSISTENT);
    Ok(observed)
}

/// Replays once. The result also says whether the final state is that of the next span's snapshot.
fn run(
    mut emulator: Emulator,
    span: &Span,
    job: Arc<Job>,
    control: &Control,
) -> Result<Attempt<(Observed, bool)>> {
    let file = tempfile::tempfile().context("cannot create a temporary file for the hits")?;
    let (mut output, written) = (file.try_clone()?, Arc::new(Mutex::new(Ok(()))));
    let failure = written.clone();
    let write = move |bytes: &[u8]| {
        if let Err(error) = output.write_all(bytes) {
            *failure.lock() = Err(error);
        }
    };
    let hits: Hits = HitLog::new(job.window, Box::new(write));
    let machine = emulator.machine_mut();
    let (start_icount, start_ns) = (machine.icount(), machine.virtual_now());
    match job.goal {
        Goal::Accesses(filter) => machine.attach(Finder { filter: Some(filter), hits }),
        Goal::Traps => machine.attach(Finder { filter: None, hits }),
        Goal::Calls(_) | Goal::Profile => machine.attach(Profiler::new(job, machine, hits)),
    }
    run_to(&mut emulator, u64::MAX, control).map_err(|error| anyhow!(error))?;

    let verdict = emulator.verdict().map_err(|error| anyhow!(error))?;
    let machine = emulator.machine_mut();
    if let Some(mut finder) = machine.detach::<Finder>() {
        finder.hits.flush();
    }
    let mut counts =
        machine.detach::<Profiler>().map_or_else(SpanCounts::default, |profiler| profiler.finish(machine));
    let shift = span.manifest().builtin().map_or(0, |(spec, _)| spec.shift);
    counts.guest_ns = machine.virtual_now().abs_diff(start_ns);
    counts.idle_ns =
        counts.guest_ns.saturating_sub((machine.icount() - start_icount - machine.faults()) << shift);
    std::mem::replace(&mut *written.lock(), Ok(())).context("cannot write the hits to a temporary file")?;

    let expected = &span.bounds.to_digest[..];
    let is_consistent = !verdict.is_match()
        || expected.is_empty()
        || verdict.digest.is_some_and(|digest| digest.0 == expected);
    let is_match = verdict.is_match() && is_consistent;
    let observed =
        if is_match { Observed { verdict, hits: Some(file), counts } } else { Observed::diverged(verdict) };
    Ok(Attempt {
        result: (observed, is_consistent),
        is_match,
        native_instructions: Some(machine.native_instructions()),
    })
}

/// Finds the accesses that pass a filter or, without a filter, the traps.
struct Finder {
    filter: Option<AccessFilter>,
    hits: Hits,
}

fn hit_at(machine: &Machine, kind: Kind) -> RawHit {
    RawHit::new(kind, machine.icount(), machine.current_hart() as u8, machine.hart().pc)
}

impl Observer for Finder {
    fn interest(&self) -> Interest {
        let Some(AccessFilter { address, bytes, is_physical, is_write, .. }) = self.filter else {
            return Interest::default();
        };
        let kind = if is_write { AccessKind::Write } else { AccessKind::Read };
        Interest {
            watches: vec![Watch { address, bytes, is_physical, kind }],
            device_writes: is_write && !is_physical && bytes <= DEVICE_WRITE_RANGE_MAX,
            ..Interest::default()
        }
    }

    fn access(&mut self, machine: &Machine, access: &MemoryAccess) {
        let Some(filter) = &self.filter else { return };
        let address = if filter.is_physical { access.physical_address } else { access.virtual_address };
        let hit = hit_at(machine, if access.is_store { Kind::Write } else { Kind::Read });
        let read = |skipped: u64, _| Some(access.value >> (8 * skipped));
        filter
            .select(hit, (address, access.bytes as u64), read)
            .into_iter()
            .for_each(|hit| self.hits.push(hit));
    }

    fn device_write(&mut self, machine: &Machine, written: Range<u64>) {
        let Some(filter) = self.filter.map(|filter| AccessFilter { clips: true, ..filter }) else { return };
        let (mut address, end) = (filter.address, filter.address.saturating_add(filter.bytes));
        while address < end {
            let bytes = if filter.is_physical {
                filter.bytes
            } else {
                (end - address).min(PAGE as u64 - address % PAGE as u64)
            };
            let physical = if filter.is_physical {
                Some(address)
            } else {
                machine.view().translate_as_supervisor(address)
            };
            let overlap =
                physical.map(|at| (at, written.start.max(at)..written.end.min(at.saturating_add(bytes))));
            if let Some((physical, overlap)) = overlap.filter(|(_, overlap)| !overlap.is_empty()) {
                let read = |_, bytes: usize| {
                    let stored = machine.ram().slice(overlap.start - RAM_BASE, bytes)?;
                    Some(stored.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
                };
                let access = (address + (overlap.start - physical), overlap.end - overlap.start);
                filter
                    .select(hit_at(machine, Kind::DeviceWrite), access, read)
                    .into_iter()
                    .for_each(|hit| self.hits.push(hit));
            }
            address = address.saturating_add(bytes);
        }
    }

    fn trap(&mut self, machine: &Machine, trap: Trap) {
        if self.filter.is_none() {
            let kind = if trap.cause >> 63 == 1 { Kind::Interrupt } else { Kind::Exception };
            self.hits.push(RawHit { address: trap.tval, value: Some(trap.cause), ..hit_at(machine, kind) });
        }
    }
}
