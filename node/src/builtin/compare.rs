//! Compares two replays on the built-in machine in lockstep. The second one has another build, other files,
//! or both.

use crate::builtin::replay::Span;
use crate::control::Control;
use crate::files::replaced_file;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_link::boxed;
use heddle_proto::verdict::{Finding, Overrides};
use heddle_replay_engine::Build;
use heddle_replay_engine::builds::UnknownBuild;
use heddle_replay_engine::lockstep::{self, Pair};
use std::sync::atomic::Ordering;

/// Returns the first difference between the recorded build and `candidate`, if any, and the total number of
/// instructions that the two builds executed.
#[boxed]
pub async fn compare(
    span: Span,
    candidate: Build,
    every_instruction: bool,
    control: Control,
) -> Result<(Option<Finding>, u64)> {
    let search = tokio::task::spawn_blocking(move || {
        let recorded: Build = span.build().parse().map_err(|error: UnknownBuild| error.to_string())?;
        let start_pair = || Ok(Pair { a: span.emulator(recorded)?, b: span.emulator(candidate)? });
        let end = if span.bounds.to_icount == 0 { u64::MAX } else { span.bounds.to_icount };
        let is_cancelled = || control.cancel.load(Ordering::Relaxed);
        lockstep::first_difference(start_pair, span.bounds.from_icount, end, every_instruction, &is_cancelled)
    });
    search.await?.map_err(|error| anyhow!(error))
}

/// Returns `span` with some of its files or disks replaced. Files are numbered as in
/// [`slots`](heddle_proto::run::slots).
#[boxed]
pub(crate) async fn with_overrides(mut span: Span, overrides: &Overrides) -> Result<Span> {
    if overrides.is_empty() {
        return Ok(span);
    }
    ensure!(overrides.log.is_none(), "the built-in machine cannot replay the log of another recording");
    ensure!(
        span.bounds.snapshot_root.is_empty(),
        "cannot replace a file in a replay that starts at a snapshot, which holds the recorded files"
    );
    let blocks = span.blocks();
    let images = &mut span.images;
    let files = [&mut images.bios, &mut images.kernel, &mut images.initrd, &mut images.dtb];
    let mut files: Vec<_> = files.into_iter().flatten().collect();
    for (number, image) in &overrides.files {
        let recorded =
            files.get_mut(*number).with_context(|| format!("the recording has no file {number}"))?;
        let replacement = blocks.image(image).await?;
        span.replaced.push(replaced_file::describe(&image.name, recorded, &replacement));
        **recorded = replacement;
    }
    for (number, image) in &overrides.disks {
        let recorded = span.manifest().builtin().and_then(|(machine, _)| machine.drives.get(*number));
        let recorded = recorded.with_context(|| format!("the recording has no disk {number}"))?;
        let recorded = blocks.disk_on_demand(recorded).await?;
        let replacement = blocks.disk_on_demand(image).await?;
        span.images.drives[*number] = replacement.clone().into();
        let compare = move || replaced_file::compare_disks(&recorded, &replacement, |_, _| {});
        span.replaced.push(tokio::task::spawn_blocking(compare).await??.describe(&image.name));
    }
    Ok(span)
}

/// Returns the first effect of the files that `overrides` replaces, and the total number of instructions
/// replayed. The finding lists the replaced files even if they have no effect.
#[boxed]
pub(crate) async fn first_effect(
    span: Span,
    candidate: Build,
    overrides: &Overrides,
    control: Control,
) -> Result<(Option<Finding>, u64)> {
    let changed = with_overrides(span.clone(), overrides).await?;
    let recorded: Build = span.build().parse()?;
    let has_replaced_disk = !overrides.disks.is_empty();
    let search = tokio::task::spawn_blocking(move || {
        let start = |span: &Span, build| span.emulator(build).map_err(|error| anyhow!(error));
        let start_pair = || Ok(Pair { a: start(&span, recorded)?, b: start(&changed, candidate)? });
        let end = if span.bounds.to_icount == 0 { u64::MAX } else { span.bounds.to_icount };
        let check_cancelled = || {
            ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
            Ok(())
        };
        let (finding, replayed) =
            lockstep::first_effect(start_pair, end, has_replaced_disk, check_cancelled)?;
        let finding = match finding {
            Some(finding) => Finding { inputs: changed.replaced, ..finding },
            None => replaced_file::no_effect(end, changed.replaced),
        };
        Ok((Some(finding), replayed))
    });
    search.await?
}
