//! Groups the divergences of a batch by cause. This module does no I/O and imports no other module of this crate.
//!
//! The caller creates an [`Analysis`] from the batch's replays and the accepted findings. It runs the hunts that
//! [`Analysis::next_hunt`] returns, and passes each result to [`Analysis::apply_hunt`], until there are no more. The findings
//! depend only on those inputs, and not on the order in which the replays or the hunts ended.
//!
//! ```text
//! a span diverges -> a hunt locates the difference -> it is new:       the rest of the span stays uncompared
//!                                                  -> it is accepted:  a hunt resumes the comparison after it
//!                                                       -> the rest matches
//!                                                       -> it diverges again, and that difference is new or accepted
//! ```

mod baseline;
mod case;
mod cause;
mod difference;
mod group;
mod short_names;

pub use baseline::Baseline;
pub use difference::Difference;

use case::{Case, Progress};
use heddle_proto::finding::{Coverage, Finding, Gap, ReplayOptions, Share};
use heddle_proto::qemu::is_other_release;
use heddle_proto::report::{Explanation, HuntResult, Interval, covered_instructions};
use heddle_proto::{Divergence, Hash, RecordingId};
use std::collections::VecDeque;
use std::ops::Range;

/// The maximum number of hunts that one batch runs concurrently.
pub const CONCURRENT_HUNTS: usize = 8;

/// A replay of a batch that has diverged.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The id of the replay's job.
    pub job: String,
    /// The recording.
    pub recording: RecordingId,
    /// The recording's name.
    pub name: String,
    /// The instruction counts of the whole recording.
    pub icounts: Range<u64>,
    /// The build that made the recording.
    pub build: String,
    /// The build that replayed the recording.
    pub against: String,
    /// The instruction counts of each span that matched.
    pub matched: Vec<Range<u64>>,
    /// The spans that diverged, in order.
    pub diverged: Vec<Diverged>,
}

/// A span that has diverged.
#[derive(Clone, Debug)]
pub struct Diverged {
    /// The instruction counts of the span.
    pub span: Range<u64>,
    /// The divergence that the replay noticed.
    pub divergence: Divergence,
    /// The digest of the machine state in which the replay ended.
    pub digest: Option<Hash>,
}

impl Replay {
    /// Returns the build that replayed the recording, unless that build also made the recording.
    fn candidate(&self) -> Option<String> {
        (self.against != self.build).then(|| self.against.clone())
    }
}

/// A hunt (a search for the exact instruction of a divergence) that an [`Analysis`] needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hunt {
    /// The id of the hunt's job.
    pub job: String,
    /// The recording.
    pub recording: RecordingId,
    /// The emulator build to compare with, or `None` if the replay used the build that made the recording.
    pub against: Option<String>,
    /// The instruction count at which the hunt starts.
    pub from_icount: u64,
    /// The end of the span, if the hunt must replay the rest of it in one piece.
    pub until: Option<u64>,
    purpose: Purpose,
    /// The index of the divergence in the analysis.
    case: usize,
}

/// The reason for a [`Hunt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// It locates a divergence, and splits the span at its snapshots to save time.
    Locate,
    /// It tries again without splitting the span. Loading a snapshot empties QEMU's caches, which hides their faults.
    LocateUnsplit,
    /// It goes on with the comparison at this icount, after an accepted difference.
    Resume(u64),
}

/// The result of a [`Hunt`].
#[derive(Clone, Debug)]
pub enum Hunted {
    /// The hunt did not run, or has no verdict.
    Failed,
    /// The candidate cannot start at the hunt's position.
    NoStart,
    /// The candidate has matched.
    Matched {
        /// The instruction count at which the comparison has started.
        from: u64,
    },
    /// The candidate has diverged.
    Diverged(Box<Found>),
}

/// The divergence that a hunt has found.
#[derive(Clone, Debug)]
pub struct Found {
    /// The divergence. Its span starts where the comparison has started.
    pub diverged: Diverged,
    /// The first difference, unless the search for it has failed.
    pub result: Option<HuntResult>,
    /// The details of that difference, on QEMU.
    pub explanation: Option<Explanation>,
}

