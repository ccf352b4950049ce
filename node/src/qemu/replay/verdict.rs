//! Decides the verdict of a replay that has ended, by comparing its output, its exit code and its final state.

use super::final_state::FinalState;
use super::gaps::{self, Gap};
use super::tracer::Tracer;
use super::watch::{End, Watch};
use super::{cannot_start, explain};
use crate::error::Inconclusive;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::ring::Stage;
use crate::qemu::process::{CLOSING_TIMEOUT, exit_code};
use crate::qemu::registers::{parse_pc, without_resume_flag};
use crate::qemu::snapshot::capture_digest;
use crate::qemu::snapshot::difference::{abridge, omitted_differences};
use crate::qemu::span::ending::{Cause, Produced};
use crate::qemu::span::launch::RunningReplay;
use crate::qemu::span::{DIFFERENCES_SHOWN, QemuSpan};
use anyhow::{Context, Result, anyhow, bail};
use heddle_proto::verdict::{CRASH, Comparison, Proof, Side};
use heddle_proto::{Divergence, DivergenceKind, Hash, Outcome, Position, Verdict};
use heddle_qemu::adaptation::Unadaptable;
use heddle_qemu::capabilities::Quirk;
use heddle_qemu::vmstate::COVERAGE;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const CRASH_SIGNALS: [i32; 6] =
    [libc::SIGILL, libc::SIGTRAP, libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGSEGV];
/// The name of the snapshot that is saved to verify the final state.
const VM_STATE_CHECK: &str = "heddle-check";

/// A divergence, or `None` if everything agreed.
type Difference = Option<Box<Divergence>>;

/// The state of judging one replay.
struct Judge<'a, 'e> {
    span: &'a QemuSpan,
    build: &'a QemuBuild,
    started: &'a mut RunningReplay,
    tracer: Tracer<'e>,
    watch: Watch,
    digest: Option<Hash>,
    /// QEMU's exit code, if the guest has chosen it.
    exit_code: Option<u16>,
    /// What has not been compared so far.
    gaps: BTreeSet<Gap>,
    /// The fields of the saved state that only this build or only the recording's has.
    unshared_fields: BTreeSet<String>,
}

/// Returns the verdict of a replay that has ended as `end` says, and what its guest produced.
pub(super) fn judge(
    span: &QemuSpan,
    build: &QemuBuild,
    started: &mut RunningReplay,
    tracer: Tracer,
    watch: Watch,
    end: End,
) -> Result<(Verdict, Produced)> {
    let mut gaps = BTreeSet::from_iter(gaps::of_devices(span));
    gaps.insert(Gap::FinalState);
    gaps.extend(span.has_exit_code(tracer.has_shut_down).then_some(Gap::ExitCode));
    gaps.extend(
        (build.capabilities().has(Quirk::LazyFloatFlags) || is_riscv(build)).then_some(Gap::FloatFlags),
    );
    gaps.extend((!build.is_tapped).then_some(Gap::Of(Comparison::Output)));
    gaps.extend((!build.is_tapped || !tracer.has_observed_roles).then_some(Gap::Roles));
    let mut judge = Judge {
        span,
        build,
        started,
        tracer,
        watch,
        digest: None,
        exit_code: None,
        gaps,
        unshared_fields: BTreeSet::new(),
    };
    let is_running = matches!(end, End::Diverged(_));
    let at_end = judge.compare_end(end);
    judge.started.process.ring.ensure_not_bypassed()?;
    if !is_running {
        judge.tracer.finish_output(&mut judge.started.process.ring)?;
    }
    let divergence = match (at_end, judge.tracer.output.divergence()) {
        (Err(error), _) if error.is::<Inconclusive>() => return Err(error),
        // Users may have accepted the divergence that an earlier release reported for such a recording.
        (Ok(Some(known)), _) if span.own_writes.is_some() && judge.exit_code.is_none() => Some(known),
        (Ok(Some(earlier)), Some(output)) if earlier.position.event < output.position.event => Some(earlier),
        (_, Some(output)) => Some(output),
        // Whatever has made a device go wrong may also keep QEMU from saving its state.
        (Err(_), None) if let Some(wrong) = judge.tracer.actions.mismatch().filter(|it| it.is_in_replay) => {
            Some(judge.tracer.action_divergence(wrong))
        }
        (at_end, None) => at_end?,
    };
    let divergence = judge.compare_actions(divergence.as_deref()).or(divergence);
    judge.into_verdict(divergence)
}

