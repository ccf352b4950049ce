//! Remembers which node has cached the answer or the summary for a span.
//!
//! A missing or wrong hint only makes another node replay the span, so the hints are neither stored nor checked.

use heddle_proto::{Hash, v1};
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;

/// The number of hints that the coordinator remembers. At this limit it forgets all of them.
const HINTS_MAX: usize = 200_000;

/// The name of a node, by the hash of a request or of a span.
#[derive(Default)]
pub(super) struct CacheHints(Mutex<HashMap<Hash, String>>);

impl CacheHints {
    /// Returns the node that has answered the same request, or else the one that has last searched the span.
    pub(super) fn node_for(&self, request: &v1::SpanQueryRequest) -> Option<String> {
        let hints = self.0.lock();
        hints.get(&request_key(request)).or_else(|| hints.get(&span_key(request))).cloned()
    }

    /// Notes that `node` has answered `request`. A search also leaves a summary of the span there.
    pub(super) fn add(&self, request: &v1::SpanQueryRequest, node: &str, is_search: bool) {
        let mut hints = self.0.lock();
        if hints.len() >= HINTS_MAX {
            hints.clear();
        }
        hints.insert(request_key(request), node.into());
        if is_search {
            hints.insert(span_key(request), node.into());
        }
    }

    /// Drops all hints at a node, so that the next spans do not wait for it too.
    pub(super) fn forget(&self, node: &str) {
        self.0.lock().retain(|_, name| name != node);
    }
}

fn request_key(request: &v1::SpanQueryRequest) -> Hash {
    Hash::of(&request.encode_to_vec())
}

fn span_key(request: &v1::SpanQueryRequest) -> Hash {
    let recording = request.target.as_ref().map(|target| &target.recording);
    let start = request.span.as_ref().map(|span| span.from_icount);
    Hash::of(format!("{recording:?} {start:?}").as_bytes())
}
