//! Reads a bounded part of the coordinator's rows in each round of periodic work.

use super::store_unavailable;
use heddle_coordinator_client::new_job_id;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::SEARCH_MAX;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use tonic::Status;

/// The number of pages, of about 1 MiB each, that one round reads under one prefix.
const PAGES_PER_ROUND: usize = 8;

/// A scan of rows whose keys are a prefix and a recording's id. Each round continues where the last one stopped.
#[derive(Default)]
pub(super) struct RollingScan {
    /// The last key that was read, by prefix.
    positions: Mutex<HashMap<String, String>>,
}

impl RollingScan {
    /// Returns those of the round's rows whose recordings no longer exist. `recording_of` returns `None` for a row that
    /// stays in any case.
    pub(super) async fn orphans(
        &self,
        store: &StoreClient,
        prefix: &str,
        recording_of: impl Fn(&v1::MetaRow) -> Option<RecordingId>,
    ) -> Result<Vec<String>, Status> {
        // Start anywhere, so that a coordinator that is often restarted still reaches all rows.
        let random = || format!("{prefix}{}", &new_job_id("")[1..]);
        let mut after = self.positions.lock().remove(prefix).unwrap_or_else(random);
        let mut has_wrapped = false;
        let mut orphans = HashSet::new();
        for _ in 0..PAGES_PER_ROUND {
            let (rows, has_more) = store.meta_page(prefix, &after).await.map_err(store_unavailable)?;
            let doubtful = Vec::from_iter(rows.iter().filter_map(|row| Some((recording_of(row)?, &row.key))));
            for doubtful in doubtful.chunks(SEARCH_MAX) {
                let found = store.get_many(&Vec::from_iter(doubtful.iter().map(|(id, _)| *id))).await;
                let found = HashSet::<_>::from_iter(
                    found.map_err(store_unavailable)?.into_iter().map(|row| row.recording),
                );
                let gone = doubtful.iter().filter(|(id, _)| !found.contains(&id.0[..]));
                orphans.extend(gone.map(|(_, key)| (*key).clone()));
            }
            after = rows.last().filter(|_| has_more).map(|row| row.key.clone()).unwrap_or_default();
            if !has_more && std::mem::replace(&mut has_wrapped, true) {
                break;
            }
        }
        self.positions.lock().insert(prefix.into(), after);
        Ok(orphans.into_iter().collect())
    }
}
