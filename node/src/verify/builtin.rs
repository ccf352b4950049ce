//! Replays the growing log of a recording of the built-in machine.
//!
//! The replayer's event source blocks until more events are committed. The vCPU and iothread steps take turns on
//! one thread, which gives the same result as two threads and needs no watchdog that could mistake the wait for a
//! stall.

use crate::backend::Recording;
use crate::builtin::execution::{Attempt, build_machine, replay_confirmed};
use crate::control::{Control, Replayed};
use crate::qemu::replay::CONSOLE_BYTES_MAX;
use crate::verify::live_log::LiveLog;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_proto::query::console::TEXT_BYTES_MAX;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;
use heddle_proto::{DivergenceKind, Event, Outcome, Position, Role};
use heddle_replay_engine::machine::Execution;
use heddle_replay_engine::machine::observe::ConsoleIcounts;
use heddle_replay_engine::{Emulator, EventSource, LogEnd, Replayer, Step, role};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of instructions to run between checks for cancellation.
const RUN_INSTRUCTIONS: u64 = 1 << 20;
/// The replay has stalled if neither role makes progress in this many turns.
const IDLE_TURNS_MAX: u32 = 1000;

/// Replays `log` from power-on until the recording ends or the replay diverges. The interpreter confirms a divergence,
/// and follows the rest of the recording if it finds none.
pub(super) async fn follow(recording: &Recording, log: LiveLog, control: Control) -> Result<Replayed> {
    let mut unread = Some(log);
    let attempt = move |execution| follow_once(recording, unread.take(), execution, control.clone());
    replay_confirmed(recording.manifest.id, attempt).await
}

/// Replays the recording once. Without `log`, opens the log again.
async fn follow_once(
    recording: &Recording,
    log: Option<LiveLog>,
    execution: Execution,
    control: Control,
) -> Result<Attempt<Replayed>> {
    let mut log = match log {
        Some(log) => log,
        None => LiveLog::open(recording, &control).await?,
    };
    let Recording { context, manifest, .. } = recording;
    let build = context.builtin_build(&manifest.build)?;
    let (spec, positions) = manifest.builtin().context("the recording was made with QEMU")?;
    let blocks = context.blocks.for_row(manifest.id, log.row());
    let images = blocks.images(spec).await?;
    let spec = spec.clone();
    let positions = positions.clone();
    let replay = move || {
        log.take_slot()?;
        let mut machine = build_machine(build.machine, &spec, &images).map_err(|error| anyhow!("{error}"))?;
        machine.set_execution(execution);
        machine.attach(ConsoleIcounts::new(TEXT_BYTES_MAX));
        let state = Arc::new(Mutex::new(SourceState { log, error: None }));
        let replayer = Replayer::new(Box::new(Source(state.clone())), Position::default(), LogEnd::Complete);
        let mut emulator = Emulator::replay(machine, replayer, positions, spec.sleep, build);
        let console = run(&mut emulator, &control)?;
        let mut state = state.lock();
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        let mut verdict = emulator.verdict().map_err(|error| anyhow!(error))?;
        // A truncated log has no end event. The replay could not know that when it started.
        let has_no_end =
            verdict.divergence().is_some_and(|found| found.kind == DivergenceKind::LogEndedEarly);
        if has_no_end && state.log.row().state == RecordingState::Cut {
            verdict.outcome = Outcome::Match;
        }
        let is_match = verdict.is_match();
        let result = Replayed {
            result: TaskResult::Replay(verdict),
            console,
            console_icounts: emulator.machine_mut().detach::<ConsoleIcounts>().unwrap_or_default().icounts,
            has_reset: emulator.machine().wants_reset(),
            handoff_snapshot: None,
        };
        Ok(Attempt { result, is_match, native_instructions: Some(emulator.machine().native_instructions()) })
    };
    blocks.unless_disk_failed(tokio::task::spawn_blocking(replay).await?)
}

/// Runs the replay until it ends, and returns the start of its console output.
fn run(emulator: &mut Emulator, control: &Control) -> Result<Vec<u8>> {
    let mut console = vec![];
    let mut idle_turns = 0;
    while !emulator.has_ended() {
        ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
        let before = emulator.position();
        if role::enter(Role::Vcpu, || emulator.replay_vcpu(RUN_INSTRUCTIONS)) == Step::Wait {
            role::enter(Role::Iothread, || emulator.replay_iothread());
        }
        idle_turns = if emulator.position() == before { idle_turns + 1 } else { 0 };
        if idle_turns > IDLE_TURNS_MAX {
            emulator.stall("no progress");
        }
        let machine = emulator.machine_mut();
        let room = CONSOLE_BYTES_MAX as usize - console.len();
        console.extend(machine.take_console().into_iter().take(room));
        machine.take_frames();
        machine.take_submitted();
        control.progress.store(machine.icount(), Ordering::Relaxed);
    }
    Ok(console)
}

/// An event source that waits for the recorder.
struct Source(Arc<Mutex<SourceState>>);

struct SourceState {
    log: LiveLog,
    /// The error that ended the replay. The replayer keeps only its text.
    error: Option<anyhow::Error>,
}

impl EventSource for Source {
    fn next_events(&mut self) -> Result<Option<Vec<Event>>, String> {
        let mut state = self.0.lock();
        wait_for_events(&mut state.log).map_err(|error| state.error.insert(error).to_string())
    }
}

fn wait_for_events(log: &mut LiveLog) -> Result<Option<Vec<Event>>> {
    log.refresh()?;
    while !log.is_exhausted() {
        let events = log.read()?;
        if !events.is_empty() {
            log.take_slot()?;
            return Ok(Some(events));
        }
        log.wait()?;
    }
    Ok(None)
}
