//! Asks the replicas about the archive, because the coordinator itself may have no credentials.

use heddle_proto::v1;
use heddle_store::StoreClient;
use std::time::Duration;

/// Returns the state that the first answering replica sees, as `heddle get archives` shows it.
pub(super) async fn probe_archive_state(store: &StoreClient, timeout: Duration) -> String {
    for address in store.addresses() {
        if let Ok(Some(reply)) =
            store.probe_archive(&address, v1::ProbeArchiveRequest::default(), timeout).await
        {
            return reply.state;
        }
    }
    "unknown".into()
}
