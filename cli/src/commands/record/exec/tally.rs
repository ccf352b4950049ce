//! Counts the failures of each test over all runs, and decides which recordings stay. This module does no I/O.
//!
//! `heddle diff` needs two passing runs of the guest that has failed, and any test may fail in a later run. The first two
//! passing recordings of each guest therefore stay as *spares* until the last run has ended.

use super::judgement::{JudgedGuest, Judgement, TestFailure};
use crate::args::KeepRecordings;
use crate::catalog::run_ending::end_labels;
use crate::stand_in::report::{Guest, Report};
use crate::stand_in::test_name::TestName;
use crate::work::series::cause_command;
use heddle_node::delivery::change::{Action, Change};
use heddle_proto::RecordingId;
use heddle_proto::run::RunOutcome;
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};

/// The number of passing runs that `heddle diff` needs.
const SPARES: usize = 2;
/// The number of recordings that are offered for one failure.
const CANDIDATES_MAX: usize = 4;

/// One run that counts.
#[derive(Clone, Copy)]
pub struct RunId {
    /// The number, from 1.
    pub number: u32,
    pub chaos_seed: Option<u64>,
}

/// The results of all runs so far.
pub struct Tally {
    keep: KeepRecordings,
    keeps_spares: bool,
    /// The number of runs that count.
    pub runs: u32,
    /// The number of those that have failed.
    pub failed: u32,
    guests: Vec<GuestView>,
    roles: HashMap<Role, RoleState>,
    /// The tests by their keys. The failures that no test explains have no key.
    tests: BTreeMap<Option<String>, TestView>,
}

/// A guest, as `heddle exec -o json` prints it.
#[derive(Serialize)]
pub struct GuestView {
    #[serde(flatten)]
    pub guest: Guest,
    /// The test that started the guest.
    pub test: Option<String>,
    /// `passed` or `failed`, if that is known.
    pub outcome: Option<&'static str>,
    /// False if `--keep fail` deleted the recording.
    pub kept: bool,
    /// Whether it went to the trash, because its run failed.
    pub in_trash: bool,
    /// The number of the run, or `null` for a run that is not counted.
    pub run: Option<u32>,
}

/// The results of one test, as `heddle exec -o json` prints them.
#[derive(Clone, Default, Serialize)]
pub struct TestView {
    /// The name of the test, or `null` for the failures of the command that no test explains.
    pub test: Option<String>,
    /// The number of runs in which the test is known to have passed or failed.
    pub runs: u32,
    /// The number of those in which it failed.
    pub failed: u32,
    /// The message of the first failure.
    pub message: Option<String>,
    /// The run of that failure.
    pub run: Option<u32>,
    /// The chaos seed of that run.
    pub chaos_seed: Option<u64>,
    /// Up to four recordings that may show its cause, the most likely one first. Each has an `id`, a `next` command, and
    /// in `guest_of` the test or the name of a guest that this test has not started.
    pub recordings: Vec<Candidate>,
    /// With `--repeat`, the command that looks for the cause in the first of those.
    pub next: Option<String>,
}

/// A recording that may show the cause of a failure.
#[derive(Clone, Serialize)]
pub struct Candidate {
    pub id: RecordingId,
    pub guest_of: Option<String>,
    pub next: Option<String>,
    #[serde(skip)]
    role: Role,
}

/// Identifies the guests of different runs that do the same: the first guest of one test, for example.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Role {
    subject: String,
    number: u32,
}

#[derive(Default)]
struct RoleState {
    spares: Vec<Spare>,
    /// Whether a recording of this role was needed, so that the user may want to compare it.
    is_suspect: bool,
    /// The instruction count of the first guest.
    instructions: Option<u64>,
    has_variety: bool,
}

struct Spare {
    id: RecordingId,
    /// The position in [`Tally::guests`].
    guest: usize,
    /// The deletion that has been put off, if `--keep` asks for one.
    deletion: Option<Change>,
}

impl Tally {
    /// Starts a tally. `keeps_spares` is for a command that is repeated.
    pub fn new(keep: KeepRecordings, keeps_spares: bool) -> Tally {
        let (guests, roles, tests) = Default::default();
        Tally { keep, keeps_spares, runs: 0, failed: 0, guests, roles, tests }
    }

    /// Adds a run, which counts only if it has an `id`. Returns the changes to its recordings.
    pub fn add(&mut self, reports: Vec<Report>, judgement: Judgement, id: Option<RunId>) -> Vec<Change> {
        let roles = roles(&reports);
        if let Some(id) = id {
            self.runs += 1;
            self.failed += u32::from(judgement.has_failed);
            let recording = |at: usize| {
                let guest = &reports[at].guest;
                Some((guest.id.filter(|_| guest.has_ended())?, roles[at].clone()))
            };
            for test in judgement.tests {
                let view = self.tests.entry(Some(test.key)).or_default();
                view.test.get_or_insert(test.name);
                view.runs += 1;
                test.failure.into_iter().for_each(|failure| view.fail(failure, id, recording));
            }
            if let Some(failure) = judgement.unexplained {
                self.tests.entry(None).or_default().fail(failure, id, recording);
            }
            self.tests.entry(None).and_modify(|view| view.runs = self.runs);
        }
        let add = |((report, judged), role): ((Report, JudgedGuest), Role)| {
            self.add_guest(report, &judged, role, judgement.has_failed, id)
        };
        reports.into_iter().zip(judgement.guests).zip(roles).filter_map(add).collect()
    }

