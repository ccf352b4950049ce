//! A recorded execution, with the means to replay it.

use crate::board::Board;
use crate::cache::Cache;
use crate::guest_symbols::GuestSymbols;
use crate::guest_symbols::SymbolCache;
use crate::paused::{Moment, PausedMachine};
use crate::replayer::Replayer;
use crate::symbol_file::LocalSymbolFile;
use anyhow::{Context, Result};
use heddle_proto::{Manifest, v1};
use heddle_symbols::Backtrace;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A recording, as one task inspects it.
pub struct Execution {
    /// The recording's catalog row.
    pub row: v1::RecordingRow,
    /// The decoded manifest of the row.
    pub manifest: Manifest,
    /// Symbol files in addition to the recording's own.
    pub symbol_files: Vec<LocalSymbolFile>,
    /// The cache of answers, if there is one.
    pub cache: Option<Cache>,
    /// The symbols that this process has loaded.
    pub symbols: SymbolCache,
    pub(crate) board: Board,
    pub(crate) replayer: Box<dyn Replayer>,
    /// Set once the task has left out a part of a result after an error. Its results are then no longer cached.
    is_incomplete: AtomicBool,
}

impl Execution {
    /// Creates an execution that has no further symbol files, and shares no caches.
    pub fn new(
        row: v1::RecordingRow,
        manifest: Manifest,
        board: Board,
        replayer: Box<dyn Replayer>,
    ) -> Execution {
        Execution {
            row,
            manifest,
            symbol_files: vec![],
            cache: None,
            symbols: SymbolCache::default(),
            board,
            replayer,
            is_incomplete: AtomicBool::new(false),
        }
    }

    /// Returns the first icount of the recording. It is 0 unless `--keep-last` discarded the start.
    pub fn first_icount(&self) -> u64 {
        self.manifest.first_icount(&self.row.snapshots)
    }

    /// Returns the number of events up to and including those at `icount`.
    pub async fn events_until(&self, icount: u64) -> Result<u64> {
        let mut log = self.replayer.log().await?;
        let mut count = 0;
        while let Some((first, events)) = log.next().await? {
            if let Some(later) = events.iter().position(|event| event.icount > icount) {
                return Ok(first + later as u64);
            }
            count = first + events.len() as u64;
        }
        Ok(count)
    }

    /// Makes the bounds of a QEMU recording end at `icount`. The built-in machine can end a span only at a snapshot.
    pub(crate) async fn cut_after(&self, bounds: v1::SpanBounds, icount: u64) -> Result<v1::SpanBounds> {
        if self.manifest.qemu().is_none() || icount + 1 >= self.row.committed_icount {
            return Ok(bounds);
        }
        let to_event = self.events_until(icount).await?;
        Ok(v1::SpanBounds { to_icount: icount, to_event, to_digest: Default::default(), ..bounds })
    }

    /// Replays up to `icount`, and returns what `read` finds there. `read` may block.
    pub(crate) async fn pause<T: Send + 'static>(
        &self,
        icount: u64,
        read: impl Fn(&mut dyn PausedMachine) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let outcome = Arc::new(Mutex::new((None, false)));
        let shared = outcome.clone();
        let visit = move |machine: &mut dyn PausedMachine| {
            let result = read(machine);
            let (found, has_failed) = &mut *shared.lock();
            *has_failed |= machine.has_failed();
            *found = Some(result?);
            Ok(())
        };
        let paused = self.replayer.pause(icount, Arc::new(visit)).await;
        let (found, has_failed) = std::mem::take(&mut *outcome.lock());
        if has_failed {
            self.mark_incomplete();
        }
        paused.and_then(|()| found.context("the replay has not paused"))
    }

    /// Replays past some moments, which must be in order. Returns the CPU and its stack at each.
    pub(crate) async fn unwind(
        &self,
        moments: Vec<Moment>,
        symbols: Arc<GuestSymbols>,
    ) -> Result<Vec<(u32, Backtrace)>> {
        let start = match moments.first() {
            None => return Ok(vec![]),
            // QEMU can stop before a trap only by stepping up to it.
            Some(Moment::BeforeTrap(trap)) if self.board.is_qemu => trap.icount.saturating_sub(1),
            Some(first) => first.icount(),
        };
        let unwind = move |machine: &mut dyn PausedMachine| {
            moments
                .iter()
                .map(|moment| Ok((machine.move_to(*moment)?, machine.unwind(&symbols.table))))
                .collect()
        };
        self.pause(start.max(self.first_icount()), unwind).await
    }

    pub(crate) fn mark_incomplete(&self) {
        self.is_incomplete.store(true, Ordering::Relaxed);
    }

    /// Returns whether the task has neither left out a part of a result nor been cancelled.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_incomplete.load(Ordering::Relaxed) && !self.replayer.is_cancelled()
    }
}
