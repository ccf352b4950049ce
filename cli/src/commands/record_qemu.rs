//! `heddle record qemu`: this process is the node that runs the user's QEMU.

use super::console::Terminal;
use super::record::{Summary, instructions, outbox_of};
use super::recordings::parse_labels;
use super::{record_cluster, repeat};
use crate::args::{Format, RecordQemu};
use crate::cluster::Cluster;
use crate::exit::{USAGE, coded, of_guest, qemu_plan_error};
use crate::output;
use anyhow::Result;
use heddle_node::console::Watermarks;
use heddle_node::qemu::record::{QemuRequest, record, store_guest};
use heddle_qemu::command::Manner;
use serde::Serialize;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The additional summary keys of a QEMU recording.
#[derive(Serialize)]
struct QemuKeys {
    /// The icount at which the recording starts. It is 0 unless `--keep-last` dropped the beginning.
    begins_at: u64,
    snapshots: u64,
    /// Whether QEMU did not exit cleanly, so that the recording was truncated.
    cut: bool,
    qemu_cpu_seconds: f64,
    /// False if `--keep-if fail` deleted the recording.
    kept: bool,
}

/// Records, with this terminal as the guest's console. QEMU's exit code is ours.
pub async fn run(cluster: &Cluster, command: RecordQemu, format: Format) -> Result<u8> {
    if command.common.repeat.repeat.is_some() && !command.common.on_cluster {
        let name = command.common.name.as_deref().unwrap_or("run");
        return repeat::run(cluster, &command.common.repeat, name, format).await;
    }
    let outbox_dir = outbox_of(cluster, &command.common).await?;
    let is_quiet = output::is_for_programs(format);
    // Refused before the terminal changes hands or anything is stored.
    let given = command.command.clone();
    let by_rule = command.roles == "by-rule";
    let manner = if command.strict { Manner::Strict } else { Manner::Adapted };
    let plan = move || heddle_node::qemu::record::plan(&given, by_rule, manner);
    let planned = tokio::task::spawn_blocking(plan).await?.map_err(|error| qemu_plan_error(&error))?;
    let has_e1000 = planned.plan.arguments.iter().any(|argument| argument.contains("e1000"));
    if !is_quiet && command.snapshot_every > 0 && has_e1000 {
        eprintln!(
            "heddle: with an e1000, snapshots taken while recording can make a replay from power-on \
             stall; with a virtio-net-pci that was not seen"
        );
    }
    if !is_quiet {
        planned.plan.notes.iter().for_each(|note| eprintln!("heddle: {note}"));
    }
    let has = |part: &str| command.command.iter().any(|argument| argument.contains(part));
    let is_on_terminal = has("stdio") || (has("-nographic") && !has("-serial"));
    if !is_on_terminal && (command.common.until.is_some() || command.common.prompt.is_some()) {
        eprintln!("heddle: --until and --prompt see only what is printed here: give QEMU -serial stdio");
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
        let left_out =
            [("--keep-if", command.keep_if != "always"), ("--no-last-snapshot", command.no_last_snapshot)];
        if let Some((option, _)) = left_out.iter().find(|(_, is_given)| *is_given) {
            return Err(coded(USAGE, format!("{option} is for a guest that runs here, not --on-cluster")));
        }
        let template = store_guest(&cluster.store, &request).await?;
        let every = Some(command.snapshot_every);
        return record_cluster::run(cluster, &command.common, template, every, format).await;
    }
    let (terminal, console) = Terminal::open(&command.common, &outbox_dir, format)?;
    let watermarks = Watermarks::default();
    let began = Instant::now();
    let coordinator = Some(cluster.file.coordinator.clone());
    let recorded = record(&cluster.store, coordinator, request, console, watermarks.clone()).await;
    terminal.close();
    let recorded = recorded?;
    let is_kept = command.keep_if == "always" || recorded.exit_code != 0 || recorded.is_cut;
    if !is_kept {
        cluster.store.delete_as(recorded.id, &recorded.token).await?;
    }
    let summary = Summary {
        recording: recorded.name.clone(),
        id: recorded.id,
        instructions: recorded.end.icount,
        events: recorded.end.event,
        committed_events: watermarks.committed.load(Ordering::Relaxed),
        digest: recorded.digest,
        exit_code: recorded.exit_code,
        seconds: began.elapsed().as_secs_f64(),
        extra: QemuKeys {
            begins_at: recorded.from.icount,
            snapshots: recorded.snapshots,
            cut: recorded.is_cut,
            qemu_cpu_seconds: recorded.qemu_cpu_seconds,
            kept: is_kept,
        },
    };
    if !recorded.said.is_empty() {
        eprintln!("{}", recorded.said);
    }
    match format {
        Format::Json | Format::Yaml => output::value(format, &serde_json::to_value(&summary)?)?,
        Format::Name => output::line(recorded.name)?,
        Format::Table | Format::Wide => eprintln!(
            "recorded {}: {}, {} events, {} snapshots, {:.1} s{}",
            recorded.name,
            instructions(recorded.from, recorded.end),
            output::grouped(recorded.end.event),
            recorded.snapshots,
            summary.seconds,
            if !is_kept {
                "; not kept, as it went well"
            } else if recorded.is_cut {
                "; QEMU did not end cleanly, so it is sealed as cut"
            } else {
                ""
            },
        ),
    }
    Ok(of_guest(recorded.exit_code))
}
