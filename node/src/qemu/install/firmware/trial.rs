//! Lets QEMU create a machine without starting its guest, and observes which firmware files it loads.

use super::SearchPath;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{ExitedEarly, Launch, Process};
use anyhow::{Context, Result, anyhow};
use heddle_proto::qemu::QemuSpec;
use rustix::fs::inotify::{CreateFlags, Reader, WatchFlags, add_watch, init};
use rustix::io::Errno;
use std::collections::{BTreeSet, HashMap};
use std::mem::MaybeUninit;
use std::path::Path;
use std::process::ExitStatus;

/// The file in the scratch directory to which QEMU writes its trace.
const TRACE_FILE: &str = "firmware-trace";
/// The trace event that QEMU emits when it has found a firmware file.
const LOAD_EVENT: &str = "load_file";
/// A trace event that occurs in every trial run, and so shows that tracing works.
const MONITOR_EVENT: &str = "monitor_qmp_respond";
/// The size of the buffer for inotify events.
const EVENTS_BYTES: usize = 16 << 10;
/// The maximum size of a firmware file that is copied in order to watch it.
const COPIED_BYTES_MAX: u64 = 4 << 20;

/// The error for a command line from which QEMU cannot create a machine.
#[derive(Debug, thiserror::Error)]
#[error("QEMU cannot create this machine ({status}): {stderr}")]
pub struct MachineError {
    /// QEMU's exit status.
    pub status: ExitStatus,
    /// QEMU's standard error. It refers to input files by their names in the scratch directory.
    pub stderr: String,
}

/// Returns the names under which QEMU finds firmware files while it creates the machine in `spec`.
pub(super) fn loaded_names(
    build: &QemuBuild,
    spec: &QemuSpec,
    search_path: &SearchPath,
    mut scratch: Scratch,
) -> Result<BTreeSet<String>> {
    let tracing = ["-trace", LOAD_EVENT, "-trace", MONITOR_EVENT, "-D", TRACE_FILE].map(String::from);
    let arguments = [&search_path.arguments()[..], &tracing].concat();
    create_machine(build, spec, &scratch, &build.program, &arguments, "traced-ring")?;
    let trace = std::fs::read(scratch.path().join(TRACE_FILE)).unwrap_or_default();
    match parse_trace(&String::from_utf8_lossy(&trace)) {
        Some(names) => Ok(names),
        None => watch_files(build, spec, search_path, &mut scratch),
    }
}

/// Returns the firmware names in a trace, or `None` if this QEMU was built without the `log` trace backend.
fn parse_trace(trace: &str) -> Option<BTreeSet<String>> {
    let prefix = format!("{LOAD_EVENT} name ");
    let loads = trace.lines().filter_map(|line| line.split_once(&prefix)?.1.split_once(" location "));
    // QEMU finds the recording's input files in its working directory, without a search.
    let names = loads.filter(|(name, location)| name != location).map(|(name, _)| name.to_string());
    trace.contains(MONITOR_EVENT).then(|| names.collect())
}

/// Returns the names of the firmware files that QEMU opens, as reported by inotify.
fn watch_files(
    build: &QemuBuild,
    spec: &QemuSpec,
    search_path: &SearchPath,
    scratch: &mut Scratch,
) -> Result<BTreeSet<String>> {
    let dir = scratch.put_firmware(&[])?;
    let watch = init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).context("cannot watch the firmware")?;
    let mut names = HashMap::new();
    for original in search_path.firmware_files() {
        let Some(name) = original.file_name().and_then(|name| name.to_str()) else { continue };
        let path = dir.join(name);
        if path.exists() {
            continue;
        }
        // Prefer a private copy, because other processes on this host may open the original.
        let is_small = original.metadata().is_ok_and(|metadata| metadata.len() <= COPIED_BYTES_MAX);
        let placed = match is_small {
            true => std::fs::copy(&original, &path).map(drop),
            false => std::os::unix::fs::symlink(&original, &path),
        };
        // QEMU also skips a file that it cannot read.
        if placed.is_ok() && std::fs::File::open(&path).is_ok() {
            let id = add_watch(&watch, &path, WatchFlags::OPEN).context("cannot watch the firmware")?;
            names.insert(id, name.to_string());
        }
    }
    let added = search_path.arguments();
    create_machine(build, spec, scratch, &build.program, &added, "watched-ring")?;
    if build.is_wrapped() {
        // A wrapper script may make QEMU search its own firmware directories before the watched directory,
        // and then no file access is observed. Therefore also run the real executable. Ignore a failure,
        // because the executable may not work without the wrapper.
        let _ran = create_machine(build, spec, scratch, &build.binary, &added, "unwrapped-ring");
    }
    let mut opened = BTreeSet::new();
    let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
    let mut events = Reader::new(&watch, &mut buffer);
    loop {
        match events.next() {
            Ok(event) => opened.extend(names.remove(&event.wd())),
            Err(Errno::AGAIN) => return Ok(opened),
            Err(error) => return Err(error).context("cannot watch the firmware"),
        }
    }
}

/// Runs `program` with the additional `arguments` until it has created the machine.
fn create_machine(
    build: &QemuBuild,
    spec: &QemuSpec,
    scratch: &Scratch,
    program: &Path,
    arguments: &[String],
    ring: &str,
) -> Result<()> {
    let ring = scratch.path().join(ring);
    let mut launch = Launch { program, ring, is_stopped: true, ..build.launch_for_recording(spec, scratch)? };
    launch.arguments.extend_from_slice(arguments);
    let created = Process::start(launch).and_then(|mut process| process.wait_for_machine(program).map(drop));
    created.map_err(|error| match error.downcast::<ExitedEarly>() {
        Ok(ExitedEarly { status, stderr, .. }) => rejection(status, stderr),
        Err(error) => error,
    })
}

/// Returns the error for a QEMU that exited instead of creating the machine.
fn rejection(status: ExitStatus, stderr: String) -> anyhow::Error {
    if stderr.contains("for 'smp'") || stderr.contains("with multiple CPUs") {
        return anyhow!("this board has several CPUs; add -smp with their number to QEMU's command line");
    }
    MachineError { status, stderr }.into()
}
