//! Finds the instruction at which QEMU stops following a recording's log.
//!
//! QEMU stalls if the guest does not cause the log's next event, and exits if the guest causes an event that
//! the log lacks. A stalled QEMU can be inspected. An exit leaves nothing to inspect, so the replay is repeated
//! in ever smaller steps.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::registers::parse_pc;
use crate::qemu::span::QemuSpan;
use crate::qemu::stepper::{Reached, Stepper};
use anyhow::{Result, ensure};
use heddle_proto::verdict::Finding;

/// The number of evenly spaced icounts at which one pass of the search for an exit pauses.
const PROBES: u64 = 128;

/// Replays `span` towards icount `to`. If the replay stalls or exits before that, returns the last icount
/// that it reaches, with the instruction that comes next. Also returns the number of instructions replayed.
pub(crate) fn locate(
    span: &QemuSpan,
    build: &QemuBuild,
    to: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(Option<Finding>, u64)> {
    let from = span.from.icount;
    let mut replayed = 0;
    let mut replay = Stepper::start(span, build, false)?;
    let kind = match replay.advance(to)? {
        Reached::Stuck(_) if replay.has_stalled => "stall",
        Reached::Target | Reached::Stuck(_) => return Ok((None, replay.icount - from)),
        Reached::Exited(_) => {
            drop(replay);
            let search = last_icount_before_exit(span, build, to, is_cancelled)?;
            replayed = search.replayed_instructions;
            replay = Stepper::start(span, build, false)?;
            if replay.advance(search.last_icount)? != Reached::Target {
                return Ok((None, replayed));
            }
            "exit"
        }
    };
    replayed += replay.icount - from;
    // A stalled QEMU may hold the locks that its monitor needs.
    let Ok(registers) = replay.registers() else { return Ok((None, replayed)) };
    let finding = Finding {
        icount: replay.icount,
        event: span.from.event + span.events.partition_point(|event| event.icount < replay.icount) as u64,
        pc: parse_pc(&registers),
        hart: replay.cpu_for_report(),
        instruction: replay.instruction(&registers),
        kind: kind.into(),
        replayed_instructions: replayed,
        ..Finding::default()
    };
    Ok((Some(finding), replayed))
}

/// The result of the search for the point at which QEMU exits.
pub(super) struct ExitSearch {
    pub(super) last_icount: u64,
    replayed_instructions: u64,
}

/// Finds the last icount at which a replay can pause, given that QEMU exits before it reaches `to`.
pub(super) fn last_icount_before_exit(
    span: &QemuSpan,
    build: &QemuBuild,
    to: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<ExitSearch> {
    let mut reached = span.from.icount;
    let mut missed = to;
    let mut replayed = 0;
    while missed > reached + 1 {
        let step = (missed - reached).div_ceil(PROBES);
        let mut replay = Stepper::start(span, build, false)?;
        while reached + step < missed {
            ensure!(!is_cancelled(), "the task was cancelled");
            match replay.advance(reached + step)? {
                Reached::Target => reached += step,
                Reached::Stuck(_) | Reached::Exited(_) => missed = reached + step,
            }
        }
        replayed += replay.icount - span.from.icount;
    }
    Ok(ExitSearch { last_icount: reached, replayed_instructions: replayed })
}
