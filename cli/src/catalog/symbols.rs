//! Reads the files of `--symbols`, and stores them with recordings.

use super::recordings::Recording;
use crate::args::ExtraSymbols;
use crate::cluster::Cluster;
use anyhow::{Context, Result};
use heddle_inspect::symbol_file::LocalSymbolFile;
use heddle_node::files::symbol_files;
use heddle_proto::query::SymbolFile;

/// Reads and checks the files that `--symbols` options name.
pub fn read_symbol_files(arguments: &[String]) -> Result<Vec<LocalSymbolFile>> {
    Ok(arguments.iter().map(|argument| LocalSymbolFile::read(argument)).collect::<Result<_, _>>()?)
}

/// Stores the files of `--symbols` where the nodes can read them for each of the recordings.
pub async fn store_symbol_files(
    cluster: &Cluster,
    symbols: &ExtraSymbols,
    recordings: &[Recording],
) -> Result<Vec<SymbolFile>> {
    let files = read_symbol_files(&symbols.files)?;
    let mut stored = vec![];
    for recording in recordings {
        stored = symbol_files::store(&cluster.store, recording.id(), &files)
            .await
            .context("cannot upload the symbol files")?;
    }
    Ok(stored)
}
