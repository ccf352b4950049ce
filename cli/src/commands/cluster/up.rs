//! `heddle up`: runs a cluster of separate processes on this machine.

use crate::args::{Format, Up};
use crate::catalog::archive::readable_error;
use crate::catalog::restore;
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::local::{LocalCluster, LocalConfig, TLS_DIR, serve};
use crate::output;
use crate::process::signals::shutdown_signal;
use anyhow::{Context, Result};
use std::collections::BTreeMap;

/// Starts a cluster on this machine, and restarts components that fail until the user presses Ctrl-C.
pub async fn run(command: Up, format: Format) -> Result<u8> {
    if let Some(selector) = &command.emulators {
        serve::warn_if_malformed("--allow-emulators", selector);
    }
    let config = LocalConfig {
        program: std::env::current_exe().context("cannot find the heddle executable")?,
        dir: command.data.clone(),
        replicas: command.replicas,
        nodes: command.nodes,
        slots: command.slots,
        lease_ms: command.lease_ms,
        allows_fault_injection: command.allow_fault_injection,
        emulators: command.emulators.as_ref().map(ToString::to_string),
        qemu: command.qemu.clone(),
        shards: command.shards,
        tls: command.mtls.then(|| command.data.join(TLS_DIR)),
        environment: BTreeMap::new(),
    };
    let mut cluster = LocalCluster::start_with(config, command.pause_policies).await?;
    let mut is_complete = true;
    if let Some(url) = &command.restore {
        let restored = restore::take_over(&Cluster::in_dir(&command.data)?, url, false).await;
        is_complete = restored.map_err(readable_error)? == OK;
    }
    let mut stop = std::pin::pin!(shutdown_signal());
    match format {
        Format::Yaml => output::value(format, &cluster.file())?,
        _ => println!("{}", serde_json::to_string_pretty(&cluster.file())?),
    }
    output::eprint_line(format_args!("the cluster is up: heddle --cluster {} ...", command.data.display()));
    if !is_complete {
        output::eprint_line(format_args!("heddle: the restore is incomplete; see the errors above"));
    }
    loop {
        tokio::select! {
            () = &mut stop => break,
            () = tokio::time::sleep(std::time::Duration::from_millis(500)) => {
                if let Some((name, failure)) = cluster.failed_component() {
                    output::eprint_line(format_args!("heddle: {failure}\nheddle: restarting {name}"));
                    cluster.start_component(&name)?;
                }
            }
        }
    }
    cluster.stop().await;
    Ok(OK)
}
