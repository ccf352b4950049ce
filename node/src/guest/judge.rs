//! Decides when a run must end and whether it passed. This module does no I/O, and reads no clock.

use crate::control::console::{CRASHED, Cutoff, GuestEnd};
use crate::control::input_script::TextCounter;
use heddle_proto::report::{Conclusion, Judgement};
use heddle_proto::run::{Cue, FAILURES, FailureKind, RunOptions};
use std::time::Duration;

/// After a failure message, the guest runs until it has been silent for this long, so that it can finish its report.
const QUIET_AFTER_MESSAGE: Duration = Duration::from_secs(3);
/// The longest time that a guest may keep printing after a failure message.
const REPORT_TIME_MAX: Duration = Duration::from_secs(15);
/// A silent guest counts as idle if it executes fewer instructions than this per second. An idle Linux executes
/// about a tenth of that, and a busy guest on a slow host about ten times as many.
const IDLE_INSTRUCTIONS_PER_SECOND: f64 = 5e6;
/// A rerun that has printed the text of its last cue is stopped once it has been idle for this long.
const IDLE_AFTER_CUE: Duration = Duration::from_secs(1);
/// The exit code that is recorded when Heddle stops a guest that has failed.
const FAILED: u16 = 1;

/// The reason why a run failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The kind of failure.
    pub kind: FailureKind,
    /// An explanation for the user.
    pub reason: String,
}

impl Failure {
    /// Describes a run that has neither failed nor shown that it passed. Older clients treat it as a failed run.
    pub fn inconclusive(reason: String) -> Failure {
        Failure {
            kind: FailureKind::Other,
            reason: Judgement::new(Conclusion::Inconclusive, reason).to_string(),
        }
    }

    /// Returns the same failure with another kind.
    pub fn with_kind(self, kind: FailureKind) -> Failure {
        Failure { kind, ..self }
    }

    /// Returns whether this is the result of [`Failure::inconclusive`].
    pub fn is_inconclusive(&self) -> bool {
        Judgement::from_error(&self.reason, false).is_some()
    }
}

/// The end conditions of a run.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The options of the run. Only the messages that are listed in `fail_on` count as failures.
    pub options: RunOptions,
    /// The run fails if the guest is idle for this long. Unlike `stall_seconds`, this limit never affects a guest
    /// that is only slow.
    pub idle_timeout: Option<Duration>,
    /// The number of lines that the original run printed. A rerun that prints more has passed the stop cue, even if the
    /// text of that cue differs from run to run.
    pub original_lines: usize,
    /// The least time for which a rerun continues after its stop cue, so that it cannot fail unseen where the original
    /// run was still being watched.
    pub watch_after_cue: Duration,
    /// The resets that make the run inconclusive, unless its options define success.
    pub doubted_resets: DoubtedResets,
}

/// The resets after which a run is inconclusive.
#[derive(Clone, Copy, Debug, Default)]
pub enum DoubtedResets {
    /// Those that follow a sign of a crash. After any other, the run ends without an outcome.
    #[default]
    Crashes,
    /// All, because the run must either pass or not.
    All,
    /// None, because the original of a rerun tells what a reset means.
    None,
}

impl Conditions {
    /// Returns the conditions of a run that no user watches. Unless `options` names other messages, Linux's failure
    /// messages fail such a run.
    pub fn unattended(mut options: RunOptions) -> Conditions {
        if options.fail_on.is_empty() {
            options.fail_on = FAILURES.map(Into::into).to_vec();
        }
        Conditions { options, doubted_resets: DoubtedResets::All, ..Conditions::default() }
    }
}

/// The way in which the emulator ended.
#[derive(Clone, Debug, Default)]
pub struct Ending {
    /// The exit code of the guest, or the code with which it was stopped.
    pub exit_code: u16,
    /// The final icount.
    pub icount: u64,
    /// The way in which the guest ended.
    pub guest_end: GuestEnd,
    /// Whether the guest has crashed into a reset.
    pub has_crashed: bool,
    /// The reason why the emulator itself ended the guest, if it did.
    pub cutoff: Option<Cutoff>,
}

