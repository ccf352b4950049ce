//! `heddle rerun`: runs the guests of existing recordings again on the cluster, and records the new runs.

use crate::args::{Format, Rerun};
use crate::catalog::emulators;
use crate::catalog::recordings::{self, Recording, parse_labels};
use crate::cluster::{Cluster, user_work};
use crate::exit::{USAGE, coded};
use crate::output::plain;
use crate::work::batch::{self, WaitOptions};
use anyhow::Result;
use heddle_coordinator_client::{Entry, JobSpec, Work};
use heddle_node::files::replacement::ReplacementFile;
use heddle_proto::manifest::Image;
use heddle_proto::run::{GuestPlan, Keep, RunOptions, RunPlan, Typed, slot_of, slots};
use heddle_store::StoreClient;

/// Runs `heddle rerun`. Returns exit code 3 if any guest fails.
pub async fn run(cluster: &Cluster, command: Rerun, format: Format) -> Result<u8> {
    let selected = match &command.batch.selector {
        Some(selector) => batch::with_events(recordings::selected(cluster, selector).await?, selector)?,
        None => vec![recordings::find(&cluster.store, &command.recording).await?],
    };
    if command.batch.dry_run {
        return recordings::print_dry_run(&selected, "run again", format);
    }
    let against = resolve_candidate(cluster, &selected, command.against.clone()).await?;
    let guest = GuestPlan {
        labels: parse_labels(&command.labels)?,
        with: store_replacements(&cluster.store, &selected, &command.with).await?,
        typed: Typed::AsRecorded,
        is_repeated: command.repeat.is_some(),
        keep: if command.repeat.is_some() { Keep::Fail } else { Keep::All },
        ..GuestPlan::default()
    };
    // Starting with the original's seed gives the fix the schedule that has failed.
    let first_seed = || RunOptions::from_labels(&selected[0].manifest.labels).chaos_seed;
    let options = RunOptions {
        chaos_seed: command.repeat.map(|_| {
            command.chaos.flatten().or_else(first_seed).unwrap_or_else(|| rand::random::<u32>().into())
        }),
        until: command.until.clone(),
        fail_on: command.fail_on.clone(),
        stall_seconds: command.stall,
        timeout_seconds: command.timeout,
        max_instructions: command.max_instructions,
        success_codes: command.success_codes.clone(),
        ..RunOptions::default()
    };
    let guest = RunPlan {
        ignore: command.ignore.clone(),
        fail_on_diff: command.fail_on_diff,
        ..RunPlan::new(guest, options)
    };
    let selected_by = command.batch.selector.as_ref().map_or(command.recording.clone(), ToString::to_string);
    let work = user_work(JobSpec::Record(Box::new(guest)), &command.batch.scheduling);
    let plan = Work { max_failures: command.until_fail.into(), ..work }.batch_plan(selected_by);
    let runs = selected
        .iter()
        .flat_map(|recording| std::iter::repeat_n(recording, command.repeat.unwrap_or(1) as usize));
    let entries = runs.map(|recording| Entry::new(recording, against.as_deref())).collect();
    let options =
        WaitOptions { junit: command.junit.clone(), cancels_on_timeout: true, ..WaitOptions::default() };
    batch::run(cluster, plan, entries, selected, &options, format).await
}

/// Returns the name of the build that `--against` selects.
async fn resolve_candidate(
    cluster: &Cluster,
    selected: &[Recording],
    against: Option<String>,
) -> Result<Option<String>> {
    let Some(value) = &against else { return Ok(None) };
    if let Some(builtin) = selected.iter().find(|recording| recording.manifest.qemu().is_none()) {
        let name = plain(&builtin.manifest.name);
        return Err(coded(
            USAGE,
            format!("--against applies only to guests of QEMU, but {name} ran on the built-in machine"),
        ));
    }
    if value.contains('/') && !cluster.is_embedded() {
        let text = "an uploaded QEMU can only replay; give it to a node with --qemu, and pass the version that `heddle get nodes -o wide` lists";
        return Err(coded(USAGE, format!("--against {value}: {text}")));
    }
    emulators::resolve(cluster, against, &[]).await
}

/// Uploads the files of `--with`. Returns each uploaded file together with the name of the guest file that it
/// replaces.
async fn store_replacements(
    store: &StoreClient,
    selected: &[Recording],
    arguments: &[String],
) -> Result<Vec<(String, Image)>> {
    let mut with = vec![];
    for argument in arguments {
        let (name, path) = argument
            .split_once('=')
            .ok_or_else(|| coded(USAGE, format!("--with {argument}: expected NAME=FILE")))?;
        for recording in selected {
            if slot_of(&recording.manifest, name).is_none() {
                let slots = slots(&recording.manifest);
                let names: Vec<String> =
                    slots.iter().map(|slot| format!("{} ({})", slot.role, slot.image.name)).collect();
                let names = plain(&names.join(", ")).to_string();
                let text = format!(
                    "--with {argument}: {} has no such file; its files are {names}",
                    plain(&recording.manifest.name)
                );
                return Err(coded(USAGE, text));
            }
        }
        let has_state =
            |recording: &&Recording| recording.manifest.qemu().is_some_and(|spec| spec.state.is_some());
        if let Some(recording) = selected.iter().find(has_state) {
            eprintln!(
                "heddle: warning: {} starts from a saved state, so its guest ignores --with {name} if it had already read that file; \
                 to test the new file, save the state again and record from that",
                plain(&recording.manifest.name)
            );
        }
        if with.iter().any(|(earlier, _)| earlier == name) {
            eprintln!(
                "heddle: warning: --with {name} is given more than once, and only the last file is used"
            );
        }
        let manifests: Vec<_> = selected.iter().map(|recording| &recording.manifest).collect();
        let contents = ReplacementFile::open(path, name, &manifests)?;
        let file = std::path::Path::new(path).file_name().unwrap_or_default().to_string_lossy();
        // Store the file once under each selected recording, because a node that runs a job reads only the
        // files of that job's recording.
        let mut image = None;
        for recording in selected {
            image = Some(contents.store(store, recording.id(), &file).await?);
        }
        with.extend(image.map(|image| (name.to_string(), image)));
    }
    Ok(with)
}
