//! The summary that `heddle demo -o json` prints.

use heddle_proto::RecordingId;
use heddle_proto::report::SpanReport;
use heddle_proto::verdict::Finding;
use heddle_proto::wire::JobOutcome;
use serde::Serialize;
use std::collections::BTreeMap;

/// The results of all steps of the demo.
#[derive(Serialize)]
pub struct DemoView {
    pub replicas: u64,
    pub nodes: u64,
    pub killed: Vec<Kill>,
    #[serde(flatten)]
    pub recorded: Recorded,
    #[serde(flatten)]
    pub replayed: Replayed,
    #[serde(rename = "planted")]
    pub injected: Injected,
    pub found: Found,
}

/// The size and contents of the demo's recording.
#[derive(Serialize)]
pub struct Recorded {
    pub recording: RecordingId,
    pub instructions: u64,
    pub events: u64,
    /// The number of checkpoint events, by kind and by the emulator thread that logged them.
    pub checkpoints: BTreeMap<&'static str, BTreeMap<String, u64>>,
    pub chunks: u64,
    pub bytes_raw: u64,
    pub bytes_stored: u64,
}

/// The result of the parallel replay, and the durations of both replays in seconds.
#[derive(Serialize)]
pub struct Replayed {
    pub spans: Vec<SpanReport>,
    pub verdict: JobOutcome,
    pub replay_serial_s: f64,
    pub replay_parallel_s: f64,
}

/// A process that the demo killed.
#[derive(Serialize)]
#[serde(tag = "during", rename_all = "lowercase")]
pub enum Kill {
    /// The store's leader was killed during the recording.
    Recording { process: String },
    /// A node was killed while it replayed `span`, and the node `done_by` took over.
    Span { process: String, span: usize, done_by: String },
}

/// The fault that the demo injected into the emulator.
#[derive(Serialize)]
pub struct Injected {
    pub icount: u64,
    #[serde(rename = "what")]
    pub description: String,
}

/// The divergence that the hunt found.
pub struct Found {
    pub finding: Finding,
    pub replayed_instructions: u64,
}

/// Serializes the finding's fields and `replayed_instructions` as one object. Unlike a hunt's output, the demo omits
/// `masked` when it is null.
impl Serialize for Found {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serde_json::to_value(&self.finding).map_err(serde::ser::Error::custom)?;
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("replayed_instructions".into(), self.replayed_instructions.into());
            if self.finding.masked.is_none() {
                fields.remove("masked");
            }
        }
        fields.serialize(serializer)
    }
}
