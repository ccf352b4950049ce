//! Connects the commands that inspect a recording to the emulators of this host.

use crate::args::{ExtraSymbols, PositionArg};
use crate::catalog::recordings::Recording;
use crate::catalog::symbols::read_symbol_files;
use crate::cluster::Cluster;
use crate::output;
use anyhow::Result;
use heddle_inspect::location::{self, Location};
use heddle_node::backend::{self, Emulators, TaskContext};
use std::path::PathBuf;

/// Prepares a recording for replays and queries in this process.
///
/// `qemu` lists the QEMU programs to choose from. If it is empty, all installed programs are considered.
pub fn open_locally(cluster: &Cluster, recording: &Recording, qemu: &[PathBuf]) -> backend::Recording {
    let emulators = Emulators::Local { qemu_programs: qemu.to_vec() };
    let context = TaskContext::new(
        cluster.store.clone(),
        cluster.coordinator.clone(),
        cluster.file.coordinator.clone(),
        emulators,
    );
    backend::Recording { context, row: recording.row.clone(), manifest: recording.manifest.clone() }
}

/// Like [`open_locally`], but also reads the files of `--symbols`, and tells the user if another QEMU build will run.
pub async fn open_with_symbols(
    cluster: &Cluster,
    recording: &Recording,
    qemu: &[PathBuf],
    symbols: &ExtraSymbols,
) -> Result<backend::Recording> {
    let mut recording = open_locally(cluster, recording, qemu);
    recording.context.symbol_files = read_symbol_files(&symbols.files)?;
    if let Some(note) = recording.substitute_note().await {
        output::eprint_line(format_args!("heddle: note: {}", output::plain(&note)));
    }
    Ok(recording)
}

impl From<&PositionArg> for Location {
    fn from(place: &PositionArg) -> Location {
        match place {
            PositionArg::Icount(icount) => Location::Icount(*icount),
            PositionArg::End(back) => Location::End(*back),
            PositionArg::Clock(time) => Location::Clock(*time),
            PositionArg::Text(text) => Location::Text(text.clone()),
            PositionArg::Function(name) => Location::Function(name.clone()),
        }
    }
}

/// Returns the icount of a location that was given on the command line.
pub async fn icount(cluster: &Cluster, recording: &Recording, place: &PositionArg) -> Result<u64> {
    location::resolve(&open_locally(cluster, recording, &[]).inspect(Default::default()), &place.into()).await
}
