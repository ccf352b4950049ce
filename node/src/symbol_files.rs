//! Reads the symbol files that users give, and attaches them to recordings.
//!
//! A recording owns the blocks of its symbol files, and lists the files in a label.

use crate::blocks::{BlockCache, put_image};
use crate::error::QueryError;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::query::{SymbolFile, parse_number};
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_symbols::{ElfFile, FILE_BYTES_MAX};
use std::path::Path;

/// A valid symbol file in this process's memory.
#[derive(Clone, Debug)]
pub struct LocalSymbolFile {
    /// The file's name, without its directory.
    pub name: String,
    /// The contents.
    pub bytes: Bytes,
    /// The hash of the contents.
    pub hash: Hash,
    /// The address at which the file's first segment runs, if that differs from the address in the file.
    pub address: Option<u64>,
}

impl LocalSymbolFile {
    /// Reads and checks the file that an argument of the form `FILE` or `FILE@ADDRESS` names.
    pub fn read(argument: &str) -> Result<LocalSymbolFile, QueryError> {
        let invalid =
            |reason: String| QueryError::Invalid(format!("cannot read symbols from {argument}: {reason}"));
        let moved = argument.rsplit_once('@').filter(|_| !Path::new(argument).exists());
        let moved = moved.and_then(|(path, address)| Some((path, Some(parse_number(address)?))));
        let (path, address) = moved.unwrap_or((argument, None));
        let metadata = std::fs::metadata(path).map_err(|error| invalid(error.to_string()))?;
        if !metadata.is_file() {
            return Err(invalid("it is not a regular file".into()));
        }
        if metadata.len() > FILE_BYTES_MAX {
            return Err(invalid(format!("it has {} bytes, but the limit is 2 GiB", metadata.len())));
        }
        let bytes = Bytes::from(std::fs::read(path).map_err(|error| invalid(error.to_string()))?);
        ElfFile::parse(&bytes, address).map_err(|error| invalid(error.to_string()))?;
        let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(LocalSymbolFile { name, hash: Hash::of(&bytes), bytes, address })
    }
}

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
    let request = v1::LabelRequest { recording: id.to_vec().into(), set, remove: vec![] };
    client.label(request).await.context("cannot attach the symbol files")
}

/// Fetches the files that are attached to a recording. Each result is a file, or the error that names it.
pub(crate) async fn fetch(blocks: &BlockCache, manifest: &Manifest) -> Vec<Result<LocalSymbolFile>> {
    let blocks = blocks.reading(manifest.id);
    let mut files = vec![];
    for SymbolFile { image, address } in
        SymbolFile::from_labels(&manifest.labels).into_iter().take(2 * SymbolFile::COUNT_MAX)
    {
        let bytes = blocks.image(&image).await;
        files.push(bytes.map(|bytes| LocalSymbolFile { name: image.name, hash: image.hash, bytes, address }));
    }
    files
}

/// Attaches the symbol files of `source` to the recording `id`.
pub(crate) async fn inherit(blocks: &BlockCache, source: &Manifest, id: RecordingId) -> Result<()> {
    let files: Vec<LocalSymbolFile> = fetch(blocks, source).await.into_iter().collect::<Result<_>>()?;
    attach(blocks.store(), id, &files).await
}
