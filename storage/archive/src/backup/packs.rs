//! Knows where a backup has its packs, and copies each missing one once, however many recordings need it at a time.

use crate::bucket::Bucket;
use crate::format::{PackPart, to_pack_part};
use crate::source::Source;
use anyhow::Result;
use heddle_proto::{Hash, v1};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::HashSet;
use tokio::sync::Notify;

pub(super) struct Packs {
    /// The packs that passed the checks, or that this run has written.
    intact: Mutex<LruCache<Hash, PackPart>>,
    /// The packs that are being copied. Lock this before `intact`.
    claimed: Mutex<HashSet<Hash>>,
    released: Notify,
}

/// The right to copy some packs.
struct Claim<'a> {
    owner: &'a Packs,
    found: Vec<PackPart>,
    missing: Vec<(Hash, v1::PackPlace)>,
}

impl Packs {
    pub(super) fn new(intact: LruCache<Hash, PackPart>) -> Packs {
        Packs { intact: Mutex::new(intact), claimed: Mutex::default(), released: Notify::new() }
    }

    /// Returns the locations of a recording's packs in the backup, and the number of bytes that it had to write.
    pub(super) async fn find_or_copy(
        &self,
        source: &Source<'_>,
        bucket: &Bucket,
    ) -> Result<(Vec<PackPart>, u64)> {
        let mut packs = vec![];
        for place in source.store.packs(source.id).await?.0 {
            packs.push((Hash::from_slice(&place.pack)?, place));
        }
        let mut claim = loop {
            let released = self.released.notified();
            match self.try_claim(&packs) {
                Some(claim) => break claim,
                None => released.await,
            }
        };
        let mut parts = std::mem::take(&mut claim.found);
        let mut bytes = 0;
        for written in
            source.copy_packs(bucket, claim.missing.iter().map(|(_, place)| place.clone()).collect()).await?
        {
            let part = to_pack_part(&written)?;
            bytes += u64::from(written.bytes);
            self.intact.lock().put(part.pack, part.clone());
            parts.push(part);
        }
        Ok((parts, bytes))
    }

    /// Claims all missing packs or, if one of them is being copied, none. A task that waits therefore blocks no other.
    fn try_claim(&self, packs: &[(Hash, v1::PackPlace)]) -> Option<Claim<'_>> {
        let mut claimed = self.claimed.lock();
        if packs.iter().any(|(hash, _)| claimed.contains(hash)) {
            return None;
        }
        let mut intact = self.intact.lock();
        let mut claim = Claim { owner: self, found: vec![], missing: vec![] };
        for pack in packs {
            match intact.get(&pack.0) {
                Some(part) => claim.found.push(part.clone()),
                None => claim.missing.push(pack.clone()),
            }
        }
        claimed.extend(claim.missing.iter().map(|(hash, _)| *hash));
        Some(claim)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut claimed = self.owner.claimed.lock();
        for (hash, _) in &self.missing {
            claimed.remove(hash);
        }
        self.owner.released.notify_waiters();
    }
}
