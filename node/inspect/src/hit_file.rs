//! Reads the file in which an observation has stored its hits.

use crate::error::QueryError;
use anyhow::{Context, Result, bail};
use heddle_observe::hits::{RawHit, SPAN_HITS_MAX};
use heddle_proto::query::HITS_PER_ANSWER;
use heddle_proto::units::grouped;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The hits of one span.
pub(crate) struct HitFile {
    file: File,
    pub(crate) count: u64,
}

impl HitFile {
    pub(crate) fn new(file: Option<File>) -> Result<HitFile> {
        let file = file.context("the emulator returned no hits")?;
        let count = file.metadata()?.len() / RawHit::BYTES as u64;
        if count > SPAN_HITS_MAX {
            bail!(QueryError::Invalid(format!(
                "one span has more than {} hits; narrow the query, or split the recording with `heddle index` and --spans",
                grouped(SPAN_HITS_MAX)
            )));
        }
        Ok(HitFile { file, count })
    }

    /// Returns up to [`HITS_PER_ANSWER`] hits that follow the first `done`. With `is_backward`, the latest comes first.
    pub(crate) fn read(&self, done: u64, is_backward: bool) -> Result<Vec<RawHit>> {
        let count = (self.count - done).min(HITS_PER_ANSWER as u64);
        let first = if is_backward { self.count - done - count } else { done };
        let mut bytes = vec![0; count as usize * RawHit::BYTES];
        self.file.read_exact_at(&mut bytes, first * RawHit::BYTES as u64).context("cannot read the hits")?;
        let hits: Option<Vec<RawHit>> = bytes.as_chunks().0.iter().map(RawHit::decode).collect();
        let mut hits = hits.context("the emulator wrote an invalid hit")?;
        if is_backward {
            hits.reverse();
        }
        Ok(hits)
    }
}
