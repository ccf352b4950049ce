//! Replays a span on another release of QEMU, and tells a real change from a span that Heddle cannot adapt.
//!
//! A release may start its machine, load a snapshot or log its own work in a way that the table of quirks does not know. The
//! replay then stops although the guest has noticed nothing, and that must not be blamed on the candidate.

use super::Recording;
use super::substitute::is_transient;
use crate::control::{Control, Replayed};
use crate::error::Unsupported;
use crate::qemu::compare::{Side, releases};
use crate::qemu::process::ExitedEarly;
use crate::qemu::replay;
use crate::qemu::span::power_on::PowerOn;
use crate::qemu::span::{QemuSpan, adaptation};
use anyhow::{Result, anyhow, bail};
use heddle_inspect::bounds::from_power_on;
use heddle_inspect::error::BrokenSnapshot;
use heddle_proto::qemu::MISSING_BUILD_REMEDY;
use heddle_proto::report::Judgement;
use heddle_proto::v1::SpanBounds;
use heddle_proto::verdict::{Overrides, TaskResult};
use heddle_proto::{Body, ClockKind, Divergence, DivergenceKind, Event, QemuEvent, RecordingId, Role};
use heddle_qemu::adaptation::Unadaptable;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// The most comparisons at power-on that are remembered for the other spans of their recordings.
const POWER_ONS_MAX: usize = 32;

/// A recording, the name of a candidate, and the replaced inputs.
type Machine = (RecordingId, String, Overrides);

/// The latest comparisons at power-on, newest first.
static POWER_ONS: Mutex<Vec<(Machine, Arc<PowerOn>)>> = Mutex::new(Vec::new());

/// Calls `run` with `bounds`. If the span cannot be adapted from its snapshot, calls it again from power-on. That replay counts
/// only if it gets as far as the span.
pub(super) async fn or_unadaptable<F: Future<Output = Result<Replayed>>>(
    bounds: &SpanBounds,
    run: impl Fn(SpanBounds) -> F,
) -> Result<Replayed> {
    let reason = match run(bounds.clone()).await {
        Err(error) if is_unadaptable(&error) => error,
        result => return result,
    };
    if !bounds.snapshot_root.is_empty() {
        tracing::debug!("cannot adapt a span from its snapshot; replaying from power-on: {reason:#}");
        let is_early =
            |found: &Divergence| found.found.icount.min(found.position.icount) <= bounds.from_icount;
        match run(from_power_on(bounds)).await {
            Ok(replayed) if divergence(&replayed).is_some_and(is_early) => {}
            Err(error) if is_unadaptable(&error) => {}
            result => return result,
        }
    }
    Err(anyhow!(Unsupported(Judgement::unadaptable(&format!("{reason:#}")).to_string())))
}

impl Recording {
    /// Returns `candidate` with its span adapted, if it is another release than the recording's.
    pub(super) async fn adapted(&self, mut candidate: Side, overrides: &Overrides) -> Result<Side> {
        if let Some(adaptation) = adaptation(&self.manifest, &candidate.build) {
            let power_on = self.power_on(&candidate, overrides).await?;
            adaptation.reassign_warps(&mut candidate.span.events);
            candidate.span.power_on = power_on;
        }
        Ok(candidate)
    }

    /// Replays the span of `candidate`. Fails with [`Unadaptable`] if the guest is not the reason why it has stopped.
    pub(super) async fn replay_adapted(
        &self,
        candidate: Side,
        overrides: &Overrides,
        control: &Control,
    ) -> Result<Replayed> {
        let adapted = self.adapted(candidate.clone(), overrides).await?;
        let control = control.clone();
        let run = move || replay::replay(&adapted.span, &adapted.build, &control).map(|done| (done, adapted));
        let (replayed, adapted) = spawn_blocking(run).await??;
        let Some(divergence) = divergence(&replayed) else { return Ok(replayed) };
        // Without the recording's own QEMU, the span was not fully adapted. That may be why it has diverged.
        let Some(baseline) = self.baseline(candidate.span).await? else {
            bail!(Unsupported(format!(
                "to judge a difference on another release, the node also needs {}; {MISSING_BUILD_REMEDY}",
                self.manifest.build
            )));
        };
        if is_fault_of_adaptation(divergence, baseline, adapted).await? {
            let Divergence { expected, found, .. } = divergence;
            bail!(Unadaptable(format!(
                "it has left the log before the guest could notice (expected {expected}; found {found})"
            )));
        }
        Ok(replayed)
    }

