//! Reads and checks the symbol files that users give.

use crate::error::QueryError;
use bytes::Bytes;
use heddle_proto::query::{SymbolFile, parse_number};
use heddle_proto::{Hash, Manifest};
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

/// Lists the files that are attached to a recording, and those that a query has added to its label.
pub fn attached(manifest: &Manifest) -> impl Iterator<Item = SymbolFile> + use<> {
    SymbolFile::from_labels(&manifest.labels).into_iter().take(2 * SymbolFile::COUNT_MAX)
}
