//! `heddle import`: stores exported recordings, the outboxes of recorders, or a log of plain QEMU.

use crate::args::{Format, Import};
use crate::catalog::exposure;
use crate::catalog::import::{EXTENSION, import_file};
use crate::catalog::recordings::{self, Recording, parse_labels};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, NOTHING, OK, USAGE, coded, exit_code, is_denied, qemu_plan_error};
use crate::output::{self, counted, grouped, plain};
use anyhow::Result;
use heddle_node::files::input_file;
use heddle_node::qemu::log_file::{self, LogImport};
use heddle_node::qemu::record::{PlanOptions, plan};
use heddle_node::transfer::recovery::{self, Outcome};
use heddle_proto::RecordingId;
use heddle_qemu::command::PlanMode;
use std::path::{Path, PathBuf};

/// Runs `heddle import`. A bad file does not stop the others, and the first one decides the exit code.
pub async fn run(cluster: &Cluster, command: Import, format: Format) -> Result<u8> {
    let labels = parse_labels(&command.labels)?;
    let outbox_dirs = Vec::from_iter(command.files.iter().filter_map(|path| outbox_dir_at(cluster, path)));
    let paths = command.files.iter().filter(|path| outbox_dir_at(cluster, path).is_none());
    if !outbox_dirs.is_empty() && !labels.is_empty() {
        return Err(coded(USAGE, "--label does not apply to outboxes; run `heddle label` after the upload"));
    }
    let files = paths.map(|path| files_at(path)).collect::<Result<Vec<_>>>()?.concat();
    let mut ids = vec![];
    let mut code = OK;
    for dir in outbox_dirs {
        let own_code = upload_outboxes(cluster, &dir, &mut ids).await?;
        code = if code == OK { own_code } else { code };
    }
    for file in &files {
        match import_file(cluster, file, &labels, command.trust_emulator).await {
            Ok(id) => ids.push(id),
            Err(error) if files.len() == 1 => return Err(error),
            Err(error) => {
                output::error::print(&error);
                code = if code == OK { exit_code(&error) } else { code };
            }
        }
    }
    if command.qemu_log.is_some() {
        ids.push(import_log(cluster, command).await?);
    }
    let mut imported = vec![];
    for id in ids {
        imported.push(Recording::from_row(cluster.store.get(id).await?)?);
    }
    exposure::warn_about_labels(cluster, &imported, None, false).await;
    recordings::print_for_programs(&imported, format).map(|()| code)
}

/// Returns the directory of outboxes that `path` stands for: itself, that of an outbox, or that in a data directory.
fn outbox_dir_at(cluster: &Cluster, path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    if path.is_file() && path.extension() == Some("outbox".as_ref()) {
        return path.parent().map(PathBuf::from);
    }
    let own = &cluster.outbox_dir;
    match files_at(&path) {
        // Another command may have emptied the cluster's own directory already.
        Err(_) if recovery::has_work(&path) || path == *own => Some(path),
        Err(_) if own.parent() == Some(&path) && recovery::has_work(own) => Some(own.clone()),
        _ => None,
    }
}

/// Uploads what recorders have left in `dir`, and adds the recordings to `ids`. Returns the exit code.
async fn upload_outboxes(cluster: &Cluster, dir: &Path, ids: &mut Vec<RecordingId>) -> Result<u8> {
    dir.read_dir().map_err(|error| coded(USAGE, format!("cannot read {}: {error}", dir.display())))?;
    let outcomes = recovery::recover_all(&cluster.store, &cluster.coordinator, dir).await;
    let mut code = None;
    for outcome in outcomes {
        output::eprint_line(format_args!("heddle: {outcome}"));
        match outcome {
            // A postponed change may have deleted the recording.
            Outcome::Uploaded(id, _) => ids.extend(cluster.store.get(id).await.map(|_| id)),
            Outcome::Failed(error) => code = code.or(Some(exit_code(&error))),
        }
    }
    if let Some(code) = code {
        return Ok(code);
    }
    if let Some(path) = recovery::undelivered(dir).first() {
        anyhow::bail!(
            "{} has not been uploaded; to give it up, delete the files with that id",
            path.display()
        );
    }
    output::eprint_line(format_args!("nothing is left to upload in {}", dir.display()));
    Ok(OK)
}

/// Returns `path` itself, or the exported recordings in it if it is a directory.
fn files_at(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let entries =
        path.read_dir().map_err(|error| coded(USAGE, format!("cannot read {}: {error}", path.display())))?;
    let mut files = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
    // macOS adds a file `._NAME` for each file of a zip archive.
    let is_metadata =
        |file: &Path| file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"._"));
    files.retain(|file| file.extension() == Some(EXTENSION.as_ref()) && !is_metadata(file));
    files.sort();
    if files.is_empty() {
        return Err(coded(NOTHING, format!("{} contains no file named *.{EXTENSION}", path.display())));
    }
    Ok(files)
}

/// Imports a replay log that QEMU recorded without Heddle.
async fn import_log(cluster: &Cluster, command: Import) -> Result<RecordingId> {
    let path = command.qemu_log.unwrap_or_default();
    let io_error = |error: std::io::Error| coded(USAGE, format!("cannot read {}: {error}", path.display()));
    input_file::check_finite(&path)?;
    let log = std::fs::read(&path).map_err(io_error)?;
    let arguments = command.command;
    let options = PlanOptions { infers_roles: true, mode: PlanMode::ExistingLog, ..PlanOptions::default() };
    let planned = tokio::task::spawn_blocking(move || plan(&arguments, options))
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
    let name = plain(&done.name);
    let end = done.end;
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
