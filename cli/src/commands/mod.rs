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
mod session;
mod ui;

use crate::args::{Args, Command, Describe, Get, Kind, PolicyCommand, man_pages};
use crate::catalog::archive::readable_error;
use crate::cluster::{Access, Cluster};
use crate::exit::{DIVERGED, OK, USAGE, coded};
use crate::local::{certificates, serve};
use crate::output::file::write_output_file;
use crate::stand_in::script::Settings;
use crate::work::batch::junit;
use anyhow::Result;
use archive::{audit, backup};
use cluster::{replica, scrub, up};
use heddle_link::tls::Credentials;
use inspect::{debug, describe, diff, dump, events, get, plot, profile, query, state, symbols};
use record::{delete, exec, export, guest, import, label, rerun, run, shim, undelete};
use replay::{accept, cancel, hunt, index, retry, wait};
use session::Session;
use std::path::Path;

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
    junit_path(&args.command).map(junit::write_unfinished).transpose()?;
    let access = Access { cluster: args.cluster.as_deref(), tls: args.tls.as_deref() };
    let session = Session::new(&args);
    match args.command {
        Command::Record(command) => match guest::run_offline(&command)? {
            Some(code) => Ok(code),
            None => session.run(guest::run, command).await,
        },
        Command::Exec(command) => {
            let settings = Settings::new(&command.stand_ins, access.cluster, access.tls)?;
            exec::run(command, settings, format).await
        }
        Command::Shim(command) => {
            shim::run(&command, &Settings::new(&command.stand_ins, access.cluster, access.tls)?)
        }
        Command::Run(command) => run::run(command).await,
        Command::Rerun(command) => session.run(rerun::run, command).await,
        Command::Label(command) => session.run(label::run, command).await,
        Command::Export(command) => session.run(export::run, command).await,
        Command::Import(command) => session.run(import::run, command).await,
        Command::Delete(command) if command.kind == Kind::Policies && !command.deleted => {
            session.run(policy::delete, command).await
        }
        Command::Delete(command) => session.run(delete::run, command).await,
        Command::Undelete(command) => session.run(undelete::run, command).await,

        Command::Replay(command) => session.run(replay::run, command).await,
        Command::Hunt(command) => session.run(hunt::run, command).await,
        Command::Index(command) => session.run(index::run, command).await,
        Command::Wait(command) => session.run(wait::run, command).await,
        Command::Cancel(command) => session.run(cancel::run, command).await,
        Command::Retry(command) => session.run(retry::run, command).await,
        Command::Accept(command) => session.run(accept::run, command).await,

        Command::Get(command) => session.run(get::run, command).await,
        Command::Describe(command) => session.run(describe::run, command).await,
        Command::Events(command) => session.run(events::run, command).await,
        Command::Dump(command) => session.run(dump::run, command).await,
        Command::State(command) => session.run(state::run, command).await,
        Command::Query(command) => session.run(query::run, command).await,
        Command::Profile(command) => session.run(profile::run, command).await,
        Command::Symbols(command) => session.run(symbols::run, command).await,
        Command::Diff(command) => session.run(diff::run, command).await,
        Command::Plot(command) => session.with(async |cluster| plot::run(cluster, command).await).await,
        Command::Debug(command) => {
            session.with(async |cluster| debug::run(cluster, command, access, format).await).await
        }
        Command::Ui(command) => session.with(async |cluster| ui::run(cluster, command, access).await).await,

        Command::Archive(command) => session.run(archive::run, command).await.map_err(readable_error),
        Command::Backup(command) => session.run(backup::run, command).await.map_err(readable_error),
        Command::Restore(command) => session.run(backup::restore, command).await.map_err(readable_error),
        Command::Audit(command) => session.run(audit::run, command).await.map_err(readable_error),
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
            session.run(get::run, command).await
        }
        Command::Policy(PolicyCommand::Describe { name }) => {
            session.run(describe::run, Describe { kind: Kind::Policies, name }).await
        }
        Command::Policy(command) => session.run(policy::run, command).await,

        Command::Up(command) => up::run(command, format).await,
        Command::Serve(command) => serve::run(command).await.map(|()| OK),
        Command::Replica(command) => session.with(async |cluster| replica::run(cluster, command).await).await,
        Command::Scrub(command) => session.run(scrub::run, command).await,
        Command::Certificate(command) => certificates::run(&command).map(|()| OK),
        Command::Token(command) => certificates::run_token(&command).map(|()| OK),
        Command::TakeOver => Cluster::take_over().await.map(|()| OK),

        Command::Demo(command) => demo::run(command, format).await,
        Command::Doctor(command) => doctor::run(command, format).await,
        Command::Bench(_) => bench::run(),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Args::visible_command(), "heddle", &mut std::io::stdout());
            Ok(OK)
        }
        Command::ManPages { dir } => {
            for page in man_pages()? {
                write_output_file(&dir.join(page.file_name), page.text)?;
            }
            Ok(OK)
        }
    }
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