impl Judge<'_, '_> {
    /// Returns the divergence at the first wrong action of a device, unless the `other` divergence comes before it.
    fn compare_actions(&self, other: Option<&Divergence>) -> Difference {
        let mismatch = self.tracer.actions.mismatch()?;
        let (limit, includes_limit) = match other {
            // A crash is reported at the next event, but may have happened anywhere after the last one.
            Some(other) if other.is_crash() && !mismatch.is_in_replay => (self.tracer.icount, false),
            Some(other) => (other.position.icount.min(other.found.icount), mismatch.is_in_replay),
            // A log that was cut off may end between an action and its cause.
            None => (self.span.to.icount, self.span.has_exact_end() || mismatch.has_counterpart),
        };
        let is_first = mismatch.icount < limit || (mismatch.icount == limit && includes_limit);
        is_first.then(|| self.tracer.action_divergence(mismatch))
    }

    fn compare_end(&mut self, end: End) -> Result<Difference> {
        match end {
            End::Diverged(divergence) => Ok(Some(divergence)),
            End::Stuck(icount) => self.describe_stall(icount).map(Some),
            End::Exited => self.compare_exited(),
            End::Parked => {
                self.started.process.unpin();
                match self.compare_parked() {
                    // QEMU reads the end of the feed before it handles the exception that makes it exit.
                    Err(error) if !error.is::<Inconclusive>() && self.is_exiting()? => self.compare_exited(),
                    Err(error) => Err(explain(self.span, &mut self.started.process, error)),
                    Ok(None) if self.needs_exit() => self.quit().and_then(|()| self.compare_exited()),
                    // Another exit code usually leaves other registers too, but says more than they do.
                    Ok(Some(state))
                        if state.kind == DivergenceKind::State
                            && self.gaps.contains(&Gap::ExitCode)
                            && self.needs_exit()
                            && self.span.own_writes.is_none() =>
                    {
                        self.quit()?;
                        let status = self.started.process.wait(CLOSING_TIMEOUT)?;
                        Ok(status
                            .and_then(|status| self.compare_exit_code(exit_code(status)))
                            .or(Some(state)))
                    }
                    compared => compared,
                }
            }
        }
    }

    /// Returns whether QEMU reports something at its exit that has not been compared yet.
    fn needs_exit(&self) -> bool {
        let is_open = [Gap::ExitCode, Gap::FinalState].iter().any(|gap| self.gaps.contains(gap));
        self.span.included_ending().is_some() && (is_open || is_riscv(self.build))
    }

    fn quit(&mut self) -> Result<()> {
        // QEMU may close its monitor before it has answered.
        let _ = self.watch.monitor(&mut self.started.process)?.command("quit", json!({}));
        Ok(())
    }

    fn is_exiting(&self) -> Result<bool> {
        Ok(self.started.process.ring.stage()? == Stage::Closed)
    }

    fn describe_stall(&mut self, icount: u64) -> Result<Box<Divergence>> {
        let process = &mut self.started.process;
        let cpu = process.ring.running_cpu()?.into();
        let registers = self.watch.monitor(process).and_then(|qmp| qmp.hmp_on(cpu, "info registers"));
        let pc = match registers.map_err(|error| explain(self.span, process, error)) {
            Ok(registers) => parse_pc(&registers),
            // The program counter is part of a finding's identity, so it must not depend on the host.
            Err(error) if error.is::<Inconclusive>() => return Err(error),
            Err(_) => 0,
        };
        let found = Side { what: "stuck, waiting for it".into(), role: None, icount };
        let mut divergence = self.tracer.divergence(DivergenceKind::Stall, found, pc);
        divergence.hart = (self.span.manifest.cpus() > 1).then_some(cpu);
        Ok(divergence)
    }

