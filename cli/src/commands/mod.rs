//! The commands of `heddle`, and the dispatch from parsed arguments to a command.
//!
//! The folders match the groups of `heddle --help`. A group never imports another group; the code that groups share is
//! outside this module.

mod archive;
mod bench;
mod cluster;
mod demo;
mod doctor;
mod inspect;
mod policy;
pub mod record;
mod replay;
mod ui;

use crate::args::{Args, Command, Describe, Format, Get, Kind, PolicyCommand, Record, StandInOptions};
use crate::catalog::archive::readable_error;
use crate::catalog::emulators;
use crate::cluster::{Access, Cluster};
use crate::exit::{DIVERGED, OK, USAGE, coded};
use crate::local::{certificates, serve};
use crate::output;
use crate::stand_in::script::Settings;
use crate::work::batch::junit;
use anyhow::Result;
use archive::{audit, backup};
use cluster::{replica, scrub, up};
use heddle_link::tls::Credentials;
use inspect::{debug, describe, diff, events, get, plot, state};
use record::{builtin, delete, exec, export, import, label, qemu, rerun, run, shim, undelete};
use replay::{accept, cancel, hunt, index, retry, wait};
use std::path::Path;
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
    // These commands connect to nothing, and may be about to create the files that HEDDLE_TLS names.
    let is_offline =
        matches!(args.command, Command::Certificate(_) | Command::Token(_) | Command::Completions { .. });
    if !is_offline && let Some(dir) = &args.tls {
        Credentials::load(dir).map_err(|error| coded(USAGE, format!("--tls: {error}")))?.adopt();
    }
    let settings =
        |options: &StandInOptions| Settings::new(options, args.cluster.as_deref(), args.tls.as_deref());
    match args.command {
        Command::Exec(command) => {
            let settings = settings(&command.stand_ins)?;
            return exec::run(command, settings, format).await;
        }
        Command::Shim(command) => return shim::run(&command, &settings(&command.stand_ins)?),
        Command::Demo(command) => return demo::run(command, format).await,
        Command::Up(command) => return up::run(command, format).await,
        Command::Serve(command) => return serve::run(command).await.map(|()| OK),
        Command::Doctor(command) => return doctor::run(command, format).await,
        Command::Run(command) => return run::run(command).await,
        Command::Bench(_) => return bench::run(),
        Command::Certificate(command) => return certificates::run(&command).map(|()| OK),
        Command::Token(command) => return certificates::run_token(&command).map(|()| OK),
        Command::TakeOver => return Cluster::take_over().await.map(|()| OK),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Args::visible_command(), "heddle", &mut std::io::stdout());
            return Ok(OK);
        }
        Command::ManPages { dir } => {
            for page in crate::args::man_pages()? {
                crate::process::write_output_file(&dir.join(page.file_name), page.text)?;
            }
            return Ok(OK);
        }
        _ => {}
    }
    if let Command::Record(Record::Qemu(command)) = &args.command
        && let Some(code) = qemu::answer_query(command)?
    {
        return Ok(code);
    }
    if let Command::Record(Record::Builtin(command)) = &args.command
        && let Some(to) = &command.dump_dtb
    {
        return builtin::dump_dtb(command, to);
    }
    // A wrong path must be reported before anything is stored.
    if let Command::Record(record) = &args.command {
        let common = match record {
            Record::Builtin(command) => &command.common,
            Record::Qemu(command) => &command.common,
        };
        if common.on_cluster {
            crate::work::queries::read_symbol_files(&common.symbols)?;
        }
    }
    junit_path(&args.command).map(junit::write_unfinished).transpose()?;
    let cluster = Cluster::open(args.cluster.as_deref()).await?;
    if args.interpret && args.command.uses_builtin_machine_on_nodes() && !cluster.has_node_in_this_process() {
        let reason = match cluster.is_embedded() {
            true => "another heddle process is serving the embedded cluster",
            false => "each node has its own setting",
        };
        output::eprint_line(format_args!(
            "heddle: warning: --interpret (HEDDLE_INTERPRET) has no effect on the jobs of this command, because {reason}"
        ));
    }
    // This tracing span is the root of the command's trace. The spans that servers create for this command
    // are its descendants.
    let span = tracing::info_span!("heddle", otel.name = format!("heddle {}", trace_name(&args.command)));
    let access = Access { cluster: args.cluster.as_deref(), tls: args.tls.as_deref() };
    let result = match args.command {
        Command::Ui(command) => ui::run(&cluster, command, access).await,
        command => async { run_with_cluster(&cluster, command, access, format).await }.instrument(span).await,
    };
    cluster.close().await;
    result
}

/// Returns the path of the JUnit report that the command will write.
fn junit_path(command: &Command) -> Option<&Path> {
    match command {
        Command::Replay(command) if !command.dry_run => command.junit.as_deref(),
        Command::Rerun(command) if !command.batch.dry_run => command.junit.as_deref(),
        Command::Wait(command) => command.junit.as_deref(),
        _ => None,
    }
}

