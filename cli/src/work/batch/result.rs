//! Interprets the result of one job in a batch, and formats it as text, as JSON or as a JUnit test case.

use super::coverage;
use super::judgement::{self, ErrorView};
use super::junit::{Case, CaseOutcome};
use super::runs::RunResult;
use crate::args::Format;
use crate::catalog::archive;
use crate::catalog::listing::WHOLE_CLUSTER;
use crate::catalog::recordings::Recording;
use crate::exit::{DIVERGED, OK, TIMEOUT, UNEXPECTED, coded, exit_code, judgement_code};
use crate::output::divergence::{debug_command, debug_icount, noticed_at};
use crate::output::{self, counted, grouped, links, plain};
use crate::work::other_release;
use anyhow::Result;
use heddle_coordinator_client::Error as ClientError;
use heddle_proto::archive::{Archived, MAINTAINER};
use heddle_proto::finding::{Classification, Coverage, Finding};
use heddle_proto::report::{
    CANCELLED, Conclusion, DivergenceReport, JobResult, Judgement, ReplayReport, compared_instructions,
    compared_share, verdict_of,
};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{JobKind, JobOutcome, JobState};
use heddle_proto::{RecordingId, v1};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The output of a job that ran to completion.
pub enum JobOutput {
    /// The report of a replay.
    Replayed(Box<ReplayReport>),
    /// The report of a hunt, which locates a divergence.
    HuntResult(Box<DivergenceReport>),
    /// The icounts of the snapshots that an index job added.
    Indexed(Vec<u64>),
    /// The outcome of a guest's run.
    Ran(Box<RunResult>),
    /// The result of pushing, pulling or verifying an archived recording.
    Archived(Archived),
}

/// The reason why a divergence does not count as a new defect in the guest or the emulator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exemption {
    /// A user has accepted all findings that affect the recording.
    Accepted,
    /// A second replay gave a different result.
    Flaky,
    /// The findings have been accepted, but the rest of the replay has no verdict on the candidate, for this reason.
    Incomplete(Judgement),
}

/// A finished job of a batch, with details of its recording.
pub struct FinishedJob {
    /// The id of the recording that the job worked on.
    pub id: RecordingId,
    /// The name of the recording, or of the new run if the job recorded a guest.
    pub name: String,
    /// The value of the recording's `suite` label.
    pub suite: Option<String>,
    /// The number of instructions in the recording.
    pub instructions: u64,
    /// The number of those instructions that were compared, if the job replayed them on another release of QEMU,
    /// or its findings are accepted.
    pub compared_instructions: Option<u64>,
    /// The emulator build that ran the job.
    pub against: String,
    /// The total running time of the job's tasks.
    pub seconds: f64,
    /// The job's output, or the error that ended the job.
    pub output: Result<JobOutput>,
    /// The verdict, if the job is a replay or hunt that has one, or an inconclusive rerun.
    pub judgement: Option<Judgement>,
    /// The reason why the divergence, if any, does not count as a new defect.
    pub exemption: Option<Exemption>,
    /// How much of the recording was compared, if its findings are accepted.
    coverage: Option<Coverage>,
    /// The source lines and backtraces of the findings that affect the recording.
    pub source_text: String,
    /// The link to the divergence or the failed run, if the cluster has a public URL.
    pub url: Option<String>,
}

/// The extent of those replays of a batch that ran on another release of QEMU, or have accepted findings.
#[derive(Clone, Copy, Serialize)]
pub struct Compared {
    compared_instructions: u64,
    instructions: u64,
}

impl Compared {
    /// Returns `None` if no job was such a replay.
    pub fn sum(results: &[FinishedJob]) -> Option<Compared> {
        let each = results.iter().filter_map(|job| {
            Some(Compared {
                compared_instructions: job.compared_instructions?,
                instructions: job.instructions,
            })
        });
        each.reduce(|a, b| Compared {
            compared_instructions: a.compared_instructions.saturating_add(b.compared_instructions),
            instructions: a.instructions.saturating_add(b.instructions),
        })
    }
}

impl std::fmt::Display for Compared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&compared_share(self.compared_instructions, self.instructions))
    }
}