    /// Returns the number of passing recordings that the failed tests still lack for `heddle diff`.
    pub fn missing_passes(&self) -> usize {
        let roles = self.tests.values().flat_map(|test| &test.recordings).map(|candidate| &candidate.role);
        roles.map(|role| SPARES - self.roles[role].spares.len()).sum()
    }

    /// Returns the deletions of the spares that no failure needs. Call this after the last run.
    pub fn release_spares(&mut self) -> Vec<Change> {
        let unneeded = self.roles.values_mut().filter(|role| !role.is_suspect);
        let release = |spare: Spare| spare.deletion.inspect(|change| self.guests[spare.guest].delete(change));
        unneeded.flat_map(|role| role.spares.drain(..)).filter_map(release).collect()
    }

    /// Returns the guests of all runs.
    pub fn guests(&self) -> &[GuestView] {
        &self.guests
    }

    /// Returns the tests, those with the most failures first.
    pub fn tests(&self) -> Vec<TestView> {
        let mut views = Vec::from_iter(self.tests.values().cloned());
        for view in views.iter_mut().filter(|_| self.keeps_spares) {
            for Candidate { id, next, role, .. } in &mut view.recordings {
                let passed = self.roles[role].spares.iter().map(|spare| spare.id.short());
                *next = Some(cause_command(&Vec::from_iter(passed), &id.short()));
            }
            view.next = view.recordings.first().and_then(|first| first.next.clone());
        }
        views.sort_by_key(|view| std::cmp::Reverse(view.failed));
        views
    }

    /// Returns whether two guests of one role are known to have executed differently.
    pub fn has_variety(&self) -> bool {
        self.roles.values().any(|role| role.has_variety)
    }

    fn add_guest(
        &mut self,
        report: Report,
        judged: &JudgedGuest,
        role: Role,
        has_run_failed: bool,
        run: Option<RunId>,
    ) -> Option<Change> {
        let position = self.guests.len();
        let view = self.guests.push_mut(GuestView {
            test: report.test.as_ref().map(TestName::label),
            guest: report.guest,
            outcome: None,
            kept: false,
            in_trash: false,
            run: run.map(|run| run.number),
        });
        view.kept = view.guest.id.is_some();
        // The command cannot have judged a guest that has outlived it.
        let id = view.guest.id.filter(|_| view.guest.has_ended())?;
        view.outcome = judged.outcome.map(RunOutcome::as_str);
        let change = |action| Change { id, token: report.token, action };
        let labels = end_labels(judged.outcome, judged.failure.as_ref());
        let is_needed = judged.is_needed;
        // A guest that a failed run needs may be at fault, although it exited with 0 or its own test passed.
        let is_good = judged.outcome == Some(RunOutcome::Passed) && !(has_run_failed && is_needed);
        let deletion = (self.keep == KeepRecordings::Fail && !is_needed)
            .then(|| change(if has_run_failed { Action::Trash(labels.clone()) } else { Action::Delete }));
        let role = self.roles.entry(role).or_default();
        role.is_suspect |= is_needed && !is_good;
        role.has_variety |=
            *role.instructions.get_or_insert(view.guest.instructions) != view.guest.instructions;
        if self.keeps_spares && is_good && !report.is_lost && role.spares.len() < SPARES {
            role.spares.push(Spare { id, guest: position, deletion });
        } else if let Some(deletion) = deletion {
            view.delete(&deletion);
            return Some(deletion);
        }
        Some(change(Action::Label(labels)))
    }
}

impl GuestView {
    fn delete(&mut self, deletion: &Change) {
        self.kept = false;
        self.in_trash = matches!(deletion.action, Action::Trash(_));
    }
}

impl TestView {
    /// Counts a failure. The view describes the first one that has a recording.
    fn fail(
        &mut self,
        failure: TestFailure,
        run: RunId,
        find: impl Fn(usize) -> Option<(RecordingId, Role)>,
    ) {
        self.failed += 1;
        let candidate = |(id, role): (RecordingId, Role)| {
            let guest_of = (self.test.as_ref() != Some(&role.subject)).then(|| role.subject.clone());
            Candidate { id, guest_of, next: None, role }
        };
        let found = failure.guests.into_iter().filter_map(find).take(CANDIDATES_MAX);
        let recordings = Vec::from_iter(found.map(candidate));
        if self.failed == 1 || (self.recordings.is_empty() && !recordings.is_empty()) {
            self.recordings = recordings;
            self.message = Some(failure.message);
            self.run = Some(run.number);
            self.chaos_seed = run.chaos_seed;
        }
    }
}

/// Returns the role of each guest of a run. The numbers restart with each attempt at a test.
fn roles(reports: &[Report]) -> Vec<Role> {
    let mut counts = HashMap::new();
    let role = |report: &Report| {
        let count = counts.entry((report.subject(), report.attempt())).or_default();
        *count += 1;
        Role { subject: report.subject(), number: *count }
    };
    reports.iter().map(role).collect()
}
