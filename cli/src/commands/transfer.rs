//! `heddle export` and `heddle import`: a recording in one file.

use super::recordings::{self, Recording, parse_labels};
use crate::args::{Export, Format, Import};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, OK, USAGE, coded, is_denied, qemu_plan_error};
use crate::output::{self, grouped, plain, quoted};
use crate::process::write_for_user;
use crate::replacement::{Replacement, remove_abandoned};
use anyhow::Result;
use heddle_coordinator_client::log;
use heddle_node::container::Container;
use heddle_node::given;
use heddle_node::qemu::log_file::{self, LogImport};
use heddle_node::qemu::record::plan;
use heddle_node::transfer;
use heddle_qemu::command::Manner;
use std::fs::File;
use std::io::{BufWriter, IsTerminal};
use std::path::Path;

/// Writes a recording to standard output, or some into a directory.
pub async fn export(cluster: &Cluster, command: Export, format: Format) -> Result<u8> {
    if let Some(to) = &command.qemu_log {
        return export_log(cluster, &command.recording, to).await;
    }
    if let Some(dir) = &command.to {
        let selected = match &command.selector {
            Some(selector) => recordings::selected(cluster, selector).await?,
            None => vec![recordings::find(&cluster.store, &command.recording).await?],
        };
        if command.dry_run {
            return recordings::would(&selected, "exported", format);
        }
        remove_abandoned(dir);
        for recording in &selected {
            export_into(cluster, dir, recording).await?;
        }
        return Ok(OK);
    }
    let out = std::io::stdout();
    if out.is_terminal() {
        return Err(coded(USAGE, "it is binary: heddle export RECORDING > FILE"));
    }
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    let moved = transfer::export(&cluster.store, recording.id(), BufWriter::new(out)).await?;
    let name = plain(&recording.manifest.name);
    eprintln!("exported {name}: {} events, {} blocks", moved.events, moved.blocks);
    Ok(OK)
}

/// Writes a recording into a file of its own, which has its name once it is whole.
async fn export_into(cluster: &Cluster, dir: &Path, recording: &Recording) -> Result<()> {
    // A name may have anything in it.
    let name = &recording.manifest.name;
    let name: String =
        name.chars().map(|c| if c.is_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect();
    let path = dir.join(format!("{name}-{}.heddle", recording.id().short()));
    let refused = |error: std::io::Error| coded(USAGE, format!("write {}: {error}", path.display()));
    std::fs::create_dir_all(dir).map_err(refused)?;
    let replacement = Replacement::by_rename(&path).map_err(refused)?;
    let file = replacement.file().try_clone().map_err(refused)?;
    transfer::export(&cluster.store, recording.id(), BufWriter::new(file)).await?;
    replacement.inherit_permissions().map_err(refused)?;
    replacement.commit().map_err(refused)?;
    eprintln!("exported {}", path.display());
    Ok(())
}

/// Writes QEMU's own log, and prints how QEMU replays it.
async fn export_log(cluster: &Cluster, recording: &str, to: &Path) -> Result<u8> {
    let recording = recordings::find(&cluster.store, recording).await?;
    let Some(spec) = recording.manifest.qemu() else {
        return Err(coded(USAGE, "--qemu-log is for recordings of QEMU"));
    };
    let log = log_file::log_of(&log::read_all(&cluster.store, recording.id()).await?, spec)?;
    write_for_user(to, log)?;
    let words: Vec<String> = log_file::line_of(spec, to).iter().map(|word| quoted(word)).collect();
    output::line(words.join(" "))?;
    Ok(OK)
}

/// Takes in a log that plain QEMU has recorded.
async fn import_log(cluster: &Cluster, command: Import) -> Result<u8> {
    let path = command.qemu_log.unwrap_or_default();
    let refused = |error: std::io::Error| coded(USAGE, format!("read {}: {error}", path.display()));
    given::finite(&path)?;
    let log = std::fs::read(&path).map_err(refused)?;
    let given = command.command;
    let planned = tokio::task::spawn_blocking(move || plan(&given, true, Manner::Recorded))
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
    let how = if done.is_cut { "; its QEMU did not end cleanly, so it is sealed as cut" } else { "" };
    eprintln!("imported {name}: {} instructions, {} events{how}", grouped(end.icount), grouped(end.event));
    Ok(OK)
}

/// Verifies a file as a whole, then stores what it holds.
pub async fn import(cluster: &Cluster, command: Import) -> Result<u8> {
    let Some(from) = &command.file else { return import_log(cluster, command).await };
    let path = from.display().to_string();
    let file = File::open(from).map_err(|error| coded(USAGE, format!("{path}: {error}")))?;
    let container = tokio::task::spawn_blocking(move || Container::open(file))
        .await?
        .map_err(|error| coded(CORRUPT, format!("{path}: {error:#}; nothing was imported")))?;
    let id = container.id;
    let moved = transfer::import(&cluster.store, &cluster.coordinator, container).await?;
    let said = if moved.was_there { "it is there already" } else { "imported" };
    eprintln!("{said}: {}, {} events, {} blocks", id.short(), moved.events, moved.blocks);
    Ok(OK)
}
