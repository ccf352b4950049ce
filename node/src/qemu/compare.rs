//! Finds the instruction at which two replays of a QEMU recording diverge.
//!
//! ```text
//! 1. scan     both replays hash their control flow and stores, which shows the first interval that differs
//! 2. trace    both replays list their registers after each instruction, up to the end of that interval
//! 3. confirm  both replays pause before the instruction that the traces blame, and compare their whole states
//! 4. sample   if those differ already, or the traces agree, the states are compared in ever smaller steps
//! ```
//!
//! The first two passes need Heddle's plugin. Without it, and if the candidate has other inputs, only the last one runs.

mod device;
mod lockstep;
mod operands;
pub(crate) mod releases;
mod reproducer;
mod sampling;
mod traces;

use crate::error::Inconclusive;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::span::QemuSpan;
use crate::qemu::timeline::is_trap;
use anyhow::Result;
use heddle_proto::report::Explanation;
use heddle_proto::units::grouped;
use heddle_proto::verdict::{Finding, Masked};
use heddle_proto::{Body, CheckpointKind, Event};
use lockstep::{Pass, Traced};
use sampling::{Before, Probes, Report, Sampler, Searched};
use std::ops::Range;
use traces::{Difference, Executed};

/// The number of instructions in the longest block that QEMU translates. A crash in the translator precedes all of them.
const BLOCK_INSTRUCTIONS_MAX: u64 = 512;

/// The most intervals that are traced because of a difference that then turns out to have no effect.
const ROUNDS_MAX: usize = 8;

/// One of the two replays being compared.
#[derive(Clone)]
pub struct Side {
    /// The span to replay.
    pub span: QemuSpan,
    /// The QEMU that replays the span.
    pub build: QemuBuild,
}

/// The extent of a search.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The icount at which the search ends.
    pub to: u64,
    /// The icounts of the whole recording.
    pub recording: Range<u64>,
    /// The number of instructions after each of which the registers may be compared.
    pub budget: u64,
    /// Whether the candidate is known to diverge from the log. The search then skips differences that have no effect.
    pub has_diverged: bool,
    /// Whether the candidate has other files or another log than the baseline.
    pub has_other_inputs: bool,
    /// Whether to turn the finding into a bare-metal program.
    pub wants_reproducer: bool,
}

/// The result of a search.
pub struct Found {
    /// The first difference, if there is one.
    pub finding: Option<Finding>,
    /// The details of the finding, or what the search may have missed.
    pub explanation: Explanation,
    /// The number of instructions that both sides have replayed.
    pub replayed: u64,
}

/// A finding with its details.
type Explained = (Finding, Explanation);

/// The result of checking a difference between two traces against the whole states.
enum Confirmed {
    /// The difference starts at the blamed instruction.
    Here(Explained),
    /// The difference starts within these icounts, which `Probes` can show. Failing that, the finding stands.
    Within(Range<u64>, Probes, Option<Explained>),
}

struct Search<'a> {
    a: &'a Side,
    b: &'a Side,
    limits: &'a Limits,
    is_cancelled: &'a (dyn Fn() -> bool + Sync),
    sampler: Sampler<'a>,
}

/// Finds the first difference between the baseline `a` and the candidate `b`.
pub fn first_difference(
    a: &Side,
    b: &Side,
    limits: &Limits,
    is_cancelled: &(dyn Fn() -> bool + Sync),
) -> Result<Found> {
    let mut search = Search { a, b, limits, is_cancelled, sampler: Sampler::new(a, b, is_cancelled)? };
    let traced = match limits.has_other_inputs {
        true => Err("the inputs differ".into()),
        false => match search.with_plugin() {
            Err(error) if error.is::<Inconclusive>() => return Err(error),
            traced => traced.map_err(|error| format!("Heddle's plugin cannot trace them ({error:#})")),
        },
    };
    let (finding, mut explanation) = match traced {
        Ok(found) => found,
        Err(reason) => {
            let finding = search.sampler.first_effect(a.span.from.icount..limits.to, Probes::All)?;
            let caveat = format!(
                "the two replays were compared only at intervals, because {reason}; a difference that is soon \
                 overwritten can be missed"
            );
            (finding, Explanation { caveat, ..Explanation::default() })
        }
    };
    if let Some(finding) = finding.as_ref().filter(|_| limits.wants_reproducer) {
        explanation.reproducer = Some(reproducer::reproduce([a, b], finding, &explanation, is_cancelled)?);
    }
    let replayed = search.sampler.replayed;
    let finding = finding.map(|finding| Finding { replayed_instructions: replayed, ..finding });
    Ok(Found { finding, explanation, replayed })
}

