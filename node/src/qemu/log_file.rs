//! Imports log files written by plain QEMU as recordings, and exports recordings as such log files.

use crate::control::console::Watermarks;
use crate::delivery::live::LiveRecording;
use crate::delivery::{DeliveryOptions, OutagePolicy};
use crate::qemu::install::builds::recorded_dialect;
use crate::qemu::process::option_value;
use crate::qemu::record::{Planned, prepare};
use anyhow::{Context, Result, ensure};
use heddle_link::boxed;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_proto::{Body, EmulatorSpec, Event, Position, QemuEvent, RecordingId, Role};
use heddle_qemu::command::{CONSOLE_FILE, chardevs_to_register, has_shared_folders};
use heddle_qemu::feed::{header, is_output};
use heddle_qemu::log::{Decoder, Dialect, HEADER_BYTES, Located, encode};
use heddle_qemu::roles::infer_role;
use heddle_qemu::tap_record::TapRecord;
use heddle_store::StoreClient;
use std::collections::BTreeMap;
use std::path::Path;

/// The outbox limit for an import, which is effectively unlimited.
const OUTBOX_BYTES: u64 = 1 << 40;

/// A request to import a QEMU log file.
pub struct LogImport {
    /// The recording's name. By default, the name is derived from the id.
    pub name: Option<String>,
    /// The recording's labels.
    pub labels: BTreeMap<String, String>,
    /// The QEMU command line that produced the log.
    pub planned: Planned,
    /// The contents of the log file.
    pub log: Vec<u8>,
}

/// The result of an import.
pub struct Imported {
    /// The id of the new recording.
    pub id: RecordingId,
    /// The recording's name.
    pub name: String,
    /// The position after the last event.
    pub end: Position,
    /// Whether the log is truncated because QEMU did not exit cleanly.
    pub is_truncated: bool,
}

/// Stores a QEMU log as a recording. The thread that handled each event is inferred from the sequence of
/// events.
#[boxed]
pub async fn import(store: &StoreClient, import: LogImport, outbox_dir: &Path) -> Result<Imported> {
    let dialect = import.planned.build.dialect()?;
    let (events, is_cut) = decode_log(&import.log, dialect)?;
    let mut manifest = prepare(store, &import.planned, import.name, import.labels).await?;
    if let EmulatorSpec::Qemu(spec) = &mut manifest.emulator {
        spec.roles = RoleSource::ByRule;
    }
    let id = manifest.id;
    let name = manifest.name.clone();
    let options = DeliveryOptions {
        outbox_dir: outbox_dir.into(),
        outbox_bytes: OUTBOX_BYTES,
        on_outage: OutagePolicy::Wait,
        coordinator: None,
        list_blocks: super::snapshot::list_blocks,
    };
    let mut live = LiveRecording::open(store, &manifest, &options, &Watermarks::default()).await?;
    drop(live.snapshots.take());
    let end = events.last().map_or(0, |event| event.icount);
    let end = Position { icount: end, event: events.len() as u64 };
    live.chunker.push(events);
    live.chunker.flush(true);
    live.seal(is_cut, || {}).await?;
    Ok(Imported { id, name, end, is_truncated: is_cut })
}

