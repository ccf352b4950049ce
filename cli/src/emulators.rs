//! Implements `--against FILE`, which uploads the user's own emulator so that nodes can fetch it.

use crate::cluster::Cluster;
use crate::exit::{USAGE, coded};
use crate::recordings::parse_labels;
use anyhow::Result;
use heddle_node::qemu::install::uploaded::pack;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Returns the emulator version that the value of `--against` refers to. A value that contains `/` is the
/// path of an emulator, which is uploaded with `labels`. Any other value already names a version.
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
    let packed = tokio::task::spawn_blocking(move || pack(&path)).await?;
    let packed = packed.map_err(|error| coded(USAGE, format!("--against {shown}: {error:#}")))?;
    let name = packed.name();
    packed.store(&cluster.store, labels).await?;
    Ok(Some(name))
}
