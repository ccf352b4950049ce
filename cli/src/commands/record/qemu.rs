//! `heddle record qemu`: runs the user's QEMU as a child process and records its guest.

use super::local::Guest;
use super::on_cluster;
use super::session::{self, Outcome};
use crate::args::{Format, RecordQemu};
use crate::cluster::Cluster;
use crate::exit::{USAGE, coded, qemu_plan_error};
use crate::output;
use crate::recordings::parse_labels;
use anyhow::Result;
use heddle_node::qemu::record::{Caller, QemuRequest, store_guest};
use heddle_proto::run::{FailureKind, RunOptions};
use heddle_proto::{RecordingId, v1};
use heddle_qemu::command::{PlanMode, is_console_on_stdio};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;

/// Runs `heddle record qemu`, and returns its exit code.
pub async fn run(cluster: &Cluster, command: RecordQemu, format: Format) -> Result<u8> {
    let options = session::run_options(&command.common, None);
    if !command.common.on_cluster {
        return session::run_here(cluster, Guest::Qemu(Box::new(command)), options, format).await;
    }
    let request = request(&command, PathBuf::new(), true, format).await?;
    let local_only =
        [("--keep-if", command.keep_if != "always"), ("--no-last-snapshot", command.no_last_snapshot)];
    if let Some((option, _)) = local_only.iter().find(|(_, is_given)| *is_given) {
        return Err(coded(USAGE, format!("{option} cannot be used with --on-cluster")));
    }
    let template = store_guest(&cluster.store, &request).await?;
    on_cluster::run(cluster, &Guest::Qemu(Box::new(command)), template, options, format).await
}

/// Validates the QEMU command line, and returns the request to record the guest. Prints notes and warnings only for
/// the first run of a series.
pub(super) async fn request(
    command: &RecordQemu,
    outbox_dir: PathBuf,
    is_first: bool,
    format: Format,
) -> Result<QemuRequest> {
    let prints_notes = is_first && !output::is_machine_readable(format);
    let arguments = command.command.clone();
    let by_rule = command.roles == "by-rule";
    let manner = if command.strict { PlanMode::Strict } else { PlanMode::Adaptive };
    let plan = move || heddle_node::qemu::record::plan(&arguments, by_rule, manner);
    let planned = tokio::task::spawn_blocking(plan).await?.map_err(|error| qemu_plan_error(&error))?;
    let has_e1000 = planned.plan.arguments.iter().any(|argument| argument.contains("e1000"));
    if prints_notes && command.snapshot_every > 0 && has_e1000 {
        eprintln!(
            "heddle: with an e1000 network card, snapshots taken while recording can make a replay from power-on \
             stall; this has not been observed with virtio-net-pci"
        );
    }
    if prints_notes {
        planned.plan.notes.iter().for_each(|note| eprintln!("heddle: {note}"));
    }
    if is_first {
        planned.plan.warnings.iter().for_each(|warning| eprintln!("heddle: warning: {warning}"));
    }
    let is_on_terminal = is_console_on_stdio(&command.command);
    let common = &command.common;
    let needs_console = common.until.is_some()
        || common.prompt.is_some()
        || common.stall.is_some()
        || !common.fail_on.is_empty();
    if prints_notes && !is_on_terminal && needs_console {
        eprintln!(
            "heddle: --until, --prompt, --fail-on and --stall see only the output on this terminal; add `-serial stdio` to the QEMU command line"
        );
    }
    Ok(QemuRequest {
        name: command.common.name.clone(),
        labels: parse_labels(&command.common.labels)?,
        planned,
        snapshot_every: command.snapshot_every,
        last_snapshot: !command.no_last_snapshot,
        keep_last: command.common.keep_last,
        outbox_dir,
        outbox_bytes: command.common.outbox_bytes,
        is_foreign: false,
        // The runs of a series would mix their messages, so those are kept and shown only for a failed run.
        caller: Caller { stderr: common.repeat.repeat.is_none().then(Stdio::inherit), ..Caller::default() },
    })
}

/// Stores the facts about a run's end that a rerun needs and that QEMU's log lacks: whether a user stopped the run, and
/// the exit code that the guest gave to `isa-debug-exit`. That device reports only odd codes.
pub(super) async fn keep_ending(
    cluster: &Cluster,
    command: &RecordQemu,
    recording: RecordingId,
    options: &RunOptions,
    outcome: &Outcome,
) {
    let has_device = command.command.iter().any(|argument| argument.contains("isa-debug-exit"));
    // QEMU also exits with 1 after an error of its own.
    let is_device_code = outcome.guest_code % 2 == 1 && outcome.guest_code != 1;
    let has_exited = matches!(outcome.failure, Some((FailureKind::ExitCode, _)));
    let expects_code = has_device && is_device_code && has_exited && options.success_codes.is_empty();
    // Without options, a user is the only possible reason for a stop.
    let is_ambiguous = command.common.on_cluster || *options != RunOptions::default();
    let was_interrupted = is_ambiguous && matches!(outcome.failure, Some((FailureKind::Interrupted, _)));
    if !expects_code && !was_interrupted {
        return;
    }
    let (original_code, mut labels) = (expects_code.then_some(outcome.guest_code), BTreeMap::new());
    RunOptions { original_code, was_interrupted, ..options.clone() }.write_to(&mut labels);
    let (recording, set) = (recording.to_vec().into(), labels.into_iter().collect());
    if let Err(error) = cluster.store.label(v1::LabelRequest { recording, set, ..Default::default() }).await {
        eprintln!(
            "heddle: cannot store how the run ended, so a rerun may need --success-code or --until: {error}"
        );
    }
}
