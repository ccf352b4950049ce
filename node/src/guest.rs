//! Runs a stored guest for a batch. This node fetches the guest's files from the store and records the run.

mod screen;

use crate::backend::{JOB, Recording, Rerun};
use crate::console::{Console, Watermarks};
use crate::control::Control;
use anyhow::{Context, Result, ensure};
use heddle_link::boxed;
use heddle_link::temporary::Temporary;
use heddle_proto::run::{GuestPlan, Recorded, Typed};
use heddle_proto::{AsyncEvent, Body, Manifest, QemuEvent, RecordingId, v1};
use heddle_store::StoreClient;
use parking_lot::Mutex;
pub use screen::{GuestConsole, GuestConsoles};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How long a guest keeps running after a failure is detected, so that it can finish printing diagnostics.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The interval between checks for stalls, timeouts and cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of trailing console bytes to include in the result.
const CONSOLE_TAIL_BYTES: usize = 4 << 10;

/// Runs the guest of `template` as `task` specifies, and records the run. Users can attach to its console through
/// `screens`.
#[boxed]
pub async fn run(
    template: &Recording,
    screens: &GuestConsoles,
    task: &v1::Task,
    control: Control,
) -> Result<Recorded> {
    let plan: GuestPlan =
        serde_json::from_slice(&task.guest).context("cannot parse the task's guest plan")?;
    let store = &template.context.store;
    let number = task.job.rsplit_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
    ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
    if task.attempt > 1 {
        delete_earlier_attempts(store, &task.job).await?;
    }
    let dir = Temporary::new("heddle-guest-").context("cannot create a temporary directory for the guest")?;
    let (typed, input) = mpsc::channel(16);
    let (stop, stop_requests) = mpsc::unbounded_channel();
    let screen = Arc::new(GuestConsole::new(typed.clone(), stop.clone()));
    let _registration = screens.register(&task.job, screen.clone());
    let watermarks = Watermarks::default();
    let typing = tokio::spawn(send_input(
        store.clone(),
        template.manifest.id,
        plan.typed.clone(),
        typed,
        watermarks.clone(),
    ));
    let _typing = crate::console::AbortOnDrop(typing.abort_handle());
    let failure: Arc<Mutex<Option<String>>> = Arc::default();
    let output = {
        let (screen, plan, failure, ending) = (screen.clone(), plan.clone(), failure.clone(), stop.clone());
        move |bytes: &[u8]| {
            let new = screen.print(bytes);
            if plan.until.as_ref().is_some_and(|until| new.contains(until.as_str())) {
                // Sending fails only if the recording has already ended. Repeated stop requests are harmless.
                let _ended = ending.send(0);
            }
            let mut failure = failure.lock();
            if failure.is_none()
                && let Some(text) = plan.failure_in(&new)
            {
                *failure = Some(format!("the guest printed {text:?}"));
            }
        }
    };
    let console = Console { input, output: Box::new(output), stop: stop_requests };
    let rerun = Rerun { plan: &plan, number, job: &task.job, dir: dir.path() };
    let icount = watermarks.icount.clone();
    let recording = template.backend().record(template, &rerun, console, watermarks);
    let started = Instant::now();
    let watching = watch(&plan, &screen, &failure, &control, &stop, &icount);
    let ended = tokio::select! {
        ended = recording => ended?,
        // `watch` never returns, so only the end of the recording completes this `select!`.
        never = watching => match never {},
    };
    let mut failure = failure.lock().take();
    if failure.is_none() && ended.exit_code != 0 {
        failure = Some(format!("the guest's exit code is {}", ended.exit_code));
    }
    let is_wanted = !control.cancel.load(Ordering::Relaxed);
    let is_kept = is_wanted && plan.keeps(number, failure.is_some());
    if !is_kept {
        store
            .delete_as(ended.id, &ended.token)
            .await
            .context("cannot delete the run's unneeded recording")?;
    }
    Ok(Recorded {
        recording: ended.id,
        name: ended.name,
        is_kept,
        exit_code: ended.exit_code,
        failure,
        instructions: ended.end.icount,
        events: ended.end.event,
        digest: ended.digest,
        console: screen.tail(CONSOLE_TAIL_BYTES),
        seconds: started.elapsed().as_secs_f64(),
    })
}

