//! Moves recordings to the [trash](heddle_proto::trash), lists it and purges it. A change of labels undeletes.

use super::{StoreClient, StoreError};
use crate::wire::TrashScope;
use heddle_link::boxed;
use heddle_proto::trash::TrashMark;
use heddle_proto::{RecordingId, v1};

impl StoreClient {
    /// Returns all recordings, including those in the trash. Use this to decide which data is still needed.
    #[boxed]
    pub async fn list_with_trash(&self) -> Result<Vec<v1::RecordingRow>, StoreError> {
        self.find_in(v1::ListRequest::default(), TrashScope::Included).await
    }

    /// Deletes a recording for a rule: moves it to the trash, or deletes it for good if the mark has no grace period.
    #[boxed]
    pub async fn move_to_trash(&self, id: RecordingId, mark: &TrashMark) -> Result<(), StoreError> {
        if mark.grace_seconds == 0 {
            return self.delete(id).await;
        }
        let set = [(TrashMark::LABEL.into(), mark.to_label())].into();
        self.label(v1::LabelRequest { recording: id.to_vec().into(), set, ..Default::default() }).await
    }

    /// Deletes a recording in the trash for good. Fails with [`StoreError::Conflict`] if it has been undeleted.
    #[boxed]
    pub async fn purge(&self, id: RecordingId) -> Result<(), StoreError> {
        let request = v1::DeleteRequest { recording: id.to_vec().into(), ..Default::default() };
        let done = self.write(id, request, |mut client, mut request| async move {
            TrashScope::Only.attach(request.metadata_mut());
            client.delete(request).await
        });
        match done.await {
            Ok(_) | Err(StoreError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
