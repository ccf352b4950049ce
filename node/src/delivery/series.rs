//! The recordings that one guest's recorder writes, one after the other, where only the last part is kept.

use crate::console::Watermarks;
use crate::delivery::live::Live;
use crate::delivery::writer::{Ask, Length, Out, later};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::{Hash, Manifest, Position, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

/// How often an end is tried that other writes come before.
const TRIES: u32 = 10;

/// Told when a recording's writer was replaced.
type Fenced = Arc<dyn Fn() + Send + Sync>;

/// An open recording, and those before and behind it.
pub struct Series {
    store: StoreClient,
    manifest: Manifest,
    outbox_dir: PathBuf,
    outbox_bytes: u64,
    life: Option<(String, Fenced)>,
    main: Live,
    next: Option<Live>,
    opening: Option<JoinHandle<Result<(Live, Manifest)>>>,
    out: Out,
    asked: Option<mpsc::UnboundedReceiver<Ask>>,
    ended: JoinSet<()>,
}

/// What is left of it.
pub struct Kept {
    /// The recording.
    pub id: RecordingId,
    /// Its writer's token.
    pub token: [u8; 16],
    /// Where it begins, in the guest's own counts.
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
        let mut main = Live::open(store, manifest, outbox_dir, outbox_bytes, watermarks).await?;
        let out = Out::new(main.way(manifest).context("the queue is taken once")?);
        Ok(Series {
            store: store.clone(),
            manifest: manifest.clone(),
            outbox_dir: outbox_dir.into(),
            outbox_bytes,
            life: None,
            main,
            next: None,
            opening: None,
            out,
            asked: None,
            ended: JoinSet::new(),
        })
    }

    /// Where events and snapshots go.
    pub fn out(&self) -> Out {
        self.out.clone()
    }

    /// From now on only the last `length` is kept. Of the guest's first events, so many are in each log.
    pub fn keep_last(&mut self, length: Length, prologue_events: usize) {
        self.asked = Some(self.out.keep_last(length, prologue_events));
    }

    /// Tells the coordinator that this recorder lives; `fenced` is called when it was replaced.
    pub fn show_life(&mut self, coordinator: String, fenced: impl Fn() + Send + Sync + 'static) {
        self.life = Some((coordinator, Arc::new(fenced)));
        self.main.show_life_as(&self.life);
    }

    /// Opens and ends recordings, until the store takes no more of the first, with the reason.
    #[boxed]
    pub async fn refused(&mut self) -> String {
        loop {
            let Series { main, next, opening, asked, .. } = self;
            let of_next = async {
                match next {
                    Some(next) => next.refused().await,
                    None => std::future::pending().await,
                }
            };
            let opened = async {
                match opening {
                    Some(opening) => opening.await,
                    None => std::future::pending().await,
                }
            };
            let ask = async {
                match asked {
                    Some(asked) => asked.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                why = main.refused() => return why,
                why = of_next => {
                    tracing::warn!("the guest's last part will be kept later: {why}");
                    self.out.lost();
                    let lost = self.next.take();
                    self.discard(lost);
                }
                opened = opened => {
                    self.opening = None;
                    match opened.map_err(anyhow::Error::from).flatten() {
                        Ok((live, manifest)) => self.begin(live, &manifest),
                        Err(error) => {
                            tracing::warn!("the guest's last part will be kept later: {error:#}");
                            self.out.lost();
                        }
                    }
                }
                Some(ask) = ask => self.answer(ask),
            }
        }
    }

    fn answer(&mut self, ask: Ask) {
        match ask {
            Ask::Open => {
                let (store, manifest) = (self.store.clone(), later(&self.manifest));
                let (dir, bytes) = (self.outbox_dir.clone(), self.outbox_bytes);
                self.opening = Some(tokio::spawn(async move {
                    let live = Live::open(&store, &manifest, &dir, bytes, &Watermarks::default()).await?;
                    Ok((live, manifest))
                }));
            }
            Ask::Change => {
                if let Some(next) = self.next.take() {
                    let before = std::mem::replace(&mut self.main, next);
                    self.discard(Some(before));
                }
            }
        }
    }

    fn begin(&mut self, mut live: Live, manifest: &Manifest) {
        live.show_life_as(&self.life);
        if let Some(way) = live.way(manifest) {
            self.out.opened(way);
        }
        self.next = Some(live);
    }

    fn discard(&mut self, live: Option<Live>) {
        let Some(live) = live else { return };
        let store = self.store.clone();
        self.ended.spawn(async move {
            if let Err(error) = discard(&store, live).await {
                tracing::warn!("a part of the guest is not deleted: {error:#}");
            }
        });
    }

    /// Delivers the rest of the recording that is kept, seals it, and deletes the others. Whoever made snapshots has
    /// ended. `done` is called when nothing is left to deliver.
    pub async fn seal(mut self, is_cut: bool, done: impl FnOnce()) -> Result<Kept> {
        let from = self.out.end();
        while let Some(ask) = self.asked.as_mut().and_then(|asked| asked.try_recv().ok()) {
            if ask == Ask::Change {
                self.answer(ask);
            }
        }
        if let Some(opening) = self.opening.take() {
            let opened = opening.await.map_err(anyhow::Error::from).flatten();
            self.discard(opened.ok().map(|(live, _)| live));
        }
        let next = self.next.take();
        self.discard(next);
        let (id, token) = (self.main.id(), self.main.token);
        self.main.seal(is_cut, done).await?;
        self.ended.join_all().await;
        Ok(Kept { id, token, from })
    }
}

/// Deletes a recording that is being written here.
async fn discard(store: &StoreClient, live: Live) -> Result<()> {
    let (id, epoch, token) = live.abandon().await?;
    for _ in 0..TRIES {
        let row = store.get(id).await?;
        let last = Hash::from_slice(&row.last_chunk).unwrap_or(Hash::ZERO);
        match store.seal(id, epoch, row.committed_events, last, true).await {
            // A chunk that was on its way has come.
            Err(StoreError::Conflict(_) | StoreError::Gap(_)) => {}
            Err(error) => return Err(error.into()),
            Ok(()) => break,
        }
    }
    Ok(store.delete_as(id, &token).await?)
}
