//! Prevents races between deletions and other work on an archive. The only atomic operation that this needs
//! from the object store is to create an object if it does not exist yet.
//!
//! ```text
//! a deleter   creates a deletion lease > checks that it may still delete > deletes > ends the lease
//! any other   makes its claim          > waits for the existing leases   > checks which objects exist
//! ```
//! Either the deleting process sees the claim and does not delete, or the claiming process sees that the
//! objects are gone. A process makes a claim by starting a new epoch as the archive's owner, by taking a
//! [`Lock`], or by making a row of the store refer to a new object.
//!
//! A lease ends when its object is deleted. If the bucket refuses that, an end marker is created instead, so
//! that no other process has to wait. Locks are stored in the folder `turns/`, and leases in `rounds/`.

use crate::bucket::Bucket;
use crate::delete;
use crate::names::{ENDED_ROUNDS, Name, ROUNDS, TURNS};
use crate::request::{Failure, failure_of};
use crate::settings::Archive;
use anyhow::{Result, ensure};
use bytes::Bytes;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// The duration of a deletion lease. Its holder starts no deletion after this time.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(20);
/// The time after which other processes end a deletion lease that is still open. They assume that the lease's
/// holder has died, and that none of the holder's requests is still on its way to the object store.
const LEASE_TIMEOUT: Duration = Duration::from_secs(40);
const ENDED: &str = "ended";
const POLL: Duration = Duration::from_millis(100);

/// The lock that a sweep, compaction or backup must hold to delete objects. Acquiring the lock revokes it
/// from the previous holder.
pub(crate) struct Lock<'a> {
    pub archive: &'a Archive,
    number: u64,
}

impl Lock<'_> {
    pub(crate) async fn take(archive: &Archive) -> Result<Lock<'_>> {
        archive.ensure_ours().await?;
        let bucket = &archive.bucket;
        let nonce = format!("{:020}", rand::random::<u64>());
        let number = claim(bucket, TURNS, Name::Lock, nonce.into()).await?;
        remove_old_markers(bucket, number).await?;
        Ok(Lock { archive, number })
    }

    /// Fails if another cluster or another process has taken over.
    pub(crate) async fn ensure_held(&self) -> Result<()> {
        self.archive.ensure_ours().await?;
        ensure!(
            highest(&self.archive.bucket, TURNS).await? == self.number,
            "another sweep, compaction or backup has started at {}: try again after it has finished",
            self.archive.settings.url
        );
        Ok(())
    }
}

/// Removes earlier locks and ended leases. Stops if the bucket refuses a deletion, so they accumulate in such a bucket.
async fn remove_old_markers(bucket: &Bucket, lock: u64) -> Result<()> {
    let mut old: Vec<Name> = bucket.list(TURNS).await?.into_iter().map(|listed| listed.name).collect();
    old.retain(|name| *name < Name::Lock(lock));
    for lease in ended_leases(bucket).await? {
        old.extend([Name::Lease(lease), Name::EndedLease(lease)]);
    }
    for name in &old {
        if is_our_marker(bucket, name).await? && !delete::marker(bucket, name).await? {
            break;
        }
    }
    Ok(())
}

/// Returns whether a lock or lease object exists and has contents that Heddle writes: a number, an owner's
/// name or "ended". The name alone is not enough, because a user's file could happen to have a name such as
/// `turns/20240101`.
async fn is_our_marker(bucket: &Bucket, name: &Name) -> Result<bool> {
    let text = match bucket.get_range(name, 0, 32).await {
        Err(error) if failure_of(&error) == Some(Failure::Missing) => return Ok(false),
        result => result?,
    };
    Ok(text == ENDED || (10..=20).contains(&text.len()) && text.iter().all(u8::is_ascii_hexdigit))
}

/// Returns the highest epoch or lock number in a folder, or zero if the folder is empty.
pub(crate) async fn highest(bucket: &Bucket, folder: &str) -> Result<u64> {
    Ok(match bucket.list(folder).await?.pop().map(|listed| listed.name) {
        Some(Name::Owner(number) | Name::Lock(number)) => number,
        _ => 0,
    })
}

