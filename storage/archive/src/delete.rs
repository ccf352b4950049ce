//! The only module that deletes objects from an archive or a backup.
//!
//! An object is deleted only if all of these hold:
//!
//! 1. Its name has exactly Heddle's form. The type [`Name`] guarantees this.
//! 2. This cluster owns the archive. [`data`] and [`replaced_notes`] check this immediately before they delete.
//! 3. The caller has [`Evidence`] that the object is unnecessary. A missing row in the store is not evidence.
//!
//! [`marker`] is the exception to the last two rules. It accepts only locks and probes, which hold no data.

use crate::bucket::Bucket;
use crate::fence::{LEASE_DURATION, Lock, end_lease};
use crate::names::Name;
use crate::request::{Failure, failure_of};
use crate::settings::Archive;
use anyhow::{Context, Result, ensure};
use heddle_store::StoreClient;
use std::collections::HashSet;
use tokio::time::{Instant, timeout_at};

/// The maximum number of objects that are deleted under one lease.
const OBJECTS_PER_LEASE: usize = 100;
const TOO_SLOW: &str = "the object store responds too slowly to delete safely; try again";

/// The argument that [`Bucket::delete`] requires. Its private field keeps other modules from calling that function.
///
/// It must be defined here, although `bucket` then imports this module. A lower module would have to expose a
/// constructor to the whole crate. For the same reason, this module has no submodules.
pub(crate) struct Permit(());

/// The reason why an object is no longer needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The store or the deletion log has a record that the object's recording was deleted.
    RecordedDeletion,
    /// Another object has the same contents, or a newer version of them, and was read back intact.
    VerifiedReplacement,
    /// Nothing refers to the object, and the operator passed `--remove-unreferenced`.
    OperatorRequest,
}

/// The result of [`data`].
#[derive(Debug, Default)]
pub(crate) struct DeletionResult {
    pub deleted: HashSet<Name>,
    /// The first error, if the bucket refused a deletion.
    pub refusal: Option<String>,
}

/// Deletes entries, data objects and records of the deletion log, in the given order.
///
/// If `store` is given, objects that its rows refer to are skipped, because a recording that is being
/// archived may have started to use them after the caller chose them for deletion.
pub(crate) async fn data(
    lock: &Lock<'_>,
    store: Option<&StoreClient>,
    unneeded: &[(Name, Evidence)],
) -> Result<DeletionResult> {
    let bucket = lock.archive.bucket.clone().with_rate_limit(None);
    let mut outcome = DeletionResult::default();
    let mut rest = unneeded;
    while !rest.is_empty() {
        let batch = &rest[..rest.len().min(OBJECTS_PER_LEASE)];
        // Create the deletion lease before checking that the objects may be deleted. If another process
        // starts to use the objects after that check, it sees the lease and waits until the deletion has
        // ended (see the module `fence`).
        let lease = rand::random();
        let deadline = Instant::now() + LEASE_DURATION;
        bucket.create(&Name::Lease(lease), lock.archive.settings.owner.clone().into()).await?;
        let in_use = match check(lock, store, batch).await {
            Ok(in_use) => in_use,
            Err(error) => return end_lease(&bucket, lease).await.and(Err(error)),
        };
        let deleted_before = outcome.deleted.len();
        for (index, (name, evidence)) in batch.iter().enumerate() {
            // If half of the lease's time has passed, delete the remaining objects under a new lease. On a
            // slow object store, a request could otherwise still be running when the lease expires.
            if index > 0 && Instant::now() + LEASE_DURATION / 2 > deadline {
                break;
            }
            rest = &rest[1..];
            if name.object().is_some_and(|object| in_use.contains(&object)) {
                continue;
            }
            ensure!(Instant::now() < deadline, TOO_SLOW);
            tracing::debug!(%name, ?evidence, "deleting");
            match timeout_at(deadline, bucket.delete(name, Permit(()))).await.context(TOO_SLOW)? {
                Ok(()) => drop(outcome.deleted.insert(name.clone())),
                Err(error) if failure_of(&error) == Some(Failure::Refused) => {
                    outcome.refusal.get_or_insert_with(|| format!("{error:#}"));
                }
                // The failed delete request may still take effect, so leave the deletion lease in place until
                // it times out.
                Err(error) => return Err(error),
            }
        }
        end_lease(&bucket, lease).await?;
        if outcome.refusal.is_some() && outcome.deleted.len() == deleted_before {
            break;
        }
    }
    Ok(outcome)
}

/// Checks that this process may still delete, and returns the objects of the batch that the store refers to.
async fn check(lock: &Lock<'_>, store: Option<&StoreClient>, batch: &[(Name, Evidence)]) -> Result<Vec<u64>> {
    lock.ensure_held().await?;
    let objects: Vec<u64> = batch.iter().filter_map(|(name, _)| name.object()).collect();
    match store {
        Some(store) => Ok(store.named_objects(&objects).await?),
        None => Ok(vec![]),
    }
}

/// Deletes old objects in `notes/` after their replacement was written and checked. Stops without an error if
/// the bucket refuses a deletion.
pub(crate) async fn replaced_notes(archive: &Archive, names: &[Name]) -> Result<()> {
    archive.ensure_ours().await?;
    for name in names {
        assert!(matches!(name, Name::Notes { .. } | Name::MoreNotes { .. }), "{name} does not hold notes");
        if !unless_refused(archive.bucket.delete(name, Permit(())).await)? {
            break;
        }
    }
    Ok(())
}

/// Deletes an object that holds no data: a lock, a deletion lease, a lease's end marker or a permission
/// probe. Returns false if the bucket refuses.
pub(crate) async fn marker(bucket: &Bucket, name: &Name) -> Result<bool> {
    let is_marker = matches!(name, Name::Lock(_) | Name::Lease(_) | Name::EndedLease(_) | Name::Probe(_));
    assert!(is_marker, "{name} is not a marker");
    unless_refused(bucket.delete(name, Permit(())).await)
}

fn unless_refused(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if failure_of(&error) == Some(Failure::Refused) => Ok(false),
        result => result.map(|()| true),
    }
}
