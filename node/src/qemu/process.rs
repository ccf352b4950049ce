//! Starts and supervises a QEMU process: preloads the tap, applies resource limits, and always reaps the
//! child.

pub(crate) mod device_log;
pub mod disk_server;
pub mod event_reader;
mod exit_signal;
pub(crate) mod heap;
pub(crate) mod host_access;
pub mod namespace;
mod pause_race;
pub mod qmp;
pub mod ring;
pub mod sandbox;
pub mod scratch;
pub mod stopper;
pub mod stopwatch;

use crate::error::Inconclusive;
use crate::host::user_settings;
use crate::qemu::process::disk_server::{DiskServer, DiskStatus};
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::ring::{Ring, Stage, TapMode, write_tap};
use crate::qemu::process::sandbox::{SandboxPolicy, Starter};
use crate::qemu::process::scratch::socket_value;
use crate::qemu::process::stopper::Stopper;
use crate::qemu::process::stopwatch::{Stopwatch, read_stat};
use crate::qemu::snapshot::VM_STATE;
use anyhow::{Context, Result, bail, ensure};
use exit_signal::ExitSignal;
use heddle_qemu::capabilities::SANDBOX;
use heddle_qemu::command::{chardevs_to_register, has_virtio_serial, hide_own_drives};
use heddle_qemu::feed::Pin;
use heddle_qemu::log::{Dialect, HEADER_BYTES};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Resource, Rlimit, Signal};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The time allowed for QEMU to load the tap library and open its record/replay log. This and the next
/// timeout are measured in QEMU's own time (see [`Stopwatch`]).
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for QEMU to exit after its monitor has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for QEMU to exit after it has closed its log, during which the tap hashes the guest's RAM.
pub(crate) const CLOSING_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(2);
/// The address space that QEMU and TCG may use in addition to guest RAM.
const OVERHEAD_BYTES: u64 = 8 << 30;
/// The CPU time after which the kernel kills a replay.
const CPU_SECONDS_MAX: u64 = 24 * 3600;
/// The maximum number of bytes that are read from QEMU's standard error.
const STDERR_BYTES_MAX: u64 = 64 << 10;
/// The maximum wait for a stopped guest's disk requests to complete before its state is saved.
const DISK_IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The additional wait that lets QEMU's main loop handle the completed requests.
const COMPLETION_DELAY: Duration = Duration::from_millis(5);
/// The number of the futex system call, as it appears at the start of `/proc/PID/task/TID/syscall`.
const FUTEX: &str = if cfg!(target_arch = "x86_64") { "202 " } else { "98 " };
/// The number of bytes that are read from a log file at a time.
const TAIL_BYTES: usize = 256 << 10;
/// The path of util-linux's `setpriv` program.
const SETPRIV: &str = "/usr/bin/setpriv";

/// The settings with which to start QEMU.
pub struct Launch<'a> {
    /// The QEMU executable, or a wrapper script that runs it.
    pub program: &'a Path,
    /// The recording's arguments. [`Process::start`] adds Heddle's own.
    pub arguments: Vec<String>,
    /// Further environment variables for the tap and the plugin. An uploaded QEMU gets only those that [`namespace`] lists.
    pub environment: Vec<(&'static str, String)>,
    /// The options of `-icount`, except `rr`, `rrfile` and `rrsnapshot`.
    pub icount: &'a str,
    /// Whether QEMU records or replays.
    pub mode: TapMode,
    /// The path of the log. When recording with the tap, no file is written at this path.
    pub log: PathBuf,
    /// The value of `rrsnapshot`: the snapshot that a replay loads, or that a recording saves at power-on.
    pub snapshot: Option<&'a str>,
    /// Whether the guest starts from the state saved in `vm_state`, by means of `-loadvm`.
    pub loads_vm_state: bool,
    /// The qcow2 file in which QEMU saves VM states.
    pub vm_state: PathBuf,
    /// The scratch directory, which becomes QEMU's working directory.
    pub scratch: &'a Path,
    /// The path at which to create the ring file, the shared buffer through which the tap library passes on
    /// QEMU's log.
    pub ring: PathBuf,
    /// The log format of this QEMU version.
    pub dialect: Dialect,
    /// Whether QEMU can confine itself with `-sandbox`.
    pub has_sandbox_option: bool,
    /// Whether `program` is a wrapper, which may choose an accelerator.
    pub is_wrapped: bool,
    /// The size of guest RAM in bytes.
    pub memory_bytes: u64,
    /// QEMU's standard input, which feeds the guest's console.
    pub stdin: Stdio,
    /// QEMU's standard output, which receives the guest's console output.
    pub stdout: Stdio,
    /// QEMU's standard error. With `None`, it goes to a file for [`Process::read_stderr`].
    pub stderr: Option<Stdio>,
    /// Whether to pin QEMU to one free core. This suits a replay, because its two threads never run at the
    /// same time.
    pub is_pinned: bool,
    /// Whether QEMU starts with the guest paused (`-S`).
    pub is_stopped: bool,
    /// A file that lists ranges of the log. While QEMU replays these ranges, the preloaded tap library may
    /// keep QEMU's main loop asleep.
    pub holds: Option<PathBuf>,
    /// The checkpoints that a replay must pass on their recorded threads.
    pub pins: &'a [Pin],
    /// The sandbox policy. Without one, QEMU can access everything that the current user can.
    pub sandbox: Option<SandboxPolicy>,
    /// Whether this QEMU loads the tap library, which intercepts the log. Without the tap, QEMU writes its
    /// log to a file.
    pub is_tapped: bool,
    /// Whether the log has the events of devices with `chardev=`. QEMU fails to start if it cannot handle them.
    pub logs_devices: bool,
    /// Whether standard input belongs to a monitor.
    pub is_monitor_on_stdin: bool,
    /// The CPU that runs first.
    pub running_cpu: u8,
    /// The icount at which a pause drops the waiting network packets, as in plain QEMU.
    pub drops_packets_at: Option<u64>,
    /// The server through which QEMU reads its disk images, unless they are files.
    pub disks: Option<&'a DiskServer>,
}