/// A point in a run.
#[derive(Clone, Copy, Default)]
struct RunPoint {
    /// The time since the guest started.
    time: Duration,
    icount: u64,
}

/// The state of one run, as far as its end conditions are concerned.
pub struct Judge {
    conditions: Conditions,
    until: TextCounter,
    stop_cue: TextCounter,
    messages: Vec<TextCounter>,
    /// The time since the guest started.
    now: Duration,
    icount: u64,
    /// The point of the last output.
    last_output: RunPoint,
    /// The part of the current silence in which the guest was known to be executing instructions.
    busy_time: Duration,
    /// The code with which a user or the cluster asked to stop the guest.
    interrupt_code: Option<u16>,
    has_printed_until: bool,
    printed_lines: usize,
    /// The point at which the text of the stop cue was complete.
    stop_cue_at: Option<RunPoint>,
    /// The first failure and its time.
    failure: Option<(Failure, Duration)>,
}

impl Judge {
    /// Creates the judge for a run that is about to start.
    pub fn new(conditions: Conditions) -> Judge {
        let RunOptions { until, fail_on, stop_at, .. } = &conditions.options;
        Judge {
            until: TextCounter::exact(until.as_deref().unwrap_or_default()),
            stop_cue: TextCounter::lenient(stop_at.as_ref().map_or("", |cue| &cue.text)),
            messages: fail_on.iter().map(|text| TextCounter::exact(text)).collect(),
            now: Duration::ZERO,
            icount: 0,
            last_output: RunPoint::default(),
            busy_time: Duration::ZERO,
            interrupt_code: None,
            has_printed_until: false,
            printed_lines: 0,
            stop_cue_at: stop_at.as_ref().is_some_and(|cue| cue.count == 0).then(RunPoint::default),
            failure: None,
            conditions,
        }
    }

    /// Processes console output that the guest printed at about `icount`.
    pub fn printed(&mut self, bytes: &[u8], icount: u64) {
        self.last_output = RunPoint { time: self.now, icount };
        self.busy_time = Duration::ZERO;
        for byte in bytes {
            if self.has_printed_until {
                // The amount of output after that text depends on the host's speed, so it must not matter.
                return;
            }
            if self.failure.is_none()
                && let Some(index) = self.messages.iter_mut().position(|message| message.push(*byte) > 0)
            {
                let reason = format!("the guest printed {:?}", self.conditions.options.fail_on[index]);
                self.fail(FailureKind::Message, reason);
            }
            self.printed_lines += usize::from(*byte == b'\n');
            self.has_printed_until = self.until.push(*byte) > 0;
            let count = self.stop_cue.push(*byte);
            if self.conditions.options.stop_at.as_ref().is_some_and(|cue| count >= cue.count) {
                self.stop_cue_at.get_or_insert(RunPoint { time: self.now, icount });
            }
        }
    }

    /// Returns the code with which to stop the guest at once, if it has printed the text of `--until`.
    pub fn stop_for_text(&self) -> Option<u16> {
        self.has_printed_until.then_some(if self.failure.is_some() { FAILED } else { 0 })
    }

    /// Notes that a user or the cluster has asked to stop the guest with this code.
    pub fn interrupt(&mut self, code: u16) {
        self.interrupt_code = Some(code);
    }

    /// Excludes time from the idle timeout, because the guest had instructions to execute. An emulator that gets no CPU
    /// time would otherwise look idle.
    pub fn add_busy_time(&mut self, time: Duration) {
        self.busy_time += time;
    }

    /// Advances the time, and returns the code with which to stop the guest if it must stop now. `is_typing` is true
    /// while scripted input remains to be sent.
    pub fn tick(&mut self, elapsed: Duration, icount: u64, is_typing: bool) -> Option<u16> {
        self.now += elapsed;
        self.icount = icount;
        if let Some(code) = self.stop_for_text() {
            return Some(code);
        }
        if self.failure.is_none() && !is_typing && self.has_reached_stop_cue() {
            return Some(0);
        }
        if let Some(reason) = self.exceeded_limit() {
            self.fail(FailureKind::Limit, reason);
            return Some(FAILED);
        }
        let (_, failed_at) = self.failure.as_ref()?;
        (self.silence() > QUIET_AFTER_MESSAGE || self.now - *failed_at > REPORT_TIME_MAX).then_some(FAILED)
    }

