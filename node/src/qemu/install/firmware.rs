//! The firmware that QEMU takes unasked: found by watching it start, and brought by the recording.
//! Which files those are depends on the whole command line, and what else lies beside them does
//! not matter to a guest.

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

/// Bytes of events that are read at a time.
const EVENTS_BYTES: usize = 16 << 10;
/// The largest file that QEMU takes unasked; larger ones are images for flash, which are named.
const TAKEN_BYTES_MAX: u64 = 4 << 20;

/// The directories where a program looks for firmware, in its order.
pub fn directories(program: &Path) -> Result<Vec<PathBuf>> {
    let output = Command::new(program)
        .args(["-L", "help"])
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {}", program.display()))?;
    ensure!(output.status.success(), "{} -L help fails: its firmware can't be found", program.display());
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(PathBuf::from).collect())
}

/// The files in them, each directory's by name. A link is what it leads to.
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

/// What `build` reads of its firmware when it makes the machine of `spec`, whose files are in
/// `scratch`, by name. The guest does not run.
pub fn taken(build: &QemuBuild, spec: &QemuSpec, mut scratch: Scratch) -> Result<Vec<(String, Bytes)>> {
    // Copies, which nobody else opens: a machine may run many QEMUs.
    let mut files: BTreeMap<String, Bytes> = BTreeMap::new();
    for path in files_in(&build.firmware) {
        let bytes = std::fs::metadata(&path).map_or(u64::MAX, |found| found.len());
        if let (Some(name), true) = (path.file_name().and_then(OsStr::to_str), bytes <= TAKEN_BYTES_MAX)
            && !files.contains_key(name)
        {
            let content = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            files.insert(name.into(), content.into());
        }
    }
    let files: Vec<(String, Bytes)> = files.into_iter().collect();
    let dir = scratch.put_firmware(&files)?;
    let watch = init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).context("watch the firmware")?;
    add_watch(&watch, &dir, WatchFlags::OPEN).context("watch the firmware")?;
    let make_machine = |program, ring| {
        let ring = scratch.path().join(ring);
        let mut process =
            Process::start(Launch { program, ring, is_stopped: true, ..build.recording(spec, &scratch)? })?;
        // Its main loop answers, and runs once the machine is made.
        let Err(error) = process.qmp().and_then(|mut qmp| qmp.status()) else { return Ok(()) };
        match (process.end_in_silence()?, process.said()) {
            (None, _) => Err(error),
            (_, said) if said.contains("for 'smp'") => {
                bail!("this board has several CPUs, and QEMU records only one: take another")
            }
            (Some(status), said) => bail!("QEMU does not make this machine ({status}): {said}"),
        }
    };
    make_machine(&build.program, "ring")?;
    if build.program != build.binary {
        // A script may name its own directories before ours. Its program may not run without it.
        let _ran = make_machine(&build.binary, "second-ring");
    }
    let mut opened = BTreeSet::new();
    let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
    let mut events = Reader::new(&watch, &mut buffer);
    loop {
        match events.next() {
            Ok(event) => opened.extend(event.file_name().map(|name| name.to_string_lossy().into_owned())),
            Err(Errno::AGAIN) => break,
            Err(error) => return Err(error).context("watch the firmware"),
        }
    }
    Ok(files.into_iter().filter(|(name, _)| opened.contains(name)).collect())
}
