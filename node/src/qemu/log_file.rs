//! Logs of plain QEMU: taken in as recordings, with the command line that made them, and given back.

use crate::console::Watermarks;
use crate::delivery::live::Live;
use crate::qemu::install::builds::dialect_of;
use crate::qemu::record::{Planned, prepare};
use anyhow::{Context, Result, ensure};
use heddle_link::boxed;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_proto::{Body, EmulatorSpec, Event, Position, QemuEvent, RecordingId, Role};
use heddle_qemu::feed::header;
use heddle_qemu::log::{Decoder, Dialect, HEADER_BYTES, Located, encode};
use heddle_qemu::roles::by_rule;
use heddle_store::StoreClient;
use std::collections::BTreeMap;
use std::path::Path;

/// The outbox of an import, which takes as much as comes.
const OUTBOX_BYTES: u64 = 1 << 40;

/// A log to be taken in.
pub struct LogImport {
    /// The recording's name; without one, it is called by its id.
    pub name: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The line that made the log.
    pub planned: Planned,
    /// The log.
    pub log: Vec<u8>,
}

/// What became of it.
pub struct Imported {
    /// The recording.
    pub id: RecordingId,
    /// Its name.
    pub name: String,
    /// Where it ends.
    pub end: Position,
    /// QEMU did not end cleanly: what it logged up to there is here.
    pub is_cut: bool,
}

/// Stores a log as a recording, with roles by the log's grammar.
#[boxed]
pub async fn import(store: &StoreClient, import: LogImport, outbox_dir: &Path) -> Result<Imported> {
    let dialect = import.planned.build.dialect()?;
    let (events, is_cut) = events_of(&import.log, dialect)?;
    let mut manifest = prepare(store, &import.planned, import.name, import.labels).await?;
    if let EmulatorSpec::Qemu(spec) = &mut manifest.emulator {
        spec.roles = RoleSource::ByRule;
    }
    let (id, name) = (manifest.id, manifest.name.clone());
    let mut live = Live::open(store, &manifest, outbox_dir, OUTBOX_BYTES, &Watermarks::default()).await?;
    drop(live.snapshots.take());
    let end = events.last().map_or(0, |event| event.icount);
    let end = Position { icount: end, event: events.len() as u64 };
    live.chunker.push(events);
    live.chunker.flush(true);
    live.seal(is_cut, || {}).await?;
    Ok(Imported { id, name, end, is_cut })
}

/// A log's events; whether it breaks off.
fn events_of(log: &[u8], dialect: Dialect) -> Result<(Vec<Event>, bool)> {
    let version = log.get(..4).map(|bytes| u32::from_be_bytes(bytes.try_into().expect("4 bytes")));
    // A QEMU that was killed has not written it.
    let is_known = version == Some(dialect.version()) || version == Some(0);
    ensure!(
        is_known && log.len() as u64 > HEADER_BYTES,
        "it is no log of this QEMU: a log begins with {:08x}, this with {:08x}",
        dialect.version(),
        version.unwrap_or(0)
    );
    let mut decoder = Decoder::new(dialect, HEADER_BYTES, 0);
    decoder.push(&log[HEADER_BYTES as usize..]);
    let mut located: Vec<Located> = std::iter::from_fn(|| decoder.next_event()).collect();
    if decoder.is_raw() {
        let at = located.last().map_or(HEADER_BYTES, |event| event.end);
        anyhow::bail!("at byte {at} it has what this QEMU does not write: was it another version's?");
    }
    // Of a killed QEMU's, the last record may be cut.
    let rest = decoder.finish().into_iter();
    located.extend(rest.filter(|event| !matches!(event.body, Body::Qemu(QemuEvent::Raw { .. }))));
    let mut events: Vec<Event> = Vec::with_capacity(located.len());
    for Located { icount, body, .. } in located {
        let role: Role = by_rule(events.last(), &body);
        events.push(Event { icount, role, body });
    }
    let is_cut = events.last().is_none_or(|event| event.body != Body::End);
    Ok((events, is_cut))
}

/// The log as QEMU has written it.
pub fn log_of(events: &[Event], spec: &QemuSpec) -> Result<Vec<u8>> {
    ensure!(
        spec.state.is_none(),
        "it begins in a saved state, which QEMU's log does not have; `heddle export` without --qemu-log has all of it"
    );
    let dialect = dialect_of(&spec.version)?;
    let (mut log, mut icount) = (header(dialect).to_vec(), 0);
    encode(&mut log, &mut icount, events).context("it is no log of QEMU's")?;
    Ok(log)
}

/// The words of the line by which plain QEMU replays such a log, with the names that the recording's files had.
pub fn line_of(spec: &QemuSpec, log: &Path) -> Vec<String> {
    let mut line = vec![spec.program.clone()];
    for argument in &spec.arguments {
        let mut argument =
            argument.replace("{scratch}/", "").replace("format=qcow2,cache=unsafe", "snapshot=on");
        for (number, file) in spec.files.iter().enumerate() {
            let mark = format!("{{file:{number}}}");
            // Beside other options a comma is written twice.
            let name = if argument == mark { file.name.clone() } else { file.name.replace(',', ",,") };
            argument = argument.replace(&mark, &name);
        }
        for (number, disk) in spec.disks.iter().enumerate() {
            argument = argument.replace(
                &format!("{{disk:{number}}}"),
                &format!("{},format={}", disk.image.name.replace(',', ",,"), disk.format),
            );
        }
        line.push(argument);
    }
    line.push("-icount".into());
    let replay =
        ["rr=replay".to_string(), format!("rrfile={}", log.display().to_string().replace(',', ",,"))];
    let options = spec.icount.split(',').filter(|option| !option.is_empty() && *option != "sleep=on");
    line.push(options.map(String::from).chain(replay).collect::<Vec<_>>().join(","));
    line
}
