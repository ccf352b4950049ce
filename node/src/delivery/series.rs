//! Manages the recordings of one guest. With `--keep-last`, opens new recordings and deletes old ones as the
//! guest runs.

use crate::control::console::Watermarks;
use crate::delivery::destination::Destination;
use crate::delivery::live::{Delivered, LiveRecording};
use crate::delivery::writer::{KeepLength, SeriesRequest, SeriesWriter, Truncation, tail_manifest};
use crate::delivery::{DeliveryOptions, OutagePolicy};
use anyhow::{Context, Result, ensure};
use heddle_link::boxed;
use heddle_proto::{Hash, Manifest, Position, RecordingId};
use heddle_store::{StoreClient, StoreError};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

/// The maximum number of attempts to seal a recording while appends are still in flight.
const SEAL_ATTEMPTS: u32 = 10;

/// The current recording of a guest, its successor, and the tasks that delete its predecessors.
pub struct Series {
    store: StoreClient,
    manifest: Manifest,
    options: DeliveryOptions,
    main: LiveRecording,
    next: Option<LiveRecording>,
    opening: Option<JoinHandle<Result<(LiveRecording, Manifest)>>>,
    out: SeriesWriter,
    requests: Option<mpsc::UnboundedReceiver<SeriesRequest>>,
    deletions: JoinSet<()>,
}

/// The recording that remains when a series is sealed.
pub struct SealedRecording {
    /// The recording's id.
    pub id: RecordingId,
    /// The writer's token, which authorizes deleting the recording.
    pub token: [u8; 16],
    /// The position in the guest's whole run at which this recording starts. The recording numbers its own
    /// events from zero, so the event number here is the offset between the two numberings.
    pub from: Position,
    /// The reason why the guest ran on unrecorded, if it did.
    pub truncation: Option<Truncation>,
    /// Whether a part of the recording is still on disk, because the store is unreachable.
    pub is_pending: bool,
}

impl Series {
    /// Opens the first recording.
    #[boxed]
    pub async fn open(
        store: &StoreClient,
        manifest: &Manifest,
        options: DeliveryOptions,
        watermarks: &Watermarks,
    ) -> Result<Series> {
        let mut main = LiveRecording::open(store, manifest, &options, watermarks).await?;
        let out = SeriesWriter::new(
            main.take_writer(manifest).context("the recording's snapshot queue was already taken")?,
        );
        Ok(Series {
            store: store.clone(),
            manifest: manifest.clone(),
            options,
            main,
            next: None,
            opening: None,
            out,
            requests: None,
            deletions: JoinSet::new(),
        })
    }

    /// Returns the writer that receives the guest's events and snapshots.
    pub fn writer(&self) -> SeriesWriter {
        self.out.clone()
    }

    /// Enables rotation, so that only the last `length` of execution is retained. Every log starts with the
    /// guest's first `prologue_events` events.
    pub fn keep_last(&mut self, length: KeepLength, prologue_events: usize) {
        self.requests = Some(self.out.keep_last(length, prologue_events));
    }

