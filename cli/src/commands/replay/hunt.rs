//! `heddle hunt`: finds the first instruction at which a replay diverges, and prints a divergence report.

mod replacements;
mod reproducer;

use crate::args::{Format, Hunt};
use crate::catalog::emulators;
use crate::catalog::recordings::{self, Recording};
use crate::catalog::symbols::store_symbol_files;
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, INCOMPATIBLE, OK, USAGE, coded};
use crate::output::divergence::{Details, Range, Stop, debug_command, debug_icount, report_text};
use crate::output::source::Source;
use crate::output::{self, quoted};
use crate::work::locate::{self, Point};
use crate::work::{batch, local_replay, other_release};
use anyhow::Result;
use heddle_coordinator_client::{JobSpec, Request, Work};
use heddle_proto::qemu::BUILD_PREFIX;
use heddle_proto::report::{
    DivergenceReport, EventLine, Explanation, HuntResult, Interval, Judgement, Reproducer, WithJudgement,
};
use heddle_proto::verdict::{Overrides, TaskResult};
use heddle_proto::wire::JobOutcome;
use heddle_proto::{Event, Position, v1};
use heddle_store::log;
use serde::Serialize;
use std::time::Instant;

/// The length from which a QEMU recording gets snapshots first. Narrowing a span costs over ten times as much as replaying it.
const SPLIT_INSTRUCTIONS_MIN: u64 = 200_000_000;

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct ReportView<'a> {
    #[serde(flatten)]
    card: &'a DivergenceReport,
    #[serde(flatten)]
    details: &'a Details,
}