/// The error for a QEMU that exited before it opened its log, or before it created its machine.
#[derive(Debug, thiserror::Error)]
#[error("{} exited during startup ({status}): {stderr}", program.display())]
pub struct ExitedEarly {
    /// The program that was started.
    pub program: PathBuf,
    /// QEMU's exit status.
    pub status: ExitStatus,
    /// QEMU's standard error.
    pub stderr: String,
}

/// Follows the log file that a QEMU without the tap writes.
struct Tail {
    path: PathBuf,
    /// The open log file, or `None` until QEMU has created it.
    file: Option<File>,
    /// The offset up to which the file has been read.
    at: u64,
}

/// A running QEMU. Dropping this value kills and reaps the process.
pub struct Process {
    child: Child,
    exit: ExitSignal,
    /// The ring file shared with the tap.
    pub ring: Ring,
    /// The log file being followed, if QEMU records without the tap.
    tail: Option<Tail>,
    qmp_path: PathBuf,
    /// The file stays open, because an untrusted QEMU can replace its path by a link.
    stderr: File,
    /// Whether QEMU is replaying and Heddle has not killed it, so that only the host can have sent a signal.
    is_replaying: bool,
    cancel: Arc<AtomicBool>,
    disks: Arc<DiskStatus>,
    _core: Option<File>,
    /// This field must be dropped last, because QEMU is killed when the thread that started it exits.
    _starter: Option<Starter>,
}

