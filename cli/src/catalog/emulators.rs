//! Implements `--against`, which names one package: a QEMU with its modules and libraries.

use crate::catalog::listing::request_nodes;
use crate::catalog::recordings::parse_labels;
use crate::cluster::Cluster;
use crate::exit::{USAGE, coded};
use anyhow::Result;
use heddle_node::qemu::doctor::first_use::admit;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::uploaded::pack;
use heddle_proto::qemu::{BUILD_PREFIX, build_of_package};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use tokio::task::spawn_blocking;

/// Returns the emulator version that the value of `--against` refers to. A value that contains `/` is the
/// path of an emulator, which is uploaded with `labels` unless the cluster is embedded. Any other value already names a version.
pub async fn resolve(
    cluster: &Cluster,
    against: Option<String>,
    labels: &[String],
) -> Result<Option<String>> {
    let Some(against) = against else { return Ok(None) };
    if !against.contains('/') {
        if against.starts_with(BUILD_PREFIX) && !cluster.is_embedded() {
            let nodes = request_nodes(cluster).await?.into_inner().nodes;
            let offers = nodes.iter().filter(|node| node.state == "ready").map(|node| &node.builds[..]);
            ensure_one_package(&against, offers)?;
        }
        return Ok(Some(against));
    }
    let path = PathBuf::from(&against);
    let labels: BTreeMap<String, String> = parse_labels(labels)?;
    let unusable = |error: anyhow::Error| coded(USAGE, format!("--against {against}: {error:#}"));
    let program = path.clone();
    let build = spawn_blocking(move || QemuBuild::probe(&program)).await?.map_err(unusable)?;
    let build = spawn_blocking(move || admit(&build).map(|()| build)).await??;
    if cluster.is_embedded() {
        // A node on this host finds every program that has been probed.
        return Ok(Some(spawn_blocking(move || build.into_candidate()).await?.map_err(unusable)?.name));
    }
    let packed = spawn_blocking(move || pack(&path)).await?.map_err(unusable)?;
    let name = packed.name();
    packed.store(&cluster.store, labels).await?;
    Ok(Some(name))
}

/// Fails if the nodes may run different packages for the build `name`. `offers` has the list of builds of each node.
fn ensure_one_package<'a>(name: &str, offers: impl Iterator<Item = &'a [String]>) -> Result<()> {
    let mut packages = BTreeSet::new();
    let mut has_unlisted = false;
    for builds in offers.filter(|builds| builds.iter().any(|build| build == name)) {
        let listed = Vec::from_iter(builds.iter().filter(|build| build_of_package(build) == Some(name)));
        // A node lists no package for a QEMU on its PATH.
        has_unlisted |= listed.is_empty();
        packages.extend(listed.into_iter().map(String::as_str));
    }
    if packages.len() + usize::from(has_unlisted) <= 1 {
        return Ok(());
    }
    let packages = Vec::from_iter(packages).join(" or ");
    let problem = "the nodes have several installations of this build, whose modules or libraries may differ";
    Err(coded(USAGE, format!("--against {name}: {problem}; name {packages} instead")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_is_refused_if_it_stands_for_several_packages() {
        let build = "qemu-arm-7.2.0-000000000000";
        let old = "qemu-arm-7.2.0-000000000000.aaaaaaaaaaaa";
        let new = "qemu-arm-7.2.0-000000000000.bbbbbbbbbbbb";
        for (name, nodes, is_accepted) in [
            (build, vec![vec![build], vec![build]], true),
            (build, vec![vec![build, old], vec![build, old], vec![]], true),
            (build, vec![vec![build, old, new]], false),
            (build, vec![vec![build, old], vec![build, new]], false),
            (build, vec![vec![build], vec![build, new]], false),
            (new, vec![vec![build, old, new], vec![build]], true),
        ] {
            let nodes =
                Vec::from_iter(nodes.iter().map(|node| Vec::from_iter(node.iter().map(|b| b.to_string()))));
            let result = ensure_one_package(name, nodes.iter().map(Vec::as_slice));
            assert_eq!(result.is_ok(), is_accepted, "{name} on {nodes:?}");
        }
    }
}
