//! `heddle serve coordinator`: runs the coordinator, either alone or as one of several with failover.

use super::bind;
use crate::process::restart;
use crate::process::signals::shutdown_signal;
use anyhow::{Context, Result, bail};
use heddle_coordinator::{Coordinator, CoordinatorConfig};
use heddle_link::serve::{ForwardTarget, Listener, serve_forwarding, serve_standing_by, serve_when_ready};
use heddle_proto::v1::coordinator_server;
use heddle_store::StoreError;
use heddle_web::PublicUrl;
use std::net::SocketAddr;
use tokio::sync::watch;
use tonic::service::Routes;

/// The options of `heddle serve coordinator` that are not part of [`CoordinatorConfig`].
/// [`crate::args::Serve::Coordinator`] describes each field.
pub(super) struct Options {
    pub listen: SocketAddr,
    pub forward: bool,
    pub public_url: Option<PublicUrl>,
    pub pause_policies: bool,
    pub with_parent: bool,
}

/// Runs a coordinator until it fails or a signal arrives. It starts as a standby if `config.address` is set.
pub(super) async fn run(config: CoordinatorConfig, options: Options) -> Result<()> {
    let listener = bind(options.listen, options.with_parent)?;
    if config.address.is_some() {
        return run_with_standby(listener, config, options).await;
    }
    let public_url = options.public_url.as_ref().map(ToString::to_string);
    let mut stop = std::pin::pin!(shutdown_signal());
    let coordinator = tokio::select! {
        started = Coordinator::start_with(config, options.pause_policies) => {
            started?.with_public_url(public_url)
        }
        () = &mut stop => return Ok(()),
    };
    tokio::select! {
        served = serve_when_ready(
            listener,
            heddle_web::add_to(coordinator.add_to(Routes::default()), &coordinator, options.public_url),
            coordinator_server::SERVICE_NAME,
            coordinator.watch_readiness(),
        ) => Ok(served?),
        reason = coordinator.stopped() => bail!("the coordinator stopped: {reason}"),
        () = stop => Ok(()),
    }
}

/// Runs one of several coordinators. It serves requests only while it is the leader. Until then, its
/// readiness probe reports what it is waiting for.
async fn run_with_standby(listener: Listener, config: CoordinatorConfig, options: Options) -> Result<()> {
    let (ready, is_ready) = watch::channel(Err("the coordinator is starting".to_string()));
    let (leader, forward_target) = watch::channel(ForwardTarget::Unknown);
    let (store_state, can_lead) = watch::channel(Ok(()));
    let web_target =
        if options.forward { forward_target.clone() } else { watch::channel(ForwardTarget::Unknown).1 };
    let standby_routes = heddle_web::standby_routes(web_target, is_ready.clone(), options.public_url.clone());
    let (routes, active_routes) = watch::channel(Some(standby_routes));
    let service = coordinator_server::SERVICE_NAME;
    let serving = match options.forward {
        true => serve_forwarding(listener, active_routes, service, is_ready, forward_target, can_lead),
        false => serve_standing_by(listener, active_routes, service, is_ready),
    };
    let mut active = None;
    let leading = async {
        Coordinator::stand_by(&config, &ready, &leader, &store_state).await;
        let coordinator = Coordinator::start_with(config, options.pause_policies)
            .await?
            .with_public_url(options.public_url.as_ref().map(ToString::to_string));
        active = Some(coordinator.clone());
        routes.send_replace(Some(heddle_web::add_to(
            coordinator.add_to(Routes::default()),
            &coordinator,
            options.public_url,
        )));
        let _before = ready.send_replace(Ok(()));
        Ok::<String, anyhow::Error>(coordinator.stopped().await)
    };
    tokio::select! {
        served = serving => return Ok(served?),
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
            return Err(restart()).context("cannot restart the process");
        }
        () = shutdown_signal() => {}
    }
    if let Some(coordinator) = active {
        coordinator.resign().await;
    }
    Ok(())
}
