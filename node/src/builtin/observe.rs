//! Replays a span of the built-in machine with an observer that collects hits or a profile.

use super::accesses::AccessFinder;
use super::execution::{Attempt, replay_confirmed};
use super::hits::{Hits, around, hit_at};
use super::profiler::Profiler;
use super::races::RaceFinder;
use super::range::run_to;
use super::replay::{INCONSISTENT, Span};
use super::shifts::Shifts;
use super::summarizer::Summarizer;
use crate::control::Control;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::Observed;
use heddle_observe::counts::SpanCounts;
use heddle_observe::hits::{Kind, RawHit, Window};
use heddle_observe::job::{Goal, Job};
use heddle_observe::probe_messages::Arrival;
use heddle_replay_engine::machine::hart::Trap;
use heddle_replay_engine::machine::observe::{BlockExit, ExecutedBlock, Interest, Observer};
use heddle_replay_engine::machine::{Execution, Machine};
use heddle_replay_engine::{Build, Emulator};
use parking_lot::Mutex;
use std::io::Write;
use std::sync::{Arc, mpsc};

/// Replays `span` and collects what `job` describes. A probe gets the hits. The interpreter confirms a divergence.
pub(crate) async fn observe(
    span: Span,
    build: Build,
    job: Arc<Job>,
    probe: Option<Probe>,
    control: Control,
) -> Result<(Observed, Option<Probe>)> {
    let id = span.manifest().id;
    let attempt = move |execution| {
        let span = span.clone();
        let job = job.clone();
        let probe = probe.clone();
        let control = control.clone();
        let run = move || {
            let emulator = span.emulator_with(build, execution).map_err(|error| anyhow!(error))?;
            run(emulator, &span, job, probe, &control)
        };
        async move { tokio::task::spawn_blocking(run).await? }
    };
    let (observed, probe, is_consistent) = replay_confirmed(id, attempt).await?;
    ensure!(is_consistent, INCONSISTENT);
    Ok((observed, probe))
}

/// Replays once. The result also says whether the final state is that of the next span's snapshot.
fn run(
    mut emulator: Emulator,
    span: &Span,
    job: Arc<Job>,
    probe: Option<Probe>,
    control: &Control,
) -> Result<Attempt<(Observed, Option<Probe>, bool)>> {
    let file = tempfile::tempfile().context("cannot create a temporary file for the hits")?;
    let mut output = file.try_clone()?;
    let written = Arc::new(Mutex::new(Ok(())));
    let failure = written.clone();
    let write = move |bytes: &[u8]| {
        if let Err(error) = output.write_all(bytes) {
            *failure.lock() = Err(error);
        }
    };
    let (sender, switches) = mpsc::channel();
    // Blocks with breakpoints are interpreted, so a step has them only within its window.
    let is_step = probe.as_ref().is_some_and(Probe::is_step);
    if is_step {
        run_to(&mut emulator, job.window.from, control).map_err(|error| anyhow!(error))?;
    }
    let hits = Hits::new(job.clone(), Box::new(write), probe, sender.clone());
    let end = if job.goal == Goal::Handlers { job.window.before } else { u64::MAX };
    let window = if job.is_profiled { job.window } else { Window::ALL };
    let machine = emulator.machine_mut();
    let summarizer = job.summarized.as_ref().map(|variables| Summarizer::start(machine, variables));
    if job.follows_calls() && !matches!(job.goal, Goal::Calls(_)) {
        let no_hits = Hits::new(job.clone(), Box::new(|_| {}), None, sender);
        machine.attach(Profiler::new(job.clone(), machine, no_hits, job.follows_tasks().then_some(switches)));
    }
    match job.goal {
        Goal::Accesses(filter) => machine.attach(AccessFinder::new(filter, job.clone(), machine, hits)),
        Goal::Traps | Goal::Exceptions | Goal::Handlers => machine.attach(TrapFinder {
            job: job.clone(),
            hits,
            lists_call: vec![true; machine.all_harts().count()],
        }),
        Goal::Calls(_) | Goal::Loads => machine.attach(Profiler::new(job.clone(), machine, hits, None)),
        Goal::Points(ref points) => machine.attach(PointFinder {
            job: job.clone(),
            breakpoints: hits.breakpoints(points),
            hits,
            shifts: Shifts::default(),
        }),
        Goal::Trace { .. } => anyhow::bail!("only QEMU writes traces"),
        Goal::Races => {
            // Native code would return to the interpreter for every access.
            machine.set_execution(Execution::Interpreter);
            machine.attach(RaceFinder::new(machine, hits));
        }
    }
    let mut clocks_at = |icount: u64| {
        run_to(&mut emulator, icount, control).map_err(|error| anyhow!(error))?;
        anyhow::Ok(clocks(emulator.machine()))
    };
    let first = clocks_at(window.from)?;
    let last = (window.before < u64::MAX).then(|| clocks_at(window.before)).transpose()?;
    let mut stepped = None;
    if is_step {
        run_to(&mut emulator, job.window.before, control).map_err(|error| anyhow!(error))?;
        stepped = emulator.machine_mut().detach::<PointFinder>();
    }
    loop {
        let next = emulator.machine_mut().update_observer(AccessFinder::compare);
        if emulator.has_ended() {
            break;
        }
        run_to(&mut emulator, next.unwrap_or(end), control).map_err(|error| anyhow!(error))?;
        if !emulator.has_ended() && emulator.machine().icount() >= end {
            emulator.end_with_match();
        }
    }

    let verdict = emulator.verdict().map_err(|error| anyhow!(error))?;
    let machine = emulator.machine_mut();
    let hits = machine.detach::<AccessFinder>().map(|finder| finder.hits);
    let hits = hits.or(machine.detach::<TrapFinder>().map(|finder| finder.hits));
    let mut hits = hits.or(stepped.or(machine.detach::<PointFinder>()).map(|finder| finder.hits));
    machine.update_observer(|finder: &mut RaceFinder, _| finder.finish());
    let mut profiler = machine.detach::<Profiler>();
    let mut counts = profiler.as_mut().map_or_else(SpanCounts::default, |profiler| profiler.finish(machine));
    let probe = hits.as_mut().or(profiler.as_mut().map(|profiler| &mut profiler.hits)).and_then(Hits::finish);
    let shift = span.manifest().builtin().map_or(0, |(spec, _)| spec.shift);
    let last = last.unwrap_or_else(|| clocks(machine));
    counts.guest_ns = last.guest_ns.abs_diff(first.guest_ns);
    counts.idle_ns = counts.guest_ns.saturating_sub((last.instructions - first.instructions) << shift);
    std::mem::replace(&mut *written.lock(), Ok(())).context("cannot write the hits to a temporary file")?;

    let expected = &span.bounds.to_digest[..];
    let is_consistent = !verdict.is_match()
        || expected.is_empty()
        || verdict.digest.is_some_and(|digest| digest.0 == expected);
    let is_match = verdict.is_match() && is_consistent;
    let observed = if is_match {
        let summary = summarizer.zip(profiler.and_then(|profiler| profiler.calls));
        let summary = summary.map(|(summarizer, calls)| summarizer.finish(machine, calls.into_summary()));
        Observed { verdict, hits: Some(file), counts, summary }
    } else {
        Observed::diverged(verdict)
    };
    Ok(Attempt {
        result: (observed, probe, is_consistent),
        is_match,
        native_instructions: Some(machine.native_instructions()),
    })
}