impl Process {
    /// Starts QEMU and waits until it has opened the log.
    ///
    /// Without a sandbox, the calling thread must outlive QEMU, because QEMU is killed when that thread
    /// exits.
    pub fn start(launch: Launch) -> Result<Process> {
        let tap = write_tap(launch.scratch)?;
        let ring = Ring::create(&launch.ring, launch.mode, launch.dialect)?;
        if launch.sandbox.as_ref().is_some_and(|policy| policy.has_own_files) {
            ring.clear_node_pid()?;
        }
        let qmp_path = launch.scratch.join("qmp");
        let mode = if launch.mode == TapMode::Record { "record" } else { "replay" };
        let mut icount = format!("{},rr={mode},rrfile={}", launch.icount, option_value(&launch.log));
        if let Some(snapshot) = launch.snapshot {
            icount.push_str(&format!(",rrsnapshot={snapshot}"));
        }
        // The tap makes QEMU exit when the node dies.
        let mut command =
            if launch.is_tapped { Command::new(launch.program) } else { dying_with_parent(launch.program) };
        let is_own = launch.sandbox.is_none();
        let stderr = launch.scratch.join("stderr");
        let captured = File::create(&stderr).context("cannot create the file for QEMU's standard error")?;
        let stderr = File::open(stderr).context("cannot open the file for QEMU's standard error")?;
        let spawn = if host_access::may_run_commands(&launch) { "allow" } else { "deny" };
        let sandbox = format!("on,obsolete=deny,elevateprivileges=deny,spawn={spawn},resourcecontrol=deny");
        ring.create_pins(launch.mode, launch.pins)?;
        host_access::configure(&launch, &ring, &mut command)?;
        device_log::configure(&launch, &ring)?;
        let chardevs = if launch.logs_devices { chardevs_to_register(&launch.arguments) } else { vec![] };
        if launch.is_tapped {
            command
                .envs((!chardevs.is_empty()).then(|| ("HEDDLE_TAP_CHARDEVS", chardevs.join(","))))
                .envs(has_virtio_serial(&launch.arguments).then_some(("HEDDLE_TAP_VIRTIO_SERIAL", "1")))
                .env("LD_PRELOAD", with_inherited("LD_PRELOAD", tap.as_os_str(), is_own))
                .env("HEDDLE_TAP_RING", &launch.ring)
                .env("HEDDLE_TAP_LOG", &launch.log)
                .envs(launch.environment)
                .envs(launch.holds.map(|holds| ("HEDDLE_TAP_HOLDS", holds)));
        }
        if launch.is_tapped && heap::has_zeroed_slack(launch.icount) {
            command.env_remove("MALLOC_PERTURB_");
        } else {
            // Make glibc zero new allocations, as the tap would. It skips those from its per-thread caches.
            let tunables = with_inherited("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0".as_ref(), is_own);
            command.env("MALLOC_PERTURB_", "255").env("GLIBC_TUNABLES", tunables);
        }
        command
            .args(hide_own_drives([&vm_state_drive(&launch.vm_state), &launch.arguments[..]].concat()))
            .args(["-icount", &icount])
            .args(["-name", "debug-threads=on", "-action", "shutdown=pause"])
            .arg("-chardev")
            .arg(format!("socket,id=heddle-qmp,path={},server=on,wait=off", socket_value(&qmp_path)))
            .args(["-qmp", "chardev:heddle-qmp"])
            .args(launch.has_sandbox_option.then_some([SANDBOX, &sandbox]).into_iter().flatten())
            // Some builds, such as `qemu-kvm`, prefer KVM.
            .args((!launch.is_wrapped).then_some(["-accel", "tcg"]).into_iter().flatten())
            .args(launch.is_stopped.then_some("-S"))
            .args(launch.loads_vm_state.then_some(["-loadvm", VM_STATE]).into_iter().flatten())
            .stdin(launch.stdin)
            .stdout(launch.stdout)
            .stderr(launch.stderr.unwrap_or_else(|| captured.into()))
            .current_dir(launch.scratch)
            .process_group(0);
        let context = || format!("cannot start {}", launch.program.display());
        let (child, starter) = match launch.sandbox {
            Some(policy) => {
                let (child, starter) = sandbox::start(command, policy).with_context(context)?;
                (child, Some(starter))
            }
            None => (user_settings::spawn(&mut command).with_context(context)?, None),
        };
        if !launch.is_tapped {
            ring.set_inferred_roles()?;
        }
        let is_tailed = !launch.is_tapped && launch.mode == TapMode::Record;
        let tail = is_tailed.then(|| Tail { path: launch.log.clone(), file: None, at: HEADER_BYTES });
        let mut process = Process {
            exit: ExitSignal::of(&child),
            child,
            ring,
            tail,
            qmp_path,
            stderr,
            is_replaying: launch.mode != TapMode::Record,
            cancel: Arc::default(),
            disks: launch.disks.map(DiskServer::status).unwrap_or_default(),
            _core: None,
            _starter: starter,
        };
        // The tap maps the log of a replay, which has all the data that the guest read from shared folders.
        // The table of pins can be as long.
        let log_bytes = launch.log.metadata().map_or(0, |log| log.len().saturating_mul(2));
        process.limit(launch.memory_bytes.saturating_mul(2).saturating_add(log_bytes), launch.mode);
        if launch.is_pinned {
            process._core = process.pin();
        }
        let bypassed_log =
            (launch.is_tapped && launch.mode == TapMode::Record).then_some(launch.log.as_path());
        process.wait_for_startup(launch.program, launch.is_tapped, bypassed_log)?;
        ensure!(
            chardevs.is_empty() || process.ring.registers_chardevs()?,
            device_log::unsupported(&chardevs)
        );
        Ok(process)
    }

