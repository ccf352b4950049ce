//! Replays a range of icounts that need not start or end at a snapshot.

use crate::builtin::execution::{Attempt, replay_confirmed};
use crate::builtin::replay::Span;
use crate::control::Control;
use anyhow::{Result, anyhow, ensure};
use heddle_link::boxed;
use heddle_proto::manifest::Positions;
use heddle_proto::verdict::Proof;
use heddle_proto::{Position, Verdict};
use heddle_replay_engine::{Build, Emulator, schedule};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// The number of instructions to run between checks for cancellation.
const CANCEL_CHECK_INSTRUCTIONS: u64 = 1 << 20;

/// The number of executed checkpoints, by kind and thread role.
type Checkpoints = BTreeMap<String, BTreeMap<String, u64>>;

/// The counters of a replay at one position.
struct Counts {
    position: Position,
    role_checked: u64,
    role_mismatches: u64,
    checkpoints: Checkpoints,
}

impl Counts {
    fn from_emulator(emulator: &mut Emulator) -> Counts {
        let position = emulator.position();
        let replayer = emulator.replayer();
        let (role_checked, role_mismatches) = replayer
            .as_ref()
            .map_or((0, 0), |replayer| (replayer.role_checked(), replayer.role_mismatches()));
        let checkpoints = replayer.map_or_else(Checkpoints::new, |replayer| replayer.checkpoints());
        Counts { position, role_checked, role_mismatches, checkpoints }
    }
}

/// Replays a span from its snapshot to icount `to`, or to the end of the log if that comes first.
///
/// The verdict's counters cover only `from..=to`, but a divergence before `from` is reported too. The interpreter
/// confirms a divergence.
#[boxed]
pub async fn replay_range(span: Span, build: Build, from: u64, to: u64, control: Control) -> Result<Verdict> {
    ensure!(from <= to, "invalid range {from}..{to}: the start is after the end");
    let id = span.manifest().id;
    let attempt = move |execution| {
        let span = span.clone();
        let control = control.clone();
        let run = move || run_range(span.emulator_with(build, execution)?, from, to, &control);
        async move { tokio::task::spawn_blocking(run).await?.map_err(|error| anyhow!(error)) }
    };
    replay_confirmed(id, attempt).await
}

fn run_range(
    mut emulator: Emulator,
    from: u64,
    to: u64,
    control: &Control,
) -> Result<Attempt<Verdict>, String> {
    run_to(&mut emulator, from, control)?;
    let before = Counts::from_emulator(&mut emulator);
    run_to(&mut emulator, to, control)?;
    let is_at_end = emulator.has_ended();
    // The replay stopped before the end of the log, so it has no verdict yet and must be ended explicitly.
    if !is_at_end {
        emulator.end_with_match();
    }
    let verdict = emulator.verdict()?;
    let is_whole = is_at_end && before.position == Position::default();
    Ok(Attempt {
        is_match: verdict.is_match(),
        native_instructions: Some(emulator.machine().native_instructions()),
        result: Verdict {
            proof: if is_whole { verdict.proof } else { Proof::Spans },
            ..since(before, verdict)
        },
    })
}

/// Runs the replay up to `icount`, alternating the vCPU and iothread roles on one thread. The result is the
/// same as with two threads.
pub(super) fn run_to(emulator: &mut Emulator, icount: u64, control: &Control) -> Result<(), String> {
    while !emulator.has_ended() && emulator.machine().icount() < icount {
        if control.cancel.load(Ordering::Relaxed) {
            return Err("the replay was cancelled".into());
        }
        let next = icount.min(emulator.machine().icount().saturating_add(CANCEL_CHECK_INSTRUCTIONS));
        schedule::advance(emulator, next);
        emulator.machine_mut().take_console();
        emulator.machine_mut().take_frames();
        control.progress.store(emulator.machine().icount(), Ordering::Relaxed);
    }
    Ok(())
}

/// Notes that a replay that has stopped before its guest did compared only events after the last state check.
pub(crate) fn note_unchecked_end(verdict: &mut Verdict, positions: &Positions) {
    let checked = verdict.to.icount / positions.check_every * positions.check_every;
    if verdict.is_match() && checked < verdict.to.icount {
        verdict.add_not_compared(&format!("state and output after icount {checked}"));
    }
}

/// Subtracts the counters in `before` from the verdict.
fn since(before: Counts, mut verdict: Verdict) -> Verdict {
    let from = before.position;
    let to = verdict.to;
    verdict.from = from;
    verdict.instructions = to.icount - from.icount;
    verdict.events = to.event - from.event;
    verdict.role_checked -= before.role_checked;
    verdict.role_mismatches -= before.role_mismatches;
    for (kind, roles) in before.checkpoints {
        let counted = verdict.checkpoints.entry(kind).or_default();
        for (role, count) in roles {
            let left = counted.get(&role).copied().unwrap_or(0).saturating_sub(count);
            counted.insert(role, left);
        }
        counted.retain(|_, count| *count > 0);
    }
    verdict.checkpoints.retain(|_, roles| !roles.is_empty());
    verdict
}