/// Runs `heddle hunt`. Returns exit code 0 if nothing diverges and 3 otherwise.
pub async fn run(cluster: &Cluster, mut command: Hunt, format: Format) -> Result<u8> {
    if !command.batch.dry_run {
        command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
    }
    let work = |overrides| Work {
        waived: command.waive.iter().copied().collect(),
        ..user_work(JobSpec::Hunt { overrides }, &command.batch.scheduling)
    };
    let against = command.against.as_deref();
    // The released messages have no field for the budget, but a hunt does not use the one for snapshots.
    let budget =
        command.budget.unwrap_or(0) | command.reproducer.as_ref().map_or(0, |_| Reproducer::REQUEST_BIT);
    if let Some(selector) = &command.batch.selector {
        let plan = v1::BatchPlan {
            snapshots: budget,
            ..work(Overrides::default()).batch_plan(selector.to_string())
        };
        return batch::run_selected(
            cluster,
            plan,
            selector,
            command.batch.dry_run,
            against,
            command.timeout,
            format,
        )
        .await;
    }
    let mut recording = recordings::find(&cluster.store, &command.recording).await?;
    if command.batch.dry_run {
        return recordings::print_dry_run(&[recording], "hunted", format);
    }
    if let Some(dir) = &command.reproducer {
        reproducer::check(&recording, dir)?;
    }
    warn_of_unused_fault(&recording, against);
    let symbol_files =
        store_symbol_files(cluster, &command.symbols, std::slice::from_ref(&recording)).await?;
    let overrides = store_overrides(cluster, &recording, &command).await?;
    let replaces_builtin_files = recording.manifest.builtin().is_some() && !overrides.is_empty();
    let mut timeout = command.timeout;
    let mut from = 0;
    if let Some(position) = &command.from {
        from = local_replay::icount(cluster, &recording, position).await?;
        let end = recording.row.committed_icount;
        if from >= end {
            return Err(coded(
                USAGE,
                format!("--from must be before the end of the recording, which is at icount {end}"),
            ));
        }
    }
    let length = recording
        .row
        .committed_icount
        .saturating_sub(recording.manifest.first_icount(&recording.row.snapshots));
    let is_other_build = |name: &str| name.starts_with(BUILD_PREFIX) && name != recording.manifest.build;
    let wants_snapshots = match other_release::is_tested(&recording, against) {
        // Another release usually differs near the start, where snapshots save nothing.
        true => command.from.is_some(),
        false => {
            against.is_some_and(is_other_build) && overrides.is_empty() && length >= SPLIT_INSTRUCTIONS_MIN
        }
    };
    if wants_snapshots {
        let purpose = "so that the hunt narrows only a short span";
        other_release::add_missing(cluster, [&recording], purpose, &command.batch.scheduling, &mut timeout)
            .await?;
        recording.row = cluster.store.get(recording.id()).await?;
    }
    let mut work = work(overrides);
    if command.from.is_some() {
        // A limit on the slots would make the hunt a batch, which has no start position.
        work.slots = 0;
    }
    let mut request = work.for_recording(&recording, against);
    match &mut request {
        Request::Job(job) => (job.snapshots, job.from_icount) = (budget, from),
        Request::Batch(plan, _) => plan.snapshots = budget,
    }
    let started = Instant::now();
    let job = cluster.run_job(request, timeout, format).await;
    let job = job.map_err(|error| super::report_error(error, &command.recording, started, format))?;
    let judgement = Judgement::from_job(&job);
    let mut card = DivergenceReport::new(&job, started.elapsed().as_secs_f64())?;
    if replaces_builtin_files && !lists_replaced_files(&card.hunted) {
        let text = "the hunt ran on a worker node of release 0.5.0 or older, which ignores --with for the \
                    built-in machine; upgrade the nodes that `heddle get nodes` lists";
        return Err(coded(INCOMPATIBLE, text));
    }
    let mut explanation = Explanation::from_job(&job, card.hunted.finding.as_ref());
    let answer = explanation.as_mut().and_then(|explanation| explanation.reproducer.take());
    let reproducer = command.reproducer.as_ref().map(|dir| reproducer::save(dir, answer, &recording, &card));
    let mut details = Details { explanation, reproducer: reproducer.transpose()?, ..Details::default() };
    if let Some(interval) = &card.hunted.interval {
        let events = log::read_all(&cluster.store, recording.id()).await?;
        if card.hunted.finding.is_none() && recording.manifest.qemu().is_some() {
            let snapshot = last_good_snapshot(&recording, &card.hunted);
            details.range = Some(Range::new(interval, snapshot, &events, stop(&job, interval)));
        }
        card.events = Some(events_in(interval, &events));
    }
    let stopped = details.range.as_ref().and_then(|range| range.stop.as_ref());
    let icount = stopped.map(|stop| stop.icount).or(debug_icount(&card.hunted));
    details.next = icount.map(|icount| debug_command(recording.id(), icount));
    details.url = icount.and_then(|icount| crate::output::links::moment(recording.id(), icount));
    let pc = card.hunted.finding.as_ref().map(|finding| finding.pc).or(stopped.map(|stop| stop.pc));
    details.source = locate::source(cluster, Point { id: recording.id(), pc, icount }, &symbol_files).await;
    // An older cluster answers no queries, but the built-in machine's symbols can be read here.
    if details.source.has_failed && recording.manifest.builtin().is_some() && pc.is_some() {
        let local = local_replay::open_with_symbols(cluster, &recording, &[], &command.symbols).await?;
        let located = heddle_inspect::span::locate(&local.inspect(Default::default()), pc, None).await;
        details.source = Source::new(located.ok().and_then(|located| located.at), vec![]);
    }
    match format {
        Format::Json | Format::Yaml => output::value(
            format,
            &WithJudgement {
                report: &ReportView { card: &card, details: &details },
                judgement: judgement.as_ref(),
            },
        )?,
        _ => {
            output::line(report_text(
                &card,
                &details,
                &command.recording,
                &override_options(&command, from),
            ))?;
            if let Some(reproducer) = &details.reproducer {
                output::line(format!("   program   {reproducer}"))?;
            }
        }
    }
    if let Some(judgement) = judgement.filter(|judgement| judgement.reason.is_some()) {
        output::eprint_line(format_args!(
            "heddle: {}: {}",
            command.recording,
            output::plain(&judgement.to_string())
        ));
    }
    Ok(if card.outcome == JobOutcome::Match { OK } else { DIVERGED })
}

