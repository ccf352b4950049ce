//! Shows progress on standard error: as a bar on a terminal, and as occasional lines otherwise.

use indicatif::{ProgressBar, ProgressStyle};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The minimum time between two progress lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// The remaining time is estimated only if the remaining work is at most this multiple of the finished work. Fixed
/// costs dominate a smaller sample, and would be multiplied into hours.
const EXTRAPOLATION_MAX: u64 = 50;

/// Formats an estimate such as ", about 5 s left", given that `done` units of work took `elapsed`. Returns an empty
/// string if too little is done for an estimate.
pub fn time_left(elapsed: Duration, done: u64, remaining: u64) -> String {
    if done == 0 || remaining / done > EXTRAPOLATION_MAX {
        return String::new();
    }
    format!(", about {:.0} s left", elapsed.as_secs_f64() * remaining as f64 / done as f64)
}

/// The progress display of one operation.
pub struct Progress {
    label: String,
    bar: Option<ProgressBar>,
    total: u64,
    started: Instant,
    last_line: Instant,
}

impl Progress {
    /// Starts a display with a label such as "replaying". `total` is the final position, or 0 if that is
    /// unknown.
    pub fn new(label: &str, total: u64) -> Progress {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = if total == 0 { ProgressBar::new_spinner() } else { ProgressBar::new(total) };
            let template =
                if total == 0 { "{spinner} {prefix} {msg}" } else { "{prefix} {bar:30} {percent}% {msg}" };
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style);
            }
            bar.set_prefix(label.to_string());
            bar
        });
        Progress { label: label.into(), bar, total, started: Instant::now(), last_line: Instant::now() }
    }

    /// Reports that `bytes` bytes of the total are done, and shows the transfer rate.
    pub fn update_bytes(&mut self, bytes: u64) {
        let done = bytes as f64 / 1e6;
        let total = self.total as f64 / 1e6;
        let rate = done / self.started.elapsed().as_secs_f64().max(0.001);
        self.update(bytes, &format!("{done:.1} of {total:.1} MB, {rate:.1} MB/s{}", self.time_left(bytes)));
    }

    /// Returns an estimate of the remaining time, such as ", about 5 s left", to append to a progress
    /// message.
    pub fn time_left(&self, position: u64) -> String {
        time_left(self.started.elapsed(), position, self.total.saturating_sub(position))
    }

    /// Moves the display to `position` and shows the message `detail`.
    pub fn update(&mut self, position: u64, detail: &str) {
        match &self.bar {
            Some(bar) => {
                bar.set_position(position);
                bar.set_message(detail.to_string());
            }
            None if self.last_line.elapsed() >= LINE_INTERVAL => {
                self.last_line = Instant::now();
                match self.total {
                    0 => eprintln!("{}: {detail}", self.label),
                    total => eprintln!("{}: {}% {detail}", self.label, position * 100 / total),
                }
            }
            None => {}
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
