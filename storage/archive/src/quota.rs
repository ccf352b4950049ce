//! Measures the archive, and keeps the pushes of all nodes within its quota.
//!
//! Listing a large archive takes minutes, so a push works with an estimate: the last measured size, plus a
//! *reservation* for each upload that the measurement may have missed. Both are coordinator notes.
//!
//! ```text
//! a push          writes its reservation > reads all reservations > reads the size > uploads if the sum fits
//! a measurement   reads all reservations > lists the archive      > writes the size > deletes those that had ended
//! ```
//! Of two concurrent pushes, at least one sees the other's reservation. An upload may be counted twice, so a push
//! measures the archive before it gives up.
//!
//! To keep the number of notes small, a push replaces many ended reservations with one *subtotal*, which is itself an
//! ended reservation. It writes the subtotal first, and readers reach its key last, so no reader misses both.

use crate::catalog::Catalog;
use crate::cost::Cost;
use crate::settings::{Archive, Settings};
use anyhow::Result;
use heddle_link::backoff::Backoff;
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_proto::RecordingId;
use heddle_proto::archive::BYTES_NOTE;
use heddle_proto::units::grouped;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, Instant};

/// The key prefix of the coordinator notes that hold a [`Reservation`].
const RESERVED_NOTES: &str = "archive/reserved/";
/// The key prefix of the subtotals. It sorts after the keys of all other reservations, which are hexadecimal.
const SUBTOTAL_NOTES: &str = "archive/reserved/subtotal-";
/// The interval at which a running upload renews its reservation.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// An upload whose reservation is older than this counts as ended, because its node was probably killed.
const RESERVATION_TIMEOUT_MS: u64 = 60_000;
/// The number of ended reservations at which a push replaces them with a subtotal.
const ENDED_MAX: usize = 100;
/// How long a process trusts the estimate after it has measured the archive. The estimate misses repairs, and changes
/// that were not made by a push.
const TRUSTED_TO_ADMIT: Duration = Duration::from_secs(3600);
const TRUSTED_TO_REFUSE: Duration = Duration::from_secs(60);

/// The settings with which a push of this process last measured the archive, and the time at which it did. The lock
/// also keeps concurrent pushes from all listing the archive.
static MEASURED: tokio::sync::Mutex<Option<(Settings, Instant)>> = tokio::sync::Mutex::const_new(None);

/// The error for a recording that does not fit into the archive's quota.
#[derive(Debug)]
pub struct QuotaExceeded {
    needed: u64,
    used: u64,
    quota: u64,
}

impl fmt::Display for QuotaExceeded {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        let [needed, used, quota] = [self.needed, self.used, self.quota].map(grouped);
        write!(
            out,
            "it stays on the replicas' disks because of the quota: it needs {needed} bytes, and the archive uses {used} \
             of {quota} bytes. Free space with `heddle archive compact` or `heddle archive sweep`, or raise the quota \
             with `heddle archive set --quota`"
        )
    }
}

impl std::error::Error for QuotaExceeded {}

/// The space that one upload takes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    #[serde(skip)]
    key: String,
    recording: RecordingId,
    bytes: u64,
    at_unix_ms: u64,
    has_ended: bool,
}

/// The estimated size of the archive.
struct Usage {
    measured: u64,
    reservations: Vec<Reservation>,
}

impl Usage {
    async fn read(catalog: &Catalog) -> Result<Usage> {
        let mut reservations = vec![];
        let notes = catalog.notes(RESERVED_NOTES).await?;
        for note in notes {
            let Ok(stored) = serde_json::from_slice::<Reservation>(&note.value) else { continue };
            let has_ended =
                stored.has_ended || unix_ms().abs_diff(stored.at_unix_ms) > RESERVATION_TIMEOUT_MS;
            reservations.push(Reservation { key: note.key, has_ended, ..stored });
        }
        Ok(Usage { measured: catalog.note(BYTES_NOTE).await?.unwrap_or(0), reservations })
    }

    fn bytes(&self) -> u64 {
        self.reservations.iter().fold(self.measured, |sum, reservation| sum.saturating_add(reservation.bytes))
    }

    fn ended(&self) -> usize {
        self.reservations.iter().filter(|reservation| reservation.has_ended).count()
    }

    /// Returns a subtotal and the keys of the reservations that it replaces, if enough of them have ended.
    ///
    /// Earlier subtotals are left out. Two nodes may replace the same reservations at once, and would otherwise double
    /// the whole sum each time.
    fn subtotal(&self) -> Option<(Reservation, Vec<String>)> {
        let ended = Vec::from_iter(
            self.reservations.iter().filter(|one| one.has_ended && !one.key.starts_with(SUBTOTAL_NOTES)),
        );
        let subtotal = Reservation {
            key: format!("{SUBTOTAL_NOTES}{:016x}", rand::random::<u64>()),
            recording: RecordingId::default(),
            bytes: ended.iter().fold(0, |sum: u64, one| sum.saturating_add(one.bytes)),
            at_unix_ms: unix_ms(),
            has_ended: true,
        };
        (ended.len() >= ENDED_MAX).then(|| (subtotal, ended.iter().map(|one| one.key.clone()).collect()))
    }
}

/// Returns the cluster's estimate of the archive's size in bytes. This needs no access to the archive.
pub async fn estimate(catalog: &Catalog) -> Result<u64> {
    Ok(Usage::read(catalog).await?.bytes())
}

