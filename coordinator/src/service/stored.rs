//! Reads batches, their submissions and their results from the store.

use super::scope::{Scope, in_scope};
use super::store_unavailable;
use crate::work::batch::{self, decode_results};
use crate::work::job::Job;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use prost::Message as _;
use tonic::Status;

/// Returns the rows of the batches whose ids start with `id`, oldest first.
pub(super) async fn batch_rows(store: &StoreClient, id: &str) -> Result<Vec<v1::BatchRow>, Status> {
    let rows = store.meta_scan(&format!("{}{id}", batch::KEY)).await.map_err(store_unavailable)?;
    let rows = rows.iter().map(|row| {
        v1::BatchRow::decode(&row.value[..])
            .map_err(|error| Status::data_loss(format!("cannot parse row {}: {error}", row.key)))
    });
    let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
    rows.sort_by_key(|row| row.created_unix_ms);
    Ok(rows)
}

/// Returns the stored row of a batch. The counts of a running batch are not up to date in that row.
pub(super) async fn batch_row(store: &StoreClient, id: &str) -> Result<Option<v1::BatchRow>, Status> {
    let rows = batch_rows(store, id).await?;
    Ok(rows.into_iter().find(|row| row.plan.as_ref().is_some_and(|plan| plan.id == id)))
}

/// Reads one page of a batch's results from the store, starting at row number `row`. Returns the number
/// and the jobs of each row.
pub(super) async fn stored_results(
    store: &StoreClient,
    id: &str,
    row: u32,
) -> Result<Vec<(u32, Vec<Option<Job>>)>, Status> {
    let prefix = batch::results_prefix(id);
    let from = row.checked_sub(1).map(|row| batch::results_key(id, row));
    let (rows, _) = store.meta_page(&prefix, &from.unwrap_or_default()).await.map_err(store_unavailable)?;
    let rows = rows.iter().map(|row| {
        let corrupt = |reason: String| Status::data_loss(format!("cannot parse row {}: {reason}", row.key));
        let number = row.key[prefix.len()..]
            .parse()
            .map_err(|_| corrupt("the key does not end in a row number".into()))?;
        decode_results(&row.value).map(|jobs| (number, jobs)).map_err(|error| corrupt(error.to_string()))
    });
    rows.collect()
}

/// Returns the messages that submitted a batch. Fails unless the caller may access all of the batch's
/// recordings.
pub(super) async fn stored_submission(
    store: &StoreClient,
    id: &str,
    scope: &Scope,
) -> Result<Vec<v1::BatchRequest>, Status> {
    let rows = store.meta_scan(&batch::entries_prefix(id)).await;
    let rows = rows.map_err(store_unavailable)?;
    let requests = rows.iter().map(|row| v1::BatchRequest::decode(&row.value[..]));
    let requests: Vec<v1::BatchRequest> =
        requests.collect::<Result<_, _>>().map_err(|error| Status::data_loss(error.to_string()))?;
    let mut entries = requests.iter().flat_map(|part| &part.entries);
    let may_access_all =
        entries.all(|entry| RecordingId::from_slice(&entry.recording).is_ok_and(|id| in_scope(scope, id)));
    if may_access_all {
        Ok(requests)
    } else {
        Err(Status::permission_denied("the batch has recordings outside the caller's label scope"))
    }
}
