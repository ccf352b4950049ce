//! Determines which firmware files QEMU loads implicitly, so that they can be stored with the recording.
//!
//! The set depends on the whole command line, so this module starts QEMU and observes which files it opens.
//! Other files in the firmware directories cannot affect the guest.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{Launch, Process};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_proto::qemu::QemuSpec;
use rustix::fs::inotify::{CreateFlags, Reader, WatchFlags, add_watch, init};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The size of the buffer for inotify events.
const EVENTS_BYTES: usize = 16 << 10;
/// The maximum size of a firmware file that QEMU loads without being told to. Larger files in the firmware
/// directories are flash images, which QEMU loads only if the command line names them.
const FIRMWARE_BYTES_MAX: u64 = 4 << 20;

/// Returns the directories in which `program` searches for firmware, in search order.
pub fn directories(program: &Path) -> Result<Vec<PathBuf>> {
    let output = Command::new(program)
        .args(["-L", "help"])
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    ensure!(output.status.success(), "cannot find QEMU's firmware: `{} -L help` failed", program.display());
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(PathBuf::from).collect())
}

/// Returns the files in `directories`, sorted by name within each directory. Symbolic links to files are
/// included.
pub fn files_in(directories: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = vec![];
    for directory in directories {
        let Ok(entries) = std::fs::read_dir(directory) else { continue };
        let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort();
        files.extend(paths.into_iter().filter(|path| path.is_file()));
    }
    files
}

/// Returns the name and contents of each firmware file that `build` opens while creating the machine in
/// `spec`. `scratch` must hold the machine's files. The guest is not started.
pub fn find_loaded(build: &QemuBuild, spec: &QemuSpec, mut scratch: Scratch) -> Result<Vec<(String, Bytes)>> {
    // Watch private copies of the files, because other QEMU processes on this host may open the originals.
    let mut files: BTreeMap<String, Bytes> = BTreeMap::new();
    for path in files_in(&build.firmware) {
        let bytes = std::fs::metadata(&path).map_or(u64::MAX, |metadata| metadata.len());
        if let (Some(name), true) = (path.file_name().and_then(OsStr::to_str), bytes <= FIRMWARE_BYTES_MAX)
            && !files.contains_key(name)
        {
            let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            files.insert(name.into(), content.into());
        }
    }
    let files: Vec<(String, Bytes)> = files.into_iter().collect();
    let dir = scratch.put_firmware(&files)?;
    let watch = init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).context("cannot watch the firmware")?;
    add_watch(&watch, &dir, WatchFlags::OPEN).context("cannot watch the firmware")?;
    let make_machine = |program, ring| {
        let ring = scratch.path().join(ring);
        let mut process = Process::start(Launch {
            program,
            ring,
            is_stopped: true,
            ..build.launch_for_recording(spec, &scratch)?
        })?;
        // QEMU answers from its main loop, which starts only after the machine has been created.
        let Err(error) = process.qmp().and_then(|mut qmp| qmp.status()) else { return Ok(()) };
        match (process.wait_after_monitor_failure()?, process.read_stderr()) {
            (None, _) => Err(error),
            (_, stderr) if stderr.contains("for 'smp'") => {
                bail!("this board has several CPUs, but QEMU can record only one; choose another board")
            }
            (Some(status), stderr) => bail!("QEMU cannot create this machine ({status}): {stderr}"),
        }
    };
    make_machine(&build.program, "ring")?;
    if build.program != build.binary {
        // A wrapper script may make QEMU search its own firmware directories before the watched directory,
        // and then no file access is observed. Therefore also run the real executable. Ignore a failure,
        // because the executable may not work without the wrapper.
        let _ran = make_machine(&build.binary, "second-ring");
    }
    let mut opened = BTreeSet::new();
    let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
    let mut events = Reader::new(&watch, &mut buffer);
    loop {
        match events.next() {
            Ok(event) => opened.extend(event.file_name().map(|name| name.to_string_lossy().into_owned())),
            Err(Errno::AGAIN) => break,
            Err(error) => return Err(error).context("cannot watch the firmware"),
        }
    }
    Ok(files.into_iter().filter(|(name, _)| opened.contains(name)).collect())
}
