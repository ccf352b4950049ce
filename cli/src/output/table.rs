//! Prints a list of views as a table, and defines the columns of each view.
//!
//! Scripts read the column headers, so they must not change.

use super::units::{ago, roughly};
use super::{grouped, line, plain, value};
use crate::args::Format;
use anyhow::Result;
use comfy_table::{Table, presets};
use heddle_proto::run::RunOutcome;
use heddle_proto::view::{
    ArchiveView, BatchView, JobView, NodeView, RecordingView, ReplicaView, ScrubView, ShardView, TrashedView,
};
use serde::Serialize;

/// A view that can be printed as a row of a table.
pub trait Row: Serialize + Sized + 'static {
    /// The table's columns. The first is the name, which `-o name` prints.
    const COLUMNS: &[Column<Self>];
}

/// One column of the table for the view `V`.
pub struct Column<V> {
    header: &'static str,
    cell: fn(&V) -> String,
    is_wide_only: bool,
}

/// Defines a column that every table shows.
pub const fn column<V>(header: &'static str, cell: fn(&V) -> String) -> Column<V> {
    Column { header, cell, is_wide_only: false }
}

/// Defines a column that only `-o wide` shows.
pub const fn wide<V>(header: &'static str, cell: fn(&V) -> String) -> Column<V> {
    Column { header, cell, is_wide_only: true }
}

/// Prints `views` in any output format.
pub fn list<V: Row>(format: Format, views: &[V]) -> Result<()> {
    match format {
        Format::Json | Format::Yaml => value(format, &views),
        Format::Name => line(views.iter().map(V::COLUMNS[0].cell).collect::<Vec<_>>().join("\n")),
        Format::Table | Format::Wide => {
            let columns =
                || V::COLUMNS.iter().filter(|column| !column.is_wide_only || format == Format::Wide);
            let cells = |view| columns().map(|column| (column.cell)(view)).collect();
            line(render(columns().map(|column| column.header), views.iter().map(cells)))
        }
    }
}

/// Aligns the headers and cells in columns, without borders or trailing spaces.
pub fn render(
    headers: impl Iterator<Item = &'static str>,
    rows: impl Iterator<Item = Vec<String>>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(headers).add_rows(rows);
    table.lines().map(|text| text.trim_end().to_string()).collect::<Vec<_>>().join("\n")
}

fn join(cells: impl Iterator<Item = String>, separator: &str) -> String {
    cells.collect::<Vec<_>>().join(separator)
}

fn labels(view: &RecordingView) -> String {
    let labels = view.labels.iter().filter(|(key, _)| *key != RunOutcome::LABEL);
    join(labels.map(|(key, value)| plain(&format!("{key}={value}"))), ",")
}

impl Row for RecordingView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.name)),
        column("STATE", |view| plain(&view.state)),
        column("INSTRUCTIONS", |view| grouped(view.committed_icount)),
        column("EVENTS", |view| grouped(view.committed_events)),
        column("CHUNKS", |view| grouped(view.chunks)),
        column("BYTES", |view| grouped(view.bytes_stored)),
        column("SNAPSHOTS", |view| grouped(view.snapshots.count() as u64)),
        wide("ID", |view| view.id.to_string()),
        wide("BUILD", |view| plain(&view.build)),
        wide("HARTS", |view| view.harts.map(|harts| harts.to_string()).unwrap_or_default()),
        wide("LABELS", labels),
        wide("RESULT", |view| view.result.map(String::from).unwrap_or_default()),
        wide("PROVED BY", |view| view.verified_by.as_deref().map(plain).unwrap_or_default()),
        wide("EPOCH", |view| grouped(view.epoch)),
        wide("DAMAGED", |view| if view.archive_damage.is_some() { "yes".into() } else { String::new() }),
        column("VERIFIED", |view| view.verified.map_or_else(|| "unknown".into(), |state| state.to_string())),
        column("OUTCOME", |view| {
            view.labels.get(RunOutcome::LABEL).map_or_else(String::new, |word| plain(word))
        }),
    ];
}

impl Row for TrashedView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.recording.name)),
        column("ID", |view| view.recording.id.short()),
        column("CREATED", |view| ago(view.recording.created_unix_ms)),
        column("DELETED", |view| ago(view.mark.deleted_unix_ms)),
        column("DELETED BY", |view| plain(&view.mark.deleted_by)),
        column("GRACE LEFT", |view| {
            view.grace_left_seconds.map_or("unknown".into(), |seconds| roughly(seconds.saturating_mul(1000)))
        }),
        wide("LABELS", |view| labels(&view.recording)),
    ];
}

