//! `heddle record --on-cluster`: records a guest on one of the cluster's nodes, or repeatedly on many nodes.

use super::session::Summary;
use crate::args::{Format, RecordCommon, Scheduling};
use crate::batch::{self, WaitOptions};
use crate::cluster::{Cluster, user_work};
use crate::console::{Terminal, read_piped_input};
use crate::exit::{UNEXPECTED, USAGE, coded, from_guest_code};
use crate::output;
use anyhow::Result;
use heddle_coordinator_client::{Connection, Entry, JobSpec, Recording, Request, Work, batches, submit};
use heddle_node::console::Console;
use heddle_proto::run::{GuestPlan, Keep, Typed};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{RecordingId, v1};
use serde::Serialize;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The JSON keys that `--on-cluster` adds to the summary of `heddle record`.
#[derive(Serialize)]
struct ClusterKeys {
    /// The id of the batch that ran the guest.
    batch: String,
}

/// Runs and records a guest on the cluster. `template` is a recording without events that holds the guest's
/// files.
pub async fn run(
    cluster: &Cluster,
    common: &RecordCommon,
    template: RecordingId,
    snapshot_every: Option<u64>,
    format: Format,
) -> Result<u8> {
    let guest = Recording::from_row(cluster.store.get(template).await?)?;
    let repeat = &common.repeat;
    if common.prompt.is_some() && repeat.repeat.is_some() {
        return Err(coded(USAGE, "--prompt cannot be used with both --repeat and --on-cluster"));
    }
    let keep = match repeat.repeat {
        Some(_) => Keep::from_name(&repeat.keep).unwrap_or_default(),
        None => Keep::All,
    };
    let name = common.name.clone().unwrap_or_else(|| "run".into());
    let plan = GuestPlan {
        name: Some(name.clone()),
        is_template: true,
        is_repeated: repeat.repeat.is_some(),
        fail_on: repeat.fail_on.clone(),
        stall_seconds: repeat.stall,
        is_watched: repeat.repeat.is_none(),
        until: common.until.clone().filter(|_| repeat.repeat.is_some()),
        snapshot_every,
        keep,
        ..GuestPlan::default()
    };
    let share = Scheduling { slots: repeat.jobs.unwrap_or(0), ..Scheduling::default() };
    let work = |input| {
        let spec = JobSpec::Record(Box::new(GuestPlan { typed: Typed::Text(input), ..plan }));
        Work { max_failures: repeat.until_fail.into(), ..user_work(spec, &share) }
    };
    let Some(count) = repeat.repeat else {
        // The batch plan includes no console input, because the input comes from the terminal while the guest
        // runs.
        return run_interactive(cluster, common, work(vec![]).batch_plan(name), &guest, format).await;
    };
    let plan = work(read_piped_input()?).batch_plan(name);
    let entries = (0..count).map(|_| Entry::new(&guest, None)).collect();
    batch::run(
        cluster,
        plan,
        entries,
        vec![],
        &WaitOptions { cancels_on_timeout: true, ..WaitOptions::default() },
        format,
    )
    .await
}

/// Runs the guest once with this terminal as its console, and returns the guest's exit code.
async fn run_interactive(
    cluster: &Cluster,
    common: &RecordCommon,
    plan: v1::BatchPlan,
    guest: &Recording,
    format: Format,
) -> Result<u8> {
    let started = Instant::now();
    let id = plan.id.clone();
    let follower = submit(&cluster.coordinator, Request::Batch(plan, vec![Entry::new(guest, None)])).await?;
    let (terminal, console) = Terminal::open(common, &cluster.outbox_dir, format)?;
    let forwarding =
        tokio::spawn(forward_console(cluster.coordinator.clone(), batches::job_id(&id, 0), console));
    let job = follower.finish(|_| {}).await;
    // The guest's last output may still be in flight.
    let _drained = tokio::time::timeout(std::time::Duration::from_secs(5), forwarding).await;
    terminal.close();
    let run = job?.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
    let Some(TaskResult::Recorded(run)) = run else {
        return Err(coded(UNEXPECTED, format!("{id} ended without making a recording")));
    };
    let seconds = started.elapsed().as_secs_f64();
    match format {
        Format::Json | Format::Yaml => {
            let summary = Summary {
                recording: run.name,
                id: run.recording,
                instructions: run.instructions,
                events: run.events,
                committed_events: run.events,
                digest: run.digest,
                exit_code: run.exit_code,
                seconds,
                extra: ClusterKeys { batch: id },
            };
            output::value(format, &summary)?;
        }
        Format::Name => output::line(run.name)?,
        Format::Table | Format::Wide => eprintln!(
            "recorded {}: {} instructions, {}, {seconds:.1} s",
            run.name,
            output::grouped(run.instructions),
            output::counted(output::grouped(run.events), "event"),
        ),
    }
    Ok(from_guest_code(run.exit_code))
}

/// Forwards input and output between this terminal and the console of the job's guest, through the
/// coordinator.
async fn forward_console(mut coordinator: Connection, job: String, console: Console) {
    let Console { mut input, mut output, mut stop } = console;
    let (sender, typed) = mpsc::channel(16);
    let first = v1::ConsoleRequest { job, ..Default::default() };
    if sender.send(first).await.is_err() {
        return;
    }
    let sending = tokio::spawn(async move {
        loop {
            let request = tokio::select! {
                Some(typed) = input.recv() => v1::ConsoleRequest { typed: typed.into(), ..Default::default() },
                Some(code) = stop.recv() => v1::ConsoleRequest { stop: u32::from(code) + 1, ..Default::default() },
                else => return,
            };
            if sender.send(request).await.is_err() {
                return;
            }
        }
    });
    match coordinator.console(ReceiverStream::new(typed)).await {
        Ok(replies) => {
            let mut replies = replies.into_inner();
            while let Ok(Some(reply)) = replies.message().await {
                output(&reply.printed);
            }
        }
        Err(status) => eprintln!("heddle: cannot connect to the guest's console: {}", status.message()),
    }
    sending.abort();
}
