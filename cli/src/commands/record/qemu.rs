//! `heddle record qemu`: runs the user's QEMU as a child process and records its guest.

use super::session::{Summary, instructions, prepare_outbox};
use super::{on_cluster, repeat};
use crate::args::{Format, RecordQemu};
use crate::cluster::Cluster;
use crate::console::Terminal;
use crate::exit::{USAGE, coded, from_guest_code, qemu_plan_error};
use crate::output::{self, counted};
use crate::recordings::parse_labels;
use anyhow::Result;
use heddle_node::console::Watermarks;
use heddle_node::qemu::record::{QemuRequest, record, store_guest};
use heddle_qemu::command::PlanMode;
use serde::Serialize;
use std::time::Instant;

/// The JSON keys that a QEMU recording adds to the summary of `heddle record`.
#[derive(Serialize)]
struct QemuKeys {
    /// The icount at which the recording starts. It is 0 unless `--keep-last` dropped the beginning.
    begins_at: u64,
    snapshots: u64,
    /// Whether the recording is truncated because QEMU did not exit cleanly.
    cut: bool,
    qemu_cpu_seconds: f64,
    /// False if `--keep-if fail` deleted the recording.
    kept: bool,
}

/// Records a guest with this terminal as its console, and returns QEMU's exit code.
pub async fn run(cluster: &Cluster, command: RecordQemu, format: Format) -> Result<u8> {
    if command.common.repeat.repeat.is_some() && !command.common.on_cluster {
        let name = command.common.name.as_deref().unwrap_or("run");
        return repeat::run(cluster, &command.common.repeat, name, format).await;
    }
    let outbox_dir = prepare_outbox(cluster, &command.common).await?;
    let is_quiet = output::is_machine_readable(format);
    // Validate the QEMU command line before switching the terminal to raw mode or storing anything.
    let arguments = command.command.clone();
    let by_rule = command.roles == "by-rule";
    let manner = if command.strict { PlanMode::Strict } else { PlanMode::Adaptive };
    let plan = move || heddle_node::qemu::record::plan(&arguments, by_rule, manner);
    let planned = tokio::task::spawn_blocking(plan).await?.map_err(|error| qemu_plan_error(&error))?;
    let has_e1000 = planned.plan.arguments.iter().any(|argument| argument.contains("e1000"));
    if !is_quiet && command.snapshot_every > 0 && has_e1000 {
        eprintln!(
            "heddle: with an e1000 network card, snapshots taken while recording can make a replay from power-on \
             stall; this has not been observed with virtio-net-pci"
        );
    }
    if !is_quiet {
        planned.plan.notes.iter().for_each(|note| eprintln!("heddle: {note}"));
    }
    planned.plan.warnings.iter().for_each(|warning| eprintln!("heddle: warning: {warning}"));
    let has = |part: &str| command.command.iter().any(|argument| argument.contains(part));
    let is_on_terminal = has("stdio") || (has("-nographic") && !has("-serial"));
    if !is_on_terminal && (command.common.until.is_some() || command.common.prompt.is_some()) {
        eprintln!(
            "heddle: --until and --prompt see only the output on this terminal; add `-serial stdio` to the QEMU command line"
        );
    }
    let request = QemuRequest {
        name: command.common.name.clone(),
        labels: parse_labels(&command.common.labels)?,
        planned,
        snapshot_every: command.snapshot_every,
        last_snapshot: !command.no_last_snapshot,
        keep_last: command.common.keep_last,
        outbox_dir: outbox_dir.clone(),
        outbox_bytes: command.common.outbox_bytes,
        is_foreign: false,
    };
    if command.common.on_cluster {
        let local_only =
            [("--keep-if", command.keep_if != "always"), ("--no-last-snapshot", command.no_last_snapshot)];
        if let Some((option, _)) = local_only.iter().find(|(_, is_given)| *is_given) {
            return Err(coded(USAGE, format!("{option} cannot be used with --on-cluster")));
        }
        let template = store_guest(&cluster.store, &request).await?;
        let every = Some(command.snapshot_every);
        return on_cluster::run(cluster, &command.common, template, every, format).await;
    }
    let (terminal, console) = Terminal::open(&command.common, &outbox_dir, format)?;
    let watermarks = Watermarks::default();
    let started = Instant::now();
    let coordinator = Some(cluster.file.coordinator.clone());
    let recorded = record(&cluster.store, coordinator, request, console, watermarks.clone()).await;
    terminal.close();
    let recorded = recorded?;
    let is_kept = command.keep_if == "always" || recorded.exit_code != 0 || recorded.is_truncated;
    if !is_kept {
        cluster.store.delete_as(recorded.id, &recorded.token).await?;
    }
    let extra = QemuKeys {
        begins_at: recorded.from.icount,
        snapshots: recorded.snapshots,
        cut: recorded.is_truncated,
        qemu_cpu_seconds: recorded.qemu_cpu_seconds,
        kept: is_kept,
    };
    let summary = Summary::new(&recorded, &watermarks, started, extra);
    if !recorded.stderr.is_empty() {
        eprintln!("{}", recorded.stderr);
    }
    match format {
        Format::Json | Format::Yaml => output::value(format, &summary)?,
        Format::Name => output::line(recorded.name)?,
        Format::Table | Format::Wide => eprintln!(
            "recorded {}: {}, {}, {}, {:.1} s{}",
            recorded.name,
            instructions(recorded.from, recorded.end),
            counted(output::grouped(recorded.end.event), "event"),
            counted(recorded.snapshots, "snapshot"),
            summary.seconds,
            if !is_kept {
                "; deleted, because the guest passed (--keep-if fail)"
            } else if recorded.is_truncated {
                "; QEMU did not exit cleanly, so the recording is truncated (state `cut`)"
            } else {
                ""
            },
        ),
    }
    Ok(from_guest_code(recorded.exit_code))
}