/// Creates the object for the next epoch or lock number, and returns that number. `bytes` is the object's
/// contents, and must differ from what any competing process writes. When this function returns, the
/// processes that hold lower numbers have stopped deleting.
pub(crate) async fn claim(bucket: &Bucket, folder: &str, name: fn(u64) -> Name, bytes: Bytes) -> Result<u64> {
    loop {
        let number = highest(bucket, folder).await? + 1;
        match bucket.create(&name(number), bytes.clone()).await {
            Ok(_) => return wait_for_leases(bucket).await.map(|()| number),
            // A competitor claimed this number first.
            Err(_) if highest(bucket, folder).await? >= number => {}
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn end_lease(bucket: &Bucket, lease: u64) -> Result<()> {
    if !delete::marker(bucket, &Name::Lease(lease)).await? {
        bucket.create(&Name::EndedLease(lease), ENDED.into()).await?;
    }
    Ok(())
}

async fn ended_leases(bucket: &Bucket) -> Result<HashSet<u64>> {
    let listed = bucket.list(ENDED_ROUNDS).await?.into_iter();
    Ok(listed
        .filter_map(|listed| if let Name::EndedLease(lease) = listed.name { Some(lease) } else { None })
        .collect())
}

/// Waits until all deletion leases that exist now have ended.
pub(crate) async fn wait_for_leases(bucket: &Bucket) -> Result<()> {
    wait_at_most(bucket, LEASE_TIMEOUT).await
}

async fn wait_at_most(bucket: &Bucket, timeout: Duration) -> Result<()> {
    let leases = bucket.list(ROUNDS).await?;
    if leases.is_empty() {
        return Ok(());
    }
    let ended = ended_leases(bucket).await?;
    let deadline = Instant::now() + timeout;
    for listed in leases {
        let Name::Lease(lease) = listed.name else { continue };
        if ended.contains(&lease) {
            continue;
        }
        while is_our_marker(bucket, &listed.name).await? && !bucket.has(&Name::EndedLease(lease)).await? {
            match Instant::now() < deadline {
                true => tokio::time::sleep(POLL).await,
                false => end_lease(bucket, lease).await?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delete::Evidence;
    use crate::names::new_owner;
    use crate::settings::tests::{archive, take_over};

    #[tokio::test]
    async fn only_the_newest_lock_of_the_newest_owner_deletes() {
        let (archive, _dir) = archive().await;
        let unneeded = [(Name::Data(1), Evidence::RecordedDeletion)];
        let delete = async |lock: &Lock<'_>| delete::data(lock, None, &unneeded).await;
        archive.bucket.create(&Name::Data(1), "a".into()).await.unwrap();
        let first = Lock::take(&archive).await.unwrap();
        let second = Lock::take(&archive).await.unwrap();
        assert!(delete(&first).await.unwrap_err().to_string().contains("another sweep"));
        let new = take_over(&archive).await;
        assert!(delete(&second).await.unwrap_err().to_string().contains("another cluster"));
        assert!(archive.bucket.has(&Name::Data(1)).await.unwrap());
        delete(&Lock::take(&new).await.unwrap()).await.unwrap();
        assert!(!archive.bucket.has(&Name::Data(1)).await.unwrap());
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }

    #[tokio::test]
    async fn takeover_waits_for_a_lease_until_it_ends_or_times_out() {
        let (archive, _dir) = archive().await;
        archive.bucket.create(&Name::Lease(1), new_owner().into()).await.unwrap();
        let mut takeover = std::pin::pin!(take_over(&archive));
        assert!(tokio::time::timeout(5 * POLL, &mut takeover).await.is_err(), "the takeover did not wait");
        archive.bucket.create(&Name::EndedLease(1), "ended".into()).await.unwrap();
        let archive = takeover.await;
        archive.bucket.create(&Name::Lease(2), new_owner().into()).await.unwrap();
        wait_at_most(&archive.bucket, POLL).await.unwrap();
        assert!(!archive.bucket.has(&Name::Lease(2)).await.unwrap());
        Lock::take(&archive).await.unwrap();
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }
}
