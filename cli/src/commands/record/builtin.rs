//! Turns the options of `heddle record builtin` into a request to record a guest on the built-in machine.

use crate::args::RecordBuiltin;
use crate::catalog::recordings::parse_labels;
use crate::exit::{OK, USAGE, coded};
use crate::output::file::write_output_file;
use anyhow::Result;
use bytes::Bytes;
use heddle_node::builtin::record::{BadRequest, NamedFile, RecordRequest};
use heddle_node::files::disk_image::DiskImage;
use heddle_node::files::input_file::{self, kernel};
use heddle_proto::manifest::{MachineSpec, Positions};
use heddle_replay_engine::guest;
use heddle_replay_engine::machine::SECTOR;
use heddle_replay_engine::machine::loader::{self, Images};
use std::path::{Path, PathBuf};

/// The number of instructions between two state check events in the log.
const CHECK_EVERY: u64 = 1_000_000;
/// The maximum number of instructions between two digests (hashes of the machine state), which is about 0.1 s
/// of replay. Each digest hashes the pages written since the previous digest. A long interval is cheaper,
/// because a page that is written repeatedly within it is hashed only once.
const DIGEST_EVERY: u64 = 100_000_000;
/// The snapshot interval and the digest interval are multiples of this number of instructions.
const INTERVAL_UNIT: u64 = 10_000_000;
/// The RAM size of the bundled guest in bytes.
const BUNDLED_MEMORY: u64 = 16 << 20;
/// The default RAM size of other guests in bytes.
const DEFAULT_MEMORY: u64 = 128 << 20;
/// The paths at which Debian and QEMU install the OpenSBI firmware.
const OPENSBI: [&str; 3] = [
    "/usr/lib/riscv64-linux-gnu/opensbi/generic/fw_dynamic.bin",
    "/usr/share/qemu/opensbi-riscv64-generic-fw_dynamic.bin",
    "/usr/local/share/qemu/opensbi-riscv64-generic-fw_dynamic.bin",
];
/// The first bytes of a qcow2 disk image.
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

/// Returns the intervals at which a recording has state checks, digests and snapshots.
///
/// The digest interval divides the snapshot interval, so that every snapshot has a digest. It is the largest
/// such multiple of [`INTERVAL_UNIT`] that does not exceed [`DIGEST_EVERY`].
pub fn positions(snapshot_every: u64) -> Positions {
    let divides = |every: u64| snapshot_every % every == 0;
    let digest_every = (1..=DIGEST_EVERY / INTERVAL_UNIT)
        .rev()
        .map(|units| units * INTERVAL_UNIT)
        .find(|every| divides(*every));
    Positions {
        check_every: CHECK_EVERY,
        digest_every: digest_every.unwrap_or(INTERVAL_UNIT),
        snapshot_every,
        snapshots_at: vec![],
    }
}

/// Reads the guest's files, and returns the request to record the guest.
pub(super) fn request(command: &RecordBuiltin, outbox_dir: PathBuf) -> Result<RecordRequest> {
    let file = |path: &Option<PathBuf>| path.as_deref().map(read_file).transpose();
    let is_bundled = is_bundled(command)?;
    let seed = seed(command)?;
    let mut drives = command.drives.iter().map(|path| open_drive(path)).collect::<Result<Vec<_>>>()?;
    let kernel = if is_bundled {
        drives.insert(0, ("loom.disk".into(), Bytes::from(guest::disk()).into()));
        Some(("loom.elf".into(), Bytes::from_static(guest::LOOM_ELF)))
    } else {
        read_kernel(command)?
    };
    if command.snapshot_every % INTERVAL_UNIT != 0 {
        return Err(coded(USAGE, format!("--snapshot-every must be a multiple of {INTERVAL_UNIT}")));
    }
    if command.snapshot_every == 0 && command.common.keep_last.is_some() {
        return Err(coded(
            USAGE,
            "--keep-last needs snapshots, so it cannot be used with --snapshot-every 0",
        ));
    }
    Ok(RecordRequest {
        name: command.common.name.clone(),
        labels: parse_labels(&command.common.labels)?,
        harts: command.harts,
        memory_bytes: memory(command, is_bundled),
        shift: command.shift,
        sleep: command.sleep,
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
        controls: Default::default(),
        is_preallocated: false,
        keep_last: command.common.keep_last,
        outbox_dir,
        outbox_bytes: command.common.outbox_bytes,
    })
}

fn read_kernel(command: &RecordBuiltin) -> Result<Option<NamedFile>> {
    let Some(path) = &command.kernel else { return Ok(None) };
    let (name, bytes) = read_file(path)?;
    let bytes = kernel::unpack(&path.display().to_string(), bytes)?;
    Ok(Some((name, bytes)))
}

/// Resolves `--bios` as QEMU does: `none` means no firmware, and `default` means the installed OpenSBI.
pub(super) fn resolve_firmware(command: &mut RecordBuiltin) -> Result<()> {
    match command.bios.as_deref().and_then(Path::to_str) {
        Some("none") => command.bios = None,
        Some("default") => {
            let found = OPENSBI.iter().map(PathBuf::from).find(|path| path.is_file());
            let missing = || {
                coded(
                    USAGE,
                    "--bios default needs OpenSBI, which is not installed; on Debian, run `apt install opensbi`",
                )
            };
            command.bios = Some(found.ok_or_else(missing)?);
        }
        _ => {}
    }
    command.bios.iter().chain(&command.kernel).try_for_each(|path| input_file::validate_program(path))?;
    Ok(())
}

