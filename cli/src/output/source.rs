//! Formats the function, source line and backtrace of a point in a recording.

use heddle_proto::query::Frame;
use serde::Serialize;

/// The maximum number of frames that the text of a report shows.
const FRAMES_SHOWN: usize = 12;

/// The source code of a point in a recording. It is empty if the guest has no symbols.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Source {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) function: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<u32>,
    /// The stack of the recorded execution, innermost frame first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) backtrace: Vec<Frame>,
    /// Whether the cluster has not answered.
    #[serde(skip)]
    pub has_failed: bool,
}

impl Source {
    /// Describes the frame `at`, or else the innermost frame of `backtrace`.
    pub fn new(at: Option<Frame>, backtrace: Vec<Frame>) -> Source {
        let Frame { function, file, line, .. } = at.or(backtrace.first().cloned()).unwrap_or_default();
        Source { function, file, line, backtrace, has_failed: false }
    }

    /// Formats the function and the source line, as in `main at a.c:3`.
    pub fn place(&self) -> Option<String> {
        Frame {
            function: self.function.clone(),
            file: self.file.clone(),
            line: self.line,
            ..Frame::default()
        }
        .source()
    }

    /// Formats the backtrace for a report. Each line starts with a newline.
    pub fn backtrace_text(&self) -> String {
        let mut lines = backtrace_lines(&self.backtrace);
        if lines.len() > FRAMES_SHOWN + 1 {
            let hidden = lines.split_off(FRAMES_SHOWN).len();
            lines.push(format!("and {hidden} more frames"));
        }
        let title = |index: usize| if index == 0 { "backtrace" } else { "" };
        lines.iter().enumerate().map(|(index, line)| format!("\n   {:<9} {line}", title(index))).collect()
    }

    /// Formats the source line and the backtrace for a report. Each line starts with a newline.
    pub fn text(&self) -> String {
        self.place().map_or_else(String::new, |place| format!("\n   source    {place}"))
            + &self.backtrace_text()
    }
}

/// Formats each frame of a backtrace as one line.
pub fn backtrace_lines(backtrace: &[Frame]) -> Vec<String> {
    let line = |(number, frame): (usize, &Frame)| {
        let inlined = if frame.inlined { " (inlined)" } else { "" };
        let guessed = if frame.guessed { " (guessed)" } else { "" };
        format!("#{number:<2} {frame}{inlined}{guessed}")
    };
    backtrace.iter().enumerate().map(line).collect()
}