impl Row for JobView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.name)),
        column("KIND", |view| plain(&view.kind)),
        column("RECORDING", |view| plain(&view.recording)),
        column("STATE", |view| plain(&view.state)),
        column("OUTCOME", |view| plain(&view.outcome)),
        column("TASKS", |view| view.tasks_done.clone()),
        wide("AGAINST", |view| plain(&view.against)),
        wide("PHASE", |view| plain(&view.phase)),
        column("CONCLUSION", |view| view.conclusion.map(|verdict| verdict.to_string()).unwrap_or_default()),
    ];
}

impl Row for BatchView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.name)),
        column("STATE", |view| plain(&view.state)),
        column("JOBS", |view| grouped(view.jobs.into())),
        column("LEFT", |view| grouped(view.left.into())),
        column("MATCHED", |view| grouped(view.matched.into())),
        column("DIVERGED", |view| grouped(view.diverged.into())),
        column("FAILED", |view| grouped(view.failed.into())),
        wide("KIND", |view| plain(&view.kind)),
        wide("SELECTOR", |view| plain(&view.selector)),
        wide("USER", |view| plain(&view.user)),
    ];
}

impl Row for NodeView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.name)),
        column("STATE", |view| plain(&view.state)),
        column("SLOTS", |view| grouped(view.slots.into())),
        column("BUSY", |view| grouped(view.busy.into())),
        column("DONE", |view| grouped(view.done)),
        wide("ADDRESS", |view| plain(&view.address)),
        wide("BUILDS", |view| plain(&view.builds.join(" "))),
    ];
}

impl Row for ReplicaView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| view.name.clone()),
        column("ROLE", |view| plain(&view.role)),
        column("TERM", |view| grouped(view.term)),
        column("COMMITTED", |view| grouped(view.committed)),
        column("APPLIED", |view| grouped(view.applied)),
        column("JOURNAL", |view| grouped(view.journal_bytes)),
        wide("LIVE", |view| grouped(view.live_bytes)),
        wide("WISH", |view| plain(&view.desired_state)),
        wide("FULL", |view| view.full.to_string()),
        wide("ADDRESS", |view| plain(&view.address)),
    ];
}

impl Row for ShardView {
    const COLUMNS: &[Column<Self>] = &[
        column("SHARD", |view| view.name.clone()),
        column("HOLDS", |view| view.holds.into()),
        column("LEADER", |view| view.leader.map(grouped).unwrap_or_default()),
        column("VOTERS", |view| join(view.voters.iter().copied().map(grouped), " ")),
        column("LEARNERS", |view| join(view.learners.iter().copied().map(grouped), " ")),
        column("COMMITTED", |view| grouped(view.committed)),
        column("APPLIED", |view| view.applied.clone()),
        wide("TERM", |view| grouped(view.term)),
        wide("FIRST", |view| grouped(view.first)),
    ];
}

impl Row for ArchiveView {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.name)),
        column("RECORDINGS", |view| grouped(view.recordings as u64)),
        column("BYTES", |view| view.bytes.map(grouped).unwrap_or_default()),
        column("SHELVED", |view| grouped(view.evicted as u64)),
        column("BEHIND", |view| grouped(view.out_of_date as u64)),
        column("NOT ARCHIVED", |view| grouped(view.not_archived as u64)),
        column("STATE", |view| plain(&view.state)),
        wide("OWNER", |view| plain(&view.owner)),
        wide("EPOCH", |view| grouped(view.epoch)),
        wide("QUOTA", |view| view.quota_bytes.map_or_else(|| "none".into(), grouped)),
        wide("ERROR", |view| view.error.as_deref().map(plain).unwrap_or_default()),
        column("DAMAGED", |view| grouped(view.damaged as u64)),
    ];
}

impl Row for ScrubView {
    const COLUMNS: &[Column<Self>] = &[
        column("REPLICA", |view| view.name.clone()),
        column("PARTS", |view| grouped(view.extents)),
        column("BYTES", |view| grouped(view.bytes)),
        column("DAMAGED", |view| grouped(view.damaged)),
        column("MENDED", |view| grouped(view.repaired)),
    ];
}
