//! Reads logs for their timelines, and keeps the summaries of the recently viewed ones.

use super::Inspection;
use crate::service::pages::{Step, send};
use crate::timeline::{Sink, Stretch, Summary, View};
use heddle_proto::clock::GuestClock;
use heddle_proto::{Event, RecordingId};
use heddle_store::StoreError;
use heddle_store::log::LogReader;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use tokio::sync::{OwnedMutexGuard, Semaphore, mpsc};
use tonic::Status;

/// The number of summaries to keep. Each takes up to 4 MiB.
const SUMMARIES_MAX: usize = 16;
/// The number of pieces of logs that are in memory at once. Each can take 100 MiB.
const READERS_MAX: usize = 2;

type SharedSummary = Arc<tokio::sync::Mutex<Summary>>;

pub(super) struct TimelineCache {
    /// The summaries by recording and number of events, the most recently used last.
    summaries: Mutex<VecDeque<((RecordingId, u64), SharedSummary)>>,
    readers: Semaphore,
}

impl Default for TimelineCache {
    fn default() -> TimelineCache {
        TimelineCache { summaries: Mutex::default(), readers: Semaphore::new(READERS_MAX) }
    }
}

impl Inspection {
    /// Sends the timeline between two guest times.
    pub async fn timeline(
        &self,
        times: RangeInclusive<u64>,
        steps: &mpsc::Sender<Step<View>>,
    ) -> Result<(), Status> {
        let started = self.summary(Some(steps)).await?.view(times);
        let mut view = self.complete(started).await?;
        view.snapshots = self.row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
        send(steps, Step::Item(view)).await
    }

    /// Returns the first and the last guest time at which the guest is at `icount`.
    pub async fn times_of(&self, icount: u64) -> Result<[u64; 2], Status> {
        let started = self.summary(None).await?.arrival(icount);
        Ok(self.complete(started).await?.times())
    }

    /// Returns the summary of the whole log. A request that is cancelled leaves its progress to the next one.
    async fn summary(
        &self,
        steps: Option<&mpsc::Sender<Step<View>>>,
    ) -> Result<OwnedMutexGuard<Summary>, Status> {
        let mut summary = self.cached_summary().lock_owned().await;
        let end = self.row.committed_events;
        self.read(summary.events()..end, &mut |_, events| {
            summary.extend(events);
            // Waiting for a slow client here would block the other users of the summary.
            if let Some(steps) = steps {
                let _full = steps.try_send(Step::Progress(summary.events() as f64 / end as f64));
            }
        })
        .await?;
        Ok(summary)
    }

    fn cached_summary(&self) -> SharedSummary {
        let key = (self.manifest.id, self.row.committed_events);
        let mut summaries = self.inspector.timelines.summaries.lock();
        let known =
            summaries.iter().position(|(own, _)| *own == key).and_then(|index| summaries.remove(index));
        let new = || Arc::new(Summary::new(GuestClock::new(&self.manifest, &self.row.snapshots)).into());
        let summary = known.map_or_else(new, |(_, summary)| summary);
        summaries.push_back((key, summary.clone()));
        if summaries.len() > SUMMARIES_MAX {
            summaries.pop_front();
        }
        summary
    }

    async fn complete<T: Sink>(&self, (mut sink, mut stretch): (T, Stretch)) -> Result<T, Status> {
        self.read(stretch.events.clone(), &mut |first, events| stretch.feed(first, events, &mut sink))
            .await?;
        stretch.finish(&mut sink);
        Ok(sink)
    }

    /// Passes a range of the log to `take` in pieces, each with the index of its first event.
    async fn read(
        &self,
        events: Range<u64>,
        take: &mut (dyn FnMut(u64, &[Event]) + Send),
    ) -> Result<(), Status> {
        if events.is_empty() {
            return Ok(());
        }
        let failed = |error: StoreError| Status::unavailable(format!("cannot read the log: {error}"));
        let mut log =
            LogReader::open_range(&self.inspector.store, self.manifest.id, events).await.map_err(failed)?;
        loop {
            let _permit = self.inspector.timelines.readers.acquire().await;
            let Some((first, events)) = log.next().await.map_err(failed)? else { return Ok(()) };
            take(first, &events);
        }
    }
}