/// Stops the guest when it fails, stalls or times out, or when the task is cancelled. Never returns.
async fn watch(
    plan: &GuestPlan,
    screen: &GuestConsole,
    failure: &Mutex<Option<String>>,
    control: &Control,
    stop: &mpsc::UnboundedSender<u16>,
    icount: &AtomicU64,
) -> std::convert::Infallible {
    // Measure the timeouts from the moment the guest starts, because fetching the guest's files can take a
    // long time.
    let mut started = Instant::now();
    let (mut has_started, mut failed_at) = (false, None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !has_started {
            has_started = icount.load(Ordering::Relaxed) > 0 || screen.has_printed();
            started = Instant::now();
        }
        let quiet = screen.quiet_for().min(started.elapsed());
        let limit = |seconds: Option<u32>| seconds.map(|seconds| Duration::from_secs(seconds.into()));
        let is_over = {
            let mut failure = failure.lock();
            if failure.is_none() {
                if let Some(stall) = limit(plan.stall_seconds).filter(|stall| quiet > *stall) {
                    *failure = Some(format!("the guest printed nothing for {} s", stall.as_secs()));
                } else if let Some(timeout) =
                    limit(plan.timeout_seconds).filter(|timeout| started.elapsed() > *timeout)
                {
                    *failure = Some(format!("the guest ran for more than {} s", timeout.as_secs()));
                }
            }
            if failure.is_some() {
                failed_at.get_or_insert_with(Instant::now);
            }
            failed_at.is_some_and(|at| at.elapsed() > FAILURE_GRACE_PERIOD)
        };
        if is_over || control.cancel.load(Ordering::Relaxed) {
            // Stop the guest as Ctrl-C would. Sending fails only if the recording has already ended.
            let _ended = stop.send(1);
            std::future::pending::<()>().await;
        }
    }
}

/// Sends console input to the guest: either a fixed text, or the input of the `template` recording. Each
/// recorded input is sent when the guest reaches the icount at which the original guest received it.
async fn send_input(
    store: StoreClient,
    template: RecordingId,
    typed: Typed,
    guest: mpsc::Sender<Vec<u8>>,
    watermarks: Watermarks,
) -> Result<()> {
    let chunks = match typed {
        Typed::Text(text) => {
            guest.send(text).await?;
            return Ok(());
        }
        Typed::AsRecorded => store.read(template, 0, 0).await?,
    };
    for chunk in chunks {
        for event in chunk.events()? {
            let data = match event.body {
                Body::Qemu(QemuEvent::CharRead { data, .. }) | Body::Async(AsyncEvent::Char { data }) => data,
                _ => continue,
            };
            while watermarks.icount.load(Ordering::Relaxed) < event.icount {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            guest.send(data).await?;
        }
    }
    Ok(())
}

/// Deletes the recordings that earlier, interrupted attempts at this job left in the store.
async fn delete_earlier_attempts(store: &StoreClient, job: &str) -> Result<()> {
    let labels = [(JOB.to_string(), job.to_string())].into();
    for row in store.find(v1::ListRequest { labels, ..Default::default() }).await? {
        let id = RecordingId::from_slice(&row.recording)?;
        let belongs_to_job = Manifest::decode(&row.manifest)
            .is_ok_and(|manifest| manifest.labels.get(JOB).is_some_and(|label| label == job));
        if belongs_to_job {
            // Deletion fails if the recording is still open. Such a recording stays in the store, and the
            // coordinator later seals it as truncated.
            if let Err(error) = store.delete(id).await {
                tracing::warn!(recording = %id, %error, "cannot delete the recording of an interrupted run");
            }
        }
    }
    Ok(())
}
