//! What a cluster's users keep beside their recordings: results, and findings that they have accepted.

use crate::settings::Archive;
use anyhow::{Context, Result};
use std::time::{SystemTime, UNIX_EPOCH};

/// Their folder. Each object has all notes; the one with the last name counts.
const NOTES: &str = "notes";

async fn names(archive: &Archive) -> Result<Vec<String>> {
    let mut names: Vec<String> =
        archive.bucket.list(NOTES).await?.into_iter().map(|object| object.name).collect();
    names.sort();
    Ok(names)
}

/// Puts all notes, keys and values, into the archive, in the place of those that are there.
pub async fn keep(archive: &Archive, all: &[(String, Vec<u8>)]) -> Result<()> {
    archive.ensure_ours().await?;
    let before = names(archive).await?;
    let bytes = serde_json::to_vec(all).context("write the notes")?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let last = before.last().and_then(|name| name.rsplit('/').next()?.split('-').next()?.parse().ok());
    // Also if the clock was set back.
    let number = now.max(last.map_or(0, |last: u128| last + 1));
    let name = format!("{NOTES}/{number:015}-{}", archive.settings.owner);
    archive.bucket.create_sealed(&name, &bytes).await?;
    for name in before {
        archive.bucket.delete(&name).await?;
    }
    Ok(())
}

/// The newest notes that the archive has.
pub async fn newest(archive: &Archive) -> Result<Vec<(String, Vec<u8>)>> {
    let Some(name) = names(archive).await?.pop() else { return Ok(vec![]) };
    serde_json::from_slice(&archive.bucket.get_sealed(&name).await?).with_context(|| format!("read {name}"))
}
