//! `heddle policy`: stores, runs, pauses and deletes the policies that the cluster runs on a schedule.

mod apply;
mod file;
mod run;
mod set;

use crate::args::{Delete, Format, PolicyCommand};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::output::policy::next_run;
use anyhow::Result;
use heddle_proto::view::PolicyView;

/// Runs a subcommand that changes or runs policies.
pub async fn run(cluster: &Cluster, command: PolicyCommand, format: Format) -> Result<u8> {
    match command {
        PolicyCommand::Set { name, settings, dry_run } => {
            set::run(cluster, set::to_policy(name, *settings)?, dry_run, format).await
        }
        PolicyCommand::Apply { file, owner, prune, dry_run } => {
            apply::run(cluster, file::read(&file)?, apply::Options { owner, prune, dry_run }, format).await
        }
        PolicyCommand::Run(command) => run::run(cluster, command, format).await,
        PolicyCommand::Pause { name } => {
            let view = cluster.policies()?.set_paused(&name, true).await?;
            report(&view, format!("paused policy {name}; `heddle policy resume {name}` resumes it"), format)
        }
        PolicyCommand::Resume { name } => {
            let view = cluster.policies()?.set_paused(&name, false).await?;
            report(&view, format!("resumed policy {name}; next run: {}", next_run(&view)), format)
        }
        PolicyCommand::Delete { name } => delete_named(cluster, &name, format).await,
        PolicyCommand::List { .. } | PolicyCommand::Describe { .. } => {
            unreachable!("`get` and `describe` handle these subcommands")
        }
    }
}

/// Runs `heddle delete policy NAME`.
pub async fn delete(cluster: &Cluster, command: Delete, format: Format) -> Result<u8> {
    let Some(name) = command.name else {
        return Err(coded(
            USAGE,
            "policies cannot be deleted by a selector; run `heddle policy delete NAME`",
        ));
    };
    if command.dry_run {
        let view = cluster.policies()?.find(&name).await?;
        return report(&view, format!("policy {name} would be deleted"), format);
    }
    delete_named(cluster, &name, format).await
}

async fn delete_named(cluster: &Cluster, name: &str, format: Format) -> Result<u8> {
    report(&cluster.policies()?.delete(name).await?, format!("deleted policy {name}"), format)
}

/// Prints the policy for a program, or `text` for a person.
fn report(view: &PolicyView, text: String, format: Format) -> Result<u8> {
    match format {
        Format::Json | Format::Yaml => output::value(format, view),
        Format::Name => output::line(view.policy.name.clone()),
        Format::Table | Format::Wide => output::line(text),
    }?;
    Ok(OK)
}
