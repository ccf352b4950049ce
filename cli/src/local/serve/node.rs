//! `heddle serve node`: runs a node, which executes the tasks that the coordinator assigns to it.

use super::{advertised_url, bind, check_urls, find_qemu_builds, warn_if_malformed};
use crate::args::BlockCacheArgs;
use crate::exit::{USAGE, coded};
use crate::process::signals::shutdown_signal;
use anyhow::{Context, Result, bail};
use heddle_link::serve::serve_when_ready;
use heddle_node::files::blocks::DiskCache;
use heddle_node::host::xdg::{BaseDir, heddle_dir};
use heddle_node::qemu::install::offer::QemuOffer;
use heddle_node::worker::{NodeConfig, Worker};
use heddle_proto::selector::Selector;
use heddle_proto::v1::node_server;
use std::net::SocketAddr;
use std::path::PathBuf;
use tonic::service::Routes;

/// The options of `heddle serve node`. [`crate::args::Serve::Node`] describes each field.
pub(super) struct Options {
    pub name: String,
    pub listen: SocketAddr,
    pub advertise: Option<String>,
    pub replicas: Vec<String>,
    pub coordinator: String,
    pub slots: u32,
    pub offer_planted: bool,
    pub qemu: Vec<PathBuf>,
    pub emulators: Option<Selector>,
    pub memory: Option<u32>,
    pub block_cache: BlockCacheArgs,
    pub with_parent: bool,
}

/// Runs a node until it fails or a signal arrives.
pub(super) async fn run(options: Options) -> Result<()> {
    let Options {
        name,
        listen,
        advertise,
        replicas,
        coordinator,
        slots,
        offer_planted,
        qemu,
        emulators,
        memory,
        block_cache,
        with_parent,
    } = options;
    check_urls(replicas.iter().chain([&coordinator]))?;
    if let Some(selector) = &emulators {
        warn_if_malformed("--allow-emulators", selector);
        heddle_node::qemu::install::uploaded::check_namespaces()
            .map_err(|error| coded(USAGE, format!("--allow-emulators: {error:#}")))?;
    }
    let peers = [&coordinator].into_iter().chain(&replicas).cloned().collect();
    let address = advertised_url("--advertise", advertise, listen, peers).await?;
    let listener = bind(listen, with_parent)?;
    let worker = Worker::new(NodeConfig {
        name,
        slots,
        replicas,
        coordinator,
        address,
        offers_injected_faults: offer_planted,
        qemu: QemuOffer::fixed(find_qemu_builds(&qemu).await),
        emulators,
        allows_all_plugins: false,
        memory_mib: memory,
        block_cache: open_block_cache(block_cache)?,
    })?;
    let stop = shutdown_signal();
    tokio::select! {
        served = serve_when_ready(
            listener,
            worker.add_to(Routes::default()),
            node_server::SERVICE_NAME,
            worker.is_ready(),
        ) => Ok(served?),
        () = worker.run() => bail!("the node's worker stopped unexpectedly"),
        () = async {
            stop.await;
            // Hand off the running tasks, except with `--with-parent`. In that case the whole cluster is
            // stopping, so no other node could take them over.
            if !with_parent {
                worker.leave().await;
            }
        } => Ok(()),
    }
}

/// Opens the block cache. Only a directory that the user has named is required: a node may have no writable home.
fn open_block_cache(
    BlockCacheArgs { block_cache, block_cache_size }: BlockCacheArgs,
) -> Result<Option<DiskCache>> {
    if block_cache_size == 0 {
        return Ok(None);
    }
    let open = |dir: PathBuf| {
        let context = format!("cannot use {} for the block cache", dir.display());
        DiskCache::open(dir, block_cache_size).context(context)
    };
    if let Some(dir) = block_cache {
        return open(dir).map(Some).map_err(|error| coded(USAGE, format!("--block-cache: {error:#}")));
    }
    let dir = heddle_dir(BaseDir::Cache).context("this user has no home directory for the block cache");
    let cache = dir.and_then(|dir| open(dir.join("blocks")));
    Ok(cache.inspect_err(|error| tracing::warn!("{error:#}; name a directory with --block-cache")).ok())
}