/// Measures the archive's size in bytes, stores the size in the cluster's metadata, and returns the size.
pub async fn measure(catalog: &Catalog, archive: &Archive) -> Result<u64> {
    let before = Usage::read(catalog).await?;
    let bytes = archive.bytes().await?;
    // A concurrent measurement may have deleted the reservations of uploads that this listing missed.
    let concurrent = catalog.note::<u64>(BYTES_NOTE).await?.filter(|stored| *stored != before.measured);
    catalog.set_note(BYTES_NOTE, &bytes.max(concurrent.unwrap_or(0))).await?;
    for reservation in before.reservations {
        if reservation.has_ended {
            catalog.set_raw_note(reservation.key, vec![]).await?;
        }
    }
    Ok(bytes)
}

/// Reserves space for the data of a recording that is not in the archive yet, or fails with [`QuotaExceeded`]. Waits
/// if the answer depends on running uploads. Returns `None` if the upload may go ahead without a reservation.
#[boxed]
pub(crate) async fn reserve(
    catalog: &Catalog,
    archive: &Archive,
    id: RecordingId,
) -> Result<Option<Reservation>> {
    let Some(quota) = archive.settings.quota_bytes else {
        *MEASURED.lock().await = None;
        return Ok(None);
    };
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    loop {
        // A running upload may include data that this recording shares, so compute the size in each round.
        let row = catalog.store.get(id).await?;
        let needed = Cost::measure(&catalog.store, &row).await?.unarchived;
        if needed == 0 {
            return Ok(None);
        }
        if let Some(reservation) = try_reserve(catalog, archive, id, needed, quota).await? {
            return Ok(Some(reservation));
        }
        backoff.wait().await;
    }
}

/// Returns `None` if the caller should try again later.
async fn try_reserve(
    catalog: &Catalog,
    archive: &Archive,
    id: RecordingId,
    needed: u64,
    quota: u64,
) -> Result<Option<Reservation>> {
    let mut measured = MEASURED.lock().await;
    let mut usage = Usage::read(catalog).await?;
    let fits = |usage: &Usage| usage.bytes().saturating_add(needed) <= quota;
    let is_busy = |usage: &Usage| usage.ended() < usage.reservations.len();
    let age =
        measured.as_ref().filter(|(settings, _)| *settings == archive.settings).map(|(_, at)| at.elapsed());
    let is_trusted = age.is_some_and(|age| match fits(&usage) || is_busy(&usage) {
        true => age < TRUSTED_TO_ADMIT,
        false => age < TRUSTED_TO_REFUSE && usage.ended() == 0,
    });
    if !is_trusted {
        measure(catalog, archive).await?;
        *measured = Some((archive.settings.clone(), Instant::now()));
        usage = Usage::read(catalog).await?;
    }
    if let Some((subtotal, replaced)) = usage.subtotal() {
        catalog.set_note(&subtotal.key, &subtotal).await?;
        for key in replaced {
            catalog.set_raw_note(key, vec![]).await?;
        }
    }
    if !fits(&usage) {
        let exceeded = QuotaExceeded { needed, used: usage.bytes(), quota };
        return if usage.reservations.is_empty() { Err(exceeded.into()) } else { Ok(None) };
    }
    let key = format!("{RESERVED_NOTES}{:016x}", rand::random::<u64>());
    let reservation =
        Reservation { key, recording: id, bytes: needed, at_unix_ms: unix_ms(), has_ended: false };
    catalog.set_note(&reservation.key, &reservation).await?;
    if Usage::read(catalog).await?.bytes() <= quota {
        return Ok(Some(reservation));
    }
    catalog.set_raw_note(reservation.key, vec![]).await.map(|()| None)
}

impl Reservation {
    /// Renews the reservation until the future is dropped.
    pub(crate) async fn renew(&self, catalog: &Catalog) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            self.clone().store(catalog).await;
        }
    }

    /// Records that the upload has ended, and that it also wrote an entry of `entry_bytes`.
    pub(crate) async fn end(self, catalog: &Catalog, entry_bytes: u64) {
        Reservation { bytes: self.bytes + entry_bytes, has_ended: true, ..self }.store(catalog).await;
    }

    async fn store(mut self, catalog: &Catalog) {
        self.at_unix_ms = unix_ms();
        if let Err(error) = catalog.set_note(&self.key, &self).await {
            tracing::warn!(recording = %self.recording, "cannot update a reservation in the archive's quota: {error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtotal_replaces_only_ended_uploads() {
        let reservation = |key: String, has_ended| Reservation {
            key,
            recording: RecordingId::default(),
            bytes: 3,
            at_unix_ms: 0,
            has_ended,
        };
        let ended = |number: usize| reservation(format!("{RESERVED_NOTES}{number:016x}"), true);
        let mut usage = Usage { measured: 7, reservations: (1..ENDED_MAX).map(ended).collect() };
        usage.reservations.push(reservation(format!("{RESERVED_NOTES}{:016x}", u64::MAX), false));
        usage.reservations.push(reservation(format!("{SUBTOTAL_NOTES}0"), true));
        assert!(usage.subtotal().is_none());
        usage.reservations.push(ended(usize::MAX - 1));
        let (subtotal, replaced) = usage.subtotal().unwrap();
        assert_eq!((subtotal.bytes, replaced.len()), (3 * ENDED_MAX as u64, ENDED_MAX));
        assert!(replaced.iter().all(|key| *key < subtotal.key));
    }
}