    /// Verifies the icount and then the state digest of a replay that has handled all its events. Computing the
    /// digest requires saving a snapshot, which queued async events could block forever. The snapshot is
    /// therefore skipped if the span has no digest to compare with.
    fn compare_parked(&mut self) -> Result<Difference> {
        let span = self.span;
        let RunningReplay { process, scratch, .. } = &mut *self.started;
        if span.digest.is_some() || span.included_ending().is_none() {
            process.ring.skip_final_ram()?;
        }
        let qmp = self.watch.monitor(process)?;
        if span.included_ending().is_some_and(|ending| ending.is_abrupt()) {
            // The exit devices of later versions only request a shutdown. A command lets the main loop handle that first.
            qmp.icount()?;
            if qmp.status()? == "running" {
                return Ok(self.at_end(
                    DivergenceKind::LogEndedEarly,
                    "an exit".into(),
                    "a running guest".into(),
                ));
            }
        }
        qmp.command("stop", json!({}))?;
        let icount = qmp.icount()?;
        self.tracer.take_marks(&mut process.ring)?;
        self.tracer.actions.close();
        if icount != span.to.icount {
            let found = Side { what: "parked".into(), role: None, icount };
            return Ok(Some(self.tracer.divergence(DivergenceKind::WrongIcount, found, 0)));
        }
        let Some(digest) = span.digest else { return Ok(None) };
        let end = span.end_root()?;
        if self.build.capabilities().has(Quirk::LazyFloatFlags)
            && end.as_ref().is_some_and(|end| end.has_float_flags)
        {
            qmp.store_float_flags()?;
            self.gaps.remove(&Gap::FloatFlags);
        }
        if !qmp.save(VM_STATE_CHECK, SAVE_TIMEOUT)? {
            return Ok(self.at_end(
                DivergenceKind::State,
                "idle devices".into(),
                "an unfinished I/O request".into(),
            ));
        }
        let captured = capture_digest(VM_STATE_CHECK, &scratch.vm_state(), &scratch.overlays)?;
        self.gaps.remove(&Gap::FinalState);
        self.gaps.extend(span.adaptation(self.build).map(|_| Gap::UnsharedFields));
        let with_parts = end.filter(|end| !end.omitted.is_empty() && !captured.root.omitted.is_empty());
        if with_parts.is_some() {
            self.gaps.remove(&Gap::FloatFlags);
        }
        let has_other_parts =
            with_parts.is_some_and(|end| !omitted_differences(&end, &captured.root).is_empty());
        // The digests can differ although a direct comparison of the two states finds no difference. Either QEMU has
        // rewritten its flash, or an older release of Heddle computed the recorded digest in another way.
        let differs = match digest == captured.digest() && !has_other_parts {
            true => vec![],
            false => span
                .differs_from_end(&captured, self.build, &mut self.unshared_fields)
                .unwrap_or_else(|error| vec![format!("{error:#}")]),
        };
        let found = if has_other_parts { Hash::of(differs.concat().as_bytes()) } else { captured.digest() };
        Ok(self.compare_digests(digest, found, &differs))
    }

    /// Judges a QEMU that has exited or is exiting.
    fn compare_exited(&mut self) -> Result<Difference> {
        let process = &mut self.started.process;
        let status = process.wait(CLOSING_TIMEOUT)?.context("QEMU did not exit after the replay")?;
        self.tracer.take_marks(&mut process.ring)?;
        // QEMU may name the next event, and the tap shows it this one in place of the other thread's checkpoint.
        let stderr = process.read_stderr().replace("is CHECKPOINT_INIT", "is a checkpoint");
        let output = format!("{stderr} ({status})");
        let has_run = self.tracer.output.final_state.is_some();
        let is_at_end = has_run && self.tracer.has_reached_end(process.ring.offset()?);
        let is_from_guest = status.code().is_some() && stderr.lines().all(|line| line.contains("warning"));
        let (kind, what) = if stderr.contains("error reading the replay data") {
            (DivergenceKind::LogEndedEarly, output)
        } else if stderr.contains("in the replay log") || stderr.contains("event kind") {
            (DivergenceKind::WrongKind, output)
        } else if is_at_end && self.span.included_ending().is_some() && self.span.digest == self.digest {
            return Ok(self.compare_exit_code(exit_code(status)).or_else(|| self.compare_final_state()));
        } else if has_run && is_from_guest {
            (DivergenceKind::LogLeftOver, format!("an earlier exit with code {}", exit_code(status)))
        } else if self.is_crash_of_candidate(exit_code(status)) {
            (DivergenceKind::WrongKind, format!("{CRASH}{}", output.trim()))
        } else if !has_run && self.span.adaptation(self.build).is_some() {
            bail!(Unadaptable(format!("QEMU exited: {}", output.trim())));
        } else if !has_run && self.span.start.is_none() && !self.build.has_name(&self.span.manifest.build) {
            bail!(cannot_start(self.build, &output));
        } else {
            return Err(self.span.blame_snapshot(anyhow!("QEMU exited during the replay: {output}")));
        };
        let icount = self.tracer.next_event().map_or(self.span.to.icount, |(_, event)| event.icount);
        if kind == DivergenceKind::LogLeftOver && self.tracer.backlog() == 0 {
            return Ok(self.at_end(kind, "the end of the log".into(), what));
        }
        Ok(Some(self.tracer.divergence(kind, Side { what, role: None, icount }, 0)))
    }

