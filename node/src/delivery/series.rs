//! Manages the recordings of one guest. With `--keep-last`, opens new recordings and deletes old ones as the
//! guest runs.

use crate::console::Watermarks;
use crate::delivery::live::LiveRecording;
use crate::delivery::writer::{KeepLength, SeriesRequest, SeriesWriter, tail_manifest};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::{Hash, Manifest, Position, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

/// The maximum number of attempts to seal a recording while appends are still in flight.
const SEAL_ATTEMPTS: u32 = 10;

/// The callback for when the recorder is fenced, which means that another writer has taken over its
/// recording.
type Fenced = Arc<dyn Fn() + Send + Sync>;

/// The current recording of a guest, its successor, and the tasks that delete its predecessors.
pub struct Series {
    store: StoreClient,
    manifest: Manifest,
    outbox_dir: PathBuf,
    outbox_bytes: u64,
    heartbeat: Option<(String, Fenced)>,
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
}

impl Series {
    /// Opens the first recording.
    #[boxed]
    pub async fn open(
        store: &StoreClient,
        manifest: &Manifest,
        outbox_dir: &Path,
        outbox_bytes: u64,
        watermarks: &Watermarks,
    ) -> Result<Series> {
        let mut main = LiveRecording::open(store, manifest, outbox_dir, outbox_bytes, watermarks).await?;
        let out = SeriesWriter::new(
            main.take_writer(manifest).context("the recording's snapshot queue was already taken")?,
        );
        Ok(Series {
            store: store.clone(),
            manifest: manifest.clone(),
            outbox_dir: outbox_dir.into(),
            outbox_bytes,
            heartbeat: None,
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

    /// Starts sending heartbeats for this and all later recordings. Calls `fenced` if the writer has been
    /// replaced.
    pub fn start_heartbeat(&mut self, coordinator: String, fenced: impl Fn() + Send + Sync + 'static) {
        self.heartbeat = Some((coordinator, Arc::new(fenced)));
        self.main.start_heartbeat_if_configured(&self.heartbeat);
    }

    /// Opens and deletes recordings as requested, until the upload of the current recording fails
    /// permanently. Returns the error message.
    #[boxed]
    pub async fn run_until_failure(&mut self) -> String {
        loop {
            let Series { main, next, opening, requests, .. } = self;
            let next_failure = async {
                match next {
                    Some(next) => next.wait_for_failure().await,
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
                    tracing::warn!("cannot write the next recording for --keep-last, will retry: {reason}");
                    self.out.clear_next();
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
                let dir = self.outbox_dir.clone();
                let bytes = self.outbox_bytes;
                self.opening = Some(tokio::spawn(async move {
                    let live =
                        LiveRecording::open(&store, &manifest, &dir, bytes, &Watermarks::default()).await?;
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
        live.start_heartbeat_if_configured(&self.heartbeat);
        if let Some(way) = live.take_writer(manifest) {
            self.out.set_next(way);
        }
        self.next = Some(live);
    }

    fn discard(&mut self, live: Option<LiveRecording>) {
        let Some(live) = live else { return };
        let store = self.store.clone();
        self.deletions.spawn(async move {
            if let Err(error) = discard(&store, live).await {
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
        let id = self.main.id();
        let token = self.main.token;
        self.main.seal(is_cut, done).await?;
        self.deletions.join_all().await;
        Ok(SealedRecording { id, token, from })
    }
}

/// Seals and deletes a recording that this process is writing.
async fn discard(store: &StoreClient, live: LiveRecording) -> Result<()> {
    let (id, epoch, token) = live.abandon().await?;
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
    Ok(store.delete_as(id, &token).await?)
}
