//! Runs a stored guest for a batch. This node fetches the guest's files from the store, records the run, and judges
//! it.

mod compare;
mod conclusion;
mod console_diff;
mod evidence;
mod fingerprint;
mod growth;
mod judge;
mod last_line;
mod masks;
mod original;
mod run;
mod screen;
mod supervisor;
mod transcript;

pub use fingerprint::fingerprint;
pub use judge::{Conditions, Failure};
pub use masks::{InvalidPattern, Masks};
pub use screen::{GuestConsole, GuestConsoles};
pub use supervisor::{Supervised, Supervisor, Typing};

use crate::backend::Recording;
use crate::control::Control;
use crate::files::symbol_files;
use anyhow::{Context, Result, bail, ensure};
use conclusion::{Concluded, conclude};
use heddle_link::boxed;
use heddle_proto::run::{CHANGED_FROM, ConsoleComparison, JOB, Recorded, RunOptions, RunPlan, Typed};
use heddle_proto::verdict::substitute_remark;
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use original::Original;
use run::Runner;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Runs the guest of `source` as `task` specifies, and records the run. Users can attach to its console through
/// `screens`.
#[boxed]
pub async fn run(
    source: &Recording,
    screens: &GuestConsoles,
    task: &v1::Task,
    control: Control,
) -> Result<Recorded> {
    let plan: RunPlan = serde_json::from_slice(&task.guest).context("cannot parse the task's guest plan")?;
    let mut masks = Masks::new(&plan.ignore)?;
    masks.ignores_banners = !plan.fail_on_diff;
    let store = &source.context.store;
    let number = task.job.rsplit_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
    ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
    if task.attempt > 1 {
        delete_earlier_attempts(store, &task.job).await?;
    }
    let stored = RunOptions::from_labels(&source.manifest.labels);
    let mut options = plan.overrides().or(stored.clone());
    if plan.guest.is_repeated {
        // An older client sends no seed, but expects the runs to vary.
        let first_seed = if plan.options.is_some() { options.chaos_seed } else { Some(0) };
        options.chaos_seed = first_seed.map(|seed| seed.wrapping_add(u64::from(number)));
    }
    let original = match source.row.committed_events {
        0 => None,
        _ => Some(Original::load(source, &stored, &mut options, &control).await?),
    };
    let ports = original.as_ref().map_or(0, |original| original.transcript.input_devices.len());
    ensure!(
        ports <= 1 || !matches!(plan.guest.typed, Typed::AsRecorded),
        "cannot repeat the input of recording {}: its guest received input on {ports} ports, and a rerun can send \
         input only to the console; record the guest again instead",
        source.manifest.id.short()
    );
    if plan.fail_on_diff {
        ensure_comparable(source, original.as_ref()).context("cannot apply --fail-on-diff")?;
    }

    let job = &task.job;
    let against =
        Some(task.against.as_str()).filter(|name| !name.is_empty() && *name != source.manifest.build);
    ensure!(
        against.is_none() || source.manifest.qemu().is_some(),
        "only a guest of QEMU can run on another emulator"
    );
    let runner = Runner {
        source,
        original: original.as_ref(),
        plan: &plan,
        options,
        against,
        job,
        number,
        screens,
        control: &control,
    };
    let started = Instant::now();
    let mut run = runner.run().await?;
    let seconds = started.elapsed().as_secs_f64();
    let concluded = conclude(&runner, &masks, &mut run).await;
    let set = HashMap::from_iter(concluded.labels(&runner));
    let Concluded { failure, mut details, .. } = concluded;
    let manifest = &source.manifest;
    if let Some(name) = against {
        details.notes.push(candidate_note(name));
    } else if let Some(build) = source.qemu_for_rerun().await {
        if !build.has_name(&manifest.build) {
            details.notes.push(substitute_remark(&manifest.build, &build.name));
        }
        if build.has_other_options(manifest) {
            details.notes.push(build.other_options_remark());
        }
    }
    let is_kept = !runner.is_cancelled() && plan.guest.keeps(number, failure.is_some());
    if !is_kept {
        runner.delete(&run).await?;
    }
    // The symbol files may describe a file that the run has replaced.
    if is_kept
        && plan.guest.with.is_empty()
        && let Err(error) =
            symbol_files::inherit(&source.context.blocks, &source.manifest, run.recorded.id).await
    {
        details.notes.push(format!("the symbol files were not attached: {error:#}"));
    }
    if plan.fail_on_diff
        && failure.is_none()
        && let Some(ConsoleComparison::NotCompared { reason }) = &details.console_comparison
    {
        bail!("cannot apply --fail-on-diff, because {reason}");
    }
    if is_kept && !set.is_empty() {
        let request =
            v1::LabelRequest { recording: run.recorded.id.to_vec().into(), set, ..Default::default() };
        match store.label(request).await {
            Err(error) if failure.is_none() => {
                details.notes.push(format!("the outcome was not stored: {error}"))
            }
            labelled => labelled.context("cannot label the run that has failed")?,
        }
    }
    let mut recorded = Recorded {
        recording: run.recorded.id,
        name: run.recorded.name,
        is_kept,
        exit_code: run.recorded.exit_code,
        failure: failure.map(|failure| failure.reason),
        instructions: run.recorded.end.icount,
        events: run.recorded.end.event,
        digest: run.recorded.digest,
        console: run.supervised.console_tail,
        seconds,
    };
    if plan.options.is_some() {
        details.attach_to(&mut recorded);
    }
    Ok(recorded)
}

/// Returns the note on a rerun whose guest ran on the build `name`, because the user asked for that.
pub fn candidate_note(name: &str) -> String {
    format!("ran on {name}")
}

/// Fails if the console output of `source` is not available, or has failed this check before.
fn ensure_comparable(source: &Recording, original: Option<&Original>) -> Result<()> {
    let id = source.manifest.id.short();
    let Some(original) = original else {
        bail!(
            "recording {id} has no events, because it was interrupted; select an earlier recording by its id"
        );
    };
    if let Some(reason) = &original.missing_console {
        bail!("{reason}");
    }
    if let Some(good) = source.manifest.labels.get(CHANGED_FROM) {
        bail!(
            "recording {id} is a rerun whose output was not accepted; rerun {good} instead, or accept the change \
             with `heddle label {id} {CHANGED_FROM}-`"
        );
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
