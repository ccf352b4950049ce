//! What went wrong in a batch, by its cause: each divergence is hunted to its instruction, and those of one cause are
//! told as one. Users accept what they know.

use super::batch::result::{Done, What};
use super::get::away;
use super::replay::{new_job_id, wait_job};
use crate::exit::is_denied;
use crate::output::{self, grouped, plain, quoted};
use anyhow::Result;
use heddle_link::channel::Channel;
use heddle_proto::report::Card;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::{JobKind, JobOutcome};
use heddle_proto::{Divergence, DivergenceKind, RecordingId, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Instant;
use tokio::task::JoinSet;

/// Hunts at a time.
const AT_ONCE: usize = 8;
/// An emulator with which so many recordings, and no less than all, leave the log at its beginning reads it otherwise.
const ALL_MIN: usize = 3;
/// The beginning of a log, in events.
const BEGINNING: u64 = 1000;

/// What makes guests diverge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause {
    /// How it shows.
    kind: String,
    /// The instruction that ran last before, if it was hunted down.
    instruction: Option<String>,
    /// What differed, without its values.
    differs: Vec<String>,
    /// The program counter where it showed, if it was not hunted down.
    pc: Option<u64>,
}

/// Where a finding showed: in the same recording at the same place it is the same again.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Place {
    id: RecordingId,
    icount: u64,
}

/// Whether anybody is to do something about it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// It is a defect, as far as can be told.
    #[default]
    Defect,
    /// Another node saw it otherwise: chance, or a bad host.
    Unsure,
    /// The emulator reads the log otherwise than the recorder did.
    CantJudge,
}

/// Recordings that diverged for one cause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    #[serde(flatten)]
    cause: Cause,
    /// What it is.
    pub standing: Standing,
    /// A user has accepted it.
    #[serde(rename = "known")]
    pub is_known: bool,
    /// Their names, the shortest recording first.
    recordings: Vec<String>,
    /// Where it shows in that one.
    icount: u64,
    /// What goes on from here.
    next: String,
    /// Where it showed.
    places: Vec<Place>,
}

/// One divergence of one recording.
struct Bad {
    id: RecordingId,
    name: String,
    instructions: u64,
    build: String,
    against: String,
    cause: Cause,
    standing: Standing,
    /// Where it left the log.
    place: Place,
    /// The beginning of its span.
    from: u64,
    icount: u64,
}

impl Bad {
    fn new(done: &Done, divergence: &Divergence, from: u64) -> Bad {
        let icount = divergence.position.icount;
        let kind = divergence.kind.to_string();
        Bad {
            id: done.id,
            name: done.name.clone(),
            instructions: done.instructions,
            build: done.build.clone(),
            against: done.against.clone(),
            cause: Cause { kind, instruction: None, differs: vec![], pc: Some(divergence.pc) },
            standing: Standing::Defect,
            place: Place { id: done.id, icount },
            from,
            icount,
        }
    }
}

/// What diverged. Where a user has accepted findings, others behind them count, too.
fn diverged(done: &[Done], has_accepted: bool) -> Vec<Bad> {
    let mut all = vec![];
    for done in done {
        let Ok(What::Replayed(report)) = &done.what else { continue };
        let spans = report.spans.iter().filter_map(|span| Some((span.divergence.as_ref()?, span.from)));
        let most = if has_accepted { usize::MAX } else { 1 };
        all.extend(spans.take(most).map(|(divergence, from)| Bad::new(done, divergence, from)));
    }
    all
}

/// Pairs of builds of which the second can't judge what the first has recorded.
fn strangers(done: &[Done]) -> BTreeSet<(String, String)> {
    let mut pairs: BTreeMap<(&str, &str), Vec<bool>> = BTreeMap::new();
    for done in done.iter().filter(|done| done.against != done.build) {
        let Ok(What::Replayed(report)) = &done.what else { continue };
        let is_lost = report.divergence.as_ref().is_some_and(|divergence| {
            let is_of_order = matches!(
                divergence.kind,
                DivergenceKind::WrongKind | DivergenceKind::WrongIcount | DivergenceKind::WrongRole
            );
            is_of_order && divergence.position.event < BEGINNING
        });
        pairs.entry((&done.build, &done.against)).or_default().push(is_lost);
    }
    let lost = pairs.into_iter().filter(|(_, lost)| lost.len() >= ALL_MIN && lost.iter().all(|lost| *lost));
    lost.map(|((build, against), _)| (build.into(), against.into())).collect()
}

