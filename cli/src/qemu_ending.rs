//! Stores the facts about the end of a QEMU run that a rerun needs, and that QEMU's log lacks.

use crate::cluster::Cluster;
use heddle_proto::run::RunOptions;
use heddle_proto::{RecordingId, v1};
use std::collections::BTreeMap;

/// The way in which a QEMU run ended.
pub struct Ending {
    /// The exit code, if the guest ended by itself and the code does not count as success.
    pub failure_code: Option<u16>,
    /// Whether a user stopped a run that could also have been stopped because it had failed.
    pub was_interrupted: bool,
}

/// Stores whether a user stopped the run, and the exit code that the guest gave to `isa-debug-exit`. That device reports
/// only odd codes.
pub async fn store(
    cluster: &Cluster,
    arguments: &[String],
    recording: RecordingId,
    options: &RunOptions,
    ending: Ending,
) {
    let Ending { failure_code, was_interrupted } = ending;
    let has_device = arguments.iter().any(|argument| argument.contains("isa-debug-exit"));
    // QEMU also exits with 1 after an error of its own.
    let is_device_code = |code: &u16| has_device && code % 2 == 1 && *code != 1;
    let original_code = failure_code.filter(is_device_code).filter(|_| options.success_codes.is_empty());
    if original_code.is_none() && !was_interrupted {
        return;
    }
    let mut labels = BTreeMap::new();
    RunOptions { original_code, was_interrupted, ..options.clone() }.write_to(&mut labels);
    let (recording, set) = (recording.to_vec().into(), labels.into_iter().collect());
    if let Err(error) = cluster.store.label(v1::LabelRequest { recording, set, ..Default::default() }).await {
        eprintln!(
            "heddle: cannot store how the run ended, so a rerun may need --success-code or --until: {error}"
        );
    }
}
