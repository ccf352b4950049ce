//! The page of one divergence, with the finding that it belongs to.

use super::findings::FindingSummary;
use super::result::divergences;
use super::{PAGE_ROWS, RecordingLink, ResultPages, not_found};
use crate::findings::{Difference, debug_icount, hunt_id, noticed_at};
use crate::work::batch;
use crate::work::job::Job;
use crate::work::summary::{Verdict, judgement};
use heddle_link::caller::Caller;
use heddle_proto::RecordingId;
use heddle_proto::finding::{Finding, Occurrence, is_remark, shell_quote};
use heddle_proto::query::Hex;
use heddle_proto::report::{Explanation, Interval};
use heddle_proto::verdict::{self, Masked, Side};
use heddle_proto::wire::{JobKind, JobOutcome};
use serde::Serialize;
use std::collections::HashSet;
use tonic::Status;

/// One divergence of one recording.
#[derive(Serialize)]
pub struct FindingPage {
    job: String,
    /// The id of the job's batch, or an empty string.
    batch: String,
    recording: RecordingLink,
    build: String,
    against: String,
    verdict: Verdict,
    reason: Option<String>,
    finding: Option<FindingSummary>,
    /// The first of the finding's divergences, each with its position.
    occurrences: Vec<(RecordingLink, u64)>,
    noticed: Option<Noticed>,
    origin: Option<Origin>,
    /// The details of that difference, if the hunt has run on QEMU.
    explanation: Option<Explanation>,
    /// Whether a second replay diverged in the same way.
    is_reproducible: Option<bool>,
    /// The position at which to start debugging.
    icount: u64,
    /// The address whose source line explains the divergence, unless it is that of the instruction at `icount`.
    pc: Option<Hex>,
    /// The arguments of `heddle` that pause the recording at `icount`, and that locate the divergence.
    debug: String,
    hunt: Option<String>,
}

/// The point at which a replay noticed that it had left its recording.
#[derive(Serialize)]
struct Noticed {
    kind: String,
    icount: u64,
    last_good_icount: u64,
    pc: Hex,
    expected: Side,
    actual: Side,
}

/// The first instruction whose result differs.
#[derive(Serialize)]
struct Origin {
    kind: String,
    icount: u64,
    pc: Hex,
    hart: Option<u32>,
    instruction: String,
    differences: Vec<Difference>,
    /// The lines of the hunt's report that are sentences. They call the recorded execution side A, and the replay side B.
    remarks: Vec<String>,
    masked: Option<Masked>,
    /// The inputs that the user replaced.
    inputs: Vec<String>,
}

impl From<Interval> for Noticed {
    fn from(interval: Interval) -> Noticed {
        Noticed {
            kind: interval.kind.to_string(),
            icount: interval.to.icount,
            last_good_icount: interval.from.icount,
            pc: Hex(interval.pc),
            expected: interval.expected,
            actual: interval.found,
        }
    }
}

impl From<verdict::Finding> for Origin {
    fn from(found: verdict::Finding) -> Origin {
        let (remarks, differences): (Vec<_>, Vec<_>) =
            found.differs.into_iter().partition(|line| is_remark(line));
        Origin {
            kind: found.kind,
            remarks,
            icount: found.icount,
            pc: Hex(found.pc),
            hart: found.hart,
            instruction: found.instruction,
            differences: differences.iter().map(|line| Difference::parse(line)).collect(),
            masked: found.masked,
            inputs: found.inputs,
        }
    }
}

impl ResultPages {
    /// Returns the id of the job in which a batch replayed a recording.
    pub async fn job_of_recording(
        &self,
        caller: &Caller,
        batch: &str,
        recording: RecordingId,
    ) -> Result<String, Status> {
        let index = self.jobs.index(&self.visible_batch(caller, batch).await?.into()).await?;
        let job = index.iter().find(|job| job.recording == recording);
        job.map(|job| batch::job_id(batch, job.number)).ok_or_else(|| {
            Status::not_found(format!("{batch} has no result for recording {}", recording.short()))
        })
    }

