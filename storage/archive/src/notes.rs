//! Stores the results and accepted findings that belong with a cluster's recordings.
//!
//! Each object in `notes/` holds all notes, and the one with the highest number is current.

use crate::bucket::{Bucket, ListedObject};
use crate::delete;
use crate::names::{NOTES, Name};
use crate::settings::Archive;
use anyhow::{Context, Result};
use heddle_link::clock::unix_ms;

/// The key and value of one note.
pub type Note = (String, Vec<u8>);

/// Returns the sequence number of the newest object in `notes/`, and the name of the cluster that wrote it.
pub async fn current(bucket: &Bucket) -> Result<Option<(u64, String)>> {
    Ok(match bucket.list(NOTES).await?.pop().map(|listed| listed.name) {
        Some(Name::Notes { number, owner }) => Some((number, owner)),
        _ => None,
    })
}

/// Reads the newest intact object in `notes/`. Also returns a description of the damage if newer objects had
/// to be skipped.
pub async fn read(bucket: &Bucket) -> Result<(Vec<Note>, Option<String>)> {
    let mut damage = None;
    for ListedObject { name, .. } in bucket.list(NOTES).await?.iter().rev() {
        match bucket.get_sealed(name).await {
            Ok(text) => {
                return Ok((
                    serde_json::from_slice(&text).with_context(|| format!("cannot parse {name}"))?,
                    damage,
                ));
            }
            Err(error) => drop(damage.get_or_insert(bucket.certain_damage(error).await?)),
        }
    }
    Ok((vec![], damage))
}

/// Returns the sequence number for a new object in `notes/`. It is higher than the current number even if the
/// clock was set back.
pub async fn next_number(archive: &Archive) -> Result<u64> {
    Ok(unix_ms().max(current(&archive.bucket).await?.map_or(0, |(number, _)| number + 1)))
}

/// Writes a new object to `notes/` and deletes the older objects there. The last object of each previous
/// owner of the archive is kept.
pub async fn write(archive: &Archive, number: u64, notes: &[Note]) -> Result<()> {
    archive.ensure_ours().await?;
    let name = Name::Notes { number, owner: archive.settings.owner.clone() };
    archive.bucket.create_sealed(&name, &serde_json::to_vec(notes)?).await?;
    let listed = archive.bucket.list(NOTES).await?.into_iter().map(|listed| listed.name);
    let is_ours =
        |older: &Name| matches!(older, Name::Notes { owner, .. } if *owner == archive.settings.owner);
    delete::replaced_notes(archive, &Vec::from_iter(listed.filter(|older| *older < name && is_ours(older))))
        .await
}
