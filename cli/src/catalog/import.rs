//! Imports a file that `heddle export` wrote, with the emulator and the source files that it may carry.

use crate::catalog::recordings::{self, Recording};
use crate::catalog::{labels, trash};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, NOTHING, USAGE, coded, exit_code, is_denied};
use crate::output::{counted, eprint_line, plain};
use anyhow::{Context, Result};
use heddle_node::qemu::install::discovery;
use heddle_node::qemu::install::uploaded::imported::{self, Portable};
use heddle_node::transfer::container::{Attachments, Container};
use heddle_node::transfer::{self, sources};
use heddle_proto::query::SymbolFile;
use heddle_proto::{Manifest, RecordingId, v1};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use tokio::task::spawn_blocking;

/// The extension of exported recordings.
pub const EXTENSION: &str = "heddle";

/// Returns the recording with the given name or, if there is none, imports the file with that name.
pub async fn find_or_import(cluster: &Cluster, name: &str, trusts_emulator: bool) -> Result<Recording> {
    let path = Path::new(name);
    // A guest's own files often have the name of its recording.
    let is_export = path.extension() == Some(EXTENSION.as_ref()) || name.contains('/');
    match recordings::find(&cluster.store, name).await {
        Err(error) if is_export && exit_code(&error) == NOTHING && path.is_file() => {
            let id = Box::pin(import_file(cluster, path, &BTreeMap::new(), trusts_emulator)).await?;
            Ok(Recording::from_row(cluster.store.get(id).await?)?)
        }
        Ok(_) if trusts_emulator => Err(coded(
            USAGE,
            "--trust-emulator needs the exported file, because the store does not keep its emulator",
        )),
        found => found,
    }
}

/// Imports a file, and adds `labels`. Verifies the whole file before it stores anything. `trusts_emulator` is the user's
/// consent to run the file's emulator.
pub async fn import_file(
    cluster: &Cluster,
    from: &Path,
    labels: &BTreeMap<String, String>,
    trusts_emulator: bool,
) -> Result<RecordingId> {
    let path = plain(&from.display().to_string());
    let file = File::open(from).map_err(|error| coded(USAGE, format!("cannot open {path}: {error}")))?;
    let mut container = spawn_blocking(move || Container::open(file))
        .await?
        .map_err(|error| coded(CORRUPT, format!("{path}: {error:#}; nothing was imported")))?;
    let manifest = Manifest::decode(&container.manifest)?;
    let id = container.id;
    let attachments = std::mem::take(&mut container.attachments);
    let transferred = transfer::import(&cluster.store, &cluster.coordinator, container).await?;
    let is_trashed = trash::contains(&cluster.store, id).await?;
    if is_trashed {
        trash::undelete(cluster, &[id]).await?;
    }
    let status = if transferred.already_stored && !is_trashed { "already in the store" } else { "imported" };
    eprintln!(
        "{status}: {}, {}, {} ({})",
        id.short(),
        counted(transferred.events, "event"),
        counted(transferred.blocks, "block"),
        plain(&manifest.name)
    );
    if transferred.already_stored {
        let stored =
            SymbolFile::from_labels(&Manifest::decode(&cluster.store.get(id).await?.manifest)?.labels);
        if SymbolFile::from_labels(&manifest.labels).iter().any(|file| !stored.contains(file)) {
            eprint_line(format_args!(
                "heddle: warning: the file has symbol files that the stored recording lacks; to get them, run `heddle delete \
                 recording {}` and import it again",
                id.short()
            ));
        }
    }
    if !labels.is_empty() {
        let change = v1::LabelRequest { set: labels.clone().into_iter().collect(), ..Default::default() };
        match labels::change(cluster, &[id], &change).await {
            Err(error) if is_denied(&error) => {
                eprint_line(format_args!("heddle: warning: --label has no effect: {error:#}"));
            }
            labelled => labelled?,
        }
    }
    let unpacked = spawn_blocking(move || unpack(&manifest, &attachments, trusts_emulator)).await?;
    unpacked.with_context(|| format!("{path}: only the recording was imported"))?;
    Ok(id)
}

/// Puts a recording's attachments in their places on this machine.
fn unpack(manifest: &Manifest, attachments: &Attachments, trusts_emulator: bool) -> Result<()> {
    sources::unpack(manifest.id, attachments)?;
    let build = plain(&manifest.build);
    let is_installed = || discovery::named(&manifest.build).is_some();
    match Portable::from_attachments(attachments)? {
        None if trusts_emulator && manifest.qemu().is_some() => {
            eprint_line("heddle: note: the file has no emulator; `heddle export --with-emulator` adds it");
        }
        None => {}
        Some(_) if is_installed() => {}
        Some(emulator) if trusts_emulator => {
            let dir = emulator.trust(&manifest.build)?;
            eprint_line(format_args!("heddle: {build} will run in a sandbox, from {}", dir.display()));
        }
        Some(_) if imported::find(&manifest.build).is_some() => {}
        Some(_) => eprint_line(format_args!(
            "heddle: note: the file contains its emulator, {build}; if you trust the sender, import it with --trust-emulator"
        )),
    }
    Ok(())
}
