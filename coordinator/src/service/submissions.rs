//! Ensures that submissions with the same id run one at a time.
//!
//! A client's retry can arrive while its first attempt is still being handled. If both ran at once, both
//! would find that the id is unused. The slower one would then start the work again and overwrite the rows
//! that the faster one had stored.

use std::collections::HashSet;
use tokio::sync::watch;

/// The ids of the jobs and batches that are being submitted. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Submissions(watch::Sender<HashSet<String>>);

/// The exclusive right to submit an id, until it is dropped.
pub(super) struct Claim<'a> {
    submissions: &'a Submissions,
    id: String,
}

impl Submissions {
    /// Waits until no other request is submitting `id`, and claims it.
    pub(super) async fn claim(&self, id: &str) -> Claim<'_> {
        let mut changes = self.0.subscribe();
        while !self.0.send_if_modified(|ids| ids.insert(id.into())) {
            changes.changed().await.expect("`self` holds the sender");
        }
        Claim { submissions: self, id: id.into() }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.submissions.0.send_if_modified(|ids| ids.remove(&self.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    #[test]
    fn a_retry_waits_for_the_first_attempt() {
        let submissions = Submissions::default();
        let mut context = Context::from_waker(Waker::noop());
        let first = pin!(submissions.claim("a")).poll(&mut context);
        assert!(first.is_ready());
        let mut retry = pin!(submissions.claim("a"));
        assert!(retry.as_mut().poll(&mut context).is_pending());
        assert!(pin!(submissions.claim("b")).poll(&mut context).is_ready());
        assert!(retry.as_mut().poll(&mut context).is_pending());
        drop(first);
        assert!(retry.poll(&mut context).is_ready());
    }
}