    /// Compares the machines of both releases at power-on. Returns `None` if one of them is missing or does not start.
    async fn power_on(&self, candidate: &Side, overrides: &Overrides) -> Result<Option<Arc<PowerOn>>> {
        let key = (self.manifest.id, candidate.build.name.clone(), overrides.clone());
        if let Some((_, known)) = POWER_ONS.lock().iter().find(|(other, _)| *other == key) {
            return Ok(Some(known.clone()));
        }
        let candidate = Side { span: candidate.span.at_power_on(), build: candidate.build.clone() };
        let Some(baseline) = self.baseline(candidate.span.clone()).await? else { return Ok(None) };
        let found = match spawn_blocking(move || releases::power_on(&baseline, &candidate)).await? {
            Err(error) if is_transient(&error) => return Err(error),
            // The replay itself reports why the candidate does not start.
            found => found.inspect_err(|error| tracing::debug!("cannot compare the machines: {error:#}")),
        };
        let found = found.ok().flatten().map(Arc::new);
        let mut known = POWER_ONS.lock();
        known.truncate(POWER_ONS_MAX - 1);
        known.splice(..0, found.clone().map(|found| (key, found)));
        Ok(found)
    }

    /// Returns `span` on the recording's own QEMU, unless that is missing.
    async fn baseline(&self, span: QemuSpan) -> Result<Option<Side>> {
        Ok(self.own_qemu_if_available().await?.map(|build| Side { span, build }))
    }
}

async fn is_fault_of_adaptation(divergence: &Divergence, baseline: Side, adapted: Side) -> Result<bool> {
    if matches!(divergence.kind, DivergenceKind::State | DivergenceKind::Output) || divergence.is_crash() {
        return Ok(false);
    }
    let span = &baseline.span;
    let icount = divergence.found.icount;
    if icount <= span.from.icount {
        return Ok(true);
    }
    let index = divergence.position.event.saturating_sub(span.from.event);
    let event = span.events.get(index as usize).filter(|event| is_housekeeping(event));
    let Some(expected) = event.map(|event| event.icount) else { return Ok(false) };
    match spawn_blocking(move || releases::is_guest_blameless(&baseline, &adapted, icount, expected)).await? {
        Err(error) if is_transient(&error) => Err(error),
        is_blameless => Ok(is_blameless.unwrap_or(false)),
    }
}

fn is_unadaptable(error: &anyhow::Error) -> bool {
    error.is::<Unadaptable>() || error.is::<BrokenSnapshot>() || error.is::<ExitedEarly>()
}

fn divergence(replayed: &Replayed) -> Option<&Divergence> {
    match &replayed.result {
        TaskResult::Replay(verdict) => verdict.divergence(),
        _ => None,
    }
}

/// Returns whether an event orders QEMU's own work, so that a guest need not notice if a release omits or adds it.
fn is_housekeeping(event: &Event) -> bool {
    match event.body {
        // On the vCPU thread, the guest has asked for these.
        Body::Clock { clock: ClockKind::Host, .. } | Body::Qemu(QemuEvent::Random { .. }) => {
            event.role != Role::Vcpu
        }
        Body::Checkpoint(_) | Body::Clock { .. } | Body::Async(_) => true,
        Body::Qemu(QemuEvent::BottomHalfOneshot { .. }) => true,
        _ => false,
    }
}