    /// Returns the time for which the guest has been silent and has executed few instructions.
    pub fn idle_time(&self) -> Duration {
        let instructions = self.icount.saturating_sub(self.last_output.icount) as f64;
        let is_idle = instructions < self.silence().as_secs_f64() * IDLE_INSTRUCTIONS_PER_SECOND;
        if is_idle { self.silence() } else { Duration::ZERO }
    }

    /// Returns the reason why the run failed, or `None` if it passed.
    pub fn conclude(&self, ending: &Ending) -> Option<Failure> {
        if let Some((failure, _)) = &self.failure {
            return Some(failure.clone());
        }
        if self.has_printed_until {
            // Whatever the guest did next depends on how quickly it was stopped.
            return None;
        }
        // A guest that exited by itself just before the request keeps its own outcome.
        if self.interrupt_code == Some(ending.exit_code) && ending.cutoff.is_none() {
            return Some(Failure {
                kind: FailureKind::Interrupted,
                reason: "the run was interrupted".into(),
            });
        }
        if let Some(reason) = ending.guest_end.failure() {
            return Some(Failure { kind: FailureKind::Other, reason: reason.into() });
        }
        let options = &self.conditions.options;
        let has_arrived = self.stop_cue_at.is_some();
        let has_printed_more = self.printed_lines > self.conditions.original_lines;
        let is_over_limit = options.max_instructions.is_some_and(|limit| ending.icount > limit);
        let (kind, reason) = match &ending.cutoff {
            // A guest may halt or spin after its last output, before the request to stop reaches it.
            Some(Cutoff::Deadlock | Cutoff::InstructionLimit) if has_arrived => return None,
            Some(Cutoff::TrapLoop(description)) => (FailureKind::Stuck, description.clone()),
            Some(Cutoff::Deadlock) => {
                (FailureKind::Stuck, "the guest waits for an interrupt that can never come".into())
            }
            Some(Cutoff::InstructionLimit) => (FailureKind::Limit, self.instruction_limit_reason()),
            None if has_arrived && ending.exit_code == 0 => return None,
            None if !options.is_success(ending.exit_code) && ending.guest_end == GuestEnd::Reset => {
                (FailureKind::ExitCode, "the guest reset the machine".into())
            }
            None if !options.is_success(ending.exit_code) => {
                (FailureKind::ExitCode, format!("the guest's exit code is {}", ending.exit_code))
            }
            None if is_over_limit && !has_arrived => (FailureKind::Limit, self.instruction_limit_reason()),
            None if options.stop_at.is_some() && !has_arrived && !has_printed_more => {
                (FailureKind::MissingText, "the guest ended".into())
            }
            None if (ending.has_crashed || ending.guest_end == GuestEnd::Reset)
                && !options.defines_success() =>
            {
                return self.doubt_reset(ending);
            }
            None => {
                let text = options.until.as_ref().filter(|text| !text.is_empty())?;
                let reason = format!("the guest ended without printing {text:?}");
                return Some(Failure { kind: FailureKind::MissingText, reason });
            }
        };
        Some(Failure { kind, reason: self.with_missing_text(kind, reason) })
    }

    /// Returns whether the guest ended in a way that shows neither success nor failure.
    pub fn lacks_result(&self, end: GuestEnd) -> bool {
        !self.has_printed_until
            && (end == GuestEnd::Stopped
                || (end == GuestEnd::Reset && !self.conditions.options.defines_success()))
    }

    fn doubt_reset(&self, ending: &Ending) -> Option<Failure> {
        let reason = match self.conditions.doubted_resets {
            DoubtedResets::None => return None,
            _ if ending.has_crashed => CRASHED,
            DoubtedResets::All => "the guest reset the machine, as it might after a crash",
            DoubtedResets::Crashes => return None,
        };
        let advice =
            "use --until to name the text that means success, or --success-code 0 if such a reset does";
        Some(Failure::inconclusive(format!("{reason}; {advice}")).with_kind(FailureKind::Reset))
    }

