//! `heddle export` and `heddle import`: copy a recording to or from a single file.

use crate::archive::labels;
use crate::args::{Export, Format, Import};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, OK, USAGE, coded, is_denied, qemu_plan_error};
use crate::output::{self, counted, grouped, plain, quoted};
use crate::process::write_output_file;
use crate::recordings::{self, Recording, parse_labels};
use crate::replacement::{Replacement, remove_abandoned};
use crate::{exposure, trash};
use anyhow::Result;
use heddle_node::container::Container;
use heddle_node::input_file;
use heddle_node::qemu::log_file::{self, LogImport};
use heddle_node::qemu::record::plan;
use heddle_node::transfer;
use heddle_proto::{RecordingId, v1};
use heddle_qemu::command::PlanMode;
use heddle_store::log;
use std::fs::File;
use std::io::{BufWriter, IsTerminal};
use std::path::Path;

/// Runs `heddle export`, which writes one recording to standard output or several recordings into a
/// directory.
pub async fn export(cluster: &Cluster, command: Export, format: Format) -> Result<u8> {
    let out = std::io::stdout();
    let has_file = command.qemu_log.is_some() || command.perfetto.is_some() || command.to.is_some();
    if out.is_terminal() && !has_file && !command.dry_run {
        return Err(coded(
            USAGE,
            "cannot write binary data to a terminal; use `heddle export RECORDING > FILE`",
        ));
    }
    let selected =
        recordings::selected_or_named(cluster, command.selector.as_ref(), &command.recording).await?;
    if command.dry_run {
        return recordings::print_dry_run(&selected, "exported", format);
    }
    if let Some(dir) = &command.to {
        remove_abandoned(dir);
        for recording in &selected {
            export_into(cluster, dir, recording).await?;
        }
        return recordings::print_for_programs(&selected, format).map(|()| OK);
    }
    let recording = selected.first().expect("a name selects one recording, and --selector requires --to");
    if let Some(to) = &command.qemu_log {
        return export_log(cluster, recording, to).await;
    }
    if let Some(to) = &command.perfetto {
        return crate::commands::inspect::perfetto::export(cluster, recording, to).await;
    }
    let transferred = transfer::export(&cluster.store, recording.id(), BufWriter::new(out)).await?;
    let name = plain(&recording.manifest.name);
    eprintln!(
        "exported {name}: {}, {}",
        counted(transferred.events, "event"),
        counted(transferred.blocks, "block")
    );
    Ok(OK)
}

/// Exports a recording to a file in `dir`. The file gets its final name only when it is complete.
async fn export_into(cluster: &Cluster, dir: &Path, recording: &Recording) -> Result<()> {
    // A recording's name can contain any character, including `/`.
    let name = &recording.manifest.name;
    let name: String =
        name.chars().map(|c| if c.is_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect();
    let path = dir.join(format!("{name}-{}.heddle", recording.id().short()));
    let io_error = |error: std::io::Error| coded(USAGE, format!("cannot write {}: {error}", path.display()));
    std::fs::create_dir_all(dir).map_err(io_error)?;
    let replacement = Replacement::by_rename(&path).map_err(io_error)?;
    let file = replacement.file().try_clone().map_err(io_error)?;
    transfer::export(&cluster.store, recording.id(), BufWriter::new(file)).await?;
    replacement.inherit_permissions().map_err(io_error)?;
    replacement.commit().map_err(io_error)?;
    eprintln!("exported {}", path.display());
    Ok(())
}

/// Writes a recording's events in QEMU's own replay log format, and prints the QEMU command line that replays
/// the log.
async fn export_log(cluster: &Cluster, recording: &Recording, to: &Path) -> Result<u8> {
    let Some(spec) = recording.manifest.qemu() else {
        return Err(coded(USAGE, "--qemu-log applies only to QEMU recordings"));
    };
    let log = log_file::encode_log(&log::read_all(&cluster.store, recording.id()).await?, spec)?;
    write_output_file(to, log)?;
    let words: Vec<String> =
        log_file::replay_command_line(spec, to).iter().map(|word| quoted(word)).collect();
    output::line(words.join(" "))?;
    Ok(OK)
}

/// Imports a replay log that QEMU recorded without Heddle.
async fn import_log(cluster: &Cluster, command: Import) -> Result<RecordingId> {
    let path = command.qemu_log.unwrap_or_default();
    let io_error = |error: std::io::Error| coded(USAGE, format!("cannot read {}: {error}", path.display()));
    input_file::check_finite(&path)?;
    let log = std::fs::read(&path).map_err(io_error)?;
    let arguments = command.command;
    let planned = tokio::task::spawn_blocking(move || plan(&arguments, true, PlanMode::ExistingLog))
        .await?
        .map_err(|error| qemu_plan_error(&error))?;
    let import = LogImport { name: command.name, labels: parse_labels(&command.labels)?, planned, log };
    let done =
        log_file::import(&cluster.store, import, &cluster.outbox_dir).await.map_err(
            |error| match is_denied(&error) {
                true => error,
                false => coded(CORRUPT, format!("{}: {error:#}", path.display())),
            },
        )?;
    let (name, end) = (plain(&done.name), done.end);
    let note = if done.is_truncated {
        "; QEMU did not exit cleanly, so the recording is truncated (state `cut`)"
    } else {
        ""
    };
    eprintln!(
        "imported {name}: {} instructions, {}{note}",
        grouped(end.icount),
        counted(grouped(end.event), "event")
    );
    Ok(done.id)
}

/// Runs `heddle import`.
pub async fn import(cluster: &Cluster, command: Import, format: Format) -> Result<u8> {
    let id = match &command.file {
        Some(file) => import_file(cluster, file, &command.labels).await?,
        None => import_log(cluster, command).await?,
    };
    let imported = [Recording::from_row(cluster.store.get(id).await?)?];
    exposure::warn_about_labels(cluster, &imported, None, false).await;
    recordings::print_for_programs(&imported, format).map(|()| OK)
}

/// Imports a file that `heddle export` wrote, and adds `labels`. Verifies the whole file before it stores anything.
async fn import_file(cluster: &Cluster, from: &Path, labels: &[String]) -> Result<RecordingId> {
    let change = v1::LabelRequest { set: parse_labels(labels)?.into_iter().collect(), ..Default::default() };
    let path = from.display().to_string();
    let file = File::open(from).map_err(|error| coded(USAGE, format!("cannot open {path}: {error}")))?;
    let container = tokio::task::spawn_blocking(move || Container::open(file))
        .await?
        .map_err(|error| coded(CORRUPT, format!("{path}: {error:#}; nothing was imported")))?;
    let id = container.id;
    let transferred = transfer::import(&cluster.store, &cluster.coordinator, container).await?;
    let is_trashed = trash::contains(&cluster.store, id).await?;
    if is_trashed {
        trash::undelete(cluster, &[id]).await?;
    }
    let status = if transferred.already_stored && !is_trashed { "already in the store" } else { "imported" };
    eprintln!(
        "{status}: {}, {}, {}",
        id.short(),
        counted(transferred.events, "event"),
        counted(transferred.blocks, "block")
    );
    if !change.set.is_empty() {
        match labels::change(cluster, &[id], &change).await {
            Err(error) if is_denied(&error) => {
                output::eprint_line(format_args!("heddle: warning: --label has no effect: {error:#}"));
            }
            labelled => labelled?,
        }
    }
    Ok(id)
}
