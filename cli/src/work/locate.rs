//! Asks the cluster for the function, source line and backtrace of a point in a recording.

use super::queries;
use crate::cluster::Cluster;
use crate::output::source::Source;
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::finding::Finding;
use heddle_proto::query::{Located, SymbolFile};
use heddle_proto::question::{Answer, Query, Question};
use std::time::Duration;
use tokio::time::Instant;

/// How long a report waits for its source lines. A backtrace needs a replay from the preceding snapshot.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of a batch's findings that get source lines.
const FINDINGS_MAX: usize = 20;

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

/// Asks the cluster. Returns an empty source if that fails or takes too long, because a report must not depend on it.
pub async fn source(cluster: &Cluster, point: Point, symbol_files: &[SymbolFile]) -> Source {
    find_until(cluster, point, symbol_files, Instant::now() + TIMEOUT).await
}

/// Returns the source of each finding, at its divergence in the shortest recording.
pub async fn sources_of_findings(cluster: &Cluster, findings: &[Finding], deadline: Instant) -> Vec<Source> {
    let deadline = deadline.min(Instant::now() + TIMEOUT);
    let mut sources = vec![Source::default(); findings.len()];
    for (finding, source) in
        findings.iter().zip(&mut sources).filter(|(finding, _)| !finding.is_known).take(FINDINGS_MAX)
    {
        let Some(first) = finding.occurrences.first() else { continue };
        let icount = first.origin().map_or(first.icount, |origin| origin.icount.saturating_sub(1));
        let point = Point { id: first.id, pc: finding.cause.pc, icount: Some(icount) };
        *source = find_until(cluster, point, &[], deadline).await;
    }
    sources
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
