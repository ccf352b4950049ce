//! Runs the QEMU process of a recording from its start to its exit, on a blocking thread.

use crate::delivery::DiskWrites;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::plugin::add_chaos;
use crate::qemu::process::device_log::{DROPS_PACKETS, NO_FUNCTIONS};
use crate::qemu::process::ring::{MonitorCommands, Ring};
use crate::qemu::process::sandbox::SandboxPolicy;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{ExitedEarly, Launch, Process};
use crate::qemu::record::chardev::Chardevs;
use crate::qemu::record::driver::Driver;
use crate::qemu::record::manifest::create_scratch;
use crate::qemu::record::outcome::{Finished, StartError};
use crate::qemu::record::write_back::{WriteBack, unapplied_writes};
use crate::qemu::record::{Caller, Planned, QemuExit, user_snapshots};
use crate::qemu::snapshot::qcow2::Qcow2;
use anyhow::{Context, Result};
use heddle_proto::Manifest;
use heddle_proto::clock::fixed_shift;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::command::{Port, has_network, skips_idle_time};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;

const CONSOLE_BYTES: usize = 16 << 10;
const UNLOGGED_EVENTS: &str = "a monitor command or a device waited for a disk request, so QEMU stopped logging disk \
                               requests and input, and the recording may not replay past that point";
const DEBUGGED: &str = "a debugger was attached to the guest, so the recording may not replay past that point; use `heddle debug` to debug a replay instead";
const SUSPENDED: &str =
    "the guest suspended itself, and QEMU does not log a wake-up, so the recording may not replay past one";
const RUNS_TIMERS: &str = "Heddle cannot pause this QEMU's timers, so with shift=auto a snapshot can make the log unreplayable; \
                           use a fixed shift such as -icount shift=3";
const SLEEPS: &str = "idle time has passed in real time, because Heddle cannot move this QEMU's clock";
const RESIZED: &str =
    "block_resize changed the size of a disk, so the recording may not replay past that command";
const COMMITTED: &str = "the recording has no snapshots after the monitor command commit";
const REBASE_NEW_IMAGES: &str =
    "if a command created an image with a backing file, point it at your image with `qemu-img rebase -u`";
const NEW_IMAGES_UNUSABLE: &str = "if a command created an image with a backing file, do not use it, because your image may lack the guest's earlier writes";

/// A guest whose files are stored and whose recording is open.
pub(super) struct PreparedRun {
    pub(super) manifest: Manifest,
    pub(super) planned: Planned,
    pub(super) caller: Caller,
    pub(super) driver: Driver,
    pub(super) write_back: Option<WriteBack>,
    pub(super) chardevs: Chardevs,
    pub(super) input: Receiver<Vec<u8>>,
    pub(super) output: Box<dyn FnMut(&[u8]) + Send>,
    /// The path of the ring file.
    pub(super) ring: PathBuf,
    /// Whether only the end of the run is kept.
    pub(super) is_tail: bool,
    /// If QEMU must run in a sandbox, the directory that it may write to.
    pub(super) sandbox_dir: Option<PathBuf>,
}