/// Returns whether the command runs the bundled guest. Fails if it also has options that the bundled guest
/// does not support.
fn is_bundled(command: &RecordBuiltin) -> Result<bool> {
    let is_bundled = command.bios.is_none() && command.kernel.is_none();
    let unsupported = [
        ("harts", command.harts > 1, "one hart"),
        ("memory", command.memory.is_some(), "16M of RAM"),
        ("initrd", command.initrd.is_some(), "no initial RAM disk"),
        ("append", !command.append.is_empty(), "no kernel command line"),
    ];
    if is_bundled && let Some((name, _, has)) = unsupported.iter().find(|(_, is_given, _)| *is_given) {
        let text =
            format!("--{name}: the bundled guest has {has}; use --kernel or --bios to run another guest");
        return Err(coded(USAGE, text));
    }
    Ok(is_bundled)
}

/// Returns the guest's RAM size in bytes.
fn memory(command: &RecordBuiltin, is_bundled: bool) -> u64 {
    let default = if is_bundled { BUNDLED_MEMORY } else { DEFAULT_MEMORY };
    command.memory.unwrap_or(default)
}

/// Returns the seed for the generated device tree. Fails with `--dtb`, because Heddle does not modify the
/// user's device tree.
fn seed(command: &RecordBuiltin) -> Result<Option<u64>> {
    if let (Some(seed), Some(dtb)) = (command.seed, &command.dtb) {
        let text = format!(
            "--seed {seed} cannot be used with --dtb {}, because that device tree is not modified; \
             add an rng-seed property to its /chosen node instead",
            dtb.display()
        );
        return Err(coded(USAGE, text));
    }
    Ok(command.seed)
}

/// Writes the device tree that the guest would receive to the file `to`, without running the guest.
pub fn dump_dtb(command: &RecordBuiltin, to: &Path) -> Result<u8> {
    let command = &mut command.clone();
    resolve_firmware(command)?;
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
            read_kernel(command)?.map(|(_, bytes)| bytes)
        },
        initrd: file(&command.initrd)?,
        dtb: file(&command.dtb)?,
        drives: vec![],
    };
    let blob =
        loader::device_tree(command.machine.unwrap_or_default(), &spec, &images).map_err(BadRequest::from)?;
    write_output_file(to, blob)?;
    Ok(OK)
}

/// Opens a raw disk image. Rejects qcow2, because the guest would see the qcow2 file itself as the disk's
/// contents.
fn open_drive(path: &Path) -> Result<(String, DiskImage)> {
    // Pad the image with zeros to a whole number of sectors, as QEMU does.
    let image = DiskImage::open_padded(path, SECTOR)?;
    if image.head()?.starts_with(QCOW2_MAGIC) {
        let text = format!(
            "{} is a qcow2 image, but --drive needs a raw image; convert it with `qemu-img convert -O raw`",
            path.display()
        );
        return Err(coded(USAGE, text));
    }
    Ok((file_name(path), image))
}

fn read_file(path: &Path) -> Result<NamedFile> {
    Ok((file_name(path), Bytes::from(input_file::read(path)?)))
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::exit_code;
    use heddle_node::files::disk_image::DISK_BYTES_MAX;

    #[test]
    fn drive_must_be_a_raw_image() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("disk");
        let read_drive = |path: &Path| -> Result<Vec<u8>> { Ok(open_drive(path)?.1.head()?) };
        std::fs::write(&path, b"QFI raw")?;
        // A short file is padded to one sector.
        let drive = read_drive(&path)?;
        assert_eq!((drive.len() as u64, &drive[..7]), (SECTOR, &b"QFI raw"[..]));
        assert!(drive[7..].iter().all(|byte| *byte == 0));
        std::fs::write(&path, [7; 1024])?;
        assert_eq!(read_drive(&path)?, [7; 1024]);
        std::fs::write(&path, b"QFI\xfb\0\0\0\x03")?;
        let error = read_drive(&path).map_err(|error| (exit_code(&error), error.to_string()));
        let text = format!(
            "{} is a qcow2 image, but --drive needs a raw image; convert it with `qemu-img convert -O raw`",
            path.display()
        );
        assert_eq!(error, Err((USAGE, text)));
        // The file is sparse, so it uses no disk space.
        std::fs::File::create(&path)?.set_len(DISK_BYTES_MAX + 1)?;
        let error = read_drive(&path).map_err(|error| (exit_code(&error), error.to_string()));
        let text = format!("cannot read {}: a disk image may be at most 4 TiB", path.display());
        assert_eq!(error, Err((USAGE, text)));
        Ok(())
    }

    #[test]
    fn digests_align_with_checks_and_snapshots() {
        for snapshot_every in (0..=60).map(|units| units * INTERVAL_UNIT) {
            let positions = positions(snapshot_every);
            let Positions { check_every, digest_every, .. } = positions;
            assert_eq!(positions.snapshot_every, snapshot_every);
            assert_eq!(snapshot_every % digest_every, 0, "{snapshot_every}: {digest_every}");
            assert_eq!(digest_every % check_every, 0, "{snapshot_every}: {digest_every}");
            assert!((1..=DIGEST_EVERY).contains(&digest_every), "{snapshot_every}: {digest_every}");
        }
    }
}
