//! `heddle record builtin`: this process is the node that runs the guest.

use super::console::Terminal;
use super::recordings::parse_labels;
use super::{kernel, record_cluster, repeat};
use crate::args::{Format, RecordBuiltin, RecordCommon};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded, of_guest};
use crate::output;
use crate::process::write_for_user;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_link::private::private_dir;
use heddle_node::builtin::record::{BadRequest, NamedFile, RecordRequest, record, store_guest};
use heddle_node::console::Watermarks;
use heddle_node::given;
use heddle_proto::manifest::{MachineSpec, Positions, Sleep};
use heddle_proto::{Hash, Position, RecordingId};
use heddle_replay_engine::guest;
use heddle_replay_engine::machine::SECTOR;
use heddle_replay_engine::machine::loader::{self, Images};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Instructions between checks.
const CHECK_EVERY: u64 = 1_000_000;
/// Instructions between digests, at most: a tenth of a second of replaying. Each hashes what was
/// written since the last one, and a guest writes to the same pages again and again.
const DIGEST_EVERY: u64 = 100_000_000;
/// Instructions between snapshots are a multiple of so many, and so are those between digests.
const POSITION_GRAIN: u64 = 10_000_000;
/// RAM of the bundled guest.
const BUNDLED_MEMORY: u64 = 16 << 20;
/// RAM of other guests, unless told otherwise.
const DEFAULT_MEMORY: u64 = 128 << 20;
/// Where OpenSBI is, as Debian and QEMU install it.
const OPENSBI: [&str; 3] = [
    "/usr/lib/riscv64-linux-gnu/opensbi/generic/fw_dynamic.bin",
    "/usr/share/qemu/opensbi-riscv64-generic-fw_dynamic.bin",
    "/usr/local/share/qemu/opensbi-riscv64-generic-fw_dynamic.bin",
];
/// What an image of QEMU's own format begins with.
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

/// A finished recording, as printed by `-o json`. Each way of recording adds its own keys to these.
#[derive(Serialize)]
pub(super) struct Summary<Extra> {
    /// The name of the recording.
    pub recording: String,
    pub id: RecordingId,
    pub instructions: u64,
    pub events: u64,
    pub committed_events: u64,
    /// The digest of the guest's final state, if it could be taken.
    pub digest: Option<Hash>,
    pub exit_code: u16,
    pub seconds: f64,
    #[serde(flatten)]
    pub extra: Extra,
}

/// The additional summary keys of a recording of the built-in machine.
#[derive(Serialize)]
struct BuiltinKeys {
    /// The icount at which the recording starts. It is 0 unless `--keep-last` dropped the beginning.
    begins_at: u64,
}

/// Records, with this terminal as the guest's console. The guest's exit code is ours.
pub async fn run(cluster: &Cluster, command: RecordBuiltin, format: Format) -> Result<u8> {
    let command = with_firmware(command)?;
    if command.common.on_cluster {
        if command.netdev.is_some() {
            return Err(coded(USAGE, "--netdev is a socket of this machine, and the guest runs on another"));
        }
        let template = store_guest(&cluster.store, request(&command, PathBuf::new())?).await?;
        return record_cluster::run(cluster, &command.common, template, None, format).await;
    }
    if command.common.repeat.repeat.is_some() {
        let name = command.common.name.as_deref().unwrap_or("run");
        return repeat::run(cluster, &command.common.repeat, name, format).await;
    }
    let outbox_dir = outbox_of(cluster, &command.common).await?;
    let request = request(&command, outbox_dir.clone())?;
    let (terminal, console) = Terminal::open(&command.common, &outbox_dir, format)?;
    let watermarks = Watermarks::default();
    let began = Instant::now();
    let coordinator = Some(cluster.file.coordinator.clone());
    let recorded =
        record(&cluster.store, coordinator, request, console, watermarks.clone(), &mut |_| {}).await;
    terminal.close();
    let recorded = recorded?;
    let summary = Summary {
        recording: recorded.name.clone(),
        id: recorded.id,
        instructions: recorded.end.icount,
        events: recorded.end.event,
        committed_events: watermarks.committed.load(Ordering::Relaxed),
        digest: Some(recorded.digest),
        exit_code: recorded.exit_code,
        seconds: began.elapsed().as_secs_f64(),
        extra: BuiltinKeys { begins_at: recorded.from.icount },
    };
    match format {
        Format::Json | Format::Yaml => output::value(format, &serde_json::to_value(&summary)?)?,
        Format::Name => output::line(recorded.name)?,
        Format::Table | Format::Wide => eprintln!(
            "recorded {}: {}, {} events, {:.1} s",
            recorded.name,
            instructions(recorded.from, recorded.end),
            output::grouped(recorded.end.event),
            summary.seconds
        ),
    }
    Ok(of_guest(recorded.exit_code))
}

/// How many there are, for people.
pub fn instructions(from: Position, end: Position) -> String {
    let all = output::grouped(end.icount);
    match from.icount {
        0 => format!("{all} instructions"),
        begin => format!("the last {} of {all} instructions", output::grouped(end.icount - begin)),
    }
}