    /// Returns the divergence of a replay or hunt that starts or was noticed at the icount `at`, or else its first one.
    pub async fn finding_page(
        &self,
        caller: &Caller,
        id: &str,
        at: Option<u64>,
    ) -> Result<FindingPage, Status> {
        let missing =
            || not_found(caller, format!("this divergence of the job {id:?}"), "its result may have expired");
        let job =
            self.jobs.job(id).await?.filter(|job| job.outcome == JobOutcome::Diverged).ok_or_else(missing)?;
        let recording =
            self.links(caller, [job.recording].into()).await?.get(job.recording).ok_or_else(missing)?;
        let finding = match job.kind {
            JobKind::Replay => self.finding_with(caller, &job, at).await?,
            _ => None,
        };
        let occurrence = finding.as_ref().map(|(_, occurrence)| occurrence);
        let at = occurrence.map(|occurrence| occurrence.icount).or(at);
        // The replay itself has not reached a divergence that follows an accepted one.
        let resumed = match occurrence.and_then(|occurrence| occurrence.job.as_ref()) {
            Some(resumed) => Some(self.jobs.job(resumed).await?.ok_or_else(missing)?),
            None => None,
        };
        let diverged = divergences(resumed.as_ref().unwrap_or(&job))
            .find(|(_, divergence)| at.is_none_or(|at| at == divergence.position.icount));
        let hunt = match (job.kind, &resumed) {
            (JobKind::Replay, None) => self.jobs.job(&hunt_id(id, diverged.ok_or_else(missing)?.0)).await?,
            _ => Some(resumed.clone().unwrap_or_else(|| job.clone())),
        };
        let mut hunted = hunt.as_ref().and_then(Job::hunt_result).cloned().unwrap_or_default();
        let explanation = hunt.as_ref().and_then(Job::explanation).cloned();
        if job.kind == JobKind::Replay {
            hunted.interval = diverged.map(|(_, divergence)| divergence.into());
        }
        let interval = hunted.interval.clone().or(diverged.map(|(_, divergence)| divergence.into()));
        // A divergence that looks like an accepted one is not hunted again, but takes over that one's origin.
        let adopted = finding
            .as_ref()
            .and_then(|(_, occurrence)| occurrence.origin())
            .filter(|_| hunted.finding.is_none());
        let icount = adopted.map(|origin| origin.icount.saturating_sub(1)).or(debug_icount(&hunted));
        let icount = icount.or(interval.as_ref().map(noticed_at)).ok_or_else(missing)?;
        let noticed_pc = interval.as_ref().map(|interval| interval.pc).filter(|_| adopted.is_none());
        let short_id = job.recording.short();
        let mut hunt = match job.against == job.recorded_build() {
            true => format!("hunt {short_id}"),
            false => format!("hunt {short_id} --against {}", shell_quote(&job.against)),
        };
        // A hunt from the start would end at the first divergence.
        if let Some((from, _)) = diverged
            && divergences(&job).any(|(earlier, _)| earlier < from)
        {
            hunt += &format!(" --from {from}");
        }
        Ok(FindingPage {
            recording,
            verdict: Verdict::of(&job),
            reason: judgement(&job).and_then(|judgement| judgement.reason),
            occurrences: self.occurrences(caller, finding.as_ref().map(|(finding, _)| finding)).await?,
            finding: finding.map(|(finding, _)| FindingSummary::new(&job.batch, &finding)),
            noticed: interval.map(Noticed::from),
            is_reproducible: hunted.repeated.map(|repeated| repeated.same),
            icount,
            pc: hunted.finding.as_ref().map(|found| found.pc).or(noticed_pc).map(Hex),
            debug: format!("debug {short_id} --at {icount}"),
            hunt: (job.kind == JobKind::Replay && hunted.finding.is_none()).then_some(hunt),
            origin: hunted.finding.map(Origin::from),
            explanation,
            build: job.recorded_build().into(),
            job: job.id,
            batch: job.batch,
            against: job.against,
        })
    }

    /// Returns the finding that has the divergence of `job` at the icount `at`, or else its first one, if the caller may
    /// see its batch.
    async fn finding_with(
        &self,
        caller: &Caller,
        job: &Job,
        at: Option<u64>,
    ) -> Result<Option<(Finding, Occurrence)>, Status> {
        if job.batch.is_empty() || self.jobs.current_batches(caller, &job.batch).await?.is_empty() {
            return Ok(None);
        }
        let (findings, _) = self.findings.marked_findings(caller, &job.batch).await?;
        let all =
            findings.iter().flat_map(|finding| finding.occurrences.iter().map(move |one| (finding, one)));
        let is_wanted = |one: &Occurrence| at.is_none_or(|at| at == one.position() || at == one.icount);
        let wanted = all.filter(|(_, one)| one.id == job.recording && is_wanted(one));
        let first = wanted.min_by_key(|(_, one)| (Some(one.position()) != at, one.position()));
        Ok(first.map(|(finding, one)| (finding.clone(), one.clone())))
    }

    async fn occurrences(
        &self,
        caller: &Caller,
        finding: Option<&Finding>,
    ) -> Result<Vec<(RecordingLink, u64)>, Status> {
        let first = || finding.into_iter().flat_map(|finding| &finding.occurrences).take(PAGE_ROWS);
        let links = self.links(caller, HashSet::from_iter(first().map(|occurrence| occurrence.id))).await?;
        Ok(first()
            .filter_map(|occurrence| Some((links.get(occurrence.id)?, occurrence.position())))
            .collect())
    }
}
