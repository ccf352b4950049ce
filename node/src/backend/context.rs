//! The clients and emulators that are available to a task.

use super::substitute::Trials;
use crate::error::Unsupported;
use crate::files::blocks::BlockCache;
use crate::qemu::doctor::results::ensure_supported;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::discovery;
use crate::qemu::install::offer::QemuOffer;
use crate::qemu::install::uploaded::UploadedEmulators;
use crate::qemu::install::wrapper::recorded_options;
use anyhow::{Result, bail, ensure};
use heddle_archive::Catalog;
use heddle_inspect::cache::Cache;
use heddle_inspect::guest_symbols::SymbolCache;
use heddle_inspect::symbol_file::LocalSymbolFile;
use heddle_link::channel::Channel;
use heddle_proto::Manifest;
use heddle_proto::qemu::{BROUGHT, MISSING_BUILD_REMEDY};
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_replay_engine::Build;
use heddle_store::StoreClient;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// How long an archive task waits for a coordinator before it fails. Failing sooner would gain nothing, because the
/// task can be given to another node only when a coordinator is back.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(300);

/// The clients and emulators that a task uses. Clones share their connections and caches.
#[derive(Clone)]
pub struct TaskContext {
    /// The client of the store.
    pub store: StoreClient,
    /// The cache of blocks that were read from the store.
    pub blocks: BlockCache,
    /// The client of the coordinator.
    pub coordinator: CoordinatorClient<Channel>,
    /// The coordinator's address, to which a recorder sends its heartbeats.
    pub coordinator_address: String,
    /// Symbol files that only this process has. They apply to every recording.
    pub symbol_files: Vec<LocalSymbolFile>,
    /// The cache of answers, if there is one.
    pub cache: Option<Cache>,
    pub(crate) symbols: SymbolCache,
    pub(super) trials: Trials,
    emulators: Arc<Emulators>,
    offer: Arc<OnceCell<QemuOffer>>,
}

/// The emulators that tasks may run.
pub enum Emulators {
    /// The emulators of a worker node. A node runs tasks for other users, so it allows only the configured
    /// emulators.
    Node {
        /// The installed QEMU builds that the node offers.
        qemu: QemuOffer,
        /// The QEMU builds that users have uploaded.
        uploaded: UploadedEmulators,
        /// Whether the built-in machine may run with an injected fault.
        allows_injected_faults: bool,
    },
    /// The emulators of a command that runs locally. The command may run any emulator on this host.
    Local {
        /// The QEMU programs to choose from. If the list is empty, all installed programs are considered.
        qemu_programs: Vec<PathBuf>,
    },
}

impl Emulators {
    /// Returns the QEMU builds on this host that tasks may run.
    async fn offer(&self) -> QemuOffer {
        let programs = match self {
            Emulators::Node { qemu, .. } => return qemu.clone(),
            Emulators::Local { qemu_programs } if qemu_programs.is_empty() => return QemuOffer::on_demand(),
            Emulators::Local { qemu_programs } => qemu_programs.clone(),
        };
        let probed = tokio::task::spawn_blocking(move || discovery::offered(&programs)).await;
        let (builds, warnings) = probed.unwrap_or_default();
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        QemuOffer::fixed(builds)
    }
}

impl TaskContext {
    /// Creates a context with an empty block cache.
    pub fn new(
        store: StoreClient,
        coordinator: CoordinatorClient<Channel>,
        coordinator_address: String,
        emulators: Emulators,
    ) -> TaskContext {
        let blocks = BlockCache::new(store.clone());
        TaskContext {
            store,
            blocks,
            coordinator,
            coordinator_address,
            symbol_files: vec![],
            cache: crate::host::answer_cache::open(),
            symbols: SymbolCache::default(),
            trials: Trials::default(),
            emulators: Arc::new(emulators),
            offer: Arc::default(),
        }
    }

    pub(super) async fn offer(&self) -> &QemuOffer {
        self.offer.get_or_init(|| self.emulators.offer()).await
    }

    /// Returns the uploaded emulators and plugins, if this is a worker node.
    pub(crate) fn uploaded(&self) -> Option<&UploadedEmulators> {
        match &*self.emulators {
            Emulators::Node { uploaded, .. } => Some(uploaded),
            Emulators::Local { .. } => None,
        }
    }

    /// Returns the clients that archive operations need.
    pub(crate) fn catalog(&self) -> Catalog {
        Catalog {
            retry_timeout: FAILOVER_TIMEOUT,
            ..Catalog::new(self.store.clone(), self.coordinator.clone())
        }
    }

    /// Parses the name of a build of the built-in machine. Fails if the node does not allow that build.
    pub(crate) fn builtin_build(&self, name: &str) -> Result<Build> {
        let build: Build = name.parse()?;
        let refuses_faults = matches!(*self.emulators, Emulators::Node { allows_injected_faults: false, .. });
        ensure!(
            build.fault.is_none() || !refuses_faults,
            "cannot run {name}: this node does not offer builds with an injected fault"
        );
        Ok(build)
    }

    /// Returns the QEMU build with this name, if it is installed on this host and tasks may run it.
    pub(crate) async fn installed_qemu(&self, name: &str) -> Option<QemuBuild> {
        self.offer().await.find(name).await.filter(|build| !build.is_uploaded)
    }

    /// Returns the installed QEMU build that is closest to that of `recording`, unless another node has that very build.
    pub(crate) async fn closest_qemu(&self, recording: &Manifest) -> Option<QemuBuild> {
        let name = &recording.build;
        // A node that runs uploaded emulators gets the tasks of every build, because the store may have it.
        if self.uploaded().is_some_and(UploadedEmulators::allows_any)
            && let Ok(reply) = self.coordinator.clone().nodes(v1::NodesRequest {}).await
            && reply
                .get_ref()
                .nodes
                .iter()
                .any(|node| node.state == "ready" && node.builds.iter().any(|build| build == name))
        {
            return None;
        }
        self.offer().await.find_closest(name, recorded_options(recording)).await
    }

    /// Returns the QEMU build with this name. A node fetches the build from the store if it is not on this host.
    pub(crate) async fn qemu_build(&self, name: &str) -> Result<QemuBuild> {
        if let Some(build) = self.offer().await.find(name).await {
            return Ok(build);
        }
        let Emulators::Node { uploaded, .. } = &*self.emulators else {
            bail!(Unsupported(format!("{name} is not installed on this machine; {MISSING_BUILD_REMEDY}")));
        };
        if name.starts_with(BROUGHT) {
            return uploaded.build(&self.store, &self.blocks, name).await;
        }
        if !uploaded.allows_any() {
            bail!(Unsupported(format!("this node does not have {name}")));
        }
        // Look for the build in the store. Archiving a recording stores its emulator there, in the same form
        // as an emulator that a user uploads.
        let stored = uploaded.build(&self.store, &self.blocks, &format!("{BROUGHT}{name}")).await;
        stored.map_err(|error| Unsupported(format!("this node does not have {name}: {error:#}")).into())
    }

    /// Fails if this is a worker node and `build` is known to fail the `heddle doctor` check named `check`.
    /// Another node then gets the task. For a local command, this always succeeds.
    pub(crate) fn require_check(&self, build: &QemuBuild, check: &str) -> Result<(), Unsupported> {
        match *self.emulators {
            Emulators::Node { .. } => ensure_supported(build, check),
            Emulators::Local { .. } => Ok(()),
        }
    }
}
