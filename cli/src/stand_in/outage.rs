//! Lets the stand-ins of a run share the knowledge of an outage, so that only the first one waits for a timeout.

use crate::cluster::Cluster;
use anyhow::Result;
use heddle_node::delivery::is_reachable;
use heddle_proto::RecordingId;
use heddle_store::StoreError;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

/// The file in the run's directory that exists during an outage.
const MARKER: &str = "outage";
/// The time for which a guest then waits for the cluster.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Notes that the cluster is unreachable.
pub fn remember(run_dir: &Path) {
    // Without the file, the next guest only waits longer.
    let _ = std::fs::write(run_dir.join(MARKER), "");
}

/// Notes when an outage has ended. A distant cluster takes longer to answer than a guest waits for it.
pub async fn watch(cluster: Option<&str>, run_dir: &Path) -> Infallible {
    let marker = run_dir.join(MARKER);
    loop {
        tokio::time::sleep(TIMEOUT).await;
        if cluster.is_some()
            && marker.exists()
            && let Ok(cluster) = Cluster::open(cluster).await
        {
            if !matches!(cluster.store.get(RecordingId::default()).await, Err(StoreError::Unavailable(_))) {
                let _ = std::fs::remove_file(&marker);
            }
            cluster.close().await;
        }
    }
}

/// Like [`Cluster::open`], but fails quickly if a known outage continues.
pub(super) async fn open(cluster: Option<&str>, run_dir: Option<&Path>) -> Result<Cluster> {
    let Some(marker) =
        run_dir.map(|dir| dir.join(MARKER)).filter(|marker| cluster.is_some() && marker.exists())
    else {
        return Cluster::open(cluster).await;
    };
    let opening = async {
        let cluster = Cluster::open(cluster).await?;
        anyhow::Ok(is_reachable(&cluster.store, RecordingId::default()).await.then_some(cluster))
    };
    let opened = tokio::time::timeout(TIMEOUT, opening).await.unwrap_or(Ok(None))?;
    let cluster = opened.ok_or_else(|| StoreError::Unavailable("the outage continues".into()))?;
    let _ = std::fs::remove_file(marker);
    Ok(cluster)
}
