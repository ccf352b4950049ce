//! Attaches symbol files to recordings.
//!
//! A recording owns the blocks of its symbol files, and lists the files in a label.

use crate::files::blocks::{BlockCache, put_image};
use anyhow::{Context, Result, ensure};
use heddle_inspect::symbol_file::{LocalSymbolFile, attached};
use heddle_proto::query::SymbolFile;
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;

/// Stores files under a recording, without listing them in its labels.
pub async fn store(
    store: &StoreClient,
    id: RecordingId,
    files: &[LocalSymbolFile],
) -> Result<Vec<SymbolFile>> {
    let mut stored = vec![];
    for LocalSymbolFile { name, bytes, address, .. } in files {
        stored.push(SymbolFile { image: put_image(store, id, name, bytes).await?, address: *address });
    }
    Ok(stored)
}

/// Attaches files to a recording that has ended. Each replaces the attached files with the same name, except
/// the same file at another address.
pub async fn attach(client: &StoreClient, id: RecordingId, files: &[LocalSymbolFile]) -> Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let mut all = store(client, id, files).await?;
    let earlier = SymbolFile::from_labels(&Manifest::decode(&client.get(id).await?.manifest)?.labels);
    let replaces = |new: &SymbolFile, old: &SymbolFile| {
        new.image.name == old.image.name && (new.image != old.image || new.address == old.address)
    };
    let kept = Vec::from_iter(earlier.into_iter().filter(|old| !all.iter().any(|new| replaces(new, old))));
    all.extend(kept);
    ensure!(
        all.len() <= SymbolFile::COUNT_MAX,
        "a recording can have at most {} symbol files",
        SymbolFile::COUNT_MAX
    );
    let set = [(SymbolFile::LABEL.into(), SymbolFile::to_label(&all))].into();
    let request = v1::LabelRequest { recording: id.to_vec().into(), set, ..Default::default() };
    client.label(request).await.context("cannot attach the symbol files")
}

/// Attaches the symbol files of `source` to the recording `id`.
pub(crate) async fn inherit(blocks: &BlockCache, source: &Manifest, id: RecordingId) -> Result<()> {
    let mut files = vec![];
    for SymbolFile { image, address } in attached(source) {
        let bytes = blocks.reading(source.id).image(&image).await?;
        files.push(LocalSymbolFile { name: image.name, hash: image.hash, bytes, address });
    }
    attach(blocks.store(), id, &files).await
}