/// Returns the name that the command has in traces.
fn trace_name(command: &Command) -> &'static str {
    match command {
        Command::Record(_) => "record",
        Command::Replay(_) => "replay",
        Command::Hunt(_) => "hunt",
        Command::Index(_) => "index",
        Command::Query(_) => "query",
        Command::Profile(_) => "profile",
        Command::Import(_) => "import",
        Command::Export(_) => "export",
        _ => "command",
    }
}

/// Runs a command that needs a connection to a cluster.
async fn run_with_cluster(
    cluster: &Cluster,
    command: Command,
    access: Access<'_>,
    format: Format,
) -> Result<u8> {
    match command {
        Command::Record(Record::Builtin(command)) => builtin::run(cluster, *command, format).await,
        Command::Record(Record::Qemu(command)) => qemu::run(cluster, *command, format).await,
        Command::Get(command) => get::run(cluster, command, format).await,
        Command::Describe(command) => describe::run(cluster, command, format).await,
        Command::Policy(PolicyCommand::List { name }) => {
            let command = Get {
                kind: Kind::Policies,
                name,
                selector: None,
                limit: None,
                sort: None,
                watch: false,
                deleted: false,
            };
            get::run(cluster, command, format).await
        }
        Command::Policy(PolicyCommand::Describe { name }) => {
            describe::run(cluster, Describe { kind: Kind::Policies, name }, format).await
        }
        Command::Policy(command) => policy::run(cluster, command, format).await,
        Command::Delete(command) if command.kind == Kind::Policies && !command.deleted => {
            policy::delete(cluster, command, format).await
        }
        Command::Delete(command) => delete::run(cluster, command, format).await,
        Command::Undelete(command) => undelete::run(cluster, command, format).await,
        Command::Cancel(command) => cancel::run(cluster, command, format).await,
        Command::Wait(command) => wait::run(cluster, command, format).await,
        Command::Retry(command) => retry::run(cluster, command, format).await,
        Command::Accept(command) => accept::run(cluster, command, format).await,
        Command::Archive(command) => archive::run(cluster, command, format).await.map_err(readable_error),
        Command::Backup(command) => backup::run(cluster, command, format).await.map_err(readable_error),
        Command::Restore(command) => backup::restore(cluster, command, format).await.map_err(readable_error),
        Command::Audit(command) => audit::run(cluster, command, format).await.map_err(readable_error),
        Command::Label(command) => label::run(cluster, command, format).await,
        Command::Rerun(command) => rerun::run(cluster, command, format).await,
        Command::Events(command) => events::run(cluster, command, format).await,
        Command::Replay(mut command) => {
            let is_file = command.against.as_ref().is_some_and(|against| against.contains('/'));
            if is_file && command.console {
                let message = "cannot use --against FILE with --console, which replays locally; pass the QEMU binary with --qemu";
                return Err(coded(USAGE, message));
            }
            if !command.dry_run {
                command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
            }
            replay::run(cluster, command, format).await
        }
        Command::Hunt(mut command) => {
            if !command.batch.dry_run {
                command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
            }
            hunt::run(cluster, command, format).await
        }
        Command::Debug(command) => debug::run(cluster, command, access, format).await,
        Command::State(command) => state::run(cluster, command, format).await,
        Command::Query(command) => inspect::query::run(cluster, command, format).await,
        Command::Profile(command) => inspect::profile::run(cluster, command, format).await,
        Command::Symbols(command) => inspect::symbols::run(cluster, command, format).await,
        Command::Plot(command) => plot::run(cluster, command).await,
        Command::Index(command) => index::run(cluster, command, format).await,
        Command::Diff(command) => diff::run(cluster, command, format).await,
        Command::Replica(command) => replica::run(cluster, command).await,
        Command::Scrub(command) => scrub::run(cluster, command, format).await,
        Command::Export(command) => export::run(cluster, command, format).await,
        Command::Import(command) => import::run(cluster, command, format).await,
        Command::Demo(_)
        | Command::Exec(_)
        | Command::Shim(_)
        | Command::Up(_)
        | Command::Ui(_)
        | Command::Serve(_)
        | Command::Doctor(_)
        | Command::Run(_)
        | Command::Bench(_)
        | Command::Certificate(_)
        | Command::Token(_)
        | Command::TakeOver
        | Command::ManPages { .. }
        | Command::Completions { .. } => Ok(OK),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn certificate_creates_the_tls_directory_that_it_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, tls] = ["ca", "tls"].map(|name| dir.path().join(name).display().to_string());
        let words = ["heddle", "--tls", tls.as_str(), "certificate", "--ca-dir", ca.as_str(), tls.as_str()];
        let (args, _) = Args::parse_checked(words).unwrap();
        assert_eq!(Box::pin(run(args)).await.unwrap(), OK);
        assert!(Path::new(&tls).join("cert.pem").exists());
    }
}
