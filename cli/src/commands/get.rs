//! `heddle get`: lists recordings, jobs, batches, nodes, replicas, shards or the archive.

use crate::args::{Format, Get, Kind};
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::listing::{self, Query};
use crate::output::{self, table::Row};
use anyhow::Result;
use heddle_proto::view::View;
use std::time::Duration;

const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the objects that the command selects. With `--watch`, prints them again whenever they change.
pub async fn run(cluster: &Cluster, command: Get, format: Format) -> Result<u8> {
    let query = Query {
        name: command.name.as_deref(),
        selector: command.selector.as_ref(),
        sort: command.sort.as_deref(),
        limit: command.limit,
    };
    let printer = Printer { format, watches: command.watch };
    match command.kind {
        Kind::Recordings => {
            // The default table has no column for replay results.
            let wants_results = format != Format::Table;
            printer
                .run(async || Ok((query, listing::recordings(cluster, &query, wants_results).await?)))
                .await
        }
        Kind::Jobs => {
            let fetch = async || {
                let jobs = listing::jobs(cluster, query.name).await?;
                // The name of a batch stands for all of its jobs, so it must not filter them by name.
                let is_batch = !jobs.is_empty() && jobs.iter().all(|job| query.name == Some(&job.batch));
                Ok((Query { name: query.name.filter(|_| !is_batch), ..query }, jobs))
            };
            printer.run(fetch).await
        }
        Kind::Batches => printer.run(async || Ok((query, listing::batches(cluster).await?))).await,
        Kind::Nodes => printer.run(async || Ok((query, listing::nodes(cluster).await?))).await,
        Kind::Replicas => printer.run(async || Ok((query, listing::replicas(cluster).await?))).await,
        Kind::Shards => printer.run(async || Ok((query, listing::shards(cluster).await?))).await,
        Kind::Archives => printer.run(async || Ok((query, listing::archives(cluster).await?))).await,
    }
}

/// The options that control how and how often a listing is printed.
struct Printer {
    format: Format,
    watches: bool,
}

impl Printer {
    /// Prints a listing once, or after every change. `fetch` returns the query to apply and the views to apply it to.
    async fn run<'a, V: View + Row + PartialEq>(
        &self,
        fetch: impl AsyncFn() -> Result<(Query<'a>, Vec<V>)>,
    ) -> Result<u8> {
        let mut printed = None;
        loop {
            let (query, views) = fetch().await?;
            let views = query.apply(views)?;
            if printed.as_ref() != Some(&views) {
                match (self.format, views.as_slice()) {
                    (Format::Json | Format::Yaml, [view]) if query.name.is_some() => {
                        output::value(self.format, view)?
                    }
                    _ => output::table::list(self.format, &views)?,
                }
            }
            if !self.watches {
                return Ok(OK);
            }
            printed = Some(views);
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

// TEMPORARY: everything below exists only for modules that still import it from here.
use super::recordings::Recording;
use heddle_proto::view::RecordingView;

/// Converts an error status of the coordinator into an error with an exit code.
pub fn away(status: tonic::Status) -> anyhow::Error {
    crate::exit::server_error("the coordinator", &status)
}

/// See [`RecordingView::RESULT`].
pub const RESULT: &str = RecordingView::RESULT;
/// See [`RecordingView::FIELDS`].
pub const FIELDS: [&str; 16] = RecordingView::FIELDS;

/// Returns a recording's view as JSON.
pub fn recording_row(recording: &Recording) -> serde_json::Value {
    serde_json::to_value(listing::recording_view(recording)).unwrap_or_default()
}

/// See [`View::value_of`].
pub fn value_of(row: &serde_json::Value, key: &str) -> Option<String> {
    <RecordingView as serde::Deserialize>::deserialize(row).ok()?.value_of(key, heddle_link::clock::unix_ms())
}

/// See [`listing::add_replay_results`].
pub async fn add_judged(cluster: &Cluster, rows: &mut [serde_json::Value]) -> Result<()> {
    let mut views: Vec<RecordingView> = serde_json::from_value(rows.to_vec().into())?;
    listing::add_replay_results(cluster, &mut views).await?;
    for (row, view) in rows.iter_mut().zip(views) {
        *row = serde_json::to_value(view)?;
    }
    Ok(())
}
