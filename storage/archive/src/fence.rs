//! Keeps deletions apart from everybody else's work, by objects that are created only if they are absent.
//!
//! ```text
//! who deletes   announces a round > looks whether it still may > deletes > takes the announcement away
//! all others    make their claim  > wait for the announced rounds > look at what is there
//! ```
//! So a round sees the claim, or the claim's maker sees what the round has done. A claim is a new owner's epoch, the
//! next [`Turn`], or the store's rows that name a new object.

use crate::bucket::Bucket;
use crate::settings::Archive;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;

const TURNS: &str = "turns";
const ROUNDS: &str = "rounds";
/// Objects that one round deletes.
pub(crate) const ROUND_OBJECTS: usize = 100;
/// No deletion begins later in a round.
const ROUND_TIME: Duration = Duration::from_secs(20);
/// A round that is announced for so long has lost its process, and its last request has had time to arrive.
const LOST: Duration = Duration::from_secs(40);
const POLL: Duration = Duration::from_millis(100);

/// The right to delete. One sweep, compaction or backup has it; the next one takes it away.
pub(crate) struct Turn<'a> {
    archive: &'a Archive,
    number: u64,
}

impl Turn<'_> {
    pub(crate) async fn take(archive: &Archive) -> Result<Turn<'_>> {
        archive.ensure_ours().await?;
        let drawn = rand::random::<u64>().to_string();
        let number = claim(&archive.bucket, TURNS, drawn.into()).await?;
        archive.bucket.delete(&format!("{TURNS}/{:08}", number - 1)).await?;
        Ok(Turn { archive, number })
    }

    pub(crate) async fn ensure_ours(&self) -> Result<()> {
        self.archive.ensure_ours().await?;
        ensure!(
            newest(&self.archive.bucket, TURNS).await? == self.number,
            "another sweep, compaction or backup has begun at {}: try again once it has ended",
            self.archive.settings.url
        );
        Ok(())
    }

    /// Deletes objects, in their order.
    pub(crate) async fn delete(&self, names: &[String]) -> Result<()> {
        for names in names.chunks(ROUND_OBJECTS) {
            self.round(async { Ok(names.to_vec()) }).await?;
        }
        Ok(())
    }

    /// One round. `names` is asked once the round is announced.
    pub(crate) async fn round(&self, names: impl Future<Output = Result<Vec<String>>>) -> Result<()> {
        const SLOW: &str = "the archive's service is too slow to delete safely; try again";
        let (bucket, until) = (self.archive.bucket.clone().held_to(None), Instant::now() + ROUND_TIME);
        let announcement = format!("{ROUNDS}/{:016x}", rand::random::<u64>());
        bucket.create(&announcement, self.archive.settings.owner.clone().into()).await?;
        let names = async { self.ensure_ours().await.and(names.await) }.await;
        // A deletion that fails may yet arrive: the announcement stays then.
        for name in names.iter().flatten() {
            ensure!(Instant::now() < until, SLOW);
            tokio::time::timeout_at(until, bucket.delete(name)).await.context(SLOW)??;
        }
        bucket.delete(&announcement).await?;
        names.map(drop)
    }
}

/// The highest number in a folder; zero, if it is empty.
pub(crate) async fn newest(bucket: &Bucket, folder: &str) -> Result<u64> {
    let listed = bucket.list(folder).await?;
    Ok(listed.iter().filter_map(|object| object.name.rsplit('/').next()?.parse().ok()).max().unwrap_or(0))
}

/// Takes the next number of a folder, with bytes that nobody else has. Holders of lower ones delete no more.
pub(crate) async fn claim(bucket: &Bucket, folder: &str, bytes: Bytes) -> Result<u64> {
    loop {
        let number = newest(bucket, folder).await? + 1;
        match bucket.create(&format!("{folder}/{number:08}"), bytes.clone()).await {
            Ok(_) => return wait_for_rounds(bucket).await.map(|()| number),
            // Somebody has taken it at the same time.
            Err(_) if newest(bucket, folder).await? >= number => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns once the rounds that are announced now have ended.
pub(crate) async fn wait_for_rounds(bucket: &Bucket) -> Result<()> {
    wait_at_most(bucket, LOST).await
}

async fn wait_at_most(bucket: &Bucket, time: Duration) -> Result<()> {
    let rounds = bucket.list(ROUNDS).await?;
    let lost = Instant::now() + time;
    for round in rounds {
        while bucket.has(&round.name).await? {
            match Instant::now() < lost {
                true => tokio::time::sleep(POLL).await,
                false => bucket.delete(&round.name).await?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::settings::tests::archive;

    #[tokio::test]
    async fn only_the_newest_turn_of_the_newest_owner_deletes() {
        let (archive, _dir) = archive().await;
        let names = ["data/a".to_string()];
        archive.bucket.create(&names[0], "a".into()).await.unwrap();
        let (first, second) = (Turn::take(&archive).await.unwrap(), Turn::take(&archive).await.unwrap());
        assert!(first.delete(&names).await.unwrap_err().to_string().contains("another sweep"));
        let new = Archive::take(&archive.settings.url).await.unwrap();
        assert!(second.delete(&names).await.unwrap_err().to_string().contains("another cluster"));
        assert!(archive.bucket.has(&names[0]).await.unwrap());
        Turn::take(&new).await.unwrap().delete(&names).await.unwrap();
        assert!(!archive.bucket.has(&names[0]).await.unwrap());
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_takeover_waits_for_a_round_and_not_for_ever() {
        let (archive, _dir) = archive().await;
        archive.bucket.create("data/a", "a".into()).await.unwrap();
        let turn = Turn::take(&archive).await.unwrap();
        let mut takeover = std::pin::pin!(Archive::take(&archive.settings.url));
        let names = async {
            assert!(tokio::time::timeout(5 * POLL, &mut takeover).await.is_err(), "it has not waited");
            Ok(vec!["data/a".into()])
        };
        turn.round(names).await.unwrap();
        assert!(!takeover.await.unwrap().bucket.has("data/a").await.unwrap());
        archive.bucket.create("rounds/lost", "a".into()).await.unwrap();
        wait_at_most(&archive.bucket, POLL).await.unwrap();
        assert_eq!(archive.bucket.list(ROUNDS).await.unwrap(), []);
    }
}