/// The findings of a batch; the shortest `hunts` of its divergences are hunted, if nobody has done so before.
pub async fn of_batch(
    coordinator: &CoordinatorClient<Channel>,
    batch: &str,
    done: &[Done],
    hunts: usize,
    is_over: bool,
) -> Result<Vec<Finding>> {
    if diverged(done, false).is_empty() {
        return Ok(vec![]);
    }
    let (accepted, noted) = match accepted(coordinator).await {
        Ok(accepted) => (accepted, noted(coordinator, batch).await?),
        Err(error) if is_denied(&error) => {
            output::say(format_args!("heddle: accepted findings are not applied: {error:#}"));
            (vec![], None)
        }
        Err(error) => return Err(error),
    };
    let mut all = diverged(done, !accepted.is_empty());
    let mut findings = match noted {
        Some(findings) => findings,
        None => {
            let known: HashMap<&Place, &Cause> =
                accepted.iter().flat_map(|of| of.places.iter().map(|place| (place, &of.cause))).collect();
            let strangers = strangers(done);
            for bad in &mut all {
                if strangers.contains(&(bad.build.clone(), bad.against.clone())) {
                    bad.standing = Standing::CantJudge;
                    let kind =
                        format!("{} reads the log otherwise than {}", plain(&bad.against), plain(&bad.build));
                    bad.cause = Cause { kind, instruction: None, differs: vec![], pc: None };
                } else if let Some(cause) = known.get(&bad.place) {
                    bad.cause = (*cause).clone();
                }
            }
            all.sort_by_key(|bad| bad.instructions);
            let is_new = |bad: &Bad| bad.standing == Standing::Defect && !known.contains_key(&bad.place);
            let to_hunt = all.iter().enumerate().filter(|(_, bad)| is_new(bad)).map(|(at, _)| at);
            let to_hunt: Vec<usize> = to_hunt.take(hunts).collect();
            hunt_all(coordinator, &mut all, to_hunt, batch).await?;
            let findings = group(all);
            if is_over {
                match note(coordinator, &format!("findings/{batch}"), &findings).await {
                    Err(status) if status.code() == tonic::Code::PermissionDenied => {
                        output::say(format_args!("heddle: the findings are not saved: {}", status.message()));
                    }
                    saved => saved.map_err(away)?,
                }
            }
            findings
        }
    };
    for finding in &mut findings {
        finding.is_known = accepted.iter().any(|known| known.cause == finding.cause);
    }
    Ok(findings)
}

async fn hunt_all(
    coordinator: &CoordinatorClient<Channel>,
    all: &mut [Bad],
    to_hunt: Vec<usize>,
    batch: &str,
) -> Result<()> {
    let (mut hunted, mut next) = (JoinSet::new(), to_hunt.into_iter());
    let mut has_warned = false;
    loop {
        while hunted.len() < AT_ONCE
            && let Some(at) = next.next()
        {
            let bad = &all[at];
            let against = if bad.against == bad.build { String::new() } else { bad.against.clone() };
            let request = v1::SubmitRequest {
                id: new_job_id("hunt"),
                kind: JobKind::Hunt.into(),
                recording: bad.id.to_vec().into(),
                against,
                batch: batch.into(),
                from_icount: bad.from,
                ..Default::default()
            };
            let coordinator = coordinator.clone();
            hunted.spawn(async move { (at, hunt(coordinator, request).await) });
        }
        let Some(done) = hunted.join_next().await else { return Ok(()) };
        let (at, card) = done?;
        if let Err(error) = &card
            && is_denied(error)
            && !std::mem::replace(&mut has_warned, true)
        {
            output::say(format_args!("heddle: divergences are not hunted: {error:#}"));
        }
        // What can't be hunted down is told by where it showed.
        let Ok(card) = card else { continue };
        let bad = &mut all[at];
        let is_unsure = card.outcome == JobOutcome::Match
            || card.hunted.repeated.as_ref().is_some_and(|repeated| !repeated.same);
        if is_unsure {
            bad.standing = Standing::Unsure;
        }
        let Some(finding) = card.hunted.finding else { continue };
        let differs =
            finding.differs.iter().map(|what| what.split([' ', ':']).next().unwrap_or_default().into());
        bad.cause = Cause {
            kind: finding.kind,
            instruction: Some(finding.instruction),
            differs: differs.collect(),
            pc: None,
        };
        bad.icount = finding.icount;
    }
}

async fn hunt(coordinator: CoordinatorClient<Channel>, request: v1::SubmitRequest) -> Result<Card> {
    let began = Instant::now();
    let job = wait_job(coordinator, request, None).await?;
    Ok(Card::new(&job, began.elapsed().as_secs_f64())?)
}

/// Divergences by their causes, the most frequent first.
fn group(all: Vec<Bad>) -> Vec<Finding> {
    let mut causes: BTreeMap<(u8, Cause), Vec<Bad>> = BTreeMap::new();
    for bad in all {
        causes.entry((bad.standing as u8, bad.cause.clone())).or_default().push(bad);
    }
    let finding = |((_, cause), of): ((u8, Cause), Vec<Bad>)| {
        let first = &of[0];
        // Others may have its name.
        let id = first.id.short();
        let next = match first.against == first.build {
            true => format!("heddle hunt {id}"),
            false => format!("heddle hunt {id} --against {}", quoted(&first.against)),
        };
        // It may show in several spans of one.
        let mut names: Vec<(RecordingId, String)> = vec![];
        for bad in &of {
            if !names.iter().any(|(id, _)| *id == bad.id) {
                names.push((bad.id, bad.name.clone()));
            }
        }
        Finding {
            cause,
            standing: first.standing,
            is_known: false,
            recordings: names.into_iter().map(|(_, name)| name).collect(),
            icount: first.icount,
            next,
            places: of.iter().map(|bad| bad.place.clone()).collect(),
        }
    };
    let mut findings: Vec<Finding> = causes.into_iter().map(finding).collect();
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.recordings.len()));
    findings
}

