//! Follows a submitted job or batch until it ends, and reconnects when the coordinator fails over.

use crate::{Connection, Error, Result, backoff};
use heddle_link::backoff::Backoff;
use heddle_link::channel::is_transient;
use heddle_proto::v1;
use heddle_proto::wire::JobState;
use std::collections::HashSet;
use tonic::{Status, Streaming};

/// A change in the state of a job or batch.
#[derive(Clone, Debug, Default)]
pub struct Update {
    /// The jobs that have ended since the previous update. Each job appears in exactly one update.
    pub ended: Vec<v1::JobRow>,
    /// The current state of a single job that is still running. Always `None` for a batch.
    pub running: Option<v1::JobRow>,
    /// The current state of the batch, if the coordinator sent it. Always `None` for a single job.
    pub batch: Option<v1::BatchRow>,
}

/// A stream of the updates of one job or batch.
pub struct Follower {
    coordinator: Connection,
    id: String,
    source: Source,
    /// The ids of the ended jobs that were already returned. The coordinator sends them again after a reconnect.
    returned: HashSet<String>,
}

/// The gRPC stream that a follower reads, or `None` while the follower is not connected.
enum Source {
    Job(Option<Streaming<v1::JobRow>>),
    Batch(Option<Streaming<v1::ResultsReply>>),
}

impl Follower {
    /// Follows the single job with this id.
    pub fn job(coordinator: &Connection, id: &str) -> Follower {
        Follower::new(coordinator, id, Source::Job(None))
    }

    /// Follows the batch with this id. The updates include the jobs that have already ended.
    pub fn batch(coordinator: &Connection, id: &str) -> Follower {
        Follower::new(coordinator, id, Source::Batch(None))
    }

    fn new(coordinator: &Connection, id: &str, source: Source) -> Follower {
        Follower { coordinator: coordinator.clone(), id: id.into(), source, returned: HashSet::new() }
    }

    /// Waits for the next update. Returns `None` after the job or batch has ended.
    pub async fn next(&mut self) -> Result<Option<Update>> {
        if matches!(self.source, Source::Job(_)) && !self.returned.is_empty() {
            return Ok(None);
        }
        // Start the retry timeout only when the stream breaks. A silent stream is not an error, because the
        // coordinator may send no update while a long task runs.
        let mut retries: Option<Backoff> = None;
        loop {
            let status = match self.receive().await {
                Ok(mut update) => {
                    if let Some(update) = &mut update {
                        update.ended.retain(|job| self.returned.insert(job.id.clone()));
                    }
                    return Ok(update);
                }
                Err(status) => status,
            };
            if !is_transient(&status) {
                return Err(Error::Coordinator(status));
            }
            if !retries.get_or_insert_with(backoff).wait().await {
                return Err(Error::Disconnected(self.id.clone()));
            }
        }
    }

    /// Waits until a single job, or the only job of a batch, has ended, and returns its final state.
    ///
    /// Calls `on_progress` whenever a running single job changes. A failed job gives [`Error::JobFailed`].
    pub async fn finish(mut self, mut on_progress: impl FnMut(&v1::JobRow)) -> Result<v1::JobRow> {
        let mut ended = None;
        while let Some(update) = self.next().await? {
            update.running.iter().for_each(&mut on_progress);
            ended = ended.or(update.ended.into_iter().next());
        }
        match ended {
            Some(job) if job.state == JobState::Failed => Err(Error::from_failed_job(&job)),
            Some(job) => Ok(job),
            None => {
                let message = "the batch ended before its job was run".into();
                Err(Error::JobFailed { id: self.id, message, is_incompatible: false })
            }
        }
    }

    /// Receives one message, and connects first if necessary. An error leaves the follower disconnected.
    async fn receive(&mut self) -> Result<Option<Update>, Status> {
        match &mut self.source {
            Source::Job(connected) => {
                let mut stream = match connected.take() {
                    Some(stream) => stream,
                    None => {
                        self.coordinator.watch(v1::WatchRequest { id: self.id.clone() }).await?.into_inner()
                    }
                };
                // A coordinator that is shutting down closes the stream before the job has ended.
                let job =
                    stream.message().await?.ok_or_else(|| Status::unavailable("the stream was closed"))?;
                *connected = Some(stream);
                Ok(Some(if job.state == JobState::Running {
                    Update { running: Some(job), ..Update::default() }
                } else {
                    Update { ended: vec![job], ..Update::default() }
                }))
            }
            Source::Batch(connected) => {
                let mut stream = match connected.take() {
                    Some(stream) => stream,
                    None => {
                        let request = v1::ResultsRequest { batch: self.id.clone(), told: false };
                        self.coordinator.results(request).await?.into_inner()
                    }
                };
                let reply = stream.message().await?;
                *connected = Some(stream);
                Ok(reply.map(|reply| Update { ended: reply.jobs, running: None, batch: reply.batch }))
            }
        }
    }
}