    fn fail(&mut self, kind: FailureKind, reason: String) {
        let failure = Failure { kind, reason: self.with_missing_text(kind, reason) };
        self.failure.get_or_insert((failure, self.now));
    }

    /// Adds the text that the guest should have printed to the reason for its failure.
    fn with_missing_text(&self, kind: FailureKind, reason: String) -> String {
        let options = &self.conditions.options;
        match (&options.until, &options.stop_at) {
            _ if !matches!(kind, FailureKind::Limit | FailureKind::Stuck | FailureKind::MissingText) => {
                reason
            }
            (Some(text), _) => format!("{reason}, and did not print {text:?}"),
            (None, Some(Cue { text, .. })) if self.stop_cue_at.is_none() => format!(
                "{reason}, and did not print the line at which the original run was stopped (like {:?}); \
                 use --until to choose another end",
                text.trim()
            ),
            _ => reason,
        }
    }

    fn silence(&self) -> Duration {
        self.now - self.last_output.time
    }

    fn has_reached_stop_cue(&self) -> bool {
        let (Some(cue), Some(at)) = (&self.conditions.options.stop_at, self.stop_cue_at) else {
            return false;
        };
        self.now >= at.time + self.conditions.watch_after_cue
            && (self.icount >= at.icount.saturating_add(cue.offset) || self.idle_time() >= IDLE_AFTER_CUE)
    }

    fn exceeded_limit(&self) -> Option<String> {
        let options = &self.conditions.options;
        let exceeded =
            |limit: Option<u32>, time: Duration| limit.filter(|limit| time.as_secs() >= u64::from(*limit));
        if let Some(seconds) = exceeded(options.stall_seconds, self.silence()) {
            return Some(format!("the guest printed nothing for {seconds} s"));
        }
        if let Some(seconds) = exceeded(options.timeout_seconds, self.now) {
            return Some(format!("the guest ran for more than {seconds} s"));
        }
        if options.max_instructions.is_some_and(|limit| self.icount > limit) {
            return Some(self.instruction_limit_reason());
        }
        let timeout =
            self.conditions.idle_timeout.filter(|timeout| self.idle_time() >= *timeout + self.busy_time)?;
        Some(format!("the guest was idle for {} s", timeout.as_secs()))
    }

