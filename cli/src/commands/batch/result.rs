//! One result of a batch, for people, programs and CI.

use crate::args::Format;
use crate::commands::recordings::Recording;
use crate::exit::{DIVERGED, INCOMPATIBLE, OK, UNEXPECTED, coded, exit_code};
use crate::junit::{Case, Outcome};
use crate::output::{self, grouped, plain};
use anyhow::Result;
use heddle_coordinator_client::Error as ClientError;
use heddle_proto::archive::Archived;
use heddle_proto::finding::{Classification, Finding};
use heddle_proto::report::{CANCELLED, Card, JobResult, ReplayReport};
use heddle_proto::run::Recorded;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{JobKind, JobOutcome, JobState};
use heddle_proto::{RecordingId, v1};
use serde::Serialize;
use serde_json::Value;

/// A guest that takes so many times its instructions is told, though it went well.
const SLOWER: f64 = 1.25;

/// What came of a job.
pub enum What {
    /// A replay's verdict.
    Replayed(Box<ReplayReport>),
    /// A hunt's card.
    Hunted(Box<Card>),
    /// Snapshots that were made.
    Indexed(Vec<u64>),
    /// How a guest ran.
    Ran(Box<Recorded>),
    /// What was done with a recording in the archive.
    Archived(Archived),
}

/// Why a divergence is no defect of the guest's or the emulator's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excuse {
    /// A user has accepted it.
    Known,
    /// Nobody can tell: another node saw it otherwise.
    Unsure,
    /// The emulator can't judge such recordings.
    CantJudge,
}

/// A job that has ended.
pub struct Done {
    /// Its recording.
    pub id: RecordingId,
    /// What that is called.
    pub name: String,
    /// Its label `suite`.
    pub suite: Option<String>,
    /// Its instructions.
    pub instructions: u64,
    /// The build that recorded it, and the one that it was replayed with.
    pub build: String,
    /// The latter.
    pub against: String,
    /// How long its tasks took.
    pub seconds: f64,
    /// What came of it.
    pub what: Result<What>,
    /// Why that is not red, if it diverged.
    pub excuse: Option<Excuse>,
}

/// One line of a batch's JSON output.
#[derive(Serialize)]
struct ResultView<'a> {
    /// This field comes first, so that the fields below replace its keys of the same name.
    #[serde(flatten)]
    details: Details<'a>,
    /// The recording's name.
    recording: &'a str,
    id: RecordingId,
    /// The command that investigates a failure.
    next: Option<String>,
}