/// The divergences of one batch, with everything that is known about their causes.
#[derive(Debug)]
pub struct Analysis {
    /// The replays, shortest recording first.
    replays: Vec<Replay>,
    cases: Vec<Case>,
    baseline: Baseline,
    options: ReplayOptions,
    waiting: VecDeque<Hunt>,
}

impl Analysis {
    /// Starts to analyze the replays of a batch that have diverged.
    pub fn new(mut replays: Vec<Replay>, baseline: Baseline, options: ReplayOptions) -> Analysis {
        replays.sort_by(|a, b| (a.icounts.end, &a.job).cmp(&(b.icounts.end, &b.job)));
        let mut cases = vec![];
        for (index, replay) in replays.iter().enumerate() {
            // Later divergences matter only once the first can be accepted. Another release of QEMU is expected to have
            // several changes, which are accepted together.
            let is_first_enough = baseline.is_empty() && !is_other_release(&replay.build, &replay.against);
            let diverged = replay.diverged.iter().take(if is_first_enough { 1 } else { usize::MAX });
            cases.extend(diverged.map(|diverged| Case::new(index, replay, diverged.clone())));
        }
        let mut analysis = Analysis { replays, cases, baseline, options, waiting: VecDeque::new() };
        let mut budget = options.hunts;
        for index in 0..analysis.cases.len() {
            let case = &mut analysis.cases[index];
            match analysis.baseline.precedent(&case.occurrence) {
                Some(accepted) if accepted.locates(&case.occurrence) => {
                    case.adopt(accepted);
                    analysis.resume(index);
                }
                // Only a hunt shows where the comparison can go on, and that no new difference comes first.
                Some(_) => analysis.add_hunt(index, Purpose::Locate),
                None if budget > 0 => {
                    budget -= 1;
                    analysis.add_hunt(index, Purpose::Locate);
                }
                None => {}
            }
        }
        analysis
    }

    /// Returns a hunt to run. The result of a hunt can call for another.
    pub fn next_hunt(&mut self) -> Option<Hunt> {
        self.waiting.pop_front()
    }

    /// Records the result of a hunt. If no hunt locates a divergence, the analysis identifies its cause by the program counter
    /// at which the replay noticed it.
    pub fn apply_hunt(&mut self, hunt: &Hunt, hunted: Hunted) {
        let case = &mut self.cases[hunt.case];
        match (hunt.purpose, &hunted) {
            (Purpose::Resume(_), _) => return self.apply_resumption(hunt, hunted),
            (Purpose::Locate, Hunted::Matched { .. }) => {
                return self.add_hunt(hunt.case, Purpose::LocateUnsplit);
            }
            _ => case.apply_hunt(&hunted),
        }
        let is_located = case.progress != Progress::Noticed;
        match (hunt.purpose, hunted) {
            (Purpose::Locate, Hunted::Diverged(_)) if !is_located => {
                self.add_hunt(hunt.case, Purpose::LocateUnsplit)
            }
            (Purpose::LocateUnsplit, Hunted::Diverged(_)) if is_located => {
                case.occurrence.job = Some(hunt.job.clone())
            }
            _ => {}
        }
        self.resume(hunt.case);
    }

    /// Records the result of a hunt that has gone on after an accepted difference.
    fn apply_resumption(&mut self, hunt: &Hunt, hunted: Hunted) {
        let case = &mut self.cases[hunt.case];
        case.progress = match hunted {
            Hunted::Failed => Progress::Stopped(Gap::NoVerdict),
            Hunted::NoStart => Progress::Stopped(Gap::NoSnapshot),
            Hunted::Matched { from } => Progress::Resumed { from, has_matched: true },
            // The candidate has failed at the snapshot, started again at power-on, and met an earlier difference.
            Hunted::Diverged(found) if found.diverged.span.start < hunt.from_icount => {
                Progress::Stopped(Gap::NoVerdict)
            }
            Hunted::Diverged(ref found) => {
                let from = found.diverged.span.start;
                case.progress = Progress::Resumed { from, has_matched: false };
                let mut next = case.followed_by(&self.replays[case.replay], &found.diverged, &hunt.job);
                next.apply_hunt(&hunted);
                self.cases.push(next);
                return self.resume(self.cases.len() - 1);
            }
        };
    }