    /// Opens and deletes recordings as requested, until the upload of the current recording fails
    /// permanently. Returns the error message.
    #[boxed]
    pub async fn run_until_failure(&mut self) -> String {
        loop {
            let Series { main, next, opening, requests, .. } = self;
            let next_failure = async {
                match next {
                    Some(next) => next.upload_failure().await,
                    None => std::future::pending().await,
                }
            };
            let opened = async {
                match opening {
                    Some(opening) => opening.await,
                    None => std::future::pending().await,
                }
            };
            let request = async {
                match requests {
                    Some(requests) => requests.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                reason = main.wait_for_failure() => return reason,
                reason = next_failure => {
                    tracing::warn!("cannot write the next recording for --keep-last, will retry: {reason:#}");
                    self.out.clear_next();
                    // Each successor would start from a snapshot that the current recording cannot store.
                    if self.main.has_failed() {
                        self.out.stop_rotating();
                    }
                    let lost = self.next.take();
                    self.discard(lost);
                }
                opened = opened => {
                    self.opening = None;
                    match opened.map_err(anyhow::Error::from).flatten() {
                        Ok((live, manifest)) => self.register_next(live, &manifest),
                        Err(error) => {
                            tracing::warn!("cannot open the next recording for --keep-last, will retry: {error:#}");
                            self.out.clear_next();
                        }
                    }
                }
                Some(request) = request => self.handle_request(request),
            }
        }
    }

    fn handle_request(&mut self, request: SeriesRequest) {
        match request {
            SeriesRequest::Open => {
                let store = self.store.clone();
                let manifest = tail_manifest(&self.manifest);
                let options = self.options.clone();
                self.opening = Some(tokio::spawn(async move {
                    let live =
                        LiveRecording::open(&store, &manifest, &options, &Watermarks::default()).await?;
                    Ok((live, manifest))
                }));
            }
            SeriesRequest::Rotate => {
                if let Some(next) = self.next.take() {
                    let before = std::mem::replace(&mut self.main, next);
                    self.discard(Some(before));
                }
            }
        }
    }

    fn register_next(&mut self, mut live: LiveRecording, manifest: &Manifest) {
        if let Some(way) = live.take_writer(manifest) {
            self.out.set_next(way);
        }
        self.next = Some(live);
    }

    fn discard(&mut self, live: Option<LiveRecording>) {
        let Some(live) = live else { return };
        self.deletions.spawn(async move {
            let discarding = async {
                let to = live.abandon().await?;
                to.patiently(|| discard(&to)).await
            };
            if let Err(error) = discarding.await {
                tracing::warn!("cannot delete a recording that --keep-last no longer needs: {error:#}");
            }
        });
    }

    /// Finishes uploading the current recording, seals it, and deletes the other recordings. The snapshot
    /// producer must have stopped.
    ///
    /// Calls `done` once the recording is sealed, before its chunks are compacted.
    pub async fn seal(mut self, is_cut: bool, done: impl FnOnce()) -> Result<SealedRecording> {
        let from = self.out.end();
        while let Some(request) = self.requests.as_mut().and_then(|requests| requests.try_recv().ok()) {
            if request == SeriesRequest::Rotate {
                self.handle_request(request);
            }
        }
        if let Some(opening) = self.opening.take() {
            let opened = opening.await.map_err(anyhow::Error::from).flatten();
            self.discard(opened.ok().map(|(live, _)| live));
        }
        let next = self.next.take();
        self.discard(next);
        let (id, token) = (self.main.to.id, self.main.token);
        let truncation = self.out.truncation();
        let Delivered::Stored(id) = self.main.seal(is_cut || truncation.is_some(), done).await? else {
            return Ok(SealedRecording { id, token, from, truncation, is_pending: true });
        };
        self.deletions.join_all().await;
        ensure!(
            truncation != Some(Truncation::FullOutbox) || self.options.on_outage == OutagePolicy::RunOn,
            "recording {} is truncated, because the outbox filled up after the store had refused its events",
            id.short()
        );
        Ok(SealedRecording { id, token, from, truncation, is_pending: false })
    }
}

/// Seals and deletes a recording that this process is writing.
async fn discard(to: &Destination) -> Result<()> {
    let (store, id, epoch) = (&to.store, to.id, to.epoch);
    for _ in 0..SEAL_ATTEMPTS {
        let row = store.get(id).await?;
        let last = Hash::from_slice(&row.last_chunk).unwrap_or(Hash::ZERO);
        match store.seal(id, epoch, row.committed_events, last, true).await {
            // An in-flight chunk was committed after the row was read. Retry with the new end of the log.
            Err(StoreError::Conflict(_) | StoreError::Gap(_)) => {}
            Err(error) => return Err(error.into()),
            Ok(()) => break,
        }
    }
    Ok(store.delete_as(id, &to.token).await?)
}
