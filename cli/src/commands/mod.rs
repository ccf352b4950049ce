//! The commands of `heddle`, and the dispatch from parsed arguments to a command.

mod accept;
pub mod archive;
mod audit;
mod backup;
mod batch;
mod bench;
pub mod console;
pub mod debug;
pub mod debug_builtin;
pub mod diff;
mod diff_bad;
mod diff_batch;
pub mod doctor;
mod emulators;
pub mod events;
mod findings;
pub mod get;
pub mod hunt;
pub mod index;
mod kernel;
mod label;
mod log;
mod place;
pub mod plot;
pub mod record;
mod record_cluster;
pub mod record_qemu;
pub mod recordings;
mod repeat;
pub mod replay;
pub mod replay_range;
pub mod replica;
mod rerun;
mod rounds;
pub mod run;
pub mod state;
pub mod transfer;
mod typed;

use crate::args::{Args, Command, Format, Record, Up};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, USAGE, coded};
use crate::local::{LocalCluster, LocalConfig, TLS_DIR};
use crate::{certificates, demo, output, serve};
use anyhow::{Context, Result};
use clap::CommandFactory;
use heddle_link::tls::Credentials;
use std::collections::BTreeMap;
use tracing::Instrument;

/// The exit code that makes `git bisect run` skip a commit.
const BISECT_SKIP: u8 = 125;

/// Runs the command and returns its exit code.
pub async fn run(args: Args) -> Result<u8> {
    let is_bisecting = matches!(&args.command, Command::Replay(replay) if replay.bisect);
    match dispatch(args).await {
        Err(error) if is_bisecting => Err(coded(BISECT_SKIP, format!("{error:#}"))),
        Ok(code) if is_bisecting && code != OK && code != DIVERGED => Ok(BISECT_SKIP),
        result => result,
    }
}

async fn dispatch(args: Args) -> Result<u8> {
    let format = args.output;
    if let Some(dir) = &args.tls {
        Credentials::load(dir).map_err(|error| coded(USAGE, format!("--tls: {error}")))?.adopt();
    }
    match args.command {
        Command::Demo(command) => return demo::run(command, format).await,
        Command::Up(command) => return up(command).await,
        Command::Serve(command) => return serve::run(command).await.map(|()| OK),
        Command::Doctor(command) => return doctor::run(command, format).await,
        Command::Run(command) => return run::run(command).await,
        Command::Bench(_) => return bench::run(),
        Command::Certificate(command) => return certificates::run(&command).map(|()| OK),
        Command::Token(command) => return certificates::run_token(&command).map(|()| OK),
        Command::TakeOver => return Cluster::take_over().await.map(|()| OK),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Args::command(), "heddle", &mut std::io::stdout());
            return Ok(OK);
        }
        _ => {}
    }
    if let Command::Record(Record::Builtin(command)) = &args.command
        && let Some(to) = &command.dump_dtb
    {
        return record::dump_dtb(command, to);
    }
    let cluster = Cluster::open(args.cluster.as_deref()).await?;
    // This span is the root of the trace, and so the parent of the spans that servers create for this
    // command.
    let span = tracing::info_span!("heddle", otel.name = format!("heddle {}", trace_name(&args.command)));
    let result = async { run_with_cluster(&cluster, args.command, format).await }.instrument(span).await;
    cluster.close().await;
    result
}

/// Returns the name that the command has in traces.
fn trace_name(command: &Command) -> &'static str {
    match command {
        Command::Record(_) => "record",
        Command::Replay(_) => "replay",
        Command::Hunt(_) => "hunt",
        Command::Index(_) => "index",
        Command::Import(_) => "import",
        Command::Export(_) => "export",
        _ => "command",
    }
}

