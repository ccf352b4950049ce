//! Resolves and uploads the files of `heddle hunt --with`.

use super::override_options;
use crate::args::Hunt;
use crate::catalog::recordings::{Recording, name_and_id};
use crate::exit::{USAGE, coded};
use crate::output::{self, plain};
use anyhow::Result;
use heddle_coordinator_client::recordings::Listing;
use heddle_node::files::replacement::ReplacementFile;
use heddle_proto::run::{Slot, slot_of, slots};
use heddle_proto::verdict::Overrides;
use heddle_proto::{Hash, Manifest, v1};
use heddle_store::StoreClient;

/// The file of one `--with NAME=FILE`.
struct Replacement<'a> {
    name: &'a str,
    path: &'a str,
    /// The recorded file that it replaces.
    slot: Slot,
    contents: ReplacementFile,
    hash: Hash,
}

impl Replacement<'_> {
    /// Returns whether the file differs from the one in another recording, or `None` if that has no such file.
    fn differs_from(&self, manifest: &Manifest) -> Option<bool> {
        Some(find_slot(manifest, self.name)?.image.hash != self.hash)
    }
}

/// Uploads the files that differ from the recorded ones, and returns them as overrides. Fails if all files
/// are identical to the recorded ones and the hunt has nothing else to compare.
pub(super) async fn store(store: &StoreClient, recording: &Recording, command: &Hunt) -> Result<Overrides> {
    let mut replacements: Vec<Replacement> = vec![];
    for argument in &command.with {
        let replacement = read(recording, argument).await?;
        // As in `heddle rerun`, the last replacement of a file wins.
        replacements.retain(|earlier| earlier.slot.id != replacement.slot.id);
        replacements.push(replacement);
    }
    let (identical, changed): (Vec<_>, Vec<_>) =
        replacements.into_iter().partition(|replacement| replacement.hash == replacement.slot.image.hash);
    if !identical.is_empty() {
        let describe = |Replacement { path, slot, .. }: &Replacement| {
            let file = plain(&slot.image.name);
            let recording = name_and_id(recording);
            format!("{path} is identical to the file {file} in the recording {recording}")
        };
        let text = identical.iter().map(describe).collect::<Vec<_>>().join(", and ");
        if changed.is_empty() && command.against.is_none() && command.log.is_none() {
            let advice = advice(store, recording, &identical, command).await?;
            return Err(coded(USAGE, format!("{text}, so there is nothing to compare; {advice}")));
        }
        output::eprint_line(format_args!("heddle: {text}"));
    }
    let mut overrides = Overrides::default();
    let (disks, files): (Vec<_>, Vec<_>) =
        slots(&recording.manifest).into_iter().partition(|slot| slot.id.starts_with("drive"));
    for Replacement { slot, contents, .. } in changed {
        let image = contents.store(store, recording.id(), &slot.image.name).await?;
        let numbered = |slots: &[Slot]| Some((slots.iter().position(|other| *other == slot)?, image.clone()));
        overrides.files.extend(numbered(&files));
        overrides.disks.extend(numbered(&disks));
    }
    Ok(overrides)
}

/// Reads the file of one `--with` argument.
async fn read<'a>(recording: &Recording, argument: &'a str) -> Result<Replacement<'a>> {
    let manifest = &recording.manifest;
    let (name, path) = argument
        .split_once('=')
        .ok_or_else(|| coded(USAGE, format!("--with {argument}: expected NAME=FILE")))?;
    let Some(slot) = find_slot(manifest, name) else {
        let describe = |slot: &Slot| {
            let name = if matches!(slot.role.as_str(), "drive" | "file") { &slot.id } else { &slot.role };
            format!("{name} ({})", slot.image.name)
        };
        let names = plain(&slots(manifest).iter().map(describe).collect::<Vec<_>>().join(", "));
        return Err(coded(
            USAGE,
            format!("--with {argument}: the recording has no such file; its files are {names}"),
        ));
    };
    let contents = ReplacementFile::open(path, &slot.id, &[manifest])?;
    Ok(Replacement { name, path, slot, hash: contents.hash().await?, contents })
}

/// Returns the recorded file that `name` means.
fn find_slot(manifest: &Manifest, name: &str) -> Option<Slot> {
    let slots = slots(manifest);
    // In a QEMU recording, a recorded file name takes precedence, as it does in release 0.5.0.
    let by_file_name = slots.iter().find(|slot| manifest.qemu().is_some() && slot.image.name == name);
    let id = by_file_name.map(|slot| slot.id.clone()).or_else(|| slot_of(manifest, name))?;
    slots.into_iter().find(|slot| slot.id == id)
}

/// Returns advice about files that are identical to the recorded ones. The usual cause is a `heddle rerun`
/// with these files, after which the name means the new recording.
async fn advice(
    store: &StoreClient,
    recording: &Recording,
    identical: &[Replacement<'_>],
    command: &Hunt,
) -> Result<String> {
    let name = &recording.manifest.name;
    let listing = Listing::fetch(store, v1::ListRequest { name: name.clone(), ..Default::default() }).await?;
    let older = listing.recordings.iter().take_while(|other| other.id() != recording.id());
    let has_other_file = |other: &&Recording| {
        let differences: Option<Vec<bool>> =
            identical.iter().map(|file| file.differs_from(&other.manifest)).collect();
        other.manifest.name == *name && differences.is_some_and(|differences| differences.contains(&true))
    };
    Ok(match older.filter(has_other_file).last() {
        Some(older) => format!(
            "the older recording {} has a different file. To compare with it, run: heddle hunt {}{}",
            name_and_id(older),
            older.id().short(),
            override_options(command, 0)
        ),
        None => "give a file that differs from the recorded one".into(),
    })
}
