//! Resolves a location that a user gives, such as a guest time or console text, to an icount.

use crate::bounds::or_from_power_on;
use crate::bounds::{growing_spans, shortest_spans};
use crate::cached::cached;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::search::{self, Answers};
use crate::span_question::SpanQuestion;
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_proto::query::split_line;
use heddle_proto::question::{Answer, Question, Search, Subject};
use heddle_proto::v1;
use std::time::Duration;

/// A point in a recording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// The point after this number of instructions.
    Icount(u64),
    /// The point that lies this many instructions before the end of the recording.
    End(u64),
    /// The point at which the guest's clock reaches this time since power-on.
    Clock(Duration),
    /// The point at which the console first finishes printing this text, which must not be empty.
    Text(String),
    /// The point at which this function is first called, or this source line first runs.
    Function(String),
}

/// Returns the icount of a location. An explicit icount may be past the end of the recording.
///
/// If the start of the recording was discarded, icount 0 and any time in the discarded part resolve to the
/// first icount that was kept.
#[boxed]
pub async fn resolve(execution: &Execution, location: &Location) -> Result<u64> {
    let first = execution.first_icount();
    let end = execution.row.committed_icount;
    let icount = match location {
        Location::Icount(icount) => *icount,
        Location::End(back) => end.checked_sub(*back).ok_or_else(|| {
            QueryError::Invalid(format!(
                "end-{back} is before the beginning of the recording, which ends at icount {end}"
            ))
        })?,
        Location::Clock(time) => {
            return Ok(cached(execution, location, Box::pin(find_time(execution, *time))).await?.max(first));
        }
        Location::Text(text) => cached(execution, location, Box::pin(find_text(execution, text))).await?,
        Location::Function(name) => cached(execution, location, Box::pin(find_call(execution, name))).await?,
    };
    if (1..first).contains(&icount) {
        bail!(QueryError::Invalid(format!(
            "icount {icount} is before the beginning of the recording, which starts at icount {first}"
        )));
    }
    Ok(icount.max(first))
}

/// Returns the icount of a location like [`resolve`], but fails if it is past the end of the recording.
#[boxed]
pub async fn resolve_within(execution: &Execution, location: &Location) -> Result<u64> {
    let icount = resolve(execution, location).await?;
    let end = execution.row.committed_icount;
    if icount > end {
        bail!(QueryError::Invalid(format!(
            "icount {icount} is out of range: the recording ends at icount {end}"
        )));
    }
    Ok(icount)
}

async fn find_time(execution: &Execution, time: Duration) -> Result<u64> {
    let Some(icount) = execution.replayer.icount_at_time(time).await? else {
        bail!(QueryError::NotFound(format!(
            "the guest's clock never reaches {} s; the recording ends at icount {}",
            time.as_secs_f64(),
            execution.row.committed_icount
        )));
    };
    Ok(icount)
}

/// Searches one span after another until the guest calls the function.
async fn find_call(execution: &Execution, name: &str) -> Result<u64> {
    let search = &Search::first(Subject::code(name));
    let question = &Question::Search(search.clone());
    let ask = |bounds| async move {
        let asked = SpanQuestion::new(execution, question, v1::QueryTarget::default(), bounds);
        match asked.known_answers().await? {
            Some(answers) => Ok(answers),
            None => {
                let SpanQuestion { target, bounds, .. } = &asked;
                let answers = search::search(execution, search, target, bounds.clone());
                asked.store(answers.await?).await
            }
        }
    };
    // The summaries that queries have left may know the call.
    for bounds in shortest_spans(&execution.row, execution.first_icount()) {
        let asked = SpanQuestion::new(execution, question, v1::QueryTarget::default(), bounds);
        let Some(answers) = asked.known_answers().await? else { break };
        if let Some(icount) = first_hit(answers)? {
            return Ok(icount);
        }
    }
    for bounds in growing_spans(&execution.row, execution.first_icount()) {
        let answers = or_from_power_on(&execution.manifest, &bounds, ask).await?;
        if let Some(icount) = first_hit(answers)? {
            return Ok(icount);
        }
    }
    bail!(QueryError::NotFound(format!(
        "the guest never {} {name}",
        if split_line(name).is_some() { "reaches" } else { "calls" }
    )))
}

fn first_hit(answers: Answers) -> Result<Option<u64>> {
    for answer in answers {
        if let Answer::Hits(hits) = answer?
            && let Some(first) = hits.first()
        {
            return Ok(Some(first.hit.icount));
        }
    }
    Ok(None)
}

async fn find_text(execution: &Execution, text: &str) -> Result<u64> {
    if text.is_empty() {
        bail!(QueryError::Invalid("the console text to search for is empty".into()));
    }
    let replayed = execution.replayer.console().await?;
    let offset = replayed.text.windows(text.len()).position(|window| window == text.as_bytes());
    let offset = offset
        .ok_or_else(|| QueryError::NotFound(format!("the guest never prints {text:?} on its console")))?;
    let icounts = replayed.icounts?;
    let icount = icounts.get(offset + text.len() - 1).copied();
    icount.with_context(|| format!("cannot determine the icount at which the guest printed {text:?}"))
}
