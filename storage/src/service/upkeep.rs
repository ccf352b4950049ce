//! The background work that keeps the hot part of the catalog small, and migrates a catalog of an earlier release.
//!
//! The leader of each group indexes old recordings, detaches evicted ones, and merges rows into tables. Each step is one
//! command and its progress is in the rows, so any leader continues the work after a crash.

use crate::repair::reader::Reader;
use crate::service::detached::Detached;
use crate::service::internal;
use crate::service::shards::Shards;
use crate::state::command::Command;
use crate::state::levels::COLD_ROWS;
use crate::state::merge::{MergePass, count_mergeable};
use crate::state::schema::{Key, RecordingRow, RecordingState, decode};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

/// The interval between checks for work.
const INTERVAL: Duration = Duration::from_millis(500);
/// The number of a group's hot rows at which they are merged. A pass may rewrite every table, so a larger number
/// writes less and needs more memory.
const HOT_ROWS_MAX: usize = 32 << 10;
/// The variable that replaces [`HOT_ROWS_MAX`], so that a test can have cold rows in a small store.
const HOT_ROWS_VARIABLE: &str = "HEDDLE_TEST_HOT_ROWS";
/// The number of recordings that are indexed or detached at the same time.
const BATCH: usize = 64;
/// The pause after a failure, and the minimum pause after a search for evicted recordings that could not detach all of them.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// That pause is also at least this many times as long as the fruitless part of the search.
const RETRY_FACTOR: u32 = 50;

/// Tends one group while this replica leads it.
pub(crate) struct Upkeep {
    group: u32,
    shards: Arc<Shards>,
    reader: Reader,
    detached: Arc<Detached>,
    hot_rows_max: usize,
    /// The value of the catalog's counter of changes at which the hot rows are counted again.
    next_count: usize,
    next_detachment: Instant,
}

impl Upkeep {
    /// Tends all groups until the replica stops.
    pub(crate) async fn run(shards: Arc<Shards>, reader: Reader, detached: Arc<Detached>) {
        let hot_rows_max = std::env::var(HOT_ROWS_VARIABLE).ok().and_then(|text| text.parse().ok());
        let new = |group| {
            Some(Upkeep {
                group,
                shards: shards.clone(),
                reader: reader.clone(),
                detached: detached.clone(),
                hot_rows_max: hot_rows_max.unwrap_or(HOT_ROWS_MAX),
                next_count: 0,
                next_detachment: Instant::now(),
            })
        };
        // A group's slot is empty while its task runs.
        let mut idle = Vec::from_iter((0..=shards.count()).map(new));
        let mut running = JoinSet::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Ok(status) = shards.status().await else { return };
            while let Some(Ok(upkeep)) = running.try_join_next() {
                let Upkeep { group, .. } = upkeep;
                idle[group as usize] = Some(upkeep);
            }
            if let Some((key, at)) = reader.catalog.take_damaged_table()
                && let Err(error) = reader.read(&key, at).await
            {
                tracing::error!(%error, "cannot repair a table of the catalog");
            }
            for group in status.groups.iter().filter(|group| group.role == "leader") {
                if let Some(mut upkeep) = idle[group.group as usize].take() {
                    running.spawn(async move {
                        if let Err(status) = upkeep.tend().await {
                            tracing::debug!(%status, group = upkeep.group, "cannot tend the catalog; will retry");
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                        upkeep
                    });
                }
            }
        }
    }

    async fn tend(&mut self) -> Result<(), Status> {
        let catalog = &self.reader.catalog;
        if catalog.level(self.group).map_err(internal)? < COLD_ROWS {
            return Ok(());
        }
        if catalog.raw(&Key::index_complete(self.group).0).map_err(internal)?.is_none() {
            self.complete_index().await?;
        }
        // A full disk refuses merges, but not detachments.
        let merged = self.merge_if_due().await;
        if Instant::now() >= self.next_detachment {
            self.next_detachment = Instant::now() + RETRY_DELAY;
            self.next_detachment = Instant::now() + self.detach_evicted().await?;
        }
        merged
    }

    /// Adds the recordings from before the index.
    async fn complete_index(&mut self) -> Result<(), Status> {
        let group = self.group;
        let (first, last) = Key::span_of(group, b'r', &[]);
        let mut next = Some(first);
        while let Some(from) = next {
            let (rows, resume_at) = self.reader.catalog.range(&from, &last, BATCH).map_err(internal)?;
            let mut adding = JoinSet::new();
            for (key, value) in rows {
                let recording = Key::id_of(&key);
                if self.reader.catalog.raw(&Key::indexed(group, recording).0).map_err(internal)?.is_some() {
                    continue;
                }
                let row: RecordingRow = decode(&key, &value).map_err(internal)?;
                let manifest = match row.state {
                    RecordingState::Deleted => Default::default(),
                    _ => self
                        .reader
                        .read_unless_lost(&key, row.manifest)
                        .await
                        .map_err(internal)?
                        .unwrap_or_default(),
                };
                let shards = self.shards.clone();
                adding.spawn(
                    async move { shards.propose(group, Command::Index { recording }, manifest).await },
                );
            }
            adding.join_all().await.into_iter().try_for_each(|added| added.map(drop))?;
            self.merge_if_due().await?;
            next = resume_at;
        }
        self.shards.propose(group, Command::CompleteIndex, Default::default()).await.map(drop)
    }

    /// Tries to detach each evicted owner in the group. Returns the pause before the next search.
    async fn detach_evicted(&mut self) -> Result<Duration, Status> {
        let group = self.group;
        let (first, last) = Key::span_of(group, b'j', &[]);
        let mut next = Some(first);
        let mut wasted = None;
        while let Some(from) = next {
            let started = Instant::now();
            let (rows, resume_at) = self.reader.catalog.range(&from, &last, BATCH).map_err(internal)?;
            let owners = Vec::from_iter(rows.iter().map(|(key, _)| Key::id_of(key)));
            let left = self.detached.detach_owners(group, &owners).await?;
            if left > 0 {
                *wasted.get_or_insert(Duration::ZERO) += started.elapsed() * left as u32 / BATCH as u32;
            }
            let _reported_by_tend = self.merge_if_due().await;
            next = resume_at;
        }
        Ok(wasted.map_or(Duration::ZERO, |wasted| RETRY_DELAY.max(wasted * RETRY_FACTOR)))
    }

    async fn merge_if_due(&mut self) -> Result<(), Status> {
        let group = self.group;
        let changes = self.reader.catalog.mergeable_changes(group);
        if changes < self.next_count {
            return Ok(());
        }
        let catalog = self.reader.catalog.clone();
        let mut hot = blocking(move || count_mergeable(&catalog, group)).await?.map_err(internal)?;
        if hot >= self.hot_rows_max {
            let mut pass = MergePass::new(group);
            loop {
                let catalog = self.reader.catalog.clone();
                let merge;
                (merge, pass) = blocking(move || (pass.next_merge(&catalog), pass)).await?;
                let Some(merge) = merge.map_err(internal)? else { break };
                self.shards.propose(group, merge.command, merge.bulk).await?;
            }
            hot = 0;
        }
        self.next_count = changes + (self.hot_rows_max - hot).max(self.hot_rows_max / 8).max(1);
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}
