//! Checks that a shard has reached the feature level that a request needs.

use crate::raft::handle::TICK;
use crate::service::{StoreService, internal};
use tonic::Status;

impl StoreService {
    /// Returns whether a group has reached feature level `level`. If the level is about to be raised, waits
    /// for that to happen. Without the wait, a new cluster would briefly refuse newer features, as if one of
    /// its replicas ran an older release.
    pub(crate) async fn has_level(&self, group: u32, level: u32) -> Result<bool, Status> {
        while self.catalog.level(group).map_err(internal)? < level {
            if !self.replica.status().await.is_some_and(|status| status.expects_level) {
                return Ok(false);
            }
            tokio::time::sleep(TICK / 5).await;
        }
        Ok(true)
    }
}

/// Returns the error for a request that needs a higher feature level. `limitation` describes what older
/// releases cannot do, for example "cannot read packs".
pub(crate) fn feature_unavailable(limitation: &str) -> Status {
    let why = format!("a replica runs a release that {limitation}, or has not been reached yet");
    Status::unimplemented(format!("{why}: see `heddle get replicas`"))
}
