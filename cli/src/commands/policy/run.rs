//! `heddle policy run`: starts a run of a policy, and optionally waits for its result.

use super::report;
use crate::args::{Format, RunPolicy};
use crate::catalog::exposure;
use crate::catalog::scan::Found;
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK, UNEXPECTED};
use crate::output;
use crate::output::policy::{activity, print_plan, run_text};
use crate::output::progress::Progress;
use crate::process::signals::shutdown_signal;
use anyhow::Result;
use heddle_proto::policy::expiry::Survey;
use heddle_proto::policy::{Run, RunResult};

/// Starts the run, or prints the plan of a dry run.
pub async fn run(cluster: &Cluster, command: RunPolicy, format: Format) -> Result<u8> {
    let policies = cluster.policies()?;
    let name = &command.name;
    let confirmed = command.confirm_delete.unwrap_or(0);
    let mut details = policies.find_details(name).await?;
    if command.dry_run {
        let mut plan = policies.plan_spec(&details.spec(), None).await?;
        // The coordinator's plan ignores --confirm-delete, and does not name another policy whose limit applies.
        if let Some(rule) = details.retention() {
            let rules = exposure::retentions(cluster).await?;
            let mut scan = exposure::scan_for(cluster, &rules).await?;
            let mut survey = Survey::new(&rule, &rules, cluster.store.unix_ms().await?);
            let mut expired = vec![];
            while let Some(Found { view, .. }) = scan.next().await? {
                expired.extend(survey.add(&view).then_some((view.id, view.name)));
            }
            let expiry = survey.decide(confirmed);
            expiry.explain_stopped_by().inspect(|text| output::eprint_line(format_args!("heddle: {text}")));
            if confirmed > 0 && !expiry.exceeds_limit() {
                expired.retain(|(id, _)| expiry.deleted.contains_key(id));
                plan.delete = expired.into_iter().rev().map(|(_, name)| name).collect();
            }
            plan.deletion_limit = plan.deletion_limit.max(expiry.limit);
        }
        return print_plan(&details.spec(), &plan, format).map(|()| OK);
    }
    let requested = policies.request_run(name, confirmed).await?;
    let text = match requested.is_queued() {
        true => format!("policy {name} is running, and runs again when that run ends"),
        false => format!("started a run of policy {name}"),
    };
    if !command.wait {
        details.view = requested.view;
        return report(&details, format!("{text}; `heddle describe policy {name}` shows the result"), format);
    }
    let stop = shutdown_signal();
    output::eprint_line(text);
    let mut progress = Progress::new(name, 0);
    let show_step = |run: &Run| {
        let step = run.current_step.map_or("", |step| step.as_str());
        progress.update(0, &format!("{step} is {}", activity(run)));
    };
    let run = tokio::select! {
        run = policies.wait(&requested, show_step) => run?,
        () = stop => {
            output::eprint_line(format_args!("heddle: the run continues; `heddle policy pause {name}` cancels it"));
            return Ok(INTERRUPTED);
        }
    };
    drop(progress);
    match format {
        Format::Json | Format::Yaml => output::value(format, &run),
        Format::Name => output::line(name.clone()),
        Format::Table | Format::Wide => output::line(run_text(&run)),
    }?;
    Ok(if run.result == Some(RunResult::Ok) { OK } else { UNEXPECTED })
}