/// Runs a command that needs a connection to a cluster.
async fn run_with_cluster(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    match command {
        Command::Record(Record::Builtin(command)) => record::run(cluster, *command, format).await,
        Command::Record(Record::Qemu(command)) => record_qemu::run(cluster, *command, format).await,
        Command::Get(command) => get::run(cluster, command, format).await,
        Command::Describe(command) => get::describe(cluster, command, format).await,
        Command::Delete(command) => recordings::delete(cluster, command, format).await,
        Command::Cancel(command) => get::cancel(cluster, command).await,
        Command::Wait(command) => batch::wait(cluster, command, format).await,
        Command::Retry(command) => batch::retry(cluster, command, format).await,
        Command::Accept(command) => accept::run(cluster, command, format).await,
        Command::Archive(command) => archive::run(cluster, command, format).await.map_err(archive::readable),
        Command::Backup(command) => backup::run(cluster, command, format).await.map_err(archive::readable),
        Command::Restore(command) => {
            backup::restore(cluster, command, format).await.map_err(archive::readable)
        }
        Command::Audit(command) => audit::run(cluster, command, format).await.map_err(archive::readable),
        Command::Label(command) => label::run(cluster, command, format).await,
        Command::Rerun(command) => rerun::run(cluster, command, format).await,
        Command::Events(command) => events::run(cluster, command, format).await,
        Command::Replay(mut command) => {
            let is_file = command.against.as_ref().is_some_and(|against| against.contains('/'));
            if is_file && command.console {
                let message = "cannot use --against FILE with --console, which replays locally; pass the QEMU binary with --qemu";
                return Err(coded(USAGE, message));
            }
            command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
            replay::run(cluster, command, format).await
        }
        Command::Hunt(mut command) => {
            command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
            hunt::run(cluster, command, format).await
        }
        Command::Debug(command) => debug::run(cluster, command, format).await,
        Command::State(command) => state::run(cluster, command, format).await,
        Command::Plot(command) => plot::run(cluster, command).await,
        Command::Index(command) => index::run(cluster, command, format).await,
        Command::Diff(command) => diff::run(cluster, command, format).await,
        Command::Replica(command) => replica::run(cluster, command).await,
        Command::Scrub(command) => replica::scrub(cluster, command, format).await,
        Command::Export(command) => transfer::export(cluster, command, format).await,
        Command::Import(command) => transfer::import(cluster, command).await,
        Command::Demo(_)
        | Command::Up(_)
        | Command::Serve(_)
        | Command::Doctor(_)
        | Command::Run(_)
        | Command::Bench(_)
        | Command::Certificate(_)
        | Command::Token(_)
        | Command::TakeOver
        | Command::Completions { .. } => Ok(OK),
    }
}

/// Starts a cluster on this machine, and restarts components that fail until the user presses Ctrl-C.
async fn up(command: Up) -> Result<u8> {
    let mut cluster = LocalCluster::start(LocalConfig {
        program: std::env::current_exe().context("cannot find the heddle executable")?,
        dir: command.data.clone(),
        replicas: command.replicas,
        nodes: command.nodes,
        slots: command.slots,
        lease_ms: command.lease_ms,
        offers_planted: command.offer_planted,
        emulators: command.emulators.as_ref().map(ToString::to_string),
        qemu: command.qemu.clone(),
        shards: command.shards,
        tls: command.mtls.then(|| command.data.join(TLS_DIR)),
        environment: BTreeMap::new(),
    })
    .await?;
    let mut is_complete = true;
    if let Some(url) = &command.restore {
        let restored = archive::restore::take_over(&Cluster::in_dir(&command.data)?, url, false).await;
        is_complete = restored.map_err(archive::readable)? == OK;
    }
    println!("{}", serde_json::to_string_pretty(&cluster.file())?);
    output::say(format_args!("the cluster is up: heddle --cluster {} ...", command.data.display()));
    if !is_complete {
        output::say(format_args!("heddle: the restore is incomplete; see the errors above"));
    }
    let mut stop = std::pin::pin!(serve::asked_to_stop());
    loop {
        tokio::select! {
            () = &mut stop => break,
            () = tokio::time::sleep(std::time::Duration::from_millis(500)) => {
                if let Some((name, failure)) = cluster.ended() {
                    output::say(format_args!("heddle: {failure}\nheddle: restarting {name}"));
                    cluster.start_part(&name)?;
                }
            }
        }
    }
    cluster.stop().await;
    Ok(OK)
}
