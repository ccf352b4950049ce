//! Implements `--against FILE`, which uploads the user's own emulator so that nodes can fetch it.

use crate::cluster::Cluster;
use crate::exit::{USAGE, coded};
use crate::recordings::parse_labels;
use anyhow::Result;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::uploaded::pack;
use std::collections::BTreeMap;
use std::path::PathBuf;
use tokio::task::spawn_blocking;

/// Returns the emulator version that the value of `--against` refers to. A value that contains `/` is the
/// path of an emulator, which is uploaded with `labels` unless the cluster is embedded. Any other value already names a version.
pub async fn resolve(
    cluster: &Cluster,
    against: Option<String>,
    labels: &[String],
) -> Result<Option<String>> {
    let Some(path) = against.as_ref().filter(|against| against.contains('/')).map(PathBuf::from) else {
        return Ok(against);
    };
    let labels: BTreeMap<String, String> = parse_labels(labels)?;
    let shown = path.display().to_string();
    let unusable = |error: anyhow::Error| coded(USAGE, format!("--against {shown}: {error:#}"));
    if cluster.is_embedded() {
        // The node runs on this host, and finds every program that has been probed.
        return Ok(Some(spawn_blocking(move || QemuBuild::probe(&path)).await?.map_err(unusable)?.name));
    }
    let packed = spawn_blocking(move || pack(&path)).await?.map_err(unusable)?;
    let name = packed.name();
    packed.store(&cluster.store, labels).await?;
    Ok(Some(name))
}
