//! Finding recordings by name or id, and reading their logs.

use super::get::{FIELDS, RESULT, add_judged, recording_row, value_of};
use super::log::Log;
use crate::args::{Delete, Describe, Format, Kind};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, INCOMPATIBLE, NOTHING, OK, USAGE, coded};
use crate::output::{self, Column, plain};
use anyhow::Result;
use heddle_proto::manifest::ManifestError;
use heddle_proto::selector::Selector;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Event, Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use serde::Deserialize;
use serde_json::Value;
use std::path::PathBuf;

/// A recording as listed.
#[derive(Clone)]
pub struct Recording {
    /// Its row.
    pub row: v1::RecordingRow,
    /// Its manifest.
    pub manifest: Manifest,
}

impl Recording {
    /// From its row.
    pub fn of(row: v1::RecordingRow) -> Result<Recording> {
        let manifest = Manifest::decode(&row.manifest).map_err(|error| {
            let code = if matches!(error, ManifestError::Version(_)) { INCOMPATIBLE } else { CORRUPT };
            coded(code, error.to_string())
        })?;
        Ok(Recording { row, manifest })
    }

    /// The build that a user means: `+flip:...` alone is the recorded one with that fault.
    pub fn build(&self, given: Option<&str>) -> Option<String> {
        let given = given?;
        Some(if given.starts_with('+') { format!("{}{given}", self.manifest.build) } else { given.into() })
    }

    /// Its id.
    pub fn id(&self) -> RecordingId {
        self.manifest.id
    }
}

/// One that can't be read, and why not.
struct Unreadable {
    id: RecordingId,
    error: anyhow::Error,
    /// It is the one that was asked for by name, or nobody was.
    is_meant: bool,
}

/// What the store lists: those that can be read, oldest first, and the others.
type Listed = (Vec<Recording>, Vec<Unreadable>);

async fn listed(store: &StoreClient, wanted: v1::ListRequest) -> Result<Listed> {
    /// What there is of a manifest whose version is not known here.
    #[derive(Deserialize)]
    struct Named {
        name: String,
    }
    let (mut list, mut unreadable) = (vec![], vec![]);
    let name = wanted.name.clone();
    for row in store.find(wanted).await? {
        let id = RecordingId::from_slice(&row.recording)?;
        let manifest = row.manifest.clone();
        match Recording::of(row) {
            Ok(recording) => list.push(recording),
            Err(error) => {
                let is_named =
                    || serde_json::from_slice::<Named>(&manifest).is_ok_and(|its| its.name == name);
                let is_meant = name.is_empty() || begins_id(&name, id) || is_named();
                unreadable.push(Unreadable { id, error, is_meant });
            }
        }
    }
    list.sort_by_key(|recording| (recording.manifest.created_unix_ms, recording.id()));
    Ok((list, unreadable))
}

/// The recordings that are asked for, oldest first; from a store of before, all.
pub async fn all(store: &StoreClient, wanted: v1::ListRequest) -> Result<Vec<Recording>> {
    readable(listed(store, wanted).await?)
}

fn named(name: &str) -> v1::ListRequest {
    v1::ListRequest { name: name.into(), ..Default::default() }
}

/// Says what is left out; an error, if that is all that was asked for.
fn readable((list, mut unreadable): Listed) -> Result<Vec<Recording>> {
    // One that can't be read must not hide the others.
    let (left_out, count) = (unreadable.len(), list.len() + unreadable.len());
    unreadable.sort_by_key(|one| !one.is_meant);
    if let Some(Unreadable { id, error, is_meant }) = unreadable.into_iter().next() {
        let error = error.context(id.short());
        if list.is_empty() && is_meant {
            return Err(error);
        }
        eprintln!("heddle: {left_out} of {count} recordings are left out: {error:#}");
    }
    Ok(list)
}

/// Whether `name` is the beginning of an id, long enough to be meant as one.
fn begins_id(name: &str, id: RecordingId) -> bool {
    name.len() >= 4 && id.to_string().starts_with(name)
}

/// The newest recording of this name, or the one whose id begins with it.
pub async fn find(store: &StoreClient, name: &str) -> Result<Recording> {
    pick(all(store, named(name)).await?, name)
}

