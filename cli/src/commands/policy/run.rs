//! `heddle policy run`: starts a run of a policy, and optionally waits for its result.

use super::report;
use crate::args::{Format, RunPolicy};
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK, UNEXPECTED};
use crate::output;
use crate::output::policy::{activity, print_plan, run_text};
use crate::progress::Progress;
use crate::serve::shutdown_signal;
use anyhow::Result;
use heddle_coordinator::policies::confirmed_limit;
use heddle_proto::policy::{Run, RunResult};

/// Starts the run, or prints the plan of a dry run.
pub async fn run(cluster: &Cluster, command: RunPolicy, format: Format) -> Result<u8> {
    let (policies, name) = (cluster.policies()?, &command.name);
    let confirmed = command.confirm_delete.unwrap_or(0);
    if command.dry_run {
        let policy = policies.find(name).await?.policy;
        let mut plan = policies.plan(&policy).await?;
        plan.deletion_limit = plan.deletion_limit.max(confirmed_limit(&policy, plan.selected, confirmed));
        return print_plan(&policy, &plan, format).map(|()| OK);
    }
    let requested = policies.request_run(name, confirmed).await?;
    let text = match requested.is_queued() {
        true => format!("policy {name} is running, and runs again when that run ends"),
        false => format!("started a run of policy {name}"),
    };
    if !command.wait {
        return report(
            &requested.view,
            format!("{text}; `heddle describe policy {name}` shows the result"),
            format,
        );
    }
    output::eprint_line(text);
    let mut progress = Progress::new(name, 0);
    let show_step = |run: &Run| {
        let step = run.current_step.map_or("", |step| step.as_str());
        progress.update(0, &format!("{step} is {}", activity(run)));
    };
    let run = tokio::select! {
        run = policies.wait(&requested, show_step) => run?,
        () = shutdown_signal() => {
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