/// Prints a note if `against` has a fault at an icount that no replay of the recording reaches.
fn warn_of_unused_fault(recording: &Recording, against: Option<&str>) {
    let Recording { row, manifest } = recording;
    let fault = against.and_then(|against| against.split_once("+flip:")?.1.split(':').next()?.parse().ok());
    let first = manifest.first_icount(&row.snapshots) + 1;
    if fault.is_some_and(|icount| !(first..=row.committed_icount).contains(&icount)) {
        output::eprint_line(format_args!(
            "heddle: note: the fault is never injected, because its icount is not from {first} to {}",
            row.committed_icount
        ));
    }
}

/// Uploads the files of `--with`, looks up the recording of `--log`, and returns them as overrides for the
/// hunt.
async fn store_overrides(cluster: &Cluster, recording: &Recording, command: &Hunt) -> Result<Overrides> {
    let mut overrides = replacements::store(&cluster.store, recording, command).await?;
    if let Some(log) = &command.log {
        if recording.manifest.qemu().is_none() {
            let text = "--log applies only to QEMU recordings; compare other logs with `heddle diff`";
            return Err(coded(USAGE, text));
        }
        overrides.log = Some(recordings::find(&cluster.store, log).await?.id());
    }
    Ok(overrides)
}

/// Returns whether the node that compared the replays used the replaced files. Such a node lists them, whether
/// or not they have an effect.
fn lists_replaced_files(hunted: &HuntResult) -> bool {
    hunted.inputs.is_some() || hunted.finding.as_ref().is_some_and(|finding| !finding.inputs.is_empty())
}

/// Returns the position at which the diverging span starts.
fn last_good_snapshot(recording: &Recording, hunted: &HuntResult) -> Position {
    let snapshots = &recording.row.snapshots;
    let icount = hunted.last_good_snapshot.filter(|icount| *icount > 0);
    let snapshot = snapshots.iter().find(|snapshot| Some(snapshot.icount) == icount);
    let snapshot = snapshot.or(recording.manifest.beginning(snapshots));
    snapshot.map_or_else(Position::default, |snapshot| Position {
        icount: snapshot.icount,
        event: snapshot.event,
    })
}

/// Returns the point at which a QEMU replay stopped. A node locates it if the hunt has no candidate. Failing
/// that, a stalled replay reports its pc, but not its instruction.
fn stop(job: &v1::JobRow, interval: &Interval) -> Option<Stop> {
    let located = job.tasks.iter().find_map(|task| match serde_json::from_slice(&task.verdict).ok()? {
        TaskResult::Lockstep { finding: Some(found), .. } => {
            Some(Stop { icount: found.icount, pc: found.pc, instruction: found.instruction })
        }
        _ => None,
    });
    let reported = Stop { icount: interval.found.icount, pc: interval.pc, instruction: String::new() };
    located.or((interval.pc != 0).then_some(reported))
}

/// Returns the events between the last state check that matched and the first that failed.
fn events_in(interval: &Interval, log: &[Event]) -> Vec<EventLine> {
    let Interval { from, to, .. } = interval;
    let inside = log.iter().zip(0..).skip(from.event as usize);
    let inside = inside.take((to.event + 1).saturating_sub(from.event) as usize);
    let line = |(event, index): (&Event, u64)| EventLine {
        event: index,
        icount: event.icount,
        role: event.role,
        what: event.body.to_string(),
    };
    inside.map(line).collect()
}

/// Formats `--with`, `--log`, `--budget` and `--from` for the command line that repeats the hunt.
fn override_options(command: &Hunt, from: u64) -> String {
    let with = command.with.iter().map(|argument| format!(" --with {}", quoted(argument)));
    let log = command.log.iter().map(|log| format!(" --log {}", quoted(log)));
    let budget = command.budget.map(|budget| format!(" --budget {budget}"));
    with.chain(log).chain(budget).chain((from > 0).then(|| format!(" --from {from}"))).collect()
}
