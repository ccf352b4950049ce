//! `heddle get`: lists recordings, jobs, batches, nodes, replicas, shards, policies or the archive.

use crate::args::{Format, Get, Kind};
use crate::catalog::listing::{self, Query};
use crate::catalog::selection::{self, Listed, Purpose};
use crate::catalog::trash;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::output::table::Row;
use anyhow::Result;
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
    let printer = Printer { cluster, format, watches: command.watch };
    match command.kind {
        Kind::Recordings if command.deleted => {
            printer.run(async || Ok((query, trash::listing(cluster, query.selector).await?))).await
        }
        _ if command.deleted => Err(coded(USAGE, trash::ONLY_RECORDINGS)),
        Kind::Recordings => {
            let wants_results = format != Format::Name;
            printer
                .run(async || Ok((query, listing::recordings(cluster, &query, wants_results).await?)))
                .await
        }
        Kind::Jobs => {
            let fetch = async || {
                let jobs = listing::jobs(cluster, query.name).await?;
                // If the name is that of a batch, list all jobs of the batch instead of filtering the jobs by
                // name.
                let is_batch = !jobs.is_empty() && jobs.iter().all(|job| query.name == Some(&job.batch));
                Ok((Query { name: query.name.filter(|_| !is_batch), ..query }, jobs))
            };
            printer.run(fetch).await
        }
        Kind::Batches => printer.run(async || Ok((query, listing::batches(cluster).await?))).await,
        Kind::Nodes => {
            cluster.probe_all_emulators().await?;
            printer.run(async || Ok((query, listing::nodes(cluster).await?))).await
        }
        Kind::Replicas => printer.run(async || Ok((query, listing::replicas(cluster).await?))).await,
        Kind::Shards => printer.run(async || Ok((query, listing::shards(cluster).await?))).await,
        Kind::Policies => {
            let policies = cluster.policies()?;
            printer.run(async || Ok((query, policies.list_details().await?))).await
        }
        Kind::Archives => printer.run(async || Ok((query, listing::archives(cluster).await?))).await,
    }
}

/// The options that control how and how often a listing is printed.
struct Printer<'c> {
    cluster: &'c Cluster,
    format: Format,
    watches: bool,
}

impl Printer<'_> {
    /// Prints a listing once, or after every change. `fetch` returns the query to apply and the views to apply it to.
    async fn run<'a, V: Listed + Row + PartialEq>(
        &self,
        fetch: impl AsyncFn() -> Result<(Query<'a>, Vec<V>)>,
    ) -> Result<u8> {
        let mut printed = None;
        loop {
            let (query, views) = fetch().await?;
            if printed.is_none()
                && let Some(selector) = query.selector
            {
                selection::check(self.cluster, selector, &views, Purpose::Use).await?;
            }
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
