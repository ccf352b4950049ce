//! `heddle record --on-cluster`: records a guest on one of the cluster's nodes, or repeatedly on many nodes.

use super::lifecycle::{self, Closing, RunEnd, Summary};
use crate::args::{Format, Record, Scheduling};
use crate::catalog::symbols::read_symbol_files;
use crate::cluster::{Cluster, user_work};
use crate::exit::{INTERRUPTED, OK, UNEXPECTED, coded};
use crate::output;
use crate::process::signals::shutdown_signal;
use crate::terminal::{Terminal, read_piped_input};
use crate::work::batch::{self, WaitOptions};
use anyhow::Result;
use heddle_coordinator_client::{Connection, Entry, JobSpec, Recording, Request, Work, batches, submit};
use heddle_node::control::console::Console;
use heddle_proto::run::{FailureKind, GuestPlan, JOB, Keep, RunDetails, RunOptions, RunPlan, Typed};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{RecordingId, v1};
use serde::Serialize;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The interval between searches for the recording that a node is making.
const OPEN_POLL: Duration = Duration::from_millis(200);

/// The JSON keys that `--on-cluster` adds to the summary of `heddle record`.
#[derive(Serialize)]
struct ClusterKeys {
    /// The id of the batch that ran the guest.
    batch: String,
}

/// Runs and records a guest on the cluster. `template` is a recording without events that holds the guest's files.
pub async fn run(
    cluster: &Cluster,
    guest: &Record,
    template: RecordingId,
    options: RunOptions,
    format: Format,
) -> Result<u8> {
    let files = read_symbol_files(&guest.common().symbols)?;
    heddle_node::files::symbol_files::attach(&cluster.store, template, &files).await?;
    let template = Recording::from_row(cluster.store.get(template).await?)?;
    let common = guest.common();
    let repeat = &guest.common().repeat;
    let is_repeated = repeat.repeat.is_some();
    let name = common.name.clone().unwrap_or_else(|| "run".into());
    let plan = GuestPlan {
        name: Some(name.clone()),
        is_template: true,
        is_repeated,
        is_watched: !is_repeated,
        // Without chaos scheduling, the input of a single run comes from the terminal while the guest runs.
        typed: Typed::Text(if is_repeated || options.chaos_seed.is_some() {
            read_piped_input(common.prompt.is_some())?
        } else {
            vec![]
        }),
        snapshot_every: if let Record::Qemu(command) = guest { Some(command.snapshot_every) } else { None },
        keep: if is_repeated { Keep::from_name(&repeat.keep).unwrap_or_default() } else { Keep::All },
        ..GuestPlan::default()
    };
    let plan = RunPlan { prompt: common.prompt.clone(), ..RunPlan::new(plan, options.clone()) };
    let share = Scheduling { slots: repeat.jobs.unwrap_or(0), ..Scheduling::default() };
    let work =
        Work { max_failures: repeat.until_fail.into(), ..user_work(JobSpec::Record(Box::new(plan)), &share) };
    let Some(count) = repeat.repeat else {
        return run_interactive(cluster, guest, work.batch_plan(name), &template, &options, format).await;
    };
    let entries = (0..count).map(|_| Entry::new(&template, None)).collect();
    let waiting = WaitOptions {
        cancels_on_timeout: true,
        verifies_passing_runs: common.verify,
        ..WaitOptions::default()
    };
    batch::run(cluster, work.batch_plan(name), entries, vec![], &waiting, format).await
}

/// Runs the guest once with this terminal as its console, and returns the command's exit code.
async fn run_interactive(
    cluster: &Cluster,
    guest: &Record,
    plan: v1::BatchPlan,
    template: &Recording,
    options: &RunOptions,
    format: Format,
) -> Result<u8> {
    let started = Instant::now();
    let common = guest.common();
    let id = plan.id.clone();
    let job = batches::job_id(&plan.id, 0);
    let follower =
        submit(&cluster.coordinator, Request::Batch(plan, vec![Entry::new(template, None)])).await?;
    let (terminal, console) = Terminal::open(common, &cluster.outbox_dir, format)?;
    let forwarding = tokio::spawn(forward_console(cluster.coordinator.clone(), job.clone(), console));
    let finishing = async { Ok(follower.finish(|_| {}).await?) };
    let (job, _) =
        lifecycle::verify_during(cluster, finishing, common.verify.then(|| opened(cluster, job))).await;
    // The guest's last output may still be in flight.
    let received = tokio::select! {
        forwarded = forwarding, if job.is_ok() => forwarded.unwrap_or(UNEXPECTED),
        () = shutdown_signal(), if job.is_ok() => INTERRUPTED,
        else => OK,
    };
    let was_terminated = terminal.was_terminated();
    let console_code = if terminal.close().await { received } else { INTERRUPTED };
    let run = job?.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
    let Some(TaskResult::Recorded(mut run)) = run else {
        return Err(coded(UNEXPECTED, format!("{id} ended without making a recording")));
    };
    let details = RunDetails::take_from(&mut run);
    if details.is_none() {
        eprintln!("heddle: {}", batch::runs::OLD_NODE);
    }
    let lacks_result = details.as_ref().is_some_and(|details| details.lacks_result);
    let kind = details.and_then(|details| details.failure_kind).unwrap_or(FailureKind::ExitCode);
    let failure = run.failure.map(|reason| (kind, reason));
    let outcome = RunEnd { guest_code: run.exit_code, failure, was_terminated, lacks_result };
    outcome.store(&cluster.store, guest, run.recording, options).await;
    let seconds = started.elapsed().as_secs_f64();
    let line = format!(
        "recorded {}: {} instructions, {}, {seconds:.1} s",
        run.name,
        output::grouped(run.instructions),
        output::counted(output::grouped(run.events), "event"),
    );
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
    let closing = Closing { verifies: common.verify, is_quiet: common.quiet };
    let code = summary.finish(cluster, &line, outcome, options, closing, format).await?;
    Ok(if code == OK { console_code } else { code })
}

/// Returns the id of the recording that a job makes, as soon as that recording is open.
async fn opened(cluster: &Cluster, job: String) -> RecordingId {
    let request = v1::ListRequest { labels: [(JOB.to_string(), job.clone())].into(), ..Default::default() };
    loop {
        let rows = cluster.store.find(request.clone()).await.unwrap_or_default();
        let mut recordings = rows.into_iter().filter_map(|row| Recording::from_row(row).ok());
        if let Some(recording) = recordings.find(|recording| recording.manifest.labels.get(JOB) == Some(&job))
        {
            return recording.id();
        }
        tokio::time::sleep(OPEN_POLL).await;
    }
}

/// Forwards input and output between this terminal and the console of the job's guest, through the
/// coordinator. Returns the exit code for a run that has passed.
async fn forward_console(mut coordinator: Connection, job: String, console: Console) -> u8 {
    let Console { mut input, mut output, mut stop } = console;
    let (sender, typed) = mpsc::channel(16);
    let first = v1::ConsoleRequest { job, ..Default::default() };
    sender.try_send(first).expect("the channel is empty and open");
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
    let printing = async {
        let mut replies = coordinator.console(ReceiverStream::new(typed)).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            output(&reply.printed);
        }
        Ok::<(), tonic::Status>(())
    };
    let printed = printing.await;
    sending.abort();
    let Err(status) = printed else { return OK };
    eprintln!(
        "heddle: cannot read the guest's console: {}; `heddle replay --console` shows all of its output",
        status.message()
    );
    UNEXPECTED
}
