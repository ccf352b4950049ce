//! Changes the labels of a finished recording. Labels are the only part of a manifest that can change.

use crate::service::authorization::labels_of;
use crate::service::exposure::authorize_exposure;
use crate::service::recordings::{describe, read_manifest};
use crate::service::shards::feature_unavailable;
use crate::service::{StoreService, internal, recording_id};
use crate::state::command::Command;
use crate::state::levels::LABELS;
use crate::state::schema::{Key, RecordingRow, RecordingState};
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::manifest::{HOLD, MANIFEST_BYTES_MAX};
use heddle_proto::trash::{TrashMark, is_in_trash};
use heddle_proto::{Manifest, v1};
use heddle_store::wire::Attempt;
use serde_json::Value;
use tonic::Status;

fn invalid(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("cannot change the labels: {reason}"))
}

/// Returns the manifest with the requested label changes. Fields added by later releases are preserved.
fn relabelled(manifest: &[u8], request: &v1::LabelRequest) -> Result<Vec<u8>, Status> {
    let mut manifest: Value = serde_json::from_slice(manifest).map_err(invalid)?;
    let labels =
        manifest.as_object_mut().ok_or_else(|| invalid("the manifest is not a JSON object"))?.entry("labels");
    let labels = labels.or_insert_with(|| Value::Object(Default::default()));
    let labels =
        labels.as_object_mut().ok_or_else(|| invalid("the manifest's labels are not a JSON object"))?;
    // Any change undeletes a recording in the trash, because the new labels may be meant to protect it.
    labels.remove(TrashMark::LABEL);
    for key in &request.remove {
        labels.remove(key);
    }
    for (key, value) in &request.set {
        if key.is_empty() {
            return Err(invalid("a label has no name"));
        }
        labels.insert(key.clone(), value.clone().into());
    }
    let sorted = serde_json::to_vec(&manifest).map_err(invalid)?;
    // Check that readers can decode the new manifest. Prefer a recorder's order of the keys, so that undoing a change
    // gives the original bytes and the same export.
    let usual = Manifest::decode(&sorted).map_err(invalid)?.encode();
    let manifest = if serde_json::from_slice(&usual).ok() == Some(manifest) { usual } else { sorted };
    match manifest.len() > MANIFEST_BYTES_MAX {
        true => Err(invalid("the labels are too long")),
        false => Ok(manifest),
    }
}

/// Returns whether the new manifest removes or changes a legal hold of the old one.
fn alters_hold(old: &[u8], new: &[u8]) -> bool {
    let hold = |manifest| serde_json::from_slice::<Value>(manifest).ok()?["labels"].get(HOLD).cloned();
    hold(old).is_some_and(|value| hold(new) != Some(value))
}

impl StoreService {
    pub(crate) async fn relabel(
        &self,
        attempt: Option<Attempt>,
        caller: &Caller,
        request: v1::LabelRequest,
    ) -> Result<(), Status> {
        let recording = recording_id(&request.recording)?;
        caller.audit_labels(&request);
        self.authorizer.authorize(caller, recording).await?;
        let shard = self.placements.shard_of(recording, false).await?;
        // Serialize label changes, because each one reads the manifest that the previous one wrote.
        let _guard = self.labelling.write().await;
        self.shards.read_index(shard).await?;
        if !self.shards.has_level(shard, LABELS).await? {
            return Err(feature_unavailable("cannot change labels"));
        }
        let row = self.catalog.get::<RecordingRow>(&Key::recording(shard, recording)).map_err(internal)?;
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            return Err(Status::not_found("no such recording"));
        };
        let old = read_manifest(&self.reader, shard, recording, &row).await?;
        let manifest = relabelled(&old, &request)?;
        if !caller.has(Role::Operator) && alters_hold(&old, &manifest) {
            return Err(Status::permission_denied(format!(
                "removing or changing the label {HOLD} of recording {} needs the role operator",
                recording.short()
            )));
        }
        if !caller.has(Role::Operator) && request.set.contains_key(TrashMark::LABEL) {
            self.authorizer.authorize_writer(shard, recording, &request.token).await?;
        }
        if request.set.contains_key(TrashMark::LABEL) && !is_in_trash(&labels_of(&old)) {
            self.authorizer.check_not_paused(recording).await?;
        }
        let before = v1::RecordingRow { manifest: old, ..describe(&self.catalog, shard, recording, row)? };
        authorize_exposure(&self.shards, &self.reader, caller, &before, &manifest).await?;
        // A label-scoped caller must still have access to the recording with its new labels.
        self.authorizer.authorize_manifest(caller, &manifest)?;
        self.shards.propose_attempt(attempt, shard, Command::Relabel { recording }, manifest.into()).await?;
        // Record the removal of the legal hold even if this cluster's copy of the recording had no hold,
        // because the copy in a backup may still have one.
        let removes_hold = request.remove.iter().any(|key| key == HOLD) && !request.set.contains_key(HOLD);
        if removes_hold && caller.has(Role::Operator) {
            self.deletion_records.record_hold_release(recording).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = r#"{"version":7,"id":"07070707070707070707070707070707","name":"a","labels":{"a":"1","b":"2"},
        "created_unix_ms":1,"build":"builtin-0.4.0","emulator":{"builtin":{"machine":{"memory_bytes":16777216,
        "shift":3,"sleep":"on","bios":null,"kernel":null,"initrd":null,"append":"","drives":[]},
        "positions":{"check_every":1000000,"digest_every":10000000,"snapshot_every":0,"snapshots_at":[]}}},"later":7}"#;

    #[test]
    fn only_the_labels_change() {
        let set = [("b".to_string(), "3".to_string()), ("c".into(), "4".into())].into();
        let request = v1::LabelRequest { remove: vec!["a".into(), "x".into()], set, ..Default::default() };
        let changed = relabelled(MANIFEST.as_bytes(), &request).unwrap();
        let mut value: Value = serde_json::from_slice(&changed).unwrap();
        assert_eq!(value["labels"], serde_json::json!({ "b": "3", "c": "4" }));
        value["labels"] = serde_json::json!({ "a": "1", "b": "2" });
        assert_eq!(value, serde_json::from_str::<Value>(MANIFEST).unwrap());
        let long = [("a".to_string(), "x".repeat(MANIFEST_BYTES_MAX))].into();
        for set in [[(String::new(), String::new())].into(), long] {
            relabelled(MANIFEST.as_bytes(), &v1::LabelRequest { set, ..Default::default() }).unwrap_err();
        }
    }
}