/// One line of a batch's JSON output.
#[derive(Serialize)]
struct ResultView<'a> {
    /// The keys that depend on the kind of job. They are serialized first, so that the fields below take
    /// precedence if a key occurs twice.
    #[serde(flatten)]
    details: Details<'a>,
    #[serde(flatten)]
    judgement: Option<&'a Judgement>,
    /// What a match did not compare, or the missing comparisons that keep a candidate from matching.
    #[serde(skip_serializing_if = "Option::is_none")]
    not_compared: Option<Vec<&'a str>>,
    /// The name of the job's recording. If the job recorded a guest, this is the new recording.
    recording: &'a str,
    /// The id of that recording.
    id: RecordingId,
    /// The command that investigates a failure.
    next: Option<String>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<&'a str>,
}

/// The keys of a [`ResultView`] that depend on the kind of job.
#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Replayed(&'a ReplayReport),
    HuntResult(&'a DivergenceReport),
    Ran(&'a RunResult),
    Indexed {
        snapshots: &'a [u64],
        seconds: f64,
    },
    Archived {
        generation: u64,
        bytes: u64,
        moved_bytes: u64,
        mended: u64,
        lacks_emulator: bool,
        seconds: f64,
    },
    Failed(ErrorView),
}

/// Returns one line for each list of things that matches did not compare or enforce.
pub fn caveat_lines(results: &[FinishedJob]) -> impl Iterator<Item = String> {
    /// Stands for the number of events on the wrong thread, which a line sums up.
    const COUNT: &str = "(N ";
    let mut groups: BTreeMap<String, (Vec<&str>, u64)> = BTreeMap::new();
    for job in results {
        let usual = job.judgement.as_ref().filter(|judgement| !judgement.is_unusual());
        if let Some(reason) = usual.and_then(|judgement| judgement.reason.as_ref()) {
            let count = match &job.output {
                Ok(JobOutput::Replayed(report)) => report.role_mismatches,
                _ => 0,
            };
            let (names, total) = groups.entry(reason.replace(&format!("({count} "), COUNT)).or_default();
            names.push(&job.name);
            *total = total.saturating_add(count);
        }
    }
    groups.into_iter().map(|(reason, (names, total))| {
        let reason = &reason.replace(COUNT, &format!("({total} "));
        let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
        format!("{}{others}: match: {}", plain(names[0]), plain(reason))
    })
}

fn decode_output(job: &v1::JobRow, seconds: f64) -> Result<JobOutput> {
    if job.state == JobState::Failed {
        return Err(ClientError::from_failed_job(job).into());
    }
    Ok(match job.kind.parse()? {
        JobKind::Replay => JobOutput::Replayed(Box::new(ReplayReport::from_job(job, seconds)?)),
        JobKind::Hunt => JobOutput::HuntResult(Box::new(DivergenceReport::new(job, seconds)?)),
        JobKind::Index => match serde_json::from_slice(&job.result)? {
            JobResult::Index { snapshots } => JobOutput::Indexed(snapshots),
            _ => JobOutput::Indexed(vec![]),
        },
        JobKind::Archive => JobOutput::Archived(archive::job_result(job)?),
        JobKind::Record => {
            let run = job.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
            match run {
                Some(TaskResult::Recorded(run)) => JobOutput::Ran(Box::new(RunResult::new(run))),
                _ => {
                    return Err(coded(
                        UNEXPECTED,
                        format!("job {} ended without the outcome of its guest", job.id),
                    ));
                }
            }
        }
    })
}

impl FinishedJob {
    /// Decodes the result of a job. `recording` is `None` if the recording was deleted or cannot be read.
    pub fn new(job: &v1::JobRow, recording: Option<&Recording>) -> FinishedJob {
        let seconds = job.tasks.iter().map(|task| task.elapsed_us).sum::<u64>() as f64 / 1e6;
        let id = RecordingId::from_slice(&job.recording).unwrap_or_default();
        let output = decode_output(job, seconds).and_then(|output| match (&output, recording) {
            (JobOutput::Ran(run), Some(recording))
                if !job.against.is_empty() && job.against != recording.manifest.build =>
            {
                run.ensure_ran_on(&job.against).map(|()| output)
            }
            _ => Ok(output),
        });
        let name = match &output {
            Ok(JobOutput::Ran(run)) => run.recorded.name.clone(),
            _ if id == RecordingId::default() && recording.is_none() => WHOLE_CLUSTER.into(),
            _ => recording.map_or_else(|| id.short(), |recording| recording.manifest.name.clone()),
        };
        let judgement = match &output {
            Ok(JobOutput::Ran(run)) => run.inconclusive(),
            _ => Judgement::from_job(job),
        };
        let url = match &output {
            Ok(JobOutput::Ran(run)) if run.recorded.is_kept && run.recorded.failure.is_some() => {
                links::end(run.recorded.recording)
            }
            Ok(JobOutput::Replayed(_) | JobOutput::HuntResult(_)) if job.outcome == JobOutcome::Diverged => {
                links::finding(&job.id)
            }
            _ => None,
        };
        FinishedJob {
            url,
            id,
            name,
            suite: recording.and_then(|recording| recording.manifest.labels.get("suite").cloned()),
            instructions: recording.map_or(0, |Recording { row, manifest }| {
                row.committed_icount.saturating_sub(manifest.first_icount(&row.snapshots))
            }),
            compared_instructions: recording
                .filter(|recording| {
                    job.kind == JobKind::Replay && other_release::is_tested(recording, Some(&job.against))
                })
                .map(|_| compared_instructions(&Vec::from_iter(job.tasks.iter().filter_map(verdict_of)))),
            against: job.against.clone(),
            seconds,
            output,
            judgement,
            exemption: None,
            coverage: None,
            source_text: String::new(),
        }
    }

    /// Sets `exemption` if the findings for the job's recording show that its divergence is not a new defect.
    /// `sources` has one entry for each finding.
    pub fn apply_findings(&mut self, findings: &[Finding], sources: &[crate::output::source::Source]) {
        for (finding, source) in findings.iter().zip(sources).filter(|(finding, _)| finding.affects(self.id))
        {
            let text = source.text();
            let shortest = finding.recordings.first().map_or("", String::as_str);
            if !text.is_empty() {
                self.source_text += &format!("\nthe same finding in {}:{text}", plain(shortest));
            }
        }
        let relevant: Vec<&Finding> = findings.iter().filter(|finding| finding.affects(self.id)).collect();
        let all =
            |is: fn(&Finding) -> bool| !relevant.is_empty() && relevant.iter().all(|finding| is(finding));
        self.exemption = match () {
            () if all(|finding| finding.is_known) => {
                let own =
                    relevant.iter().flat_map(|finding| &finding.occurrences).filter(|one| one.id == self.id);
                let least = own.min_by_key(|one| one.is_compared());
                self.coverage = least.and_then(|one| one.coverage);
                self.compared_instructions = self.coverage.map(|coverage| coverage.compared_instructions);
                let uncompared = least.filter(|one| !one.is_compared()).map(|one| {
                    Judgement::new(Conclusion::Inconclusive, coverage::reason(one.coverage.as_ref()))
                });
                let other = self.judgement.as_ref().and_then(Judgement::without_divergence);
                Some(other.or(uncompared).map_or(Exemption::Accepted, Exemption::Incomplete))
            }
            () if all(|finding| finding.classification == Classification::Flaky) => Some(Exemption::Flaky),
            () => None,
        };
    }

    /// Returns whether the job's findings are accepted, but the rest of its replay has no verdict.
    pub fn is_incomplete(&self) -> bool {
        matches!(self.exemption, Some(Exemption::Incomplete(_)))
    }

    /// Returns a line that says why instructions were not compared, if the job's findings are accepted.
    pub fn coverage_line(&self) -> Option<String> {
        let text = match &self.exemption {
            Some(Exemption::Incomplete(judgement)) => judgement.to_string(),
            _ => coverage::remark(self.coverage.as_ref()?)?,
        };
        Some(format!("{}: {}", plain(&self.name), plain(&text)))
    }

    /// Returns whether the job is a replay that diverged.
    pub fn is_diverged_replay(&self) -> bool {
        matches!(&self.output, Ok(JobOutput::Replayed(report)) if report.divergence.is_some())
    }

    /// Returns whether the job has this verdict.
    pub fn has_conclusion(&self, conclusion: Conclusion) -> bool {
        self.judgement.as_ref().is_some_and(|judgement| judgement.conclusion == conclusion)
    }

    /// Returns whether the job was cancelled before it produced a result.
    pub fn is_cancelled(&self) -> bool {
        self.output.as_ref().is_err_and(|error| format!("{error:#}").ends_with(CANCELLED))
    }

    /// Returns the exit code that the command would have if this were the batch's only job.
    pub fn exit_code(&self) -> u8 {
        match &self.exemption {
            Some(Exemption::Accepted) => return OK,
            Some(Exemption::Flaky) => return UNEXPECTED,
            Some(Exemption::Incomplete(judgement)) => return judgement_code(judgement),
            None => {}
        }
        let is_good = match &self.output {
            Ok(JobOutput::Replayed(report)) => report.verdict == JobOutcome::Match,
            Ok(JobOutput::HuntResult(card)) => card.outcome == JobOutcome::Match,
            Ok(JobOutput::Indexed(_) | JobOutput::Archived(_)) => true,
            Ok(JobOutput::Ran(_)) if self.judgement.is_some() => return TIMEOUT,
            Ok(JobOutput::Ran(run)) => run.recorded.failure.is_none(),
            Err(error) => return exit_code(error),
        };
        if is_good { OK } else { DIVERGED }
    }

    /// Returns a command that investigates the failure, if there is one.
    fn next_step(&self) -> Option<String> {
        match &self.output {
            Ok(JobOutput::Replayed(report)) => {
                Some(debug_command(self.id, noticed_at(&report.divergence.as_ref()?.into())))
            }
            Ok(JobOutput::HuntResult(card)) => Some(debug_command(self.id, debug_icount(&card.hunted)?)),
            Ok(JobOutput::Ran(run)) if run.recorded.is_kept && run.recorded.failure.is_some() => {
                Some(format!("heddle replay {} --console", run.recorded.recording.short()))
            }
            _ => None,
        }
    }

    /// Formats the result as one line, or returns `None` if there is nothing to report.
    fn line(&self) -> Option<String> {
        let name = plain(&self.name);
        let next = self.next_step().map_or_else(String::new, |next| format!("; next: {next}"));
        let remark = match &self.judgement {
            _ if matches!(self.output, Ok(JobOutput::Ran(_))) => String::new(),
            Some(Judgement { conclusion: Conclusion::Diverged, reason: Some(reason) }) => {
                format!("; {}", plain(reason))
            }
            Some(judgement) if judgement.is_unusual() => {
                return Some(format!("{name}: {}{next}", plain(&judgement.to_string())));
            }
            _ => String::new(),
        };
        match &self.output {
            Ok(JobOutput::Replayed(report)) => {
                let divergence = report.divergence.as_ref()?;
                let at = grouped(divergence.position.icount);
                Some(format!("{name}: diverged ({}) at instruction {at}{remark}{next}", divergence.kind))
            }
            Ok(JobOutput::HuntResult(card)) => match &card.hunted.finding {
                Some(finding) => {
                    let at = grouped(finding.icount);
                    Some(format!("{name}: {} at {at}: {}{next}", finding.kind, finding.instruction))
                }
                None => (card.outcome != JobOutcome::Match).then(|| format!("{name}: diverged{next}")),
            },
            Ok(JobOutput::Indexed(snapshots)) => {
                Some(format!("{name}: {}", counted(snapshots.len(), "new snapshot")))
            }
            Ok(JobOutput::Archived(_)) if self.against == MAINTAINER => Some(format!("{name}: done")),
            Ok(JobOutput::Archived(archived)) => {
                let moved = grouped(archived.moved_bytes);
                let all = grouped(archived.bytes);
                let mut text =
                    format!("{name}: done; {all} bytes in the archive, {moved} bytes read or written");
                if archived.mended > 0 {
                    text += &format!("; repaired {}", counted(archived.mended, "corrupt extent"));
                }
                if archived.lacks_emulator {
                    text += "; the QEMU version that recorded it is not archived; push the recording again when a node has that QEMU";
                }
                Some(text)
            }
            Ok(JobOutput::Ran(run)) => run.text(&next),
            Err(error) => Some(format!("{name}: error: {}", plain(&format!("{error:#}")))),
        }
    }

    /// Returns the result as a JSON object with sorted keys.
    fn json(&self) -> Result<Value> {
        let seconds = self.seconds;
        let details = match &self.output {
            Ok(JobOutput::Replayed(report)) => Details::Replayed(report),
            Ok(JobOutput::HuntResult(card)) => Details::HuntResult(card),
            Ok(JobOutput::Ran(run)) => Details::Ran(run),
            Ok(JobOutput::Indexed(snapshots)) => Details::Indexed { snapshots, seconds },
            Ok(JobOutput::Archived(archived)) => Details::Archived {
                generation: archived.generation,
                bytes: archived.bytes,
                moved_bytes: archived.moved_bytes,
                mended: archived.mended,
                lacks_emulator: archived.lacks_emulator,
                seconds,
            },
            Err(error) => Details::Failed(ErrorView::new(error, seconds)),
        };
        let id = if let Ok(JobOutput::Ran(run)) = &self.output { run.recorded.recording } else { self.id };
        Ok(serde_json::to_value(ResultView {
            details,
            judgement: self.judgement.as_ref(),
            not_compared: self.judgement.as_ref().map(Judgement::not_compared),
            recording: &self.name,
            id,
            next: self.next_step(),
            url: self.url.as_deref(),
        })?)
    }

    /// Prints the result. JSON and YAML output have one JSON line for every job; the other formats omit matches and
    /// passing runs.
    pub fn print(&self, format: Format) -> Result<()> {
        match format {
            Format::Json | Format::Yaml => output::line(self.json()?.to_string()),
            Format::Name if self.exit_code() == OK => Ok(()),
            Format::Name => output::line(plain(&self.name)),
            Format::Table | Format::Wide => self
                .line()
                .map_or(Ok(()), |line| output::line(line + &links::after("\n  ", self.url.as_deref()))),
        }
    }

    /// Converts the result to a JUnit test case with the given class and name.
    pub fn test_case(&self, class: String, name: String) -> Case {
        let next = self.next_step().unwrap_or_default();
        let divergence = match &self.output {
            Ok(JobOutput::Replayed(report)) => report.divergence.as_ref(),
            _ => None,
        };
        let outcome = match (&self.output, divergence) {
            (Ok(_), _) if self.exemption == Some(Exemption::Accepted) => {
                let rest = self.coverage.as_ref().and_then(coverage::remark);
                let rest = rest.map(|remark| format!("; {remark}")).unwrap_or_default();
                CaseOutcome::PassedWithRemark(format!(
                    "the replay diverged, but its findings have been accepted{rest}"
                ))
            }
            (Ok(_), _) if let Some(Exemption::Incomplete(judgement)) = &self.exemption => {
                CaseOutcome::Error(judgement.to_string())
            }
            (Ok(_), _) if self.exemption.is_some() => CaseOutcome::Error(self.line().unwrap_or_default()),
            (Ok(JobOutput::Replayed(_)), divergence) => {
                judgement::replay_outcome(divergence, self.judgement.as_ref(), &next)
            }
            (Ok(JobOutput::Ran(run)), _) if self.judgement.is_some() => {
                let text = run.text("").unwrap_or_default();
                let rest = text.lines().skip(1).map(|line| format!("\n{line}"));
                CaseOutcome::Error(
                    run.recorded.failure.clone().unwrap_or_default() + &String::from_iter(rest),
                )
            }
            (Ok(JobOutput::Ran(run)), _) if run.recorded.failure.is_some() => {
                let details =
                    format!("{}\n{}\n{next}", run.recorded.console, run.text("").unwrap_or_default());
                CaseOutcome::Failed(run.recorded.failure.clone().unwrap_or_default(), details)
            }
            (Ok(JobOutput::Ran(run)), _) => {
                run.text("").map_or(CaseOutcome::Passed, CaseOutcome::PassedWithRemark)
            }
            (Ok(_), _) if self.exit_code() == OK => CaseOutcome::Passed,
            (Ok(_), _) => {
                CaseOutcome::Failed(self.line().unwrap_or_else(|| "the replay diverged".into()), next)
            }
            (Err(error), _) => judgement::error_outcome(error, self.judgement.as_ref()),
        };
        let mut case = Case { class, name, seconds: self.seconds, outcome };
        case.add_details(&links::after("\n", self.url.as_deref()));
        case.add_details(&self.source_text);
        case
    }
}
