//! The summary that `heddle exec` prints after its command has ended.

use super::tally::{Candidate, GuestView, TestView};
use crate::args::{Exec, Format};
use crate::output::{self, counted, eprint_line, grouped, links, plain, quoted, table};
use crate::stand_in::report::{Guest, State};
use crate::work::series::{self, RunVerification};
use anyhow::Result;
use heddle_proto::run::RunOutcome;
use serde::Serialize;
use std::collections::BTreeMap;

/// The number of warnings that the end of a series prints again.
const WARNINGS_REPEATED: usize = 10;

/// The outcome of one `heddle exec`.
#[derive(Serialize)]
pub struct Summary<'a> {
    /// The selector of the run's recordings.
    pub selector: String,
    /// The exit code of the command. With `--repeat`, that of the first run in which it failed.
    pub exit_code: i32,
    /// False if `--keep fail` deleted all recordings.
    pub kept: bool,
    /// The number of runs, without one that was interrupted.
    pub runs: u32,
    /// The number of those in which the command or a test failed.
    pub failed: u32,
    /// The chaos seed of the first run.
    pub chaos_seed: Option<u64>,
    /// The [tests](#test), those with the most failures first.
    pub tests: Vec<TestView>,
    /// The guests. Each has `recording`, `id`, `state`, `exit_code`, `instructions`, `notes`, `problems`, `test`, `outcome`,
    /// `kept`, `in_trash` and `run`.
    pub guests: &'a [GuestView],
    /// The doubts about the results, such as a problem with the file of `--results`.
    pub warnings: &'a [String],
    /// The verdicts of `--verify`.
    pub verifications: Vec<RunVerification>,
    /// How to upload the data that an outage has left on this machine.
    #[serde(skip)]
    pub upload_advice: Option<String>,
    /// Whether a signal has ended the last run.
    #[serde(skip)]
    pub was_interrupted: bool,
    /// Whether the runs are known to have differed.
    #[serde(skip)]
    pub has_variety: bool,
    /// The command line.
    #[serde(skip)]
    pub arguments: &'a Exec,
}