/// The outbox's directory, with what a dead recorder left there delivered.
pub async fn outbox_of(cluster: &Cluster, common: &RecordCommon) -> Result<PathBuf> {
    let dir = common.outbox.clone().unwrap_or_else(|| cluster.outbox_dir.clone());
    if common.outbox.is_none() {
        private_dir(&dir, true)?;
    }
    let dir = std::path::absolute(&dir).with_context(|| format!("find {}", dir.display()))?;
    for said in heddle_node::delivery::recover::recover(&cluster.store, &cluster.coordinator, &dir).await {
        eprintln!("heddle: {said}");
    }
    Ok(dir)
}

/// Where a recording with such snapshots has its checks and digests: as many of these as there
/// may be at most, and one at each snapshot.
pub fn positions(snapshot_every: u64) -> Positions {
    let divides = |every: u64| snapshot_every % every == 0;
    let digest_every = (1..=DIGEST_EVERY / POSITION_GRAIN)
        .rev()
        .map(|grains| grains * POSITION_GRAIN)
        .find(|every| divides(*every));
    Positions {
        check_every: CHECK_EVERY,
        digest_every: digest_every.unwrap_or(POSITION_GRAIN),
        snapshot_every,
        snapshots_at: vec![],
    }
}

fn request(command: &RecordBuiltin, outbox_dir: PathBuf) -> Result<RecordRequest> {
    let file = |path: &Option<PathBuf>| path.as_deref().map(read_file).transpose();
    let (is_bundled, seed) = (is_bundled(command)?, seed(command)?);
    let mut drives = command.drives.iter().map(|path| read_drive(path)).collect::<Result<Vec<_>>>()?;
    let kernel = if is_bundled {
        drives.insert(0, ("loom.disk".into(), Bytes::from(guest::disk())));
        Some(("loom.elf".into(), Bytes::from_static(guest::LOOM_ELF)))
    } else {
        kernel_of(command)?
    };
    if command.snapshot_every % POSITION_GRAIN != 0 {
        return Err(coded(USAGE, format!("--snapshot-every must be a multiple of {POSITION_GRAIN}")));
    }
    if command.snapshot_every == 0 && command.common.keep_last.is_some() {
        return Err(coded(USAGE, "--keep-last begins at a snapshot: leave out --snapshot-every 0"));
    }
    Ok(RecordRequest {
        name: command.common.name.clone(),
        labels: parse_labels(&command.common.labels)?,
        harts: command.harts,
        memory_bytes: memory(command, is_bundled),
        shift: command.shift,
        sleep: if command.sleep == "off" { Sleep::Off } else { Sleep::On },
        bios: file(&command.bios)?,
        kernel,
        initrd: file(&command.initrd)?,
        dtb: file(&command.dtb)?,
        seed,
        append: command.append.clone(),
        drives,
        machine: command.machine.unwrap_or_default(),
        netdev: command.netdev.clone(),
        has_rng: command.rng,
        has_virtio_console: command.virtio_console,
        positions: positions(command.snapshot_every),
        is_preallocated: false,
        keep_last: command.common.keep_last,
        outbox_dir,
        outbox_bytes: command.common.outbox_bytes,
    })
}

fn kernel_of(command: &RecordBuiltin) -> Result<Option<NamedFile>> {
    let Some(path) = &command.kernel else { return Ok(None) };
    let (name, bytes) = read_file(path)?;
    let bytes = kernel::unpacked(&path.display().to_string(), bytes)?;
    Ok(Some((name, bytes)))
}

/// Its firmware, as QEMU has that: `none`, or `default`, which is OpenSBI.
fn with_firmware(mut command: RecordBuiltin) -> Result<RecordBuiltin> {
    match command.bios.as_deref().and_then(Path::to_str) {
        Some("none") => command.bios = None,
        Some("default") => {
            let found = OPENSBI.iter().map(PathBuf::from).find(|path| path.is_file());
            let missing = || {
                coded(USAGE, "--bios default is OpenSBI, which is not here; on Debian: apt install opensbi")
            };
            command.bios = Some(found.ok_or_else(missing)?);
        }
        _ => {}
    }
    command.bios.iter().chain(&command.kernel).try_for_each(|path| given::judge_program(path))?;
    Ok(command)
}

/// Whether the bundled guest is meant, which has one hart, its own memory and no other files.
fn is_bundled(command: &RecordBuiltin) -> Result<bool> {
    let is_bundled = command.bios.is_none() && command.kernel.is_none();
    let own = [
        ("harts", command.harts > 1, "one"),
        ("memory", command.memory.is_some(), "16M"),
        ("initrd", command.initrd.is_some(), "none"),
        ("append", !command.append.is_empty(), "none"),
    ];
    if is_bundled && let Some((name, _, has)) = own.iter().find(|(_, is_given, _)| *is_given) {
        let text = format!("--{name}: the bundled guest has {has}; give a --kernel or a --bios");
        return Err(coded(USAGE, text));
    }
    Ok(is_bundled)
}

