//! `heddle archive sweep`, which deletes unneeded objects from the archive. Also prints the warnings about
//! objects that a sweep or a backup did not delete.

use crate::archive::{measure, open_cluster};
use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{OK, UNEXPECTED};
use crate::output::{self, counted, grouped, plain, plural};
use anyhow::Result;
use heddle_archive::sweep::{Options, SweepReport, sweep};
use heddle_proto::view::{KeptView, SweepView, UnreferencedView};

/// The maximum number of items that a warning lists. `-o json` lists all items.
const NAMED_MAX: usize = 10;

/// Deletes the entries and objects that the archive no longer needs, and prints a summary.
pub(super) async fn run(cluster: &Cluster, options: Options, format: Format) -> Result<u8> {
    let (swept, code) = sweep_and_report(cluster, options).await?;
    let view = SweepView {
        entries: swept.entries,
        objects: swept.objects,
        bytes: swept.bytes,
        kept: kept_view(&swept),
    };
    match format {
        Format::Json | Format::Yaml => output::value(format, &view)?,
        _ => output::line(format!(
            "{} {} and {}, {} bytes",
            if options.is_dry_run { "would free" } else { "freed" },
            plural(view.entries, "entry", "entries"),
            counted(view.objects, "object"),
            grouped(view.bytes)
        ))?,
    }
    Ok(code)
}

/// Sweeps the cluster's archive and prints the warnings. Returns the result and an exit code.
pub(super) async fn sweep_and_report(cluster: &Cluster, options: Options) -> Result<(SweepReport, u8)> {
    let (catalog, archive) = (cluster.catalog(), open_cluster(cluster).await?);
    let swept = sweep(&catalog, &archive, options).await?;
    if !options.is_dry_run {
        measure(&catalog, &archive).await?;
    }
    let restore = format!("heddle archive restore {}", archive.settings.url);
    warn(&swept, &restore, "run `heddle archive verify -l name`, or delete the damaged recordings");
    let code = if swept.refusal.is_none() && swept.damage.is_empty() { OK } else { UNEXPECTED };
    Ok((swept, code))
}

/// Prints what a sweep did not delete, and why. `restore` is the command that restores unreferenced
/// recordings, and `repair` is the advice to print for damaged data.
pub fn warn(swept: &SweepReport, restore: &str, repair: &str) {
    if !swept.unreferenced_recordings.is_empty() {
        let names = swept.unreferenced_recordings.iter().map(|recording| {
            let hold = if recording.is_held { ", under legal hold" } else { "" };
            format!("{} ({}{hold})", plain(&recording.name), recording.id.short())
        });
        output::eprint_line(format_args!(
            "heddle: kept {} that this cluster does not have and has no record of deleting: {}. To get them back, run \
             `{restore}`. To delete those that this cluster wrote and that have no legal hold, pass --remove-unreferenced",
            counted(names.len(), "recording"),
            first_few(names)
        ));
    }
    if !swept.unreferenced_objects.is_empty() {
        output::eprint_line(format_args!(
            "heddle: kept {} ({} bytes) that no entry refers to. An interrupted upload leaves such objects, and so does \
             losing the entry that lists a recording's objects. To delete them, pass --remove-unreferenced",
            counted(swept.unreferenced_objects.len(), "object"),
            grouped(swept.unreferenced_objects.iter().map(|object| object.bytes).sum())
        ));
    }
    if !swept.foreign.is_empty() {
        let (count, names) =
            (counted(swept.foreign.len(), "item"), swept.foreign.iter().map(|name| plain(name)));
        output::eprint_line(format_args!(
            "heddle: ignored {count} that Heddle did not write: {}",
            first_few(names)
        ));
    }
    if let Some(refusal) = &swept.refusal {
        output::eprint_line(format_args!(
            "heddle: some unneeded objects remain, because deleting was refused: {refusal}"
        ));
    }
    for damage in &swept.damage {
        output::eprint_line(format_args!("heddle: {damage}; {repair}"));
    }
}

/// Returns the items that a sweep did not delete, in the form that `-o json` prints.
pub fn kept_view(swept: &SweepReport) -> KeptView {
    let recordings = swept.unreferenced_recordings.iter();
    KeptView {
        unreferenced_recordings: recordings
            .map(|kept| UnreferencedView { id: kept.id, name: kept.name.clone(), legal_hold: kept.is_held })
            .collect(),
        unreferenced_objects: swept
            .unreferenced_objects
            .iter()
            .map(|object| object.name.to_string())
            .collect(),
        foreign: swept.foreign.clone(),
        deletion_refused: swept.refusal.is_some(),
    }
}

/// Joins the first [`NAMED_MAX`] names with commas.
fn first_few(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = if names.len() > NAMED_MAX { ", ..." } else { "" };
    names.take(NAMED_MAX).collect::<Vec<_>>().join(", ") + more
}
