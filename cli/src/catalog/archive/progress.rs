//! Shows the progress of a push or a pull.

use crate::output::progress::Progress;
use heddle_archive::cost::Cost;
use heddle_proto::RecordingId;
use heddle_proto::archive::ArchiveStep;
use heddle_store::StoreClient;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

/// The maximum number of unfinished recordings that one progress update checks.
const POLLED_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Shows a progress bar for a push or a pull by polling the store, until the future is dropped. `waiting`
/// lists each recording with the number of bytes to transfer.
pub async fn show_progress(
    store: &StoreClient,
    step: ArchiveStep,
    mut waiting: VecDeque<(RecordingId, u64)>,
) -> Infallible {
    let label = if step == ArchiveStep::Pull { "pulling" } else { "archiving" };
    let mut progress = Progress::new(label, waiting.iter().map(|(_, bytes)| bytes).sum());
    let mut finished_bytes = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut index = 0;
        let mut partial_bytes = 0;
        while let Some(&(id, bytes)) = waiting.get(index).filter(|_| index < POLLED_MAX) {
            let cost = async { Cost::measure(store, &store.get(id).await?).await };
            // Ignore errors here, because the batch that transfers the recordings reports them.
            match cost.await.map_or(0, |cost| cost.moved_by(step)) {
                0 => finished_bytes += waiting.remove(index).map_or(0, |(_, bytes)| bytes),
                left => {
                    index += 1;
                    partial_bytes += bytes.saturating_sub(left);
                }
            }
        }
        progress.update_bytes(finished_bytes + partial_bytes);
    }
}