    /// Returns whether a QEMU other than the recording's has crashed. Another release may also abort because it rejects a
    /// snapshot, so that counts only once its guest has passed an event.
    fn is_crash_of_candidate(&self, code: u16) -> bool {
        let manifest = &self.span.manifest;
        let signal = i32::from(code) - 128;
        let may_be_rejection = signal == libc::SIGABRT
            && self.span.adaptation(self.build).is_some()
            && self.span.start.is_some()
            && !manifest.is_tail
            && self.tracer.icount <= self.span.from.icount;
        CRASH_SIGNALS.contains(&signal)
            && !self.build.has_name(&manifest.build)
            && self.span.plugin.is_none()
            && !may_be_rejection
    }

    fn compare_exit_code(&mut self, found: u16) -> Difference {
        self.exit_code = self.gaps.contains(&Gap::ExitCode).then_some(found);
        let ending = self.span.included_ending()?;
        // A snapshot omits the code of a guest that has already shut down.
        let expected =
            ending.exit_code.filter(|_| ending.is_abrupt() || self.span.from.icount < self.span.to.icount)?;
        self.gaps.remove(&Gap::ExitCode);
        let [expected, found] = [expected, found].map(|code| format!("exit code {code}"));
        if expected == found { None } else { self.at_end(DivergenceKind::Output, expected, found) }
    }

    fn compare_final_state(&mut self) -> Difference {
        let ending = self.span.included_ending()?;
        let recorded = ending.state.as_deref()?;
        let parse = |dump: &str| match self.span.adaptation(self.build) {
            Some(_) => FinalState::parse(&without_resume_flag(dump), &self.build.arch),
            None => FinalState::parse(dump, &self.build.arch),
        };
        let mut expected = parse(recorded);
        let replayed = self.tracer.output.final_state.as_deref()?;
        let mut found = parse(replayed);
        found.add_unnamed_ram(replayed, &expected);
        let mut differs = vec![];
        // QEMU's state omits these flags, so a replay from a snapshot has them only if the tap has saved them.
        let has_flags = self.span.start.as_ref().is_none_or(|root| !root.omitted.is_empty());
        let flags = expected.take_riscv_flags().zip(found.take_riscv_flags());
        if let Some((expected, found)) = flags.filter(|_| has_flags) {
            differs = expected.differences(&found);
            self.gaps.remove(&Gap::FloatFlags);
        }
        if self.span.digest.is_none() && expected.has_ram() && found.has_ram() {
            self.gaps.extend(recorded.contains("FPU disabled").then_some(Gap::DisabledFpu));
            let lacks_vectors = !expected.has_vectors() || !found.has_vectors();
            self.gaps.extend((lacks_vectors && gaps::has_vector_option(self.span)).then_some(Gap::Vectors));
            if !expected.has_registers() || !found.has_registers() {
                self.gaps.insert(Gap::FinalRegisters);
            } else if ending.cause == Cause::Device {
                expected.remove_lazy_registers();
                self.gaps.insert(Gap::FinalPosition);
            }
            differs.extend(expected.differences(&found));
            self.gaps
                .retain(|gap| *gap != Gap::FinalState && (*gap != Gap::FloatFlags || is_riscv(self.build)));
            self.gaps.insert(Gap::FinalDevices);
        } else if differs.is_empty() {
            return None;
        }
        let digest = self.span.digest.unwrap_or_else(|| expected.digest());
        // `found` lacks RISC-V's flags, and has registers that vary between replays.
        let found = Hash::of(differs.concat().as_bytes());
        self.compare_digests(digest, found, &abridge(differs, DIFFERENCES_SHOWN))
    }

