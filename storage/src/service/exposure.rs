//! Refuses label changes with which a recorder would make a policy delete another user's recording.

use crate::repair::reader::Reader;
use crate::service::shards::Shards;
use crate::service::{internal, origin};
use crate::state::schema::Key;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{DAMAGED_NOTES, Damaged};
use heddle_proto::policy::expiry::{Retention, shortened_lifetime};
use heddle_proto::policy::{KEY, Policy};
use heddle_proto::view::RecordingView;
use heddle_proto::wire::notes::{LAST_MATCH, LAST_REPLAY, VERIFIED};
use heddle_proto::{Manifest, v1};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tonic::Status;

/// The part of a policy's row that the check needs.
#[derive(Deserialize)]
struct PolicyRow {
    policy: Policy,
}

/// Fails if the policies would delete a recording sooner with the manifest `new` than with the one in `row`, unless
/// the caller is an operator or has stored the recording.
pub(crate) async fn authorize_exposure(
    shards: &Shards,
    reader: &Reader,
    caller: &Caller,
    row: &v1::RecordingRow,
    new: &[u8],
) -> Result<(), Status> {
    if caller.has(Role::Operator) || caller.name().is_some_and(|name| origin::is_owner(&row.manifest, name)) {
        return Ok(());
    }
    shards.read_index(0).await?;
    let stored = read_rows::<PolicyRow>(reader, KEY).await?;
    let policies: Vec<Retention> =
        stored.into_iter().filter_map(|row| Retention::of(&row.policy.into(), false)).collect();
    if policies.is_empty() {
        return Ok(());
    }
    let before = view(reader, row, &row.manifest).await?;
    let after = view(reader, row, new).await?;
    if shortened_lifetime(&policies, Some(&before), &after, unix_ms()).is_none() {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "changing these labels of recording {} needs the role operator, because a policy would then delete it \
         sooner, and the caller did not record it",
        before.id.short()
    )))
}

/// Returns the view of a recording with this manifest, with all the fields that a selector can test.
async fn view(reader: &Reader, row: &v1::RecordingRow, manifest: &[u8]) -> Result<RecordingView, Status> {
    let manifest = Manifest::decode(manifest).map_err(|error| Status::data_loss(error.to_string()))?;
    let key = |prefix: &str| format!("note/{prefix}{}", manifest.id);
    let mut view = RecordingView::new(row, &manifest, false);
    view.set_replay_results(
        read_rows(reader, &key(LAST_REPLAY)).await?.first(),
        read_rows(reader, &key(LAST_MATCH)).await?.first(),
        read_rows(reader, &key(VERIFIED)).await?.first(),
    );
    view.archive_damage =
        read_rows::<Damaged>(reader, &key(DAMAGED_NOTES)).await?.pop().map(|note| note.reason);
    Ok(view)
}

/// Reads the coordinator's rows whose keys start with `prefix`, and skips those that cannot be parsed.
async fn read_rows<T: DeserializeOwned>(reader: &Reader, prefix: &str) -> Result<Vec<T>, Status> {
    let mut values = vec![];
    let mut after = String::new();
    loop {
        let page = reader.catalog.meta(prefix, &after).map_err(internal)?;
        let Some((last, _)) = page.last() else { return Ok(values) };
        after = last.clone();
        for (key, at) in page {
            let json = reader.read(&Key::meta(&key).0, at).await.map_err(internal)?;
            values.extend(serde_json::from_slice(&json).ok());
        }
    }
}