    /// Copies new bytes from the log file into the ring, if QEMU records without the tap. Bytes that QEMU has
    /// not flushed yet are lost if it is killed.
    pub fn tail(&mut self) -> Result<()> {
        let Some(Tail { path, file, at }) = &mut self.tail else { return Ok(()) };
        let context = || format!("cannot read {}", path.display());
        if file.is_none() {
            *file = File::open(&*path).ok();
        }
        let Some(file) = file else { return Ok(()) };
        let bytes = file.metadata().with_context(context)?.len();
        while *at < bytes {
            let mut buffer = vec![0; TAIL_BYTES.min((bytes - *at) as usize)];
            file.read_exact_at(&mut buffer, *at).with_context(context)?;
            let copied = self.ring.push(&buffer)?;
            *at += copied as u64;
            if copied < buffer.len() {
                // The ring is full.
                return Ok(());
            }
        }
        // QEMU writes the version into the header only when it closes the log.
        let mut version = [0; 4];
        if file.read_exact_at(&mut version, 0).is_ok() && version != [0; 4] {
            self.ring.close()?;
        }
        Ok(())
    }

    /// Returns whether the log file has bytes that [`Process::tail`] has not copied yet.
    pub fn has_unread_log(&self) -> Result<bool> {
        let Some(Tail { path, file: Some(file), at }) = &self.tail else { return Ok(false) };
        let bytes = file.metadata().with_context(|| format!("cannot read {}", path.display()))?.len();
        Ok(*at < bytes)
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    fn limit(&self, mapped_bytes: u64, mode: TapMode) {
        // Only replays of finished logs have a CPU limit, because a user may record for any length of time.
        limit_resources(self.pid(), mapped_bytes, (mode == TapMode::Replay).then_some(CPU_SECONDS_MAX));
    }

    /// Pins the process to a core that no other replay uses, if there is one. Returns the lock file that
    /// reserves the core.
    fn pin(&self) -> Option<File> {
        let allowed = sched_getaffinity(None).ok()?;
        let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
        for core in cores {
            let path = std::env::temp_dir().join(format!("heddle-core-{core}"));
            let Ok(file) = File::options().create(true).truncate(false).write(true).open(path) else {
                continue;
            };
            if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                let mut set = CpuSet::new();
                set.set(core);
                sched_setaffinity(Some(self.pid()), &set).ok()?;
                return Some(file);
            }
        }
        None
    }