/// The guest's RAM.
fn memory(command: &RecordBuiltin, is_bundled: bool) -> u64 {
    let otherwise = if is_bundled { BUNDLED_MEMORY } else { DEFAULT_MEMORY };
    command.memory.unwrap_or(otherwise)
}

/// The seed of the machine's own device tree; one that is given is taken as it is.
fn seed(command: &RecordBuiltin) -> Result<Option<u64>> {
    if let (Some(seed), Some(dtb)) = (command.seed, &command.dtb) {
        let text = format!(
            "--seed {seed}: the device tree of --dtb {} is taken as it is; give it an rng-seed of its own, \
             under /chosen, or leave out one of the two",
            dtb.display()
        );
        return Err(coded(USAGE, text));
    }
    Ok(command.seed)
}

/// Writes the device tree that the guest would get.
pub fn dump_dtb(command: &RecordBuiltin, to: &Path) -> Result<u8> {
    let command = &with_firmware(command.clone())?;
    let file = |path: &Option<PathBuf>| -> Result<Option<Bytes>> {
        Ok(path.as_deref().map(read_file).transpose()?.map(|(_, bytes)| bytes))
    };
    let is_bundled = is_bundled(command)?;
    let spec = MachineSpec {
        harts: command.harts,
        memory_bytes: memory(command, is_bundled),
        seed: seed(command)?,
        append: command.append.clone(),
        ..guest::spec()
    };
    spec.check().map_err(BadRequest::from)?;
    let images = Images {
        bios: file(&command.bios)?,
        kernel: if is_bundled {
            Some(Bytes::from(guest::LOOM_ELF))
        } else {
            kernel_of(command)?.map(|(_, bytes)| bytes)
        },
        initrd: file(&command.initrd)?,
        dtb: file(&command.dtb)?,
        drives: vec![],
    };
    let blob =
        loader::device_tree(command.machine.unwrap_or_default(), &spec, &images).map_err(BadRequest::from)?;
    write_for_user(to, blob)?;
    Ok(OK)
}

/// A disk's bytes. The guest would take those of another format for the disk's own.
fn read_drive(path: &Path) -> Result<NamedFile> {
    let (name, mut bytes) = read_file(path)?;
    if bytes.starts_with(QCOW2_MAGIC) {
        let text = format!(
            "{} is a qcow2 image, and --drive takes raw ones; `qemu-img convert -O raw` makes one",
            path.display()
        );
        return Err(coded(USAGE, text));
    }
    // A disk has whole sectors; what QEMU shows behind the end of an image is zeros, too.
    let whole = bytes.len().next_multiple_of(SECTOR as usize);
    if bytes.len() < whole {
        let mut padded = Vec::from(bytes);
        padded.resize(whole, 0);
        bytes = padded.into();
    }
    Ok((name, bytes))
}

fn read_file(path: &Path) -> Result<NamedFile> {
    let bytes = given::read(path)?;
    let name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned();
    Ok((name, Bytes::from(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::code_of;
    use heddle_node::blocks::IMAGE_BYTES_MAX;

    #[test]
    fn a_drive_is_a_raw_image() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("disk");
        std::fs::write(&path, b"QFI raw")?;
        // One sector, of which the file has the beginning.
        let (_, drive) = read_drive(&path)?;
        assert_eq!((drive.len() as u64, &drive[..7]), (SECTOR, &b"QFI raw"[..]));
        assert!(drive[7..].iter().all(|byte| *byte == 0));
        std::fs::write(&path, [7; 1024])?;
        assert_eq!(read_drive(&path)?.1, [7; 1024][..]);
        std::fs::write(&path, b"QFI\xfb\0\0\0\x03")?;
        let refusal = read_drive(&path).map_err(|error| (code_of(&error), error.to_string()));
        let text = format!(
            "{} is a qcow2 image, and --drive takes raw ones; `qemu-img convert -O raw` makes one",
            path.display()
        );
        assert_eq!(refusal, Err((USAGE, text)));
        // Of holes alone.
        std::fs::File::create(&path)?.set_len(IMAGE_BYTES_MAX + 1)?;
        let refusal = read_drive(&path).map_err(|error| (code_of(&error), error.to_string()));
        let text = format!("read {}: a guest's file may have at most 4 GiB", path.display());
        assert_eq!(refusal, Err((USAGE, text)));
        Ok(())
    }

    #[test]
    fn digests_are_at_checks_and_one_is_at_each_snapshot() {
        for snapshot_every in (0..=60).map(|grains| grains * POSITION_GRAIN) {
            let positions = positions(snapshot_every);
            let Positions { check_every, digest_every, .. } = positions;
            assert_eq!(positions.snapshot_every, snapshot_every);
            assert_eq!(snapshot_every % digest_every, 0, "{snapshot_every}: {digest_every}");
            assert_eq!(digest_every % check_every, 0, "{snapshot_every}: {digest_every}");
            assert!((1..=DIGEST_EVERY).contains(&digest_every), "{snapshot_every}: {digest_every}");
        }
    }
}