    /// Sets the verdict's digest, and returns a divergence if `differs` lists anything.
    fn compare_digests(&mut self, expected: Hash, found: Hash, differs: &[String]) -> Difference {
        if differs.is_empty() {
            self.digest = Some(expected);
            return None;
        }
        self.digest = Some(found);
        let found = format!("digest {}, differs in {}", found.short(), differs.join(", "));
        self.at_end(DivergenceKind::State, format!("digest {}", expected.short()), found)
    }

    fn at_end(&self, kind: DivergenceKind, expected: String, found: String) -> Difference {
        let position = self.span.to;
        let [expected, found] =
            [expected, found].map(|what| Side { what, role: None, icount: position.icount });
        let last_good = self.tracer.last_good;
        Some(Box::new(Divergence {
            kind,
            position,
            expected,
            found,
            last_good,
            pc: 0,
            hart: None,
            device: None,
        }))
    }

    fn into_verdict(self, divergence: Difference) -> Result<(Verdict, Produced)> {
        let Judge { span, started, tracer, digest, exit_code, mut gaps, unshared_fields, .. } = self;
        let reached = divergence
            .as_ref()
            .map_or(span.to, |found| Position { icount: found.found.icount, event: found.position.event });
        let coverage = match (span.digest, digest) {
            (Some(_), _) => COVERAGE,
            (None, Some(_)) => "ram by block, and the registers that QEMU's monitor shows",
            (None, None) => "icount",
        };
        let mut verdict = Verdict {
            outcome: divergence.map_or(Outcome::Match, Outcome::Diverged),
            from: span.from,
            to: reached,
            instructions: reached.icount.saturating_sub(span.from.icount),
            events: tracer.handled + tracer.output_records,
            role_checked: tracer.role_checked,
            role_mismatches: tracer.role_mismatches,
            checkpoints: tracer.checkpoints,
            digest,
            coverage: format!("events, output, {coverage}"),
            proof: if span.from == Position::default() && span.is_last { Proof::Whole } else { Proof::Spans },
        };
        if gaps.contains(&Gap::FinalState) {
            gaps.remove(&Gap::FloatFlags);
        }
        if !gaps.contains(&Gap::Roles) && !started.process.ring.enforces_roles()? {
            verdict.set_roles_only_checked();
        }
        gaps.extend(tracer.actions.gaps(&gaps::possible_actions(span)).map(Gap::Of));
        gaps.extend(&tracer.output.gaps);
        // A divergence may get accepted, and must not hide that a comparison was impossible.
        gaps.retain(|gap| verdict.is_match() || matches!(gap, Gap::Of(_)));
        gaps.iter().for_each(|gap| verdict.add_not_compared(gap.name()));
        if verdict.is_match() {
            if !unshared_fields.is_empty() {
                verdict.add_not_compared(&format!(
                    "saved fields that only one build has ({})",
                    list(unshared_fields)
                ));
            }
            let defaults = span.changed_defaults().iter().filter(|field| field.is_shared());
            let paths = Vec::from_iter(defaults.map(|field| field.path.replace('#', " ")));
            if !paths.is_empty() {
                verdict.add_not_compared(&format!("fields that differ from power-on ({})", list(paths)));
            }
        }
        let produced = Produced {
            writes: tracer.output.unrecorded,
            actions: tracer.actions.unrecorded,
            state: tracer.output.final_state,
            exit_code,
        };
        Ok((verdict, produced))
    }
}

/// Joins `fields` without the commas and semicolons that separate the items of `not compared:`.
fn list(fields: impl IntoIterator<Item = String>) -> String {
    abridge(Vec::from_iter(fields), DIFFERENCES_SHOWN).join(" + ").replace([',', ';'], " ")
}

fn is_riscv(build: &QemuBuild) -> bool {
    build.arch.starts_with("riscv")
}
