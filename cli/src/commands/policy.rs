//! `heddle policy`: stores, runs, pauses and deletes the policies that the cluster runs on a schedule.

mod apply;
mod file;
mod run;
mod set;

use crate::args::{Delete, Format, PolicyCommand};
use crate::catalog::exposure;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::output::policy::next_run;
use anyhow::Result;
use heddle_proto::view::PolicyDetails;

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
            let view = set_paused(cluster, &name, true).await?;
            report(&view, format!("paused policy {name}; `heddle policy resume {name}` resumes it"), format)
        }
        PolicyCommand::Resume { name } => {
            let view = set_paused(cluster, &name, false).await?;
            report(&view, format!("resumed policy {name}; next run: {}", next_run(&view)), format)
        }
        PolicyCommand::Delete { name, dry_run } => delete_named(cluster, &name, dry_run, format).await,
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
    delete_named(cluster, &name, command.dry_run, format).await
}

async fn delete_named(cluster: &Cluster, name: &str, is_dry_run: bool, format: Format) -> Result<u8> {
    let policies = cluster.policies()?;
    let view = policies.find_details(name).await?;
    exposure::warn_about_policies(cluster, &policies.list_details().await?, &[], &[name], is_dry_run).await?;
    if is_dry_run {
        return report(&view, format!("policy {name} would be deleted"), format);
    }
    policies.delete(name).await?;
    report(&view, format!("deleted policy {name}"), format)
}

async fn set_paused(cluster: &Cluster, name: &str, is_paused: bool) -> Result<PolicyDetails> {
    let policies = cluster.policies()?;
    let mut details = policies.find_details(name).await?;
    details.view = policies.set_paused(name, is_paused).await?;
    Ok(details)
}

/// Prints the policy for a program, or `text` for a person.
fn report(view: &PolicyDetails, text: String, format: Format) -> Result<u8> {
    match format {
        Format::Json | Format::Yaml => output::value(format, view),
        Format::Name => output::line(view.policy.name.clone()),
        Format::Table | Format::Wide => output::line(text),
    }?;
    Ok(OK)
}
