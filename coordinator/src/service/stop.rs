//! Tells the coordinator's tasks that it must stop, for example because another coordinator has taken over.

use tokio::sync::watch;

/// The reason why this coordinator must stop, or `None` while it is running. Clones share the reason.
#[derive(Clone, Default)]
pub(super) struct StopSignal(watch::Sender<Option<String>>);

impl StopSignal {
    pub(super) fn raise(&self, reason: String) {
        self.0.send_replace(Some(reason));
    }

    pub(super) fn is_raised(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(super) fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Waits until the signal is raised, and returns the reason.
    pub(super) async fn raised(&self) -> String {
        match self.0.subscribe().wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => String::new(),
        }
    }
}
