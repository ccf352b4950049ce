//! Sets the owner and corrects the date in the manifest of a new recording.
//!
//! Only a caller without the role `operator` is recorded as the owner. `exposure` uses that name to decide whose
//! recordings the caller may make expire sooner.

use bytes::Bytes;
use serde_json::{Map, Value};

/// The manifest's field with the name of the user who stored the recording. Only the store reads it.
const OWNER: &str = "recorded_by";
/// The difference between two clocks that is not corrected, because a delayed request would look the same.
const SKEW_IGNORED_MS: u64 = 10_000;

/// Returns the manifest with its owner, and with its date moved from the recorder's clock to the store's.
///
/// An import or a restore sends no clock, and keeps its date. A manifest that needs no change keeps its bytes.
pub(super) fn stamped(
    manifest: Bytes,
    owner: Option<&str>,
    recorder_unix_ms: Option<u64>,
    now: u64,
) -> Bytes {
    let wrong_clock = recorder_unix_ms.filter(|theirs| theirs.abs_diff(now) > SKEW_IGNORED_MS);
    if owner.is_none() && wrong_clock.is_none() {
        return manifest;
    }
    let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&manifest) else { return manifest };
    if let Some((theirs, created)) = wrong_clock.zip(fields.get("created_unix_ms").and_then(Value::as_u64)) {
        fields.insert("created_unix_ms".into(), now.saturating_sub(theirs.saturating_sub(created)).into());
    }
    fields.extend(owner.map(|name| (OWNER.into(), name.into())));
    Value::from(fields).to_string().into()
}

/// Returns whether the user with this name stored the recording.
pub(super) fn is_owner(manifest: &[u8], name: &str) -> bool {
    serde_json::from_slice::<Value>(manifest).is_ok_and(|fields| fields[OWNER] == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrects_only_a_wrong_clock() {
        let manifest = Bytes::from(r#"{ "created_unix_ms": 100000 }"#);
        let date = |recorder, now| {
            serde_json::from_slice::<Value>(&stamped(manifest.clone(), None, recorder, now)).unwrap()["created_unix_ms"]
                .clone()
        };
        assert_eq!(date(Some(103_000), 900_000), 897_000);
        assert_eq!(date(Some(103_000), 50_000), 47_000);
        assert_eq!(stamped(manifest.clone(), None, Some(103_000), 105_000), manifest);
        assert_eq!(stamped(manifest.clone(), None, None, 900_000), manifest);
    }

    #[test]
    fn recorder_cannot_name_another_owner() {
        let manifest = stamped(r#"{"recorded_by": "ann"}"#.into(), Some("ci"), None, 0);
        assert!(is_owner(&manifest, "ci") && !is_owner(&manifest, "ann"));
    }
}