    /// Allows QEMU's threads to run on any core again. At the end of a replay the vCPU thread spins, and on a
    /// single core it would delay the main loop.
    pub fn unpin(&mut self) {
        let Some(_core) = self._core.take() else { return };
        let Ok(allowed) = sched_getaffinity(None) else { return };
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.child.id())) else { return };
        for thread in threads.flatten() {
            let id = thread.file_name().to_str().and_then(|id| id.parse::<i32>().ok());
            if let Some(id) = id.and_then(Pid::from_raw) {
                let _ = sched_setaffinity(Some(id), &allowed);
            }
        }
    }

    /// `bypassed_log` is a file that QEMU creates only if it has failed to load the tap. The guest must not run then,
    /// because the caller may start it again on plain QEMU.
    fn wait_for_startup(
        &mut self,
        program: &Path,
        is_tapped: bool,
        bypassed_log: Option<&Path>,
    ) -> Result<()> {
        let mut stopwatch = self.stopwatch();
        loop {
            if self.ring.stage()? >= Stage::Open || (!is_tapped && self.qmp_path.exists()) {
                return Ok(());
            }
            if let Some(status) = self.try_wait()? {
                // QEMU may have opened the log and exited since the previous check.
                if self.ring.stage()? >= Stage::Open {
                    return Ok(());
                }
                bail!(ExitedEarly { program: program.into(), status, stderr: self.read_stderr() });
            }
            if bypassed_log.is_some_and(Path::exists) || stopwatch.elapsed()? > STARTUP_TIMEOUT {
                let stage = self.ring.stage()?;
                bail!(
                    "{} did not open its log through Heddle's tap library (stage: {stage:?}); a wrapper must keep LD_PRELOAD \
                     and the other variables, and thread roles cannot be observed in a static, musl or set-uid QEMU",
                    program.display()
                );
            }
            std::thread::sleep(POLL);
        }
    }

    /// Sleeps for `duration`, or until QEMU has exited.
    pub fn sleep(&self, duration: Duration) {
        self.exit.wait(duration);
    }

    /// Starts to measure QEMU's own time.
    pub fn stopwatch(&self) -> Stopwatch {
        Stopwatch::start(self.pid(), self.cancel.clone()).with_disks(self.disks.clone())
    }

    /// Waits until QEMU has created its machine, and returns its monitor. Fails with [`ExitedEarly`] if `program` exits instead.
    pub(crate) fn wait_for_machine(&mut self, program: &Path) -> Result<Qmp> {
        // QEMU answers from its main loop, which starts only after the machine has been created.
        self.qmp().and_then(|mut qmp| qmp.status().map(|_| qmp)).or_else(|error| {
            let status = self.wait_after_monitor_failure()?.ok_or(error)?;
            self.ensure_not_killed(status)?;
            bail!(ExitedEarly { program: program.into(), status, stderr: self.read_stderr() })
        })
    }

    /// Makes later waits for QEMU fail once `cancel` is set. A wait for a stopped QEMU can otherwise take minutes.
    pub fn set_cancel_flag(&mut self, cancel: Arc<AtomicBool>) {
        self.cancel = cancel;
    }

    /// Returns QEMU's exit status, or `None` if it is still running. Fails with [`Inconclusive`] if QEMU was
    /// replaying and the host killed it. Also fails if QEMU has bypassed the tap.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.child.try_wait().context("cannot check whether QEMU has exited")?;
        if status.is_some() {
            self.ring.ensure_not_bypassed()?;
        }
        if let Some(status) = status.filter(|_| self.is_replaying) {
            self.ensure_not_killed(status)?;
        }
        Ok(status)
    }

    /// Fails if `status` shows that QEMU was ended by a signal that it did not cause itself.
    pub fn ensure_not_killed(&self, status: ExitStatus) -> Result<(), Inconclusive> {
        // A wrapper script exits with 128 plus the number of the signal that killed its child. A guest can choose such a code
        // too, but QEMU then closes its log.
        let is_closed = self.ring.stage().is_ok_and(|stage| stage == Stage::Closed);
        let signal = status.signal().or(status.code().filter(|_| !is_closed).map(|code| code - 128));
        let is_killed = matches!(signal, Some(libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGHUP));
        // Once QEMU has started, it catches all of these signals but SIGKILL, and exits with code 0.
        if is_killed || self.read_stderr().contains("terminating on signal") {
            return Err(Inconclusive(format!(
                "QEMU was killed by another process, or by the kernel for lack of memory ({status}); try again"
            )));
        }
        Ok(())
    }

    /// Returns the last 64 KiB of QEMU's standard error, unless that goes elsewhere.
    pub fn read_stderr(&self) -> String {
        let bytes = self.stderr.metadata().map_or(0, |metadata| metadata.len());
        let mut text = vec![0; bytes.min(STDERR_BYTES_MAX) as usize];
        let read = self.stderr.read_at(&mut text, bytes.saturating_sub(STDERR_BYTES_MAX));
        text.truncate(read.unwrap_or(0));
        String::from_utf8_lossy(&text).trim().to_string()
    }

    /// Returns the file that has QEMU's standard error, unless that goes elsewhere.
    pub(crate) fn stderr_file(&self) -> Result<File> {
        self.stderr.try_clone().context("cannot open QEMU's standard error")
    }

    /// Returns QEMU's process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the user and system CPU time that QEMU has used, in seconds, or `None` if it has exited.
    pub fn cpu_seconds(&self) -> Option<f64> {
        Some(read_stat(Path::new(&format!("/proc/{}", self.child.id())))?.cpu.as_secs_f64())
    }

    /// Returns the handle with which any thread can pause the guest while it is being recorded.
    pub fn stopper(&self) -> Result<Stopper> {
        Ok(Stopper::new(self.ring.try_clone()?, self.tail.is_none()))
    }

    /// Waits until QEMU's disk requests appear to have completed. The guest must be paused, so that it issues
    /// no new requests.
    pub fn wait_for_disk_io(&self) {
        let start_time = Instant::now();
        while self.has_pending_disk_io() && start_time.elapsed() < DISK_IO_TIMEOUT {
            std::thread::sleep(POLL);
        }
        // Give the main loop time to handle the completions.
        std::thread::sleep(COMPLETION_DELAY);
    }

    /// Returns whether any thread in QEMU's I/O thread pool is busy. Idle threads wait on a futex.
    fn has_pending_disk_io(&self) -> bool {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.child.id())) else { return false };
        threads.flatten().any(|thread| {
            let read = |name| std::fs::read_to_string(thread.path().join(name)).unwrap_or_default();
            let call = read("syscall");
            read("comm").trim() == "worker" && !call.is_empty() && !call.starts_with(FUTEX)
        })
    }

    /// Connects to QEMU's monitor on a new thread, which gives up when `is_alive` becomes false.
    pub fn connect_in_background(&self, is_alive: Arc<AtomicBool>) -> JoinHandle<Result<Qmp>> {
        let path = self.qmp_path.clone();
        let stopwatch = self.stopwatch();
        std::thread::spawn(move || Qmp::connect(&path, stopwatch, || is_alive.load(Ordering::Relaxed)))
    }

    /// Returns a function with which another thread can connect to QEMU's monitor.
    pub fn connector(&self) -> impl FnOnce() -> Result<Qmp> + Send + use<> {
        let path = self.qmp_path.clone();
        let stopwatch = self.stopwatch();
        move || Qmp::connect(&path, stopwatch.clone(), || stopwatch.has_process())
    }

    /// Connects to QEMU's monitor.
    pub fn qmp(&mut self) -> Result<Qmp> {
        let path = self.qmp_path.clone();
        let connected = Qmp::connect(&path, self.stopwatch(), || matches!(self.child.try_wait(), Ok(None)));
        connected.with_context(|| self.read_stderr())
    }

    /// Waits for QEMU to exit. If it is still running after `limit` of its own time, kills it and returns `None`.
    pub fn wait(&mut self, limit: Duration) -> Result<Option<ExitStatus>> {
        let mut stopwatch = self.stopwatch();
        while stopwatch.elapsed()? < limit {
            if let Some(status) = self.try_wait()? {
                return Ok(Some(status));
            }
            self.sleep(POLL);
        }
        self.kill();
        Ok(None)
    }

    /// Waits briefly for QEMU to exit after its monitor has stopped responding. If QEMU keeps running, the
    /// failure has another cause, so this method kills QEMU and returns `None`.
    pub fn wait_after_monitor_failure(&mut self) -> Result<Option<ExitStatus>> {
        self.wait(if self.ring.stage()? == Stage::Closed { CLOSING_TIMEOUT } else { EXIT_TIMEOUT })
    }

    /// Sends a signal to QEMU, unless it has exited.
    pub fn signal(&mut self, signal: Signal) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // A wrapper script would die of the signal, and take QEMU with it before the log is closed.
            let qemu = self.ring.qemu_pid().ok().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
            let _ = rustix::process::kill_process(qemu.unwrap_or(self.pid()), signal);
        }
    }

    /// Kills QEMU's whole process group and reaps QEMU.
    pub fn kill(&mut self) {
        self.is_replaying = false;
        let _ = rustix::process::kill_process_group(self.pid(), Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Limits the address space and the CPU time of a QEMU that maps `mapped_bytes` for its guest, and forbids core dumps.
pub(crate) fn limit_resources(pid: Pid, mapped_bytes: u64, cpu_seconds: Option<u64>) {
    let memory = mapped_bytes.saturating_add(OVERHEAD_BYTES);
    for (resource, limit) in
        [(Resource::As, Some(memory)), (Resource::Cpu, cpu_seconds), (Resource::Core, Some(0))]
    {
        // If the host already enforces a lower limit, this call fails and that limit stays in effect.
        let _ = rustix::process::prlimit(Some(pid), resource, Rlimit { current: limit, maximum: limit });
    }
}

/// Returns a command whose process is killed when its parent exits, if the host has `setpriv`. The kernel ignores that
/// setting if the program is set-uid or set-gid.
pub(crate) fn dying_with_parent(program: &Path) -> Command {
    if !Path::new(SETPRIV).exists() {
        return Command::new(program);
    }
    let mut command = Command::new(SETPRIV);
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Returns the code that a shell reports for `status`.
pub(crate) fn exit_code(status: ExitStatus) -> u16 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u16
}

/// Returns a path as the value in a list of QEMU's options, where commas are doubled.
pub(crate) fn option_value(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

/// Returns the value of a variable that holds a colon-separated list: this process's own entries if `inherits` is set,
/// followed by `entry`.
fn with_inherited(variable: &str, entry: &OsStr, inherits: bool) -> OsString {
    match std::env::var_os(variable).filter(|value| inherits && !value.is_empty()) {
        Some(value) => [&value, entry].join(OsStr::new(":")),
        None => entry.into(),
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the option for the drive to which QEMU saves VM states, which must be the first. Flushing is disabled because the scratch
/// directory is deleted after the run.
fn vm_state_drive(path: &Path) -> [String; 2] {
    ["-drive".into(), format!("if=none,id={VM_STATE},format=qcow2,cache=unsafe,file={}", option_value(path))]
}