fn pick(list: Vec<Recording>, name: &str) -> Result<Recording> {
    let by_name = list.iter().rposition(|recording| recording.manifest.name == name);
    let by_id = || list.iter().position(|recording| begins_id(name, recording.id()));
    let at = by_name.or_else(by_id);
    at.and_then(|at| list.into_iter().nth(at))
        .ok_or_else(|| coded(NOTHING, format!("no recording {name:?}; `heddle get recordings` lists them")))
}

/// Refuses `--qemu` for a recording of the built-in machine, which no QEMU replays.
pub fn refuse_qemu(given: &[PathBuf], name: &str) -> Result<()> {
    if given.is_empty() {
        return Ok(());
    }
    let text = format!("--qemu is for recordings of QEMU; {name} is of the built-in machine");
    Err(coded(USAGE, text))
}

/// All recordings that are selected and have ended, oldest first; there is one at least.
pub async fn selected(cluster: &Cluster, selector: &Selector) -> Result<Vec<Recording>> {
    let wanted = v1::ListRequest { labels: selector.labels(&FIELDS), ..Default::default() };
    let mut list = all(&cluster.store, wanted).await?;
    list.retain(|recording| recording.row.state != RecordingState::Recording);
    let mut rows: Vec<Value> = list.iter().map(recording_row).collect();
    if selector.is_about(RESULT) {
        add_judged(cluster, &mut rows).await?;
    }
    let mut rows = rows.iter();
    list.retain(|_| rows.next().is_some_and(|row| selector.selects(|key| value_of(row, key))));
    if list.is_empty() {
        return Err(coded(NOTHING, format!("no recording is selected by {selector}")));
    }
    Ok(list)
}

/// What a dry run says.
pub fn would(selected: &[Recording], done: &str, format: Format) -> Result<u8> {
    if output::is_for_programs(format) {
        output::rows(
            format,
            &[Column("NAME", "name", false)],
            &selected.iter().map(recording_row).collect::<Vec<_>>(),
        )?;
        return Ok(OK);
    }
    for recording in selected {
        output::line(format!("{} ({})", plain(&recording.manifest.name), recording.id().short()))?;
    }
    output::line(format!("{} recordings would be {done}", selected.len()))?;
    Ok(OK)
}

/// Deletes a recording, or all that are selected. Its blocks may be another's, too, and stay.
pub async fn delete(cluster: &Cluster, command: Delete, format: Format) -> Result<u8> {
    let store = &cluster.store;
    if command.kind != Kind::Recordings {
        return Err(coded(USAGE, "only recordings can be deleted"));
    }
    if let Some(selector) = &command.selector {
        let selected = selected(cluster, selector).await?;
        if command.dry_run {
            return would(&selected, "deleted", format);
        }
        for recording in &selected {
            store.delete(recording.id()).await?;
            eprintln!("deleted {} ({})", plain(&recording.manifest.name), recording.id().short());
        }
        return Ok(OK);
    }
    let command = Describe { kind: command.kind, name: command.name.unwrap_or_default() };
    let listed = listed(store, named(&command.name)).await?;
    let unreadable: Vec<RecordingId> = listed.1.iter().map(|one| one.id).collect();
    let recording = match readable(listed).and_then(|list| pick(list, &command.name)) {
        Ok(recording) => recording,
        Err(error) => {
            // One that can't be read has no name, and its id all the same.
            let id = unreadable.into_iter().find(|id| begins_id(&command.name, *id)).ok_or(error)?;
            store.delete(id).await?;
            eprintln!("deleted {}, which can't be read", id.short());
            return Ok(OK);
        }
    };
    let is_by_name = recording.manifest.name == command.name;
    if is_by_name && !unreadable.is_empty() {
        let text =
            "some recordings can't be read, and the newest of this name may be one of them: give its id";
        return Err(coded(CORRUPT, format!("{text}, {}", recording.id())));
    }
    store.delete(recording.id()).await?;
    eprintln!("deleted {} ({})", plain(&recording.manifest.name), recording.id().short());
    Ok(OK)
}

/// All events of a recording, with the chain of chunks checked.
pub async fn events(store: &StoreClient, id: RecordingId) -> Result<Vec<Event>> {
    let mut log = Log::open(store, id).await?;
    let mut all = vec![];
    while let Some((_, events)) = log.next().await? {
        all.extend(events);
    }
    Ok(all)
}