/// The guest's clock, and the number of instructions that have advanced it.
struct Clocks {
    guest_ns: i64,
    instructions: u64,
}

fn clocks(machine: &Machine) -> Clocks {
    Clocks { guest_ns: machine.virtual_now(), instructions: machine.icount() - machine.faults() }
}

/// An observer that lists the executions of the job's points, and completes the calls for which a probe waits.
struct PointFinder {
    job: Arc<Job>,
    hits: Hits,
    breakpoints: Interest,
    shifts: Shifts,
}

impl Observer for PointFinder {
    fn interest(&self) -> Interest {
        self.breakpoints.clone()
    }

    fn breakpoint(&mut self, machine: &Machine) -> Vec<u64> {
        self.hits.arrive(machine, machine.current_hart(), Arrival::UNKNOWN);
        let hit = hit_at(machine, Kind::Point);
        let shift = self.shifts.get(&self.job.programs, machine, hit.cpu.into(), hit.pc);
        self.job
            .is_point(hit.pc.wrapping_add(shift))
            .then(|| self.hits.push(machine, hit))
            .flatten()
            .map(around)
            .unwrap_or_default()
    }

    fn trap(&mut self, _: &Machine, _: Trap) {
        self.shifts.clear();
    }
}

/// An observer that lists traps and, if the job asks for them, the events in their handlers.
struct TrapFinder {
    job: Arc<Job>,
    hits: Hits,
    /// For each hart, whether its next call is the first after a trap or a return from one.
    lists_call: Vec<bool>,
}

impl Observer for TrapFinder {
    fn interest(&self) -> Interest {
        Interest { blocks: self.job.goal == Goal::Handlers, ..Interest::default() }
    }

    fn blocks(&mut self, machine: &Machine, mut icount: u64, blocks: &[ExecutedBlock]) {
        let hart = machine.current_hart();
        for block in blocks {
            icount += u64::from(block.instructions);
            let kind = match block.exit {
                BlockExit::Call if self.lists_call[hart] => Kind::Call,
                BlockExit::TrapReturn => Kind::TrapReturn,
                _ => continue,
            };
            self.lists_call[hart] = kind != Kind::Call;
            let related = block.pc.wrapping_add(block.bytes.into());
            self.hits.push_past(RawHit { related, ..RawHit::new(kind, icount - 1, hart as u8, block.pc) });
        }
    }

    fn trap(&mut self, machine: &Machine, trap: Trap) {
        let kind = if trap.cause >> 63 == 1 { Kind::Interrupt } else { Kind::Exception };
        self.lists_call[machine.current_hart()] = true;
        if kind == Kind::Exception || self.job.goal != Goal::Exceptions {
            self.hits.push(
                machine,
                RawHit {
                    address: trap.tval,
                    has_address: true,
                    value: Some(trap.cause),
                    ..hit_at(machine, kind)
                },
            );
        }
    }
}