    fn instruction_limit_reason(&self) -> String {
        let limit = self.conditions.options.max_instructions.unwrap_or(self.icount);
        format!("the guest was still running after {} instructions", heddle_proto::units::grouped(limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn judge(options: RunOptions) -> Judge {
        Judge::new(Conditions {
            options,
            idle_timeout: Some(30 * SECOND),
            original_lines: 2,
            ..Conditions::default()
        })
    }

    fn until(text: &str) -> RunOptions {
        RunOptions { until: Some(text.into()), fail_on: vec!["BUG".into()], ..RunOptions::default() }
    }

    fn kind(judge: &Judge, exit_code: u16, cutoff: Option<Cutoff>) -> Option<FailureKind> {
        judge
            .conclude(&Ending { exit_code, icount: 100, cutoff, ..Ending::default() })
            .map(|failure| failure.kind)
    }

    #[test]
    fn expected_text_must_appear_and_may_span_writes() {
        let mut judge = judge(until("PASSED"));
        judge.printed(b"PAS", 1);
        assert_eq!(kind(&judge, 0, None), Some(FailureKind::MissingText));
        assert_eq!(kind(&judge, 0, Some(Cutoff::Deadlock)), Some(FailureKind::Stuck));
        judge.printed(b"SED BUG", 2);
        assert_eq!(judge.stop_for_text(), Some(0));
        assert_eq!(kind(&judge, 0, None), None);
        assert_eq!(kind(&judge, 1, Some(Cutoff::Deadlock)), None);
        assert_eq!(kind(&judge, 7, None), None);
    }

    #[test]
    fn expected_text_does_not_hide_an_earlier_failure_message() {
        let mut judge = judge(until("PASSED"));
        judge.printed(b"BUG PASSED", 1);
        assert_eq!(kind(&judge, 0, None), Some(FailureKind::Message));
    }

    #[test]
    fn reset_passes_only_if_the_user_says_so() {
        let accepts = RunOptions { success_codes: vec![0], ..RunOptions::default() };
        for (conditions, guest_end, has_crashed, expected) in [
            (Conditions::default(), GuestEnd::Reset, false, "no outcome"),
            (Conditions::default(), GuestEnd::Reset, true, "inconclusive"),
            (Conditions::default(), GuestEnd::PowerOff, true, "inconclusive"),
            (Conditions::unattended(RunOptions::default()), GuestEnd::Reset, false, "inconclusive"),
            (Conditions::unattended(accepts), GuestEnd::Reset, true, "passed"),
        ] {
            let judge = Judge::new(conditions);
            let result = match judge.conclude(&Ending { guest_end, has_crashed, ..Ending::default() }) {
                Some(failure) if failure.is_inconclusive() => "inconclusive",
                Some(_) => "failed",
                None if judge.lacks_result(guest_end) => "no outcome",
                None => "passed",
            };
            assert_eq!(result, expected, "{guest_end:?}");
        }
    }

    #[test]
    fn failed_guest_may_finish_its_report() {
        let mut judge = judge(until("PASSED"));
        judge.printed(b"BUG", 1);
        for _ in 0..5 {
            assert_eq!(judge.tick(2 * SECOND, 1, false), None);
            judge.printed(b"trace", 1);
        }
        assert_eq!(judge.tick(4 * SECOND, 1, false), Some(FAILED));
    }

    #[test]
    fn idle_timeout_spares_a_slow_silent_guest() {
        assert_eq!(judge(RunOptions::default()).tick(60 * SECOND, 600_000_000, false), None);
        assert_eq!(judge(RunOptions::default()).tick(60 * SECOND, 6_000_000, false), Some(FAILED));
    }

    #[test]
    fn idle_timeout_spares_a_starved_emulator() {
        let mut judge = judge(RunOptions::default());
        judge.add_busy_time(60 * SECOND);
        assert_eq!(judge.tick(60 * SECOND, 1000, false), None);
    }

    #[test]
    fn interrupt_does_not_hide_a_failure() {
        let mut judge = judge(RunOptions::default());
        judge.interrupt(130);
        assert_eq!(kind(&judge, 130, None), Some(FailureKind::Interrupted));
        assert_eq!(kind(&judge, 7, None), Some(FailureKind::ExitCode));
    }

    #[test]
    fn instruction_limit_applies_even_if_the_guest_exits_before_it_is_stopped() {
        let limited = |limit| judge(RunOptions { max_instructions: Some(limit), ..RunOptions::default() });
        assert_eq!(kind(&limited(99), 0, None), Some(FailureKind::Limit));
        assert_eq!(kind(&limited(100), 0, None), None);
    }

    #[test]
    fn guest_that_exits_beyond_the_original_stop_needs_no_cue() {
        let stop_at = Some(Cue { text: "sum beef".into(), count: 1, offset: 0 });
        let mut judge = judge(RunOptions { stop_at, ..RunOptions::default() });
        judge.printed(b"start\nsum cafe\n", 0);
        assert_eq!(kind(&judge, 0, None), Some(FailureKind::MissingText));
        judge.printed(b"end\n", 0);
        assert_eq!(kind(&judge, 0, None), None);
    }

    #[test]
    fn stop_cue_waits_for_its_count_its_offset_and_all_input() {
        let stop_at = Some(Cue { text: "\n=>".into(), count: 2, offset: 50_000_000 });
        let mut judge = judge(RunOptions { stop_at, ..RunOptions::default() });
        judge.printed(b"\n=> ", 0);
        assert_eq!(judge.tick(SECOND, 100_000_000, false), None);
        assert_eq!(kind(&judge, 1, Some(Cutoff::InstructionLimit)), Some(FailureKind::Limit));
        assert_eq!(kind(&judge, 0, None), Some(FailureKind::MissingText));
        judge.printed(b"\n=> ", 100_000_000);
        assert_eq!(judge.tick(SECOND, 140_000_000, false), None);
        assert_eq!(judge.tick(SECOND, 150_000_000, true), None);
        assert_eq!(judge.tick(SECOND, 150_000_000, false), Some(0));
    }
}
