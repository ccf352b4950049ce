//! Keeps deletions from racing with other work, using only objects that are created if absent.
//!
//! ```text
//! a deleter   announces a round > checks that it may still delete > deletes > ends the round
//! any other   makes its claim   > waits for the announced rounds  > checks which objects exist
//! ```
//! Either the round sees the claim, or the claimant sees what the round deleted. A claim is a new owner's epoch, the
//! next [`Turn`], or a row of the store that refers to a new object.
//!
//! A round ends when its announcement is deleted. If the bucket refuses that, an end marker is created instead, so
//! that no one has to wait.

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

/// A round starts no deletion after this time.
pub(crate) const ROUND_TIME: Duration = Duration::from_secs(20);
/// A round that stays announced for this long has lost its process, and its last request has had time to arrive.
const ROUND_TIMEOUT: Duration = Duration::from_secs(40);
const ENDED: &str = "ended";
const POLL: Duration = Duration::from_millis(100);

/// The lock that a sweep, compaction or backup needs to delete. Taking it revokes it from the previous holder.
pub(crate) struct Turn<'a> {
    pub archive: &'a Archive,
    number: u64,
}

impl Turn<'_> {
    pub(crate) async fn take(archive: &Archive) -> Result<Turn<'_>> {
        archive.ensure_ours().await?;
        let (bucket, nonce) = (&archive.bucket, format!("{:020}", rand::random::<u64>()));
        let number = claim(bucket, TURNS, Name::Turn, nonce.into()).await?;
        remove_old_markers(bucket, number).await?;
        Ok(Turn { archive, number })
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

/// Removes earlier turns and ended rounds, until the bucket refuses.
async fn remove_old_markers(bucket: &Bucket, turn: u64) -> Result<()> {
    let mut old: Vec<Name> = bucket.list(TURNS).await?.into_iter().map(|listed| listed.name).collect();
    old.retain(|name| *name < Name::Turn(turn));
    for round in ended_rounds(bucket).await? {
        old.extend([Name::Round(round), Name::EndedRound(round)]);
    }
    for name in &old {
        if is_our_marker(bucket, name).await? && !delete::marker(bucket, name).await? {
            break;
        }
    }
    Ok(())
}

/// Returns whether a marker exists and has the contents that Heddle writes: a number, an owner's name or "ended". A
/// user's file can have the name of a marker by accident, for example `turns/20240101`.
async fn is_our_marker(bucket: &Bucket, name: &Name) -> Result<bool> {
    let text = match bucket.get_range(name, 0, 32).await {
        Err(error) if failure_of(&error) == Some(Failure::Missing) => return Ok(false),
        result => result?,
    };
    Ok(text == ENDED || (10..=20).contains(&text.len()) && text.iter().all(u8::is_ascii_hexdigit))
}

/// Returns the highest epoch or turn in a folder, or zero if it is empty.
pub(crate) async fn highest(bucket: &Bucket, folder: &str) -> Result<u64> {
    Ok(match bucket.list(folder).await?.pop().map(|listed| listed.name) {
        Some(Name::Owner(number) | Name::Turn(number)) => number,
        _ => 0,
    })
}

/// Claims the next epoch or turn. `bytes` must differ from those of any competitor. When this returns, the holders of
/// lower numbers have stopped deleting.
pub(crate) async fn claim(bucket: &Bucket, folder: &str, name: fn(u64) -> Name, bytes: Bytes) -> Result<u64> {
    loop {
        let number = highest(bucket, folder).await? + 1;
        match bucket.create(&name(number), bytes.clone()).await {
            Ok(_) => return wait_for_rounds(bucket).await.map(|()| number),
            // A competitor claimed this number first.
            Err(_) if highest(bucket, folder).await? >= number => {}
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn end_round(bucket: &Bucket, round: u64) -> Result<()> {
    if !delete::marker(bucket, &Name::Round(round)).await? {
        bucket.create(&Name::EndedRound(round), ENDED.into()).await?;
    }
    Ok(())
}

async fn ended_rounds(bucket: &Bucket) -> Result<HashSet<u64>> {
    let listed = bucket.list(ENDED_ROUNDS).await?.into_iter();
    Ok(listed
        .filter_map(|listed| if let Name::EndedRound(round) = listed.name { Some(round) } else { None })
        .collect())
}

/// Waits until the rounds that are announced now have ended.
pub(crate) async fn wait_for_rounds(bucket: &Bucket) -> Result<()> {
    wait_at_most(bucket, ROUND_TIMEOUT).await
}

async fn wait_at_most(bucket: &Bucket, timeout: Duration) -> Result<()> {
    let rounds = bucket.list(ROUNDS).await?;
    if rounds.is_empty() {
        return Ok(());
    }
    let (ended, deadline) = (ended_rounds(bucket).await?, Instant::now() + timeout);
    for listed in rounds {
        let Name::Round(round) = listed.name else { continue };
        if ended.contains(&round) {
            continue;
        }
        while is_our_marker(bucket, &listed.name).await? && !bucket.has(&Name::EndedRound(round)).await? {
            match Instant::now() < deadline {
                true => tokio::time::sleep(POLL).await,
                false => end_round(bucket, round).await?,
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
    async fn only_the_newest_turn_of_the_newest_owner_deletes() {
        let (archive, _dir) = archive().await;
        let unneeded = [(Name::Data(1), Evidence::RecordedDeletion)];
        let delete = async |turn: &Turn<'_>| delete::data(turn, None, &unneeded).await;
        archive.bucket.create(&Name::Data(1), "a".into()).await.unwrap();
        let (first, second) = (Turn::take(&archive).await.unwrap(), Turn::take(&archive).await.unwrap());
        assert!(delete(&first).await.unwrap_err().to_string().contains("another sweep"));
        let new = take_over(&archive).await;
        assert!(delete(&second).await.unwrap_err().to_string().contains("another cluster"));
        assert!(archive.bucket.has(&Name::Data(1)).await.unwrap());
        delete(&Turn::take(&new).await.unwrap()).await.unwrap();
        assert!(!archive.bucket.has(&Name::Data(1)).await.unwrap());
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }

    #[tokio::test]
    async fn takeover_waits_for_a_round_until_it_ends_or_times_out() {
        let (archive, _dir) = archive().await;
        archive.bucket.create(&Name::Round(1), new_owner().into()).await.unwrap();
        let mut takeover = std::pin::pin!(take_over(&archive));
        assert!(tokio::time::timeout(5 * POLL, &mut takeover).await.is_err(), "the takeover did not wait");
        archive.bucket.create(&Name::EndedRound(1), "ended".into()).await.unwrap();
        let archive = takeover.await;
        archive.bucket.create(&Name::Round(2), new_owner().into()).await.unwrap();
        wait_at_most(&archive.bucket, POLL).await.unwrap();
        assert!(!archive.bucket.has(&Name::Round(2)).await.unwrap());
        Turn::take(&archive).await.unwrap();
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }
}
