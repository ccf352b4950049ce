//! Lets a node in the coordinator's own process look for an emulator build when work needs it.
//!
//! The node of the embedded cluster starts without probing any QEMU. Before the coordinator decides that no
//! node offers a build, it therefore asks that node to look for it.

use super::Coordinator;
use crate::work::batch::Batch;
use std::collections::BTreeSet;
use std::pin::Pin;
use tonic::Status;

/// Looks for the builds with the given names, and completes when the node has sent a heartbeat that lists
/// those that it found.
pub(super) type BuildFinder =
    Box<dyn Fn(Vec<String>) -> Pin<Box<dyn Future<Output = Result<(), Status>> + Send>> + Send + Sync>;

impl Coordinator {
    /// Sets the function that is called with the names of builds that work needs and no node offers. Its future
    /// must complete only after a heartbeat has listed the builds that it found. Only the first call has an
    /// effect.
    pub fn set_build_finder<F>(&self, finder: impl Fn(Vec<String>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let _ = self.build_finder.set(Box::new(move |names| Box::pin(finder(names))));
    }

    /// Looks for the builds of the jobs and batches that a previous coordinator left unfinished.
    pub async fn find_builds_of_unfinished_work(&self) {
        let names = {
            let scheduler = self.scheduler();
            let of_jobs = scheduler.jobs().values().flat_map(|job| [job.build.clone(), job.against.clone()]);
            of_jobs.chain(scheduler.batches().values().flat_map(waiting_builds)).collect()
        };
        if let Err(status) = self.find_builds(names).await {
            tracing::debug!(error = status.message(), "cannot look for the builds of unfinished jobs");
        }
    }

    /// Calls the build finder, if there is one, for those of `names` that no node offers.
    pub(super) async fn find_builds(&self, mut names: BTreeSet<String>) -> Result<(), Status> {
        let Some(finder) = self.build_finder.get() else { return Ok(()) };
        names.retain(|name| !self.scheduler().is_offered(&[name]));
        if names.is_empty() { Ok(()) } else { finder(names.into_iter().collect()).await }
    }

    /// Returns whether a node that offers a missing build may still register.
    pub(super) fn expects_more_builds(&self) -> bool {
        self.is_starting_up() && self.build_finder.get().is_none()
    }
}

/// Returns the names of the builds that the waiting entries of `batch` need.
pub(super) fn waiting_builds(batch: &Batch) -> BTreeSet<String> {
    let names: BTreeSet<&str> = batch.waiting().flat_map(|entry| [entry.build, entry.against]).collect();
    names.into_iter().map(Into::into).collect()
}
