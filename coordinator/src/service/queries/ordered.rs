//! Runs work ahead of a consumer that needs the results in order. Dropping the consumer's end cancels the work.

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// A task that is aborted when this handle is dropped.
pub(super) struct Task<T>(JoinHandle<T>);

impl<T: Send + 'static> Task<T> {
    pub(super) fn spawn(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        Task(tokio::spawn(work))
    }

    pub(super) async fn join(mut self) -> Result<T, Status> {
        (&mut self.0).await.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The results of [`prefetch`].
pub(super) struct Prefetched<T> {
    results: mpsc::Receiver<T>,
    _producer: Task<()>,
}

impl<T> Prefetched<T> {
    pub(super) async fn next(&mut self) -> Option<T> {
        self.results.recv().await
    }
}

/// Calls `start` for one item after another, at most `ahead` items ahead of the consumer.
pub(super) fn prefetch<I: Send + 'static, T: Send + 'static, F: Future<Output = T> + Send>(
    items: impl Stream<Item = I> + Send + 'static,
    ahead: usize,
    start: impl Fn(I) -> F + Send + 'static,
) -> Prefetched<T> {
    let (sender, results) = mpsc::channel(ahead.max(1));
    let producer = Task::spawn(async move {
        tokio::pin!(items);
        while let Some(item) = items.next().await {
            let Ok(place) = sender.reserve().await else { return };
            let started = start(item);
            place.send(started.await);
        }
    });
    Prefetched { results, _producer: producer }
}
