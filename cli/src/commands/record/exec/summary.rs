//! The summary that `heddle exec` prints after its command has ended.

use crate::args::Format;
use crate::output::{self, counted, eprint_line, grouped, links, plain, table};
use crate::stand_in::report::{Guest, State};
use crate::work::series::RunVerification;
use anyhow::Result;
use serde::Serialize;
use std::collections::BTreeMap;

/// The outcome of one `heddle exec`.
#[derive(Serialize)]
pub struct Summary {
    /// The selector of the run's recordings.
    pub selector: String,
    /// The exit code of the command.
    pub exit_code: i32,
    /// False if `--keep fail` deleted the recordings.
    pub kept: bool,
    pub guests: Vec<Guest>,
    pub verifications: Vec<RunVerification>,
    /// How to upload the data that an outage has left on this machine.
    #[serde(skip)]
    pub upload_advice: Option<String>,
}

impl Summary {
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
    }

    /// Prints the summary to standard output, if `format` is meant for programs.
    pub fn print_result(&self, format: Format) -> Result<()> {
        match format {
            Format::Json | Format::Yaml => output::value(format, self),
            Format::Name => self
                .recorded()
                .filter(|_| self.kept)
                .try_for_each(|guest| output::line(guest.recording.clone())),
            Format::Table | Format::Wide => Ok(()),
        }
    }

    fn recorded(&self) -> impl Iterator<Item = &Guest> {
        self.guests.iter().filter(|guest| matches!(guest.state, State::Recorded | State::Pending))
    }

    fn recordings(&self) -> String {
        let count = self.recorded().count();
        if self.guests.is_empty() {
            return "heddle: the command started no guest through a stand-in; either QEMU rejected its options, or \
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
        let rows = self.recorded().map(|guest| {
            let id = guest.id.unwrap_or_default().short();
            let code = guest.exit_code.unwrap_or_default();
            vec![
                plain(&guest.recording),
                code.to_string(),
                grouped(guest.instructions),
                format!("heddle debug {id} --at end"),
            ]
        });
        let table = table::render(["NAME", "EXIT CODE", "INSTRUCTIONS", "TO DEBUG"].into_iter(), rows);
        let failed = self.recorded().filter(|guest| self.exit_code != 0 || guest.exit_code != Some(0));
        let links = failed
            .filter_map(|guest| Some(format!("\n{}: {}", plain(&guest.recording), links::end(guest.id?)?)));
        format!("{headline}, with the label {}\n{table}{}", plain(&self.selector), String::from_iter(links))
    }

    /// Prints each distinct message once, with the guests to which it applies.
    fn print_grouped(&self, messages: impl Fn(&Guest) -> Vec<String>) {
        let mut guests_by_message: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for guest in &self.guests {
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
