//! A change to a recording that has ended. During an outage, it waits in a file `*.change` next to the outboxes.

use crate::delivery::end_file::write_atomically;
use crate::delivery::leftover;
use anyhow::Result;
use heddle_link::clock::unix_ms;
use heddle_proto::trash::{GRACE_SECONDS, TrashMark};
use heddle_proto::{RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

pub(crate) const EXTENSION: &str = "change";

/// The name under which the trash lists the recordings of [`Action::Trash`].
const DELETED_BY: &str = "exec --keep fail";

/// The labels to set, and those to remove.
pub type Labels = BTreeMap<String, Option<String>>;

/// What to do with a recording.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Set these labels, and remove those without a value.
    Label(Labels),
    /// Change the labels in the same way, and move the recording to the trash. A later change of labels would undelete it.
    Trash(Labels),
    /// Delete the recording for good.
    Delete,
}

/// A change that the writer of a recording asks for.
#[derive(Serialize, Deserialize)]
pub struct Change {
    /// The recording.
    pub id: RecordingId,
    /// The writer's token, which a deletion needs.
    pub token: [u8; 16],
    /// The change itself.
    pub action: Action,
}

impl Change {
    /// Makes the change now.
    pub async fn apply(&self, store: &StoreClient) -> Result<(), StoreError> {
        let mut request = v1::LabelRequest { recording: self.id.to_vec().into(), ..Default::default() };
        let labels = match &self.action {
            Action::Delete => return store.delete_as(self.id, &self.token).await,
            Action::Label(labels) => labels,
            Action::Trash(labels) => {
                let mark = TrashMark::new(DELETED_BY, unix_ms(), GRACE_SECONDS);
                request.set.insert(TrashMark::LABEL.into(), mark.to_label());
                request.token = self.token.to_vec().into();
                labels
            }
        };
        for (key, value) in labels.clone() {
            match value {
                Some(value) => drop(request.set.insert(key, value)),
                None => request.remove.push(key),
            }
        }
        store.label(request).await
    }

    /// Leaves the change to the next recovery of the outboxes in `dir`. Changes are then made in any order.
    pub fn postpone(&self, dir: &Path) -> Result<()> {
        let name = format!("{}-{:08x}.{EXTENSION}", self.id, rand::random::<u32>());
        write_atomically(&dir.join(name), &[&serde_json::to_vec(self)?])
    }

    /// Makes the postponed change in `path` and deletes the file, unless the recording is not completely uploaded.
    pub(crate) async fn apply_postponed(store: &StoreClient, dir: &Path, path: &Path) -> Result<()> {
        let mut change: Change = match std::fs::read(path) {
            // Another process has made the change.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            read => serde_json::from_slice(&read?)?,
        };
        if leftover::exists(dir, change.id) {
            return Ok(());
        }
        change.id = leftover::final_id(store, change.id, &change.token).await?;
        match change.apply(store).await {
            Ok(()) | Err(StoreError::NotFound(_)) => drop(std::fs::remove_file(path)),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
