//! A guest that is run again, for a batch: its files come from the store, and this node is its recorder.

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
pub use screen::{Screen, Screens};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// A guest that has failed may say so much longer what there is to say.
const LAST_WORDS: Duration = Duration::from_secs(3);
/// How often the guest is looked after.
const LOOK: Duration = Duration::from_millis(100);
/// The end of the console that is told with the result.
const TOLD_BYTES: usize = 4 << 10;

/// Runs the guest of `template` as `task` specifies, and records the run. Users can attach to its console through
/// `screens`.
#[boxed]
pub async fn run(
    template: &Recording,
    screens: &Screens,
    task: &v1::Task,
    control: Control,
) -> Result<Recorded> {
    let plan: GuestPlan =
        serde_json::from_slice(&task.guest).context("cannot parse the task's guest plan")?;
    let store = &template.context.store;
    let number = task.job.rsplit_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
    ensure!(!control.cancel.load(Ordering::Relaxed), "nobody wants it any more");
    if task.attempt > 1 {
        forget_former(store, &task.job).await?;
    }
    let dir = Temporary::new("heddle-guest-").context("make a directory for the guest")?;
    let (typed, input) = mpsc::channel(16);
    let (stop, stop_asked) = mpsc::unbounded_channel();
    let screen = Arc::new(Screen::new(typed.clone(), stop.clone()));
    let _shown = screens.show(&task.job, screen.clone());
    let watermarks = Watermarks::default();
    let typing = tokio::spawn(type_all(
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
                // Whoever was told twice has heard it once.
                let _ended = ending.send(0);
            }
            let mut failure = failure.lock();
            if failure.is_none()
                && let Some(text) = plan.failure_in(&new)
            {
                *failure = Some(format!("the console has {text:?}"));
            }
        }
    };
    let console = Console { input, output: Box::new(output), stop: stop_asked };
    let rerun = Rerun { plan: &plan, number, job: &task.job, dir: dir.path() };
    let icount = watermarks.icount.clone();
    let recording = template.backend().record(template, &rerun, console, watermarks);
    let began = Instant::now();
    let watching = watch(&plan, &screen, &failure, &control, &stop, &icount);
    let ended = tokio::select! {
        ended = recording => ended?,
        // It never ends: the recording does.
        never = watching => match never {},
    };
    let mut failure = failure.lock().take();
    if failure.is_none() && ended.exit_code != 0 {
        failure = Some(format!("the guest's exit code is {}", ended.exit_code));
    }
    let is_wanted = !control.cancel.load(Ordering::Relaxed);
    let is_kept = is_wanted && plan.keeps(number, failure.is_some());
    if !is_kept {
        store.delete_as(ended.id, &ended.token).await.context("delete a recording that is not kept")?;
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
        console: screen.end(TOLD_BYTES),
        seconds: began.elapsed().as_secs_f64(),
    })
}

/// Ends a guest that has failed, hangs, takes too long, or is not wanted any more.
async fn watch(
    plan: &GuestPlan,
    screen: &Screen,
    failure: &Mutex<Option<String>>,
    control: &Control,
    stop: &mpsc::UnboundedSender<u16>,
    icount: &AtomicU64,
) -> std::convert::Infallible {
    // Its files may take long to come, and it prints nothing before it runs.
    let mut began = Instant::now();
    let (mut has_begun, mut failed_at) = (false, None);
    loop {
        tokio::time::sleep(LOOK).await;
        if !has_begun {
            has_begun = icount.load(Ordering::Relaxed) > 0 || screen.has_printed();
            began = Instant::now();
        }
        let quiet = screen.quiet_for().min(began.elapsed());
        let limit = |seconds: Option<u32>| seconds.map(|seconds| Duration::from_secs(seconds.into()));
        let is_over = {
            let mut failure = failure.lock();
            if failure.is_none() {
                if let Some(stall) = limit(plan.stall_seconds).filter(|stall| quiet > *stall) {
                    *failure = Some(format!("it printed nothing for {} s", stall.as_secs()));
                } else if let Some(timeout) = limit(plan.timeout_seconds).filter(|all| began.elapsed() > *all)
                {
                    *failure = Some(format!("it ran for more than {} s", timeout.as_secs()));
                }
            }
            if failure.is_some() {
                failed_at.get_or_insert_with(Instant::now);
            }
            failed_at.is_some_and(|at| at.elapsed() > LAST_WORDS)
        };
        if is_over || control.cancel.load(Ordering::Relaxed) {
            // As Ctrl-C does. Whoever was told twice has heard it once.
            let _ended = stop.send(1);
            std::future::pending::<()>().await;
        }
    }
}

/// Types what is to be typed. What was typed at the recorded guest comes when this one is as far.
async fn type_all(
    store: StoreClient,
    template: RecordingId,
    typed: Typed,
    guest: mpsc::Sender<Vec<u8>>,
    watermarks: Watermarks,
) -> Result<()> {
    let text = match typed {
        Typed::Text(text) => {
            guest.send(text).await?;
            return Ok(());
        }
        Typed::AsRecorded => store.read(template, 0, 0).await?,
    };
    for chunk in text {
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

/// Deletes what another node has recorded for this job: it was lost in the middle.
async fn forget_former(store: &StoreClient, job: &str) -> Result<()> {
    let labels = [(JOB.to_string(), job.to_string())].into();
    for row in store.find(v1::ListRequest { labels, ..Default::default() }).await? {
        let id = RecordingId::from_slice(&row.recording)?;
        let is_of_job = Manifest::decode(&row.manifest)
            .is_ok_and(|manifest| manifest.labels.get(JOB).is_some_and(|its| its == job));
        if is_of_job {
            // One that is still written is cut by the coordinator, and stays.
            if let Err(error) = store.delete(id).await {
                tracing::warn!(recording = %id, %error, "a lost run's recording stays");
            }
        }
    }
    Ok(())
}
