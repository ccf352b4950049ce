//! Stores the facts about the end of a run that reruns and selectors need, and that its log lacks.

use heddle_proto::RecordingId;
use heddle_proto::run::{RunFailure, RunOptions, RunOutcome};
use heddle_proto::v1::LabelRequest;
use heddle_store::{StoreClient, StoreError};
use std::collections::BTreeMap;

/// Returns `code` if a guest with these QEMU arguments gave it to `isa-debug-exit`. That device reports only odd codes, so
/// such a code need not mean a failure.
pub fn debug_exit_code(arguments: &[String], code: u16) -> Option<u16> {
    let has_device = arguments.iter().any(|argument| argument.contains("isa-debug-exit"));
    // QEMU also exits with 1 after an error of its own.
    Some(code).filter(|code| has_device && code % 2 == 1 && *code != 1)
}

/// Stores the options of a QEMU run if they have gained a fact about its end.
pub async fn store_options(store: &StoreClient, recording: RecordingId, options: &RunOptions) {
    if options.original_code.is_some() || options.was_interrupted {
        let mut labels = BTreeMap::new();
        options.write_to(&mut labels);
        let recording = recording.to_vec().into();
        let set = labels.into_iter().collect();
        if let Err(error) = store.label(LabelRequest { recording, set, ..Default::default() }).await {
            warn(&error);
        }
    }
}

/// Stores the outcome of a run, and the reason why a rerun cannot take it for a good run. `None` removes either mark.
pub async fn store_end(
    store: &StoreClient,
    recording: RecordingId,
    outcome: Option<RunOutcome>,
    failure: Option<&RunFailure>,
) {
    let mut request = LabelRequest { recording: recording.to_vec().into(), ..Default::default() };
    request
        .set
        .extend(outcome.map(RunOutcome::to_label).into_iter().chain(failure.map(RunFailure::to_label)));
    let unset =
        [RunOutcome::LABEL, RunFailure::LABEL].into_iter().filter(|key| !request.set.contains_key(*key));
    request.remove = unset.map(String::from).collect();
    match store.label(request).await {
        // A store of release 0.4.0 cannot change labels, and a rerun needs no mark on a good run.
        Err(error) if failure.is_some() || matches!(error, StoreError::Unavailable(_)) => warn(&error),
        _ => {}
    }
}

fn warn(error: &StoreError) {
    eprintln!(
        "heddle: cannot store how the run ended, so a rerun may need --success-code or --until: {error}"
    );
}