/// The keys of a [`ResultView`] that depend on the kind of job.
#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Replayed(&'a ReplayReport),
    Hunted(&'a Card),
    Ran(&'a Recorded),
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
    /// The job ended without a verdict, so `verdict` is always null.
    Failed {
        verdict: (),
        error: String,
        exit_code: u8,
        seconds: f64,
    },
}

fn what(job: &v1::JobRow, seconds: f64) -> Result<What> {
    if job.state == JobState::Failed {
        return Err(ClientError::from_failed_job(job).into());
    }
    Ok(match job.kind.parse()? {
        JobKind::Replay => What::Replayed(Box::new(ReplayReport::of_job(job, seconds)?)),
        JobKind::Hunt => What::Hunted(Box::new(Card::new(job, seconds)?)),
        JobKind::Index => match serde_json::from_slice(&job.result)? {
            JobResult::Index { snapshots } => What::Indexed(snapshots),
            _ => What::Indexed(vec![]),
        },
        JobKind::Archive => {
            let done = job.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
            match done {
                Some(TaskResult::Archived(archived)) => What::Archived(archived),
                _ => return Err(coded(UNEXPECTED, format!("job {} does not say what it has done", job.id))),
            }
        }
        JobKind::Record => {
            let run = job.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
            match run {
                Some(TaskResult::Recorded(run)) => What::Ran(Box::new(run)),
                _ => return Err(coded(UNEXPECTED, format!("job {} does not say how its guest ran", job.id))),
            }
        }
    })
}

impl Done {
    /// From the job; its recording may be gone.
    pub fn new(job: &v1::JobRow, recording: Option<&Recording>) -> Done {
        let seconds = job.tasks.iter().map(|task| task.elapsed_us).sum::<u64>() as f64 / 1e6;
        let id = RecordingId::from_slice(&job.recording).unwrap_or_default();
        let what = what(job, seconds);
        let name = match &what {
            Ok(What::Ran(run)) => run.name.clone(),
            _ => recording.map_or_else(|| id.short(), |recording| recording.manifest.name.clone()),
        };
        Done {
            id,
            name,
            suite: recording.and_then(|recording| recording.manifest.labels.get("suite").cloned()),
            instructions: recording.map_or(0, |recording| recording.row.committed_icount),
            build: recording.map_or_else(String::new, |recording| recording.manifest.build.clone()),
            against: job.against.clone(),
            seconds,
            what,
            excuse: None,
        }
    }

    /// Takes what the findings say of it.
    pub fn take_findings(&mut self, findings: &[Finding]) {
        let of: Vec<&Finding> = findings.iter().filter(|finding| finding.affects(self.id)).collect();
        let all = |is: fn(&Finding) -> bool| !of.is_empty() && of.iter().all(|finding| is(finding));
        self.excuse = match () {
            () if all(|finding| finding.is_known) => Some(Excuse::Known),
            () if all(|finding| finding.classification == Classification::Incompatible) => {
                Some(Excuse::CantJudge)
            }
            () if all(|finding| finding.classification == Classification::Flaky) => Some(Excuse::Unsure),
            () => None,
        };
    }

    /// Returns whether the job is a replay that diverged.
    pub fn is_diverged_replay(&self) -> bool {
        matches!(&self.what, Ok(What::Replayed(report)) if report.divergence.is_some())
    }

    /// Somebody did not want to know.
    pub fn is_cancelled(&self) -> bool {
        self.what.as_ref().is_err_and(|error| format!("{error:#}").ends_with(CANCELLED))
    }

    /// The exit code of this one alone.
    pub fn code(&self) -> u8 {
        match self.excuse {
            Some(Excuse::Known) => return OK,
            Some(Excuse::Unsure) => return UNEXPECTED,
            Some(Excuse::CantJudge) => return INCOMPATIBLE,
            None => {}
        }
        let is_good = match &self.what {
            Ok(What::Replayed(report)) => report.verdict == JobOutcome::Match,
            Ok(What::Hunted(card)) => card.outcome == JobOutcome::Match,
            Ok(What::Indexed(_) | What::Archived(_)) => true,
            Ok(What::Ran(run)) => run.failure.is_none(),
            Err(error) => return exit_code(error),
        };
        if is_good { OK } else { DIVERGED }
    }

    /// Where to look further.
    fn next_step(&self) -> Option<String> {
        // Others may have its name.
        let id = self.id.short();
        match &self.what {
            Ok(What::Replayed(report)) => {
                let divergence = report.divergence.as_ref()?;
                Some(format!("heddle debug {id} --at {}", divergence.last_good.icount))
            }
            Ok(What::Hunted(card)) => {
                let finding = card.hunted.finding.as_ref()?;
                Some(format!("heddle debug {id} --at {}", finding.icount.saturating_sub(1)))
            }
            Ok(What::Ran(run)) if run.is_kept && run.failure.is_some() => {
                Some(format!("heddle replay {} --console", run.recording.short()))
            }
            _ => None,
        }
    }

    /// In a line, if there is something to say.
    fn line(&self) -> Option<String> {
        let name = plain(&self.name);
        let next = self.next_step().map_or_else(String::new, |next| format!("; next: {next}"));
        match &self.what {
            Ok(What::Replayed(report)) => {
                let divergence = report.divergence.as_ref()?;
                let at = grouped(divergence.position.icount);
                Some(format!("{name}: {}, at {at}{next}", divergence.kind))
            }
            Ok(What::Hunted(card)) => match &card.hunted.finding {
                Some(finding) => {
                    let at = grouped(finding.icount);
                    Some(format!("{name}: {} at {at}: {}{next}", finding.kind, finding.instruction))
                }
                None => (card.outcome != JobOutcome::Match).then(|| format!("{name}: it diverged{next}")),
            },
            Ok(What::Indexed(snapshots)) => Some(format!("{name}: {} new snapshots", snapshots.len())),
            Ok(What::Archived(archived)) => {
                let (moved, all) = (grouped(archived.moved_bytes), grouped(archived.bytes));
                let mut text = format!("{name}: {moved} of {all} bytes were moved");
                if archived.mended > 0 {
                    text += &format!("; {} damaged parts were mended", archived.mended);
                }
                if archived.lacks_emulator {
                    text += "; its QEMU is not archived: push it again on a node that has this build";
                }
                Some(text)
            }
            Ok(What::Ran(run)) => match &run.failure {
                Some(why) => Some(format!("{name}: {}{next}", plain(why))),
                None => {
                    self.slower(run).map(|times| format!("{name}: it took {times:.2} times the instructions"))
                }
            },
            Err(error) => Some(format!("{name}: can't be judged: {}", plain(&format!("{error:#}")))),
        }
    }

    /// How many times as long a guest ran as when it was recorded before, if that is much.
    fn slower(&self, run: &Recorded) -> Option<f64> {
        let times = run.instructions as f64 / self.instructions as f64;
        (self.instructions > 0 && times > SLOWER).then_some(times)
    }

    /// Returns the result as a JSON object with sorted keys.
    fn json(&self) -> Result<Value> {
        let seconds = self.seconds;
        let details = match &self.what {
            Ok(What::Replayed(report)) => Details::Replayed(report),
            Ok(What::Hunted(card)) => Details::Hunted(card),
            Ok(What::Ran(run)) => Details::Ran(run),
            Ok(What::Indexed(snapshots)) => Details::Indexed { snapshots, seconds },
            Ok(What::Archived(archived)) => Details::Archived {
                generation: archived.generation,
                bytes: archived.bytes,
                moved_bytes: archived.moved_bytes,
                mended: archived.mended,
                lacks_emulator: archived.lacks_emulator,
                seconds,
            },
            Err(error) => Details::Failed {
                verdict: (),
                error: format!("{error:#}"),
                exit_code: exit_code(error),
                seconds,
            },
        };
        let id = if let Ok(What::Ran(run)) = &self.what { run.recording } else { self.id };
        Ok(serde_json::to_value(ResultView { details, recording: &self.name, id, next: self.next_step() })?)
    }

    /// Says it: a line for what went wrong; for programs, an object for each.
    pub fn say(&self, format: Format) -> Result<()> {
        match format {
            Format::Json | Format::Yaml => output::line(self.json()?.to_string()),
            Format::Name if self.code() == OK => Ok(()),
            Format::Name => output::line(plain(&self.name)),
            Format::Table | Format::Wide => self.line().map_or(Ok(()), output::line),
        }
    }

    /// As a test case.
    pub fn case(&self, (class, name): (String, String)) -> Case {
        let next = self.next_step().unwrap_or_default();
        let divergence = match &self.what {
            Ok(What::Replayed(report)) => report.divergence.as_ref(),
            _ => None,
        };
        let outcome = match (&self.what, divergence) {
            (Ok(_), _) if self.excuse == Some(Excuse::Known) => Outcome::Passed,
            (Ok(_), _) if self.excuse.is_some() => Outcome::Error(self.line().unwrap_or_default()),
            (_, Some(divergence)) => {
                let card = format!(
                    "at {}\nexpected {}\nfound {}\nlast good {}\n{next}",
                    divergence.position, divergence.expected, divergence.found, divergence.last_good,
                );
                Outcome::Failed(divergence.to_string(), card)
            }
            (Ok(What::Ran(run)), _) if run.failure.is_some() => {
                Outcome::Failed(run.failure.clone().unwrap_or_default(), format!("{}\n{next}", run.console))
            }
            (Ok(_), _) if self.code() == OK => Outcome::Passed,
            (Ok(_), _) => Outcome::Failed(self.line().unwrap_or_else(|| "it diverged".into()), next),
            (Err(error), _) => Outcome::Error(format!("{error:#}")),
        };
        Case { class, name, seconds: self.seconds, outcome }
    }
}