    /// Returns the findings. The finding that affects the most recordings comes first. A recording passes only if the share
    /// `min_compared` of it was compared.
    pub fn findings(&self, min_compared: Share) -> Vec<Finding> {
        let mut cases = Vec::from_iter(&self.cases);
        cases.sort_by_key(|case| (case.replay, case.diverged.span.start, case.diverged.span.end));
        let coverages =
            cases.chunk_by(|a, b| a.replay == b.replay).map(|own| self.coverage(own, min_compared));
        group::by_cause(&cases, &self.replays, &Vec::from_iter(coverages), &self.baseline)
    }

    /// Goes on after the difference of a case, if a hunt has located it and users have accepted it.
    fn resume(&mut self, index: usize) {
        let case = &mut self.cases[index];
        let Some(after) = case.resume_icount() else { return };
        if after >= case.diverged.span.end || !self.baseline.covers(&case.cause, &case.occurrence) {
            return;
        }
        if self.replays[case.replay].candidate().is_none() {
            // The emulator that would have to save the snapshot is the one that diverges.
            case.progress = Progress::Stopped(Gap::NoSnapshot);
        } else if self.options.hunts == 0 {
            case.progress = Progress::Stopped(Gap::NotLocated);
        } else if case.restarts >= self.options.restarts {
            case.progress = Progress::Stopped(Gap::RestartLimit);
        } else {
            case.progress = Progress::Stopped(Gap::NoVerdict);
            self.add_hunt(index, Purpose::Resume(after));
        }
    }

    fn add_hunt(&mut self, index: usize, purpose: Purpose) {
        let case = &self.cases[index];
        let replay = &self.replays[case.replay];
        let from_icount = if let Purpose::Resume(after) = purpose { after } else { case.diverged.span.start };
        let until = (purpose != Purpose::Locate).then_some(case.diverged.span.end);
        let id = hunt_id(&replay.job, from_icount);
        let job = until.map_or(id.clone(), |end| format!("{id}_{end}"));
        let against = replay.candidate();
        let hunt =
            Hunt { job, recording: replay.recording, against, from_icount, until, purpose, case: index };
        self.waiting.extend((self.options.hunts > 0).then_some(hunt));
    }

    /// Returns how much was compared of the recording that has these cases.
    fn coverage(&self, cases: &[&Case], min_compared: Share) -> Coverage {
        let replay = &self.replays[cases[0].replay];
        let ranges = replay.matched.iter().cloned().chain(cases.iter().flat_map(|case| case.compared()));
        let instructions = replay.icounts.end.saturating_sub(replay.icounts.start);
        let compared = covered_instructions(ranges).min(instructions);
        let has_skipped_spans =
            cases.iter().filter(|case| case.restarts == 0).count() < replay.diverged.len();
        let gaps =
            cases.iter().filter_map(|case| case.gap(self.baseline.covers(&case.cause, &case.occurrence)));
        let gap = gaps.chain(has_skipped_spans.then_some(Gap::NotAccepted)).min();
        // The rest belongs to spans without a verdict.
        let gap = gap.or((compared < instructions).then_some(Gap::NoSnapshot));
        Coverage::new(compared, instructions, gap, min_compared)
    }
}

/// Returns the id of the job that hunts in the span of a replay that starts at `from_icount`. The id cannot collide with
/// a client's job id, because it contains underscores, which clients may not use.
pub fn hunt_id(replay_job: &str, from_icount: u64) -> String {
    format!("hunt_{}_{from_icount}", replay_job.replace('.', "_"))
}

/// Returns the icount just before the first instruction that differs. If the hunt did not find that
/// instruction, returns the icount at which the replay noticed the divergence.
pub fn debug_icount(hunted: &HuntResult) -> Option<u64> {
    let before_instruction = hunted.finding.as_ref().map(|finding| finding.icount.saturating_sub(1));
    before_instruction.or(hunted.interval.as_ref().map(noticed_at))
}

/// Returns the icount at which a replay noticed a divergence. A stalled replay may stop before the icount of
/// the event that it expects.
pub fn noticed_at(interval: &Interval) -> u64 {
    interval.found.icount.min(interval.to.icount)
}

#[cfg(test)]
mod tests;
