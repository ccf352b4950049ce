//! Stores the facts about the end of a run that reruns and selectors need, and that its log lacks.

use heddle_node::delivery::change::{Action, Change, Labels};
use heddle_node::delivery::{QUICK_TIMEOUT, leftover};
use heddle_proto::run::{RunFailure, RunOptions, RunOutcome};
use heddle_proto::{Manifest, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

/// Returns `code` if a guest with these QEMU arguments gave it to `isa-debug-exit`. That device reports only odd codes, so
/// such a code need not mean a failure.
pub fn debug_exit_code(arguments: &[String], code: u16) -> Option<u16> {
    let has_device = arguments.iter().any(|argument| argument.contains("isa-debug-exit"));
    // QEMU also exits with 1 after an error of its own.
    Some(code).filter(|code| has_device && code % 2 == 1 && *code != 1)
}

/// Returns the labels for the options of a QEMU run, if they have gained a fact about its end.
pub fn options_labels(options: &RunOptions) -> Option<Action> {
    (options.original_code.is_some() || options.was_interrupted).then(|| {
        let mut labels = BTreeMap::new();
        options.write_to(&mut labels);
        Action::Label(labels.into_iter().map(|(key, value)| (key, Some(value))).collect())
    })
}

/// Returns whether a recording's run is known to have failed.
pub fn has_failed(manifest: &Manifest) -> bool {
    manifest.labels.get(RunOutcome::LABEL) == Some(&RunOutcome::Failed.to_label().1)
}

/// Returns the labels for the outcome of a run, and for the reason why a rerun cannot take it for a good run. `None`
/// removes either mark.
pub fn end_labels(outcome: Option<RunOutcome>, failure: Option<&RunFailure>) -> Labels {
    BTreeMap::from([
        (RunOutcome::LABEL.into(), outcome.map(|outcome| outcome.to_label().1)),
        (RunFailure::LABEL.into(), failure.map(|failure| failure.to_label().1)),
    ])
}

/// Stores [`options_labels`].
pub async fn store_options(store: &StoreClient, id: RecordingId, options: &RunOptions) {
    if let Some(action) = options_labels(options) {
        store_labels(store, id, action).await;
    }
}

/// Stores [`end_labels`].
pub async fn store_end(
    store: &StoreClient,
    id: RecordingId,
    outcome: Option<RunOutcome>,
    failure: Option<&RunFailure>,
) {
    store_labels(store, id, Action::Label(end_labels(outcome, failure))).await;
}

async fn store_labels(store: &StoreClient, id: RecordingId, action: Action) {
    let change = Change { id, token: Default::default(), action };
    if let Err(error) = change.apply(store).await {
        warn(&change, &error);
    }
}

/// Changes the recordings of a command that must not wait for the end of an outage.
pub struct Changes<'a> {
    /// The store, until it is found unreachable. All further changes then wait on disk.
    pub store: Option<&'a StoreClient>,
    pub outbox_dir: &'a Path,
}

impl Changes<'_> {
    /// Makes a change now if possible, and otherwise leaves it next to the outboxes.
    pub async fn make(&mut self, change: Change) {
        if let Some(store) = self.store.filter(|_| !leftover::exists(self.outbox_dir, change.id)) {
            let started = Instant::now();
            match change.apply(store).await {
                Ok(()) => return,
                // A store of release 0.4.0 refuses labels with the same error, but at once.
                Err(StoreError::Unavailable(_)) if started.elapsed() > QUICK_TIMEOUT => self.store = None,
                Err(error) => return warn(&change, &error),
            }
        }
        if let Err(error) = change.postpone(self.outbox_dir) {
            eprintln!("heddle: {error:#}");
        }
    }
}

fn warn(change: &Change, error: &StoreError) {
    match &change.action {
        Action::Delete | Action::Trash(_) => {
            eprintln!("heddle: cannot delete the recording {}: {error}", change.id.short())
        }
        // A rerun needs no mark on a good run.
        Action::Label(labels)
            if labels.get(RunFailure::LABEL) == Some(&None)
                && !matches!(error, StoreError::Unavailable(_)) => {}
        Action::Label(_) => eprintln!(
            "heddle: cannot store how the run ended, so a rerun may need --success-code or --until: {error}"
        ),
    }
}
