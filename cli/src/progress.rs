//! Progress on stderr: a bar on a terminal, plain lines elsewhere.

use indicatif::{ProgressBar, ProgressStyle};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// Plain lines come no more often than this.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// Progress of one thing.
pub struct Progress {
    what: String,
    bar: Option<ProgressBar>,
    total: u64,
    began: Instant,
    last: Instant,
}

impl Progress {
    /// Progress of `what` towards `total`; zero if that is not known.
    pub fn new(what: &str, total: u64) -> Progress {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = if total == 0 { ProgressBar::new_spinner() } else { ProgressBar::new(total) };
            let shape =
                if total == 0 { "{spinner} {prefix} {msg}" } else { "{prefix} {bar:30} {percent}% {msg}" };
            if let Ok(style) = ProgressStyle::with_template(shape) {
                bar.set_style(style);
            }
            bar.set_prefix(what.to_string());
            bar
        });
        Progress { what: what.into(), bar, total, began: Instant::now(), last: Instant::now() }
    }

    /// So many of the total's bytes are done.
    pub fn at_byte(&mut self, bytes: u64) {
        let (done, total) = (bytes as f64 / 1e6, self.total as f64 / 1e6);
        let rate = done / self.began.elapsed().as_secs_f64().max(0.001);
        self.at(bytes, &format!("{done:.1} of {total:.1} MB, {rate:.1} MB/s{}", self.left(bytes)));
    }

    /// How long the rest takes at the speed so far, as the end of a detail.
    pub fn left(&self, position: u64) -> String {
        let seconds = self.began.elapsed().as_secs_f64() * self.total.saturating_sub(position) as f64;
        if position == 0 { String::new() } else { format!(", some {:.0} s left", seconds / position as f64) }
    }

    /// It is at `position`, and `detail` says more.
    pub fn at(&mut self, position: u64, detail: &str) {
        match &self.bar {
            Some(bar) => {
                bar.set_position(position);
                bar.set_message(detail.to_string());
            }
            None if self.last.elapsed() >= LINE_EVERY => {
                self.last = Instant::now();
                match self.total {
                    0 => eprintln!("{}: {detail}", self.what),
                    total => eprintln!("{}: {}% {detail}", self.what, position * 100 / total),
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
