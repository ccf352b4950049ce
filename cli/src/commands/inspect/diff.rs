//! `heddle diff`: compares the event logs of two recordings, or dispatches to the command's other forms.

mod batches;
mod comparison;
mod reruns;
mod runs;

use crate::args::{Diff, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings;
use crate::catalog::run_ending::has_failed;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK};
use crate::output;
use crate::work::local_replay;
use anyhow::Result;
use heddle_inspect::diff::logs::{self, Difference, EventView, LogDiff};
use heddle_node::control::Control;
use serde::Serialize;

/// The JSON and YAML output for two recordings.
#[derive(Serialize)]
struct DiffView<'a> {
    equal: bool,
    /// The number of events that were compared, if the logs are equal.
    #[serde(skip_serializing_if = "Option::is_none")]
    events: Option<u64>,
    #[serde(flatten)]
    difference: Option<&'a Difference>,
}

/// Runs the comparison. The exit code is 0 if there is no difference, and 3 otherwise.
pub async fn run(cluster: &Cluster, command: Diff, format: Format) -> Result<u8> {
    if !command.symbols.files.is_empty() && (command.c.is_none() || command.a == "batch") {
        return Err(crate::exit::coded(
            crate::exit::USAGE,
            "--symbols applies only to `heddle diff GOOD GOOD BAD`",
        ));
    }
    match &command.c {
        Some(second) if command.a == "batch" => {
            return batches::run(cluster, &command.b, second, format).await;
        }
        Some(bad) => {
            return runs::run(cluster, [&command.a, &command.b, bad], &command, format).await;
        }
        None => {}
    }
    let a = find_or_import(cluster, &command.a, false).await?;
    let b = find_or_import(cluster, &command.b, false).await?;
    recordings::ensure_events(&a).or_else(|_| recordings::ensure_events(&b))?;
    if !logs::has_comparable_digests(&a.manifest, &b.manifest) {
        eprintln!(
            "ignoring digest events (hashes of the machine state), because the two recordings have them at different instruction counts"
        );
    }
    let open = |recording| local_replay::open_locally(cluster, recording, &[]).inspect(Control::default());
    let diff = logs::diff(&open(&a), &open(&b)).await?;
    let view = match &diff {
        LogDiff::Equal { events } => DiffView { equal: true, events: Some(*events), difference: None },
        LogDiff::Different(difference) => {
            DiffView { equal: false, events: None, difference: Some(difference) }
        }
    };
    match (format, view.difference) {
        (Format::Json | Format::Yaml, _) => output::value(format, &view)?,
        (_, None) => output::line(format!(
            "equal: {}",
            output::counted(output::grouped(a.row.committed_events), "event")
        ))?,
        (_, Some(difference)) => output::line(format!(
            "{} at event {}\n   {:<12} {}\n   {:<12} {}",
            difference.kind,
            difference.event,
            command.a,
            event_text(difference.a.as_ref()),
            command.b,
            event_text(difference.b.as_ref()),
        ))?,
    }
    if !view.equal && has_failed(&a.manifest) != has_failed(&b.manifest) {
        output::eprint_line(
            "heddle: note: to find why one run failed, record a second passing run for `heddle diff GOOD GOOD BAD`",
        );
    }
    Ok(if view.equal { OK } else { DIVERGED })
}

fn event_text(event: Option<&EventView>) -> &str {
    event.map_or("(the log has ended)", |event| &event.text)
}