impl Search<'_> {
    fn with_plugin(&mut self) -> Result<(Option<Finding>, Explanation)> {
        let Limits { to, budget, has_diverged, ref recording, .. } = *self.limits;
        let from = self.a.span.from.icount;
        let opening = from..to.min(recording.start.saturating_add(budget));
        let mut searched = from;
        let mut has_all_registers = true;
        let mut first_masked: Option<Traced> = None;
        for _ in 0..ROUNDS_MAX {
            let interval =
                if opening.end < to { self.run(self.b, Pass::Scan(searched..to))?.unequal } else { None };
            let window = match &interval {
                Some(Range { start, end }) => end.saturating_sub(budget).clamp(searched, *start)..*end,
                None => opening.clone(),
            };
            let latest_end = to.min(window.end.saturating_add(budget));
            let traced = if window.is_empty() {
                Traced::default()
            } else {
                self.run(self.b, Pass::Trace { window, latest_end })?
            };
            let skipped = first_masked.as_ref().unwrap_or(&traced).masked.as_ref().filter(|_| has_diverged);
            if let Some((finding, explanation)) = self.explain(&traced, skipped)? {
                return Ok((Some(finding), explanation));
            }
            has_all_registers &= traced.covered.is_empty() || traced.has_all_registers;
            let is_complete = interval.is_none() && traced.unequal.is_none() && traced.lasting.is_none();
            searched = if is_complete { to } else { traced.covered.end.max(searched) };
            first_masked = first_masked.or(traced.masked.is_some().then_some(traced));
            if interval.is_none() {
                break;
            }
        }
        let sampled = if has_diverged || searched < to { self.sample(from..to, Probes::All)? } else { None };
        let found = match (sampled, &first_masked) {
            (None, Some(traced @ Traced { masked: Some(masked), .. })) => {
                self.follow(masked, traced, None)?
            }
            (sampled, _) => sampled,
        };
        Ok(match found {
            Some((finding, explanation)) => (Some(finding), explanation),
            None => (
                None,
                Explanation {
                    caveat: self.unsearched(searched, has_all_registers),
                    ..Explanation::default()
                },
            ),
        })
    }

    /// Runs a pass on the baseline and `other`.
    fn run(&mut self, other: &Side, pass: Pass) -> Result<Traced> {
        let traced = lockstep::run([self.a, other], pass, self.limits.has_diverged, self.is_cancelled)?;
        self.sampler.replayed += traced.replayed;
        Ok(traced)
    }

    /// Returns the finding that a trace leads to. `skipped` is an earlier difference that had no effect.
    fn explain(&mut self, traced: &Traced, skipped: Option<&Difference>) -> Result<Option<Explained>> {
        let masked = traced.masked.as_ref().filter(|_| !self.limits.has_diverged);
        match (masked.or(traced.lasting.as_ref()), &traced.unequal) {
            (Some(difference), _) => self.follow(difference, traced, skipped),
            (None, Some(interval)) => self.sample(interval.clone(), Probes::All),
            (None, None) => Ok(None),
        }
    }

    /// Returns the finding for a difference between the traces, or for its earlier cause.
    fn follow(
        &mut self,
        difference: &Difference,
        traced: &Traced,
        skipped: Option<&Difference>,
    ) -> Result<Option<Explained>> {
        let (range, probes, later) = match self.confirm(difference, traced, skipped)? {
            Confirmed::Here(explained) => return Ok(Some(explained)),
            Confirmed::Within(range, probes, later) => (range, probes, later),
        };
        let Some((finding, mut explanation)) = self.sample(range, probes)? else { return Ok(later) };
        // An instruction that faults shares its icount with the first of the handler, which is all that a pause shows.
        let is_same_exit = |(later, _): &Explained| {
            later.icount == finding.icount && later.kind == traces::EXIT && finding.kind == traces::EXIT
        };
        if self.has_trap_at(finding.icount - 1) && later.as_ref().is_some_and(is_same_exit) {
            return Ok(later);
        }
        explanation.notes.extend(later.and_then(|later| later_sight(&finding, later)));
        Ok(Some((finding, explanation)))
    }

    fn confirm(
        &mut self,
        difference: &Difference,
        traced: &Traced,
        skipped: Option<&Difference>,
    ) -> Result<Confirmed> {
        let from = self.a.span.from.icount;
        let Some(executed) = &difference.executed else {
            return Ok(Confirmed::Within(from..difference.seen_at.max(from + 1), Probes::All, None));
        };
        let icount = executed.icount;
        // A pause races with a trap, so only the traces can say what such an instruction has changed.
        let is_near_trap = [icount, icount + 1].iter().any(|at| self.has_trap_at(*at));
        let mut report = match is_near_trap {
            true => self.sampler.report_without_step(executed)?,
            false => self.sampler.report(icount + 1)?,
        };
        let is_reproduced = !report.finding.differs.is_empty();
        if !is_reproduced {
            report.finding.kind = difference.kind.into();
            report.finding.differs.clone_from(&difference.differs);
        }
        report.finding.masked = difference.equal_at.map(|to| Masked { from: icount + 1, to });
        let has_ended = difference.kind != traces::STATE;
        // The fetch of the next instruction can fault too.
        let precedes_trap = self.has_trap_at(icount + 1) && difference.seen_at > icount;
        let caveat = match report.before {
            Before::Unknown => "QEMU cannot save the state before it, so devices were not compared".into(),
            Before::Registers | Before::State => "the states already differ before it".into(),
            _ if precedes_trap => "it ends in a trap, whose delivery may be at fault instead".into(),
            _ if has_ended && !is_reproduced => "it is the last one that the candidate has started".into(),
            _ if skipped.is_some() => "an earlier difference had no effect".into(),
            _ if !traced.has_all_registers || report.has_hidden_registers => {
                format!("{EQUAL_BEFORE}{SOME_REGISTERS}")
            }
            _ if traced.covered.start > self.limits.recording.start => format!(
                "{EQUAL_BEFORE}registers were compared after each instruction only from icount {}, so an earlier wrong \
                 result may have been overwritten",
                grouped(traced.covered.start)
            ),
            Before::Equal => String::new(),
        };
        let mut explanation = describe(executed, &mut report, caveat);
        let note = match difference.kind {
            traces::STALL if precedes_trap => Some(
                "the log has a trap next that the candidate does not raise, for example because a timer is late",
            ),
            traces::STALL => Some("the candidate may have raised an exception that the log does not have"),
            traces::STATE if difference.seen_at == icount && difference.is_after_instruction => {
                Some("the instruction raises an exception; the values are those in the handler")
            }
            traces::STATE if !is_reproduced && !is_near_trap => Some(
                "single steps hide this difference, so it depends on an earlier instruction of the same block",
            ),
            _ => None,
        };
        explanation.notes.extend(note.map(String::from));
        // The states show only the page.
        if is_reproduced && difference.kind == traces::STATE && !difference.is_after_instruction {
            explanation.stores.clone_from(&difference.differs);
            explanation.notes.push(format!("it stores: {}", difference.differs.join(", ")));
        }
        explanation.notes.extend(skipped.map(Difference::masked_note));
        let explained = (report.finding, explanation);
        Ok(match report.before {
            Before::Registers if icount > from => {
                Confirmed::Within(from..icount, Probes::All, Some(explained))
            }
            Before::State if icount > from => {
                Confirmed::Within(from..icount, Probes::Snapshots, Some(explained))
            }
            _ if has_ended && !is_reproduced && !(is_near_trap && difference.kind == traces::STALL) => {
                let end = self.limits.to.min(icount + 1 + BLOCK_INSTRUCTIONS_MAX);
                Confirmed::Within(icount..end, Probes::All, Some(explained))
            }
            _ => Confirmed::Here(explained),
        })
    }

    /// Finds an instruction by sampling. Then traces the instructions up to it, for its operands or for an earlier cause.
    fn sample(&mut self, range: Range<u64>, probes: Probes) -> Result<Option<Explained>> {
        let Searched::Found(mut report) = self.sampler.search(range, probes)? else { return Ok(None) };
        let end = report.finding.icount;
        let is_late = matches!(report.before, Before::Registers | Before::State);
        let length = if is_late { self.limits.budget } else { 1 };
        let window = end.saturating_sub(length).max(self.a.span.from.icount)..end;
        // The operands come from the baseline alone, because the candidate may end earlier.
        let traced =
            self.run(if is_late { self.b } else { self.a }, Pass::Trace { window, latest_end: end })?;
        if let Some(difference) = traced.lasting.as_ref().filter(|_| is_late)
            && let Confirmed::Here(explained) = self.confirm(difference, &traced, traced.masked.as_ref())?
        {
            return Ok(Some(explained));
        }
        // A pause races with a reset, so the trace may end in another instruction than the report names.
        let is_reset = |event: &Event| {
            (end - 1..=end).contains(&event.icount)
                && event.body == Body::Checkpoint(CheckpointKind::ResetRequested)
        };
        let has_reset = self.a.span.events.iter().any(is_reset);
        let caveat = match is_late {
            true => "the states already differ before it".into(),
            false if has_reset => "it is next to a reset, which may be at fault instead".into(),
            false if self.has_trap_at(end - 1) || self.has_trap_at(end) => {
                "it is next to a trap, whose cause or delivery may be at fault instead".into()
            }
            false => "it was found by comparing whole states at intervals, so an earlier difference may have disappeared".into(),
        };
        let explanation = match traced.last.as_ref().filter(|last| last.icount + 1 == end && !has_reset) {
            // A pause before a trap shows the interrupted instruction, whereas the trace has the handler's first.
            Some(executed) if self.has_trap_at(end - 1) && executed.pc != report.finding.pc => {
                let note =
                    "a trap comes before this instruction, so the source line may be that of its handler";
                Explanation { caveat, notes: vec![note.into()], ..Explanation::default() }
            }
            Some(executed) => describe(executed, &mut report, caveat),
            None => Explanation { caveat, ..Explanation::default() },
        };
        Ok(Some((report.finding, explanation)))
    }

    /// Describes what a search without a finding may have missed, if the plugin has compared the replays up to `searched`.
    fn unsearched(&self, searched: u64, has_all_registers: bool) -> String {
        let Limits { recording, budget, .. } = self.limits;
        if searched < self.limits.to {
            return format!(
                "after icount {}, the two replays were compared only at intervals",
                grouped(searched)
            );
        }
        let compared = if !has_all_registers {
            format!("control flow and stores were compared after each instruction, but {SOME_REGISTERS}")
        } else if recording.end - recording.start > *budget {
            format!(
                "control flow and stores were compared after each instruction, but registers only for the first {} instructions; a later \
                 wrong result is missed if it is overwritten before it is stored, unless you raise --budget",
                grouped(*budget)
            )
        } else {
            "control flow, stores and registers were compared after each instruction, but devices and most system \
             registers only at the end of each span"
                .into()
        };
        match (self.a.build.arch.as_str(), lockstep::reports_values([self.a, self.b])) {
            ("aarch64", true) => compared + "; QEMU hides the stores of `dc zva` and of MOPS",
            ("aarch64", false) => compared + "; QEMU hides the stores of `dc zva`, of MOPS and of SVE",
            _ => compared,
        }
    }

    fn has_trap_at(&self, icount: u64) -> bool {
        let events = &self.a.span.events;
        let later = events[events.partition_point(|event| event.icount < icount)..].iter();
        let mut here = later.take_while(|event| event.icount == icount);
        here.any(is_trap)
    }
}

const EQUAL_BEFORE: &str = "the states are equal before it, but ";
const SOME_REGISTERS: &str = "one of the builds does not show all registers after each instruction, so a wrong result may have been overwritten";

/// Returns the details of the instruction that `report` blames. It is certainly the first unless there is a caveat.
fn describe(executed: &Executed, report: &mut Report, caveat: String) -> Explanation {
    Explanation {
        is_first: caveat.is_empty(),
        caveat,
        bytes: hex::encode(&executed.bytes),
        operands: operands::list(executed, &report.finding.instruction),
        device: device::accessed_by(executed, &mut report.baseline),
        ..Explanation::default()
    }
}

/// Returns the note on the instruction at which the guest has first seen the earlier difference `finding`.
fn later_sight(finding: &Finding, (later, explanation): Explained) -> Option<String> {
    let device = explanation.device.map(|device| format!(", which accesses {device}")).unwrap_or_default();
    (later.icount > finding.icount && later.kind == traces::STATE).then(|| {
        format!(
            "the guest first sees the difference at icount {}, in {}{device}",
            grouped(later.icount),
            later.instruction
        )
    })
}