impl Summary<'_> {
    /// Prints the recordings and the notes to standard error. `log` holds the warnings of the recorders. If `format` is
    /// meant for programs, prints only the problems.
    pub fn print_text(&self, log: &str, format: Format) {
        if !output::is_machine_readable(format) {
            eprint_line(self.recordings());
            self.print_grouped(|guest| guest.notes.clone());
        }
        self.print_grouped(|guest| {
            let prefix = match guest.state {
                State::Running | State::Ending => {
                    let note = "still running; the recording is sealed when the guest ends".to_string();
                    return [vec![note], guest.problems.clone()].concat();
                }
                State::Unrecorded => "not recorded, and left to plain QEMU",
                State::Refused => "not run, because of --strict",
                State::Failed => "the recording failed",
                State::Recorded | State::Pending | State::Invalid => "warning",
            };
            guest
                .problems
                .iter()
                .map(|problem| format!("{prefix}: {}", problem.replace('\n', "; ")))
                .collect()
        });
        // A line of the log starts with its time, which would make every line different.
        let mut warnings: Vec<&str> =
            log.lines().map(|line| line.split_once(" WARN ").map_or(line, |(_, text)| text)).collect();
        let mut seen = std::collections::HashSet::new();
        warnings.retain(|warning| seen.insert(*warning));
        for warning in warnings {
            eprint_line(format_args!("heddle: {}", plain(warning.trim_start_matches("heddle: "))));
        }
        if let Some(advice) = &self.upload_advice {
            eprint_line(format_args!("heddle: {}", plain(advice)));
        }
        if !output::is_machine_readable(format) {
            self.rates().into_iter().for_each(eprint_line);
        }
    }

    /// Prints the summary to standard output, if `format` is meant for programs.
    pub fn print_result(&self, format: Format) -> Result<()> {
        match format {
            Format::Json | Format::Yaml => output::value(format, self),
            Format::Name => self.kept().try_for_each(|view| output::line(view.guest.recording.clone())),
            Format::Table | Format::Wide => Ok(()),
        }
    }

    fn kept(&self) -> impl Iterator<Item = &GuestView> {
        self.guests.iter().filter(|view| view.guest.has_ended() && view.kept)
    }

    fn recordings(&self) -> String {
        let count = self.guests.iter().filter(|view| view.guest.has_ended()).count();
        if self.guests.is_empty() {
            return "heddle: the command started no guest through a stand-in; if it tried to, either QEMU rejected its options, or \
                    the command starts QEMU by a path that you must name with --qemu"
                .into();
        }
        let headline = format!("heddle: recorded {count} of {}", counted(self.guests.len(), "guest"));
        if count == 0 {
            return headline;
        }
        if !self.kept && self.upload_advice.is_some() {
            return headline
                + "; the upload will delete the recordings, because the command passed (--keep fail)";
        }
        if !self.kept {
            return headline + ", and deleted the recordings because the command passed (--keep fail)";
        }
        let kept = self.kept().count();
        let deleted = if kept < count { format!(", and kept {kept} (--keep fail)") } else { String::new() };
        let headline = format!("{headline}{deleted}, with the label {}", plain(&self.selector));
        let headline = match self.guests.iter().filter(|view| view.in_trash).count() {
            0 => headline,
            count => {
                format!("{headline}; moved {count} to the trash (see `heddle get recordings --deleted`)")
            }
        };
        if self.arguments.repeat.is_some() {
            return headline;
        }
        let has_tests = self.arguments.results.is_some() || self.kept().any(|view| view.test.is_some());
        let rows = self.kept().map(|GuestView { guest, test, outcome, .. }| {
            let id = guest.id.unwrap_or_default().short();
            let code = guest.exit_code.unwrap_or_default();
            let mut row = vec![
                plain(&guest.recording),
                code.to_string(),
                grouped(guest.instructions),
                format!("heddle debug {id} --at end"),
            ];
            if has_tests {
                row.extend([outcome.unwrap_or("unknown").into(), plain(test.as_deref().unwrap_or_default())]);
            }
            row
        });
        let headers = ["NAME", "EXIT CODE", "INSTRUCTIONS", "TO DEBUG"].into_iter();
        let table = table::render(headers.chain(["OUTCOME", "TEST"].into_iter().filter(|_| has_tests)), rows);
        let failed = self.kept().filter(|view| match self.arguments.results {
            Some(_) => view.outcome != Some(RunOutcome::Passed.as_str()),
            None => self.exit_code != 0 || view.guest.exit_code != Some(0),
        });
        let links = failed.filter_map(|GuestView { guest, .. }| {
            Some(format!("\n{}: {}", plain(&guest.recording), links::end(guest.id?)?))
        });
        format!("{headline}\n{table}{}", String::from_iter(links))
    }

    /// Returns the lines about the runs and the tests that have failed.
    fn rates(&self) -> Vec<String> {
        let (failed, passed): (Vec<_>, Vec<_>) = self.tests.iter().partition(|test| test.failed > 0);
        let has_results = self.arguments.results.is_some();
        if self.arguments.repeat.is_none() {
            let seed = self.chaos_seed.map(|seed| format!("heddle: the guests ran with --chaos={seed}"));
            let describe = |test: &TestView| {
                Some(format!("{} failed: {}", plain(test.test.as_ref()?), plain(test.message.as_ref()?)))
            };
            return seed
                .into_iter()
                .chain(failed.into_iter().filter(|_| has_results).filter_map(describe))
                .collect();
        }
        let schedule = self
            .chaos_seed
            .map_or("no chaos scheduling".into(), |seed| format!("chaos seeds from {seed} on"));
        let mut lines =
            vec![format!("heddle: {} of {} failed ({schedule})", self.failed, counted(self.runs, "run"))];
        if self.was_interrupted {
            let selector = quoted(&format!("{},outcome!=passed", self.selector));
            lines.push(format!(
                "heddle: the interrupted run is not counted; see `heddle get recordings -l {}`",
                plain(&selector)
            ));
        }
        // The output of the later runs has buried these.
        let repeated = self.warnings.iter().filter(|_| self.runs > 1).take(WARNINGS_REPEATED);
        lines.extend(repeated.map(|warning| format!("heddle: warning: {}", plain(warning))));
        if self.runs > 1 && self.failed == 0 && !self.has_variety {
            lines.push(
                "heddle: no guest is known to have varied, so the repeats may have tested nothing new".into(),
            );
        }
        for test in &failed {
            let name = test.test.as_deref().map_or("the command".into(), plain);
            let percent = f64::from(test.failed) / f64::from(test.runs) * 100.0;
            lines.push(format!(
                "{name} failed in {} of {} ({percent:.1} %)",
                test.failed,
                counted(test.runs, "run")
            ));
            let message = match &test.test {
                Some(_) => plain(test.message.as_deref().unwrap_or_default()),
                None if has_results => "the file of --results is unusable, or names no failed test".into(),
                None => "to learn which test failed, pass its JUnit file with --results".into(),
            };
            let run = test.run.unwrap_or_default();
            lines.push(format!("   run {run}{}: {message}", series::seed_suffix(test.chaos_seed)));
            for Candidate { id, guest_of, next, .. } in &test.recordings {
                let owner = guest_of
                    .as_deref()
                    .map(|owner| format!("it may have used the guest of {}; ", plain(owner)));
                let next = next.as_deref().map(series::find_cause).unwrap_or_default();
                let link = links::after("\n   ", links::end(*id).as_deref());
                lines.push(format!("   {}{next}{link}", owner.unwrap_or_default()));
                lines.push(format!("   {}", series::explain_hang(&id.short())));
            }
        }
        // Any of them may have caused a failure that no test explains.
        if !passed.is_empty() && failed.iter().all(|test| test.test.is_some()) {
            let noun = if failed.is_empty() { "test" } else { "other test" };
            let is_complete = passed.iter().all(|test| test.runs == self.runs);
            let runs = if is_complete && !self.was_interrupted {
                "every run"
            } else {
                "every run for which their result is known"
            };
            lines.push(format!("{} passed in {runs}", counted(passed.len(), noun)));
        }
        lines
    }

    /// Prints each distinct message once, with the guests to which it applies.
    fn print_grouped(&self, messages: impl Fn(&Guest) -> Vec<String>) {
        let mut guests_by_message: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for GuestView { guest, .. } in self.guests {
            for message in messages(guest) {
                guests_by_message.entry(message).or_default().push(&guest.recording);
            }
        }
        for (message, names) in guests_by_message {
            let subject = match &names[..] {
                [first, _, _, _, ..] => format!("{first} and {} other guests", names.len() - 1),
                _ => names.join(", "),
            };
            eprint_line(format_args!("heddle: {}: {}", plain(&subject), plain(&message)));
        }
    }
}
