//! Finds the function, source line and backtrace of a point in a recording, and formats them for reports.

use crate::cluster::Cluster;
use crate::work::queries;
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::finding::Finding;
use heddle_proto::query::{Answer, Frame, Located, Query, Question, SymbolFile};
use serde::Serialize;
use std::time::Duration;
use tokio::time::Instant;

/// How long a report waits for its source lines. A backtrace needs a replay from the preceding snapshot.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of frames that the text of a report shows.
const FRAMES_SHOWN: usize = 12;
/// The maximum number of a batch's findings that get source lines.
const FINDINGS_MAX: usize = 20;

/// The source code of a point in a recording. It is empty if the guest has no symbols.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Source {
    #[serde(skip_serializing_if = "Option::is_none")]
    function: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<u32>,
    /// The stack of the recorded execution, innermost frame first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    backtrace: Vec<Frame>,
    /// Whether the cluster has not answered.
    #[serde(skip)]
    pub has_failed: bool,
}

/// A point to look up: the address to name, and the icount at which to unwind the stack.
#[derive(Clone, Copy)]
pub struct Point {
    /// The recording.
    pub id: RecordingId,
    /// The address. By default, it is that of the innermost frame.
    pub pc: Option<u64>,
    /// The icount.
    pub icount: Option<u64>,
}

impl Source {
    /// Describes the frame `at`, or else the innermost frame of `backtrace`.
    pub fn new(at: Option<Frame>, backtrace: Vec<Frame>) -> Source {
        let Frame { function, file, line, .. } = at.or(backtrace.first().cloned()).unwrap_or_default();
        Source { function, file, line, backtrace, has_failed: false }
    }

    /// Asks the cluster. Returns an empty source if that fails or takes too long, because a report must not depend on it.
    pub async fn find(cluster: &Cluster, point: Point, symbol_files: &[SymbolFile]) -> Source {
        Source::find_until(cluster, point, symbol_files, Instant::now() + TIMEOUT).await
    }

    async fn find_until(
        cluster: &Cluster,
        point: Point,
        symbol_files: &[SymbolFile],
        deadline: Instant,
    ) -> Source {
        let mut source = Source::default();
        // The name comes first, because it is usually known without a replay.
        let steps = [point.pc.map(|_| None), point.icount.map(Some)];
        for icount in steps.into_iter().flatten() {
            match tokio::time::timeout_at(deadline, locate(cluster, Point { icount, ..point }, symbol_files))
                .await
            {
                Ok(Ok(Located { at, backtrace })) if at.is_some() || point.pc.is_none() => {
                    source = Source::new(at, backtrace)
                }
                Ok(Ok(Located { backtrace, .. })) => source.backtrace = backtrace,
                failed => {
                    tracing::debug!("cannot find the source line: {failed:?}");
                    source.has_failed = source.function.is_none();
                    break;
                }
            }
        }
        source
    }

    /// Returns the source of each finding, at its divergence in the shortest recording.
    pub async fn of_findings(cluster: &Cluster, findings: &[Finding], deadline: Instant) -> Vec<Source> {
        let deadline = deadline.min(Instant::now() + TIMEOUT);
        let mut sources = vec![Source::default(); findings.len()];
        for (finding, source) in
            findings.iter().zip(&mut sources).filter(|(finding, _)| !finding.is_known).take(FINDINGS_MAX)
        {
            let Some(first) = finding.occurrences.first() else { continue };
            let icount = first.origin().map_or(first.icount, |origin| origin.icount.saturating_sub(1));
            let point = Point { id: first.id, pc: finding.cause.pc, icount: Some(icount) };
            *source = Source::find_until(cluster, point, &[], deadline).await;
        }
        sources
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

async fn locate(
    cluster: &Cluster,
    Point { id, pc, icount }: Point,
    symbol_files: &[SymbolFile],
) -> Result<Located> {
    let query = Query { question: Question::Locate { pc, icount }, symbol_files: symbol_files.to_vec() };
    let mut answers = queries::start(cluster, query, vec![queries::whole(id)], None)?;
    while let Some((_, answer)) = answers.next().await? {
        match answer {
            Answer::Located(located) => return Ok(located),
            Answer::Failed { code, message } => return Err(queries::failure(id, code, &message)),
            _ => {}
        }
    }
    Ok(Located::default())
}
