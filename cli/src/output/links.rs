//! Builds links to the pages of the web UI. There are links only if the coordinator has a public URL.

use heddle_link::web::PUBLIC_URL_KEY;
use heddle_proto::RecordingId;
use std::sync::OnceLock;
use tonic::metadata::MetadataMap;

/// The public URL of the one cluster that this process uses. It ends with a slash.
static BASE: OnceLock<String> = OnceLock::new();

/// Takes the public URL from the headers of the coordinator's `Info` response.
pub fn learn(headers: &MetadataMap) {
    if let Some(url) = headers.get(PUBLIC_URL_KEY).and_then(|url| url.to_str().ok()) {
        BASE.get_or_init(|| url.into());
    }
}

/// Returns the link to a batch.
pub fn batch(id: &str) -> Option<String> {
    Some(format!("{}#/batches/{id}", BASE.get()?))
}

/// Returns the link to the divergence that a job has found.
pub fn finding(job: &str) -> Option<String> {
    Some(format!("{}#/findings/{job}", BASE.get()?))
}

/// Returns the link to one moment of a recording.
pub fn moment(id: RecordingId, icount: u64) -> Option<String> {
    Some(format!("{}#/recordings/{id}?at={icount}", BASE.get()?))
}

/// Returns the link to the last moment of a recording.
pub fn end(id: RecordingId) -> Option<String> {
    Some(format!("{}#/recordings/{id}?at=end", BASE.get()?))
}

/// Returns `prefix` and the link, or an empty string if there is no link.
pub fn after(prefix: &str, link: Option<&str>) -> String {
    link.map_or_else(String::new, |link| format!("{prefix}{link}"))
}
