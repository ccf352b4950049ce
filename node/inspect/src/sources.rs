//! Reads the source files that are attached to a recording.

use crate::error::QueryError;
use crate::execution::Execution;
use anyhow::{Context, Result, bail};
use heddle_proto::query::SymbolFile;
use heddle_proto::question::sources::{self, InvalidSources, SourceFile};

/// Returns the attached file that has this path in the debug information. No file of this machine is ever opened.
pub(crate) async fn find(execution: &Execution, path: &str) -> Result<Option<SourceFile>> {
    let attached = SymbolFile::from_labels(&execution.manifest.labels);
    let Some(SymbolFile { image, .. }) = attached.iter().find(|file| sources::is_sources(file)) else {
        return Ok(None);
    };
    if image.bytes > sources::BYTES_MAX {
        bail!(QueryError::Invalid(InvalidSources.to_string()));
    }
    let stored = execution.replayer.file(image).await.map_err(anyhow::Error::from);
    let stored = stored.context("cannot read the attached sources")?;
    Ok(sources::find(&stored, path).map_err(|error| QueryError::Invalid(error.to_string()))?)
}
