//! `heddle serve coordinator`: runs the coordinator, either alone or as one of several with failover.

use super::{bind, check_urls, shutdown_signal};
use crate::process::restart;
use anyhow::{Context, Result, bail};
use heddle_coordinator::{Coordinator, CoordinatorConfig};
use heddle_link::serve::{Listener, serve_standing_by, serve_when_ready};
use heddle_proto::v1::coordinator_server;
use heddle_store::StoreError;
use std::net::SocketAddr;
use tokio::sync::watch;
use tonic::service::Routes;

/// Runs a coordinator until it fails or a signal arrives. It starts as a standby if `config.address` is set.
pub(super) async fn run(config: CoordinatorConfig, listen: SocketAddr, with_parent: bool) -> Result<()> {
    check_urls(config.replicas.iter().chain(&config.address))?;
    let listener = bind(listen, with_parent)?;
    if config.address.is_some() {
        return run_with_standby(listener, config).await;
    }
    let coordinator = tokio::select! {
        started = Coordinator::start(config) => started?,
        () = shutdown_signal() => return Ok(()),
    };
    tokio::select! {
        served = serve_when_ready(
            listener,
            coordinator.add_to(Routes::default()),
            coordinator_server::SERVICE_NAME,
            coordinator.watch_readiness(),
        ) => Ok(served?),
        reason = coordinator.stopped() => bail!("the coordinator stopped: {reason}"),
        () = shutdown_signal() => Ok(()),
    }
}

/// Runs one of several coordinators. It serves requests only while it is the leader. Until then, its
/// readiness probe reports what it is waiting for.
async fn run_with_standby(listener: Listener, config: CoordinatorConfig) -> Result<()> {
    let (routes, active_routes) = watch::channel(None);
    let (ready, is_ready) = watch::channel(Err("the coordinator is starting".to_string()));
    let leading = async {
        Coordinator::stand_by(&config, &ready).await;
        let coordinator = Coordinator::start(config).await?;
        routes.send_replace(Some(coordinator.add_to(Routes::default())));
        let _before = ready.send_replace(Ok(()));
        Ok::<String, anyhow::Error>(coordinator.stopped().await)
    };
    tokio::select! {
        served = serve_standing_by(listener, active_routes, coordinator_server::SERVICE_NAME, is_ready) => Ok(served?),
        // After losing the leadership, restart the process as a standby. The restart ends all work that the
        // leader had started.
        reason = leading => {
            let reason = match reason {
                // Another coordinator took over at the same time.
                Err(error) if error.chain().any(|cause| matches!(cause.downcast_ref(), Some(StoreError::Fenced(_)))) => {
                    format!("{error:#}")
                }
                reason => reason?,
            };
            tracing::warn!("the coordinator is stepping down: {reason}");
            Err(restart()).context("cannot restart the process")
        }
        () = shutdown_signal() => Ok(()),
    }
}