impl PreparedRun {
    /// Records the guest. Also returns the end of QEMU's standard error, and the disk writes that are not in the images.
    pub(super) fn run(self) -> Result<(Finished, String, DiskWrites)> {
        let Planned { build, plan, mut locks, temp_dir: _temp_dir, .. } = self.planned;
        let plan = &plan;
        let driver = self.driver;
        let caller = self.caller;
        let spec = self.manifest.qemu().context("the manifest does not describe a QEMU recording")?;
        let scratch = create_scratch(spec, plan)?;
        // Add the host-specific arguments, which are not stored in the recording.
        let live = QemuSpec { arguments: plan.live_arguments(), ..spec.clone() };
        let sandbox = self.sandbox_dir.map(|dir| SandboxPolicy {
            readable: build.readable.clone(),
            writable: vec![dir],
            scratch: scratch.path().to_path_buf(),
            has_own_files: build.is_uploaded,
        });
        let (relay, stdin) = self.chardevs.start(
            scratch.path(),
            self.input,
            self.output,
            &driver.input_progress,
            &driver.stop,
        )?;
        let (mut console, stdout) = std::io::pipe().context("cannot create a pipe")?;
        let stderr = match caller.is_stderr_console {
            true => Some(stdout.try_clone().context("cannot duplicate a pipe")?.into()),
            false => caller.stderr.map(Stdio::from),
        };
        let mut launch = Launch {
            ring: self.ring.clone(),
            sandbox,
            stdin,
            stdout: stdout.into(),
            stderr,
            is_stopped: plan.lifecycle.starts_paused,
            is_monitor_on_stdin: plan
                .channels
                .iter()
                .flat_map(|channel| &channel.ports)
                .any(Port::is_monitor_on_stdin),
            ..build.launch_for_recording(&live, &scratch)?
        };
        if let Some(seed) = plan.chaos_seed {
            add_chaos(&mut launch, &build, seed)?;
        }
        let mut process = Process::start(launch).context(StartError::Launch).map_err(|mut error| {
            if let Some(ExitedEarly { stderr, .. }) =
                error.downcast_mut().filter(|_| caller.is_stderr_console)
            {
                let mut printed = vec![];
                let _ = (&console).take(CONSOLE_BYTES as u64).read_to_end(&mut printed);
                *stderr = String::from_utf8_lossy(&printed).trim().into();
            }
            error
        })?;
        if self.is_tail {
            // With `--keep-last`, unlink the ring file so that crash recovery cannot read events from it. The
            // ring counts events from the guest's start, but the recordings that `--keep-last` rotates
            // through do not, so the indexes would not match. The file stays usable while it is open.
            let _ = std::fs::remove_file(&self.ring);
        }
        driver.input_progress.attach(process.ring.try_clone()?);
        let mut output = relay.attach(&process)?;
        let printer = std::thread::spawn(move || {
            let mut buffer = vec![0; CONSOLE_BYTES];
            let mut start = vec![];
            while let Ok(read @ 1..) = console.read(&mut buffer) {
                output(&buffer[..read]);
                start.extend_from_slice(&buffer[..read.min(CONSOLE_BYTES - start.len())]);
            }
            start
        });
        driver.watermarks.is_running.store(true, Ordering::Relaxed);
        let mut ran =
            driver.run(&mut process, &scratch, || caller.on_ready.into_iter().for_each(|call| call()));
        driver.watermarks.is_running.store(false, Ordering::Relaxed);
        process.kill();
        let writes_back = self.write_back.is_some() && plan.writable_images.len() == plan.disks.len();
        let replay_warnings = replay_warnings(spec, &scratch);
        let mut disk_writes = match self.write_back {
            // With `-loadvm`, write-back reverts the image, which plain QEMU does only if the guest starts.
            Some(_) if ran.as_ref().is_err_and(|error| error.is::<StartError>()) => DiskWrites::default(),
            Some(write_back) => {
                // The final snapshot includes the overlays, which write-back may change.
                if let (Ok((session, _)), false) = (&ran, plan.writable_images.is_empty()) {
                    session.wait_for_capture();
                }
                write_back.apply(&scratch.overlays, &mut locks, || user_snapshots::keep(plan, &scratch))
            }
            None => unapplied_writes(plan, &scratch.overlays),
        };
        // A harness may write to a backing file as soon as it learns of the exit.
        drop(locks);
        disk_writes.warnings.extend(replay_warnings);
        if ran.is_ok() && build.is_tapped && !build.is_uploaded {
            disk_writes.warnings.extend(missing_workarounds(&build, spec, &process.ring));
        }
        for command in process.ring.monitor_commands().into_iter().flat_map(MonitorCommands::unreplayable) {
            disk_writes.warnings.push(format!(
                "QEMU does not log the monitor command {command}, so the recording may not replay past it"
            ));
        }
        if driver.end_watch.lock().has_suspended {
            disk_writes.warnings.push(SUSPENDED.into());
        }
        if process.ring.has_had_debugger().unwrap_or(false) {
            disk_writes.warnings.push(DEBUGGED.into());
        }
        if process.ring.has_unlogged_events().unwrap_or(false) {
            let is_written = writes_back && disk_writes.failures.is_empty();
            let advice = if is_written { REBASE_NEW_IMAGES } else { NEW_IMAGES_UNUSABLE };
            disk_writes.warnings.push(format!("{UNLOGGED_EVENTS}; {advice}"));
        }
        // This waits for a slow reader of the console, so it must not come before write-back.
        let printed = printer.join().unwrap_or_default();
        if caller.is_stderr_console
            && let Err(error) = &mut ran
            && let Some(StartError::Ended(_, stderr)) = error.downcast_mut()
        {
            *stderr = String::from_utf8_lossy(&printed).trim().into();
        }
        drop(relay);
        if let Some(on_exit) = caller.on_exit {
            on_exit(match &disk_writes.failures[..] {
                [] => driver.describe_exit(&ran),
                failures => QemuExit::Failed(failures.join("; ")),
            });
        }
        let done = ran.and_then(|(session, status)| driver.finish(session, &mut process, status));
        done.map_err(|error| disk_writes.add_to(error)).map(|done| (done, process.read_stderr(), disk_writes))
    }
}

/// Returns a warning for each kind of monitor command that has changed an overlay in a way that a replay does not.
fn replay_warnings(spec: &QemuSpec, scratch: &Scratch) -> Vec<String> {
    let size = |overlay: &Path| Some(Qcow2::open(&File::open(overlay).ok()?).ok()?.guest_bytes);
    let mut disks = spec.disks.iter().zip(&scratch.overlays);
    let is_resized = disks.any(|(disk, overlay)| size(overlay).is_some_and(|size| size != disk.guest_bytes));
    let warnings = [is_resized.then_some(RESIZED), scratch.has_committed_writes().then_some(COMMITTED)];
    warnings.into_iter().flatten().map(String::from).collect()
}

/// Returns warnings if the tap has not found the functions of `build` that make a recording reliable.
fn missing_workarounds(build: &QemuBuild, spec: &QemuSpec, ring: &Ring) -> Vec<String> {
    if !build.has_symbols {
        return vec![format!(
            "a reset, a monitor command, or a pause with shift=auto or network traffic can spoil the replay, a sleeping guest can miss \
             input, and devices with chardev= are not logged, because {NO_FUNCTIONS}"
        )];
    }
    let runs_timers = fixed_shift(&spec.icount).is_none() && ring.holds_timers().is_ok_and(|holds| !holds);
    let drops_packets = has_network(&spec.arguments) && ring.keeps_packets().is_ok_and(|keeps| !keeps);
    let sleeps = skips_idle_time(&spec.icount) && ring.skips_idle_time().is_ok_and(|skips| !skips);
    let warnings = [
        runs_timers.then_some(RUNS_TIMERS),
        drops_packets.then_some(DROPS_PACKETS),
        sleeps.then_some(SLEEPS),
    ];
    warnings.into_iter().flatten().map(String::from).collect()
}
