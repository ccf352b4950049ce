//! `heddle ui`: serves a cluster's web UI on a loopback port, and opens it in a browser.

use crate::args::Ui;
use crate::cluster::{Access, Cluster};
use crate::exit::{OK, USAGE, coded};
use crate::output::{self, quoted};
use crate::process::signals::shutdown_signal;
use anyhow::{Context, Result};
use heddle_link::channel::connect;
use heddle_link::web::serve_to_own_user;
use heddle_proto::v1;
use std::io::IsTerminal;
use std::net::Ipv4Addr;
use std::process::Stdio;
use tokio::net::TcpListener;
use tokio::process::Command;

/// The port that is tried first, so that bookmarks keep working.
const USUAL_PORT: u16 = 7480;

/// Serves the UI until the user presses Ctrl-C. `options` are the values of `--cluster` and `--tls`.
pub async fn run(cluster: &Cluster, command: Ui, access: Access<'_>) -> Result<u8> {
    let info = |mut client: heddle_coordinator_client::Connection| async move {
        client.info(v1::InfoRequest {}).await.map_err(heddle_coordinator_client::Error::Coordinator)
    };
    cluster.call(info).await?;
    let listener = listen(command.port).await?;
    let url = format!("http://{}/", listener.local_addr()?);
    let stop = shutdown_signal();
    output::line(url.clone())?;
    output::eprint_line("heddle: only you can open this address; press Ctrl-C to stop");
    if !command.no_open {
        open_browser(&url);
    }
    tokio::select! {
        served = serve(listener, cluster, access) => served?,
        () = stop => {}
    }
    Ok(OK)
}

/// Listens on a loopback port. Without `port`, takes the usual one or else any free one.
pub async fn listen(port: Option<u16>) -> Result<TcpListener> {
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    match (bind(port.unwrap_or(USUAL_PORT)).await, port) {
        (Ok(listener), _) => Ok(listener),
        (Err(error), Some(port)) => Err(coded(USAGE, format!("cannot listen on port {port}: {error}"))),
        (Err(_), None) => bind(0).await.context("cannot listen on the loopback interface"),
    }
}

/// Serves the UI of a cluster forever. The commands that it shows include the given `--cluster` and `--tls`.
pub async fn serve(listener: TcpListener, cluster: &Cluster, access: Access<'_>) -> Result<()> {
    let options = access
        .options()
        .into_iter()
        .filter_map(|(option, value)| Some(format!("{option} {}", quoted(&value?))));
    let router =
        heddle_web::local_proxy(connect(&cluster.file.coordinator)?, Vec::from_iter(options).join(" "));
    Ok(serve_to_own_user(listener, router).await?)
}

/// Opens a URL if a person at a desktop has started this command. A failure is ignored, because the URL has been printed.
fn open_browser(url: &str) {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    if has_desktop && std::io::stdout().is_terminal() {
        let mut command = Command::new("xdg-open");
        // In its own process group, a new browser survives the Ctrl-C that ends this command.
        command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let _printed = command.spawn();
    }
}
