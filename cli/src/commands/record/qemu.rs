//! Turns the options of `heddle record qemu` into a request to record the guest of the user's QEMU.

use crate::args::{Format, RecordQemu};
use crate::catalog::recordings::parse_labels;
use crate::cluster::Cluster;
use crate::exit::{INCOMPATIBLE, UNEXPECTED, USAGE, coded, qemu_plan_error};
use crate::{output, stand_in};
use anyhow::Result;
use heddle_node::delivery::DiskWrites;
use heddle_node::host::user_settings;
use heddle_node::qemu::install::discovery;
use heddle_node::qemu::record::{Caller, NO_SHARED_FOLDERS, PlanOptions, QemuRequest, store_guest};
use heddle_proto::RecordingId;
use heddle_qemu::command::{Cpus, PlanMode, has_shared_folders, is_console_on_stdio};
use heddle_qemu::query::is_query;
use heddle_qemu::semihosting;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;

/// Stores the guest's files for `--on-cluster`, as a recording without events.
pub(super) async fn store_template(
    cluster: &Cluster,
    command: &RecordQemu,
    format: Format,
) -> Result<RecordingId> {
    let request = request(command, PathBuf::new(), true, format).await?;
    let local_only =
        [("--keep-if", command.keep_if != "always"), ("--no-last-snapshot", command.no_last_snapshot)];
    if let Some((option, _)) = local_only.iter().find(|(_, is_given)| *is_given) {
        return Err(coded(USAGE, format!("{option} cannot be used with --on-cluster")));
    }
    store_guest(&cluster.store, &request).await
}

/// Validates the QEMU command line, and returns the request to record the guest. Prints notes and warnings only for
/// the first run of a series.
pub(super) async fn request(
    command: &RecordQemu,
    outbox_dir: PathBuf,
    is_first: bool,
    format: Format,
) -> Result<QemuRequest> {
    let is_first = is_first && !command.common.quiet;
    let prints_notes = is_first && !output::is_machine_readable(format);
    let arguments = command.command.clone();
    let options = PlanOptions {
        infers_roles: command.roles == "by-rule",
        mode: if command.strict { PlanMode::Strict } else { PlanMode::Adaptive },
        cpus: command.smp.map_or(Cpus::AsGiven, Cpus::Exactly),
        sleep: command.sleep,
    };
    let plan = move || heddle_node::qemu::record::plan(&arguments, options);
    let mut planned = tokio::task::spawn_blocking(plan).await?.map_err(|error| qemu_plan_error(&error))?;
    if command.common.on_cluster && has_shared_folders(&planned.plan.arguments) {
        return Err(coded(USAGE, NO_SHARED_FOLDERS));
    }
    if command.common.repeat.repeat.is_some() && !command.write_shared {
        for dir in planned.plan.protect_shared_folders() {
            let warning = format!(
                "{dir} is read-only in the runs of --repeat; pass --write-shared to let them write to it"
            );
            planned.plan.warnings.push(warning);
        }
    }
    if command.common.keep_last.is_some() {
        planned.plan.rely_on_snapshots(planned.build.capabilities(), planned.build.has_symbols);
    }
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
    let has_semihosting = semihosting::is_enabled(&planned.plan.arguments);
    let is_on_terminal = is_console_on_stdio(&command.command) || has_semihosting;
    let common = &command.common;
    let needs_console = common.until.is_some()
        || common.prompt.is_some()
        || common.stall.is_some()
        || !common.fail_on.is_empty();
    let prints_to_stdout = command.command.iter().any(|argument| argument.contains("/dev/stdout"));
    if !is_on_terminal && !prints_to_stdout && !common.fail_on.is_empty() {
        let text = "--fail-on sees only the output on this terminal, but the guest has none; add `-serial stdio` to the QEMU \
                    command line";
        return Err(coded(USAGE, text));
    }
    if prints_notes && !is_on_terminal && needs_console {
        eprintln!(
            "heddle: --until, --prompt and --stall see only the output on this terminal; add `-serial stdio` to the QEMU command line"
        );
    }
    // The conditions would otherwise miss a failure message. Every run of a series has conditions.
    let is_stderr_console = (needs_console || common.repeat.repeat.is_some()) && has_semihosting;
    // The runs of a series would mix their messages, so only the JSON output has those of a failed run.
    let stderr =
        std::io::stderr().as_fd().try_clone_to_owned().ok().filter(|_| common.repeat.repeat.is_none());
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
        caller: Caller { stderr: stderr.map(Into::into), is_stderr_console, ..Caller::default() },
        writes_back: command.write_back,
    })
}

/// Tells the user about the guest's disk writes that are not in the images.
pub(super) fn report_disk_writes(writes: &DiskWrites, prints_notes: bool) {
    for image in writes.unapplied.iter().filter(|_| prints_notes) {
        eprintln!(
            "heddle: the guest wrote to {}, but the image is unchanged; pass --write-back to update it",
            image.display()
        );
    }
    writes.warnings.iter().for_each(|warning| eprintln!("heddle: warning: {warning}"));
    writes.failures.iter().for_each(|failure| eprintln!("heddle: {failure}"));
}

/// Handles a command line that runs no guest, and returns the exit code. A query replaces this process with the real
/// QEMU. Returns `None` for any other command line.
pub fn answer_query(command: &RecordQemu) -> Result<Option<u8>> {
    if stand_in::answer_probe() {
        return Ok(Some(UNEXPECTED));
    }
    let Some((program, arguments)) = command.command.split_first().filter(|(_, rest)| is_query(rest)) else {
        return Ok(None);
    };
    let program = discovery::find(program.as_ref()).map_err(|error| qemu_plan_error(&error))?;
    let error = user_settings::exec(Command::new(&program).args(arguments));
    Err(coded(INCOMPATIBLE, format!("cannot start {}: {error}", program.display())))
}