pub async fn notes(coordinator: &CoordinatorClient<Channel>, prefix: &str) -> Result<Vec<v1::NoteRequest>> {
    heddle_archive::catalog::read_notes(coordinator, prefix).await.map_err(super::archive::readable)
}

async fn note(
    coordinator: &CoordinatorClient<Channel>,
    key: &str,
    findings: &[Finding],
) -> Result<(), tonic::Status> {
    let value = serde_json::to_vec(findings).expect("findings have string keys only");
    let value = if findings.is_empty() { vec![] } else { value };
    coordinator.clone().note(v1::NoteRequest { key: key.into(), value: value.into() }).await.map(drop)
}

/// The findings of a batch as they were noted, if somebody has seen it to its end.
pub async fn noted(coordinator: &CoordinatorClient<Channel>, batch: &str) -> Result<Option<Vec<Finding>>> {
    let key = format!("findings/{batch}");
    let notes = notes(coordinator, &key).await?;
    let note = notes.iter().find(|note| note.key == key);
    Ok(note.map(|note| serde_json::from_slice(&note.value)).transpose()?)
}

/// What users have accepted.
pub async fn accepted(coordinator: &CoordinatorClient<Channel>) -> Result<Vec<Finding>> {
    let notes = notes(coordinator, "accepted/").await?;
    let lists = notes.iter().map(|note| serde_json::from_slice::<Vec<Finding>>(&note.value));
    Ok(lists.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

/// Accepts the findings of a batch, or takes that back.
pub async fn accept(
    coordinator: &CoordinatorClient<Channel>,
    batch: &str,
    findings: &[Finding],
    is_back: bool,
) -> Result<()> {
    let findings = if is_back { &[] } else { findings };
    note(coordinator, &format!("accepted/{batch}"), findings).await.map_err(away)
}

/// Findings of `these` that `those` don't have.
pub fn missing<'a>(these: &'a [Finding], those: &[Finding]) -> Vec<&'a Finding> {
    these.iter().filter(|finding| !those.iter().any(|other| other.cause == finding.cause)).collect()
}

impl Finding {
    /// Whether this recording shows it.
    pub fn is_of(&self, id: RecordingId) -> bool {
        self.places.iter().any(|place| place.id == id)
    }

    /// In two lines.
    pub fn text(&self) -> String {
        let Cause { kind, instruction, differs, pc } = &self.cause;
        let what = match (instruction, pc) {
            (Some(instruction), _) => format!("{instruction}, differs in {}", differs.join(", ")),
            (None, Some(pc)) => format!("{kind}, pc {pc:#x}"),
            (None, None) => kind.clone(),
        };
        let (count, name, icount) = (self.recordings.len(), plain(&self.recordings[0]), grouped(self.icount));
        let standing = match self.standing {
            _ if self.is_known => "known: ",
            Standing::Defect => "",
            Standing::Unsure => "unsure, since another node saw it otherwise: ",
            Standing::CantJudge => return format!(" {count} can't be judged: {what}"),
        };
        format!(
            " {count} of one cause: {standing}{what}\n   the shortest is {name}, at {icount}; next: {}",
            self.next
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bad(name: u8, against: &str, pc: u64, instructions: u64) -> Bad {
        let id = RecordingId([name; 16]);
        Bad {
            id,
            name: name.to_string(),
            instructions,
            build: "b".into(),
            against: against.into(),
            cause: Cause { kind: "state".into(), instruction: None, differs: vec![], pc: Some(pc) },
            standing: Standing::Defect,
            place: Place { id, icount: pc },
            from: 0,
            icount: pc,
        }
    }

    #[test]
    fn divergences_of_one_cause_are_one_finding() {
        let findings =
            group(vec![bad(1, "c", 7, 10), bad(2, "c", 9, 20), bad(3, "c", 9, 30), bad(3, "c", 9, 30)]);
        let names: Vec<_> = findings.iter().map(|finding| finding.recordings.clone()).collect();
        assert_eq!(names, [vec!["2", "3"], vec!["1"]]);
        assert!(findings[0].is_of(RecordingId([3; 16])) && !findings[1].is_of(RecordingId([3; 16])));
        assert_eq!(missing(&findings, &findings[..1]).len(), 1);
        assert!(findings[0].next.ends_with("--against c"), "{}", findings[0].next);
    }
}