/// Decodes a log file. Returns its events and whether it is truncated.
fn decode_log(log: &[u8], dialect: Dialect) -> Result<(Vec<Event>, bool)> {
    let version = log.get(..4).map(|bytes| u32::from_be_bytes(bytes.try_into().expect("4 bytes")));
    // QEMU writes the version when it closes the log, so the field is zero if QEMU was killed.
    let is_known = version == Some(dialect.version()) || version == Some(0);
    ensure!(
        is_known && log.len() as u64 > HEADER_BYTES,
        "the file is not a log of this QEMU version: a log starts with {:08x} and has events after its header; this file starts with {:08x}",
        dialect.version(),
        version.unwrap_or(0)
    );
    let mut decoder = Decoder::new(dialect, HEADER_BYTES, 0);
    decoder.push(&log[HEADER_BYTES as usize..]);
    let mut located: Vec<Located> = std::iter::from_fn(|| decoder.next_event()).collect();
    if decoder.is_raw() {
        let at = located.last().map_or(HEADER_BYTES, |event| event.end);
        anyhow::bail!("cannot decode the log at byte {at}; another QEMU version may have written it");
    }
    // If QEMU was killed, the last record may be incomplete.
    let rest = decoder.finish().into_iter();
    located.extend(rest.filter(|event| !matches!(event.body, Body::Qemu(QemuEvent::Raw { .. }))));
    let mut events: Vec<Event> = Vec::with_capacity(located.len());
    for Located { icount, body, .. } in located {
        let role: Role = infer_role(events.last(), &body);
        events.push(Event { icount, role, body });
    }
    let is_cut = events.last().is_none_or(|event| event.body != Body::End);
    Ok((events, is_cut))
}

/// Encodes events in QEMU's log file format.
pub fn encode_log(events: &[Event], spec: &QemuSpec) -> Result<Vec<u8>> {
    let is_reset = |event: &Event| matches!(TapRecord::from_event(&event.body), Some((TapRecord::Reset, _)));
    let events =
        &Vec::from_iter(events.iter().filter(|event| !is_reset(event) && !is_output(event)).cloned());
    ensure!(
        spec.cpus() == 1,
        "the recording has {} CPUs, and plain QEMU cannot replay the switches between them; run `heddle export` without --qemu-log",
        spec.cpus()
    );
    ensure!(
        spec.state.is_none(),
        "the recording starts from a saved state, which a QEMU log cannot hold; run `heddle export` without --qemu-log"
    );
    ensure!(
        chardevs_to_register(&spec.arguments).is_empty(),
        "the recording has a device with chardev=, whose events plain QEMU cannot replay; run `heddle export` without --qemu-log"
    );
    ensure!(
        !heddle_qemu::semihosting::is_enabled(&spec.arguments),
        "the recording uses semihosting, so plain QEMU would repeat the guest's file writes and commands on this host; run `heddle export` without --qemu-log"
    );
    ensure!(
        !has_shared_folders(&spec.arguments)
            && events.iter().all(|event| TapRecord::from_event(&event.body).is_none()),
        "the recording has a shared folder, NVMe or a monitor command, which plain QEMU cannot replay; run `heddle export` without --qemu-log"
    );
    let dialect = recorded_dialect(spec)?;
    let mut log = header(dialect).to_vec();
    let mut icount = 0;
    encode(&mut log, &mut icount, events).context("cannot encode the events as a QEMU log")?;
    Ok(log)
}

/// Returns the command line with which plain QEMU replays the exported `log`. It refers to files by their
/// original names.
pub fn replay_command_line(spec: &QemuSpec, log: &Path) -> Vec<String> {
    let mut line = Vec::from_iter(spec.program.split('\n').map(String::from));
    for argument in &spec.arguments {
        let argument = argument.replace(&format!("{{scratch}}/{CONSOLE_FILE}"), "/dev/stdout");
        let mut argument =
            argument.replace("{scratch}/", "").replace("format=qcow2,cache=unsafe", "snapshot=on");
        for (number, file) in spec.files.iter().enumerate() {
            let placeholder = format!("{{file:{number}}}");
            // Inside a list of options, QEMU requires commas to be doubled.
            let name = if argument == placeholder { file.name.clone() } else { file.name.replace(',', ",,") };
            argument = argument.replace(&placeholder, &name);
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
    let replay = ["rr=replay".to_string(), format!("rrfile={}", option_value(log))];
    let options = spec.icount.split(',').filter(|option| !option.is_empty() && *option != "sleep=on");
    line.push(options.map(String::from).chain(replay).collect::<Vec<_>>().join(","));
    line
}
