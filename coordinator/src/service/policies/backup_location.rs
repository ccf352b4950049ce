//! Checks that the location of a policy's backup is apart from the archive and from other backups.
//!
//! Whoever removes or expires the outer of two nested locations also destroys the inner one.

use crate::policies::Record;
use crate::service::store_unavailable;
use crate::service::stored_notes::{archive_settings, row_key};
use heddle_archive::location::{self, Location};
use heddle_archive::settings::{BACKUP_NOTES, Settings};
use heddle_proto::policy::Policy;
use heddle_store::StoreClient;
use tonic::Status;

/// Fails if the policy's backup is at the archive's location, or is nested with the archive, with the backup of another
/// of `policies`, or with an earlier backup. The location itself is not accessed.
pub(super) async fn check_backup_location(
    store: &StoreClient,
    policy: &Policy,
    policies: &[Record],
) -> Result<(), Status> {
    let Some(url) = &policy.backup else { return Ok(()) };
    Location::parse(url).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    let refuse = |problem: String| -> Result<(), Status> {
        Err(Status::invalid_argument(format!("{url} {problem}; a backup needs a location of its own")))
    };
    if let Some(archive) = archive_settings(store).await? {
        if location::is_same(&archive.url, url) {
            return refuse("is the cluster's archive".into());
        }
        if location::is_nested(&archive.url, url) {
            return refuse(format!("is inside or contains the cluster's archive at {}", archive.url));
        }
    }
    let rows = store.meta_scan(&row_key(BACKUP_NOTES)).await.map_err(store_unavailable)?;
    let settings = rows.iter().filter_map(|row| serde_json::from_slice::<Settings>(&row.value).ok());
    let mut backups: Vec<String> = settings.map(|settings| settings.url).collect();
    // The cluster never forgets a backup, so one misplaced `heddle backup` must not block an existing backup for ever.
    if backups.iter().any(|known| location::is_same(known, url)) {
        backups.clear();
    }
    let others = policies.iter().filter(|other| other.policy.name != policy.name);
    backups.extend(others.filter_map(|other| other.policy.backup.clone()));
    match backups.iter().find(|other| location::is_nested(other, url)) {
        Some(other) => refuse(format!("is inside or contains the backup at {other}")),
        None => Ok(()),
    }
}
