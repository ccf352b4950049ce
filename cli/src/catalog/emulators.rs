//! Implements `--against FILE`, which uploads the user's own emulator so that nodes can fetch it.

use crate::catalog::recordings::parse_labels;
use crate::cluster::Cluster;
use crate::exit::{USAGE, coded};
use anyhow::{Context, Result, anyhow, ensure};
use heddle_node::qemu::doctor::first_use::admit;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery;
use heddle_node::qemu::install::uploaded::pack;
use heddle_proto::Manifest;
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
    let program = path.clone();
    let build = spawn_blocking(move || QemuBuild::probe(&program)).await?.map_err(unusable)?;
    let build = spawn_blocking(move || admit(&build).map(|()| build)).await??;
    if cluster.is_embedded() {
        // A node replays a recording of this very executable with the recorded options, which would not test the wrapper's.
        if !build.wrapper_options.is_empty() {
            let rows = cluster.store.find(Default::default()).await?;
            let mut manifests = rows.iter().filter_map(|row| Manifest::decode(&row.manifest).ok());
            if let Some(own) =
                manifests.find(|own| build.has_name(&own.build) && build.has_other_options(own))
            {
                return Err(unusable(anyhow!(
                    "it only adds options to the executable that recorded {}; name a QEMU that was built separately",
                    own.name
                )));
            }
        }
        return Ok(Some(spawn_blocking(move || local_name(build)).await?.map_err(unusable)?));
    }
    let packed = spawn_blocking(move || pack(&path)).await?.map_err(unusable)?;
    let name = packed.name();
    packed.store(&cluster.store, labels).await?;
    Ok(Some(name))
}

/// Returns the name under which a node on this host finds a build. It finds every program that has been probed.
fn local_name(build: QemuBuild) -> Result<String> {
    let found = discovery::named(&build.name).context("cannot find the program again")?;
    // The name depends only on the executable, so it does not tell two ways to start that executable apart.
    ensure!(
        found.program == build.program || (found.program == found.binary && build.program == build.binary),
        "it starts the same executable as {}, which would run instead; name a QEMU that was built separately",
        found.program.display()
    );
    Ok(build.name)
}
