//! `heddle archive sweep`, which deletes unneeded objects from the archive.

use crate::args::Format;
use crate::catalog::archive::{open_cluster, warn};
use crate::cluster::Cluster;
use crate::exit::{OK, UNEXPECTED};
use crate::output::{self, counted, grouped, plural};
use anyhow::Result;
use heddle_archive::sweep::{Options, SweepReport, sweep_and_measure};
use heddle_proto::view::SweepView;

/// Deletes the entries and objects that the archive no longer needs, and prints a summary.
pub(super) async fn run(cluster: &Cluster, options: Options, format: Format) -> Result<u8> {
    let (swept, code) = sweep_and_report(cluster, options).await?;
    let view = SweepView {
        entries: swept.entries,
        objects: swept.objects,
        bytes: swept.bytes,
        kept: swept.kept_view(),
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
    let archive = open_cluster(cluster).await?;
    let swept = sweep_and_measure(&cluster.catalog(), &archive, options, warn).await?;
    let code = if swept.refusal.is_none() && swept.damage.is_empty() { OK } else { UNEXPECTED };
    Ok((swept, code))
}
