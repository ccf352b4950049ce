//! `heddle-runner run`: runs a command within the limits, and removes everything that it leaves behind.

use crate::cgroup::Cgroups;
use crate::limits::{Limits, check_disk_space};
use crate::log::{Log, tell};
use crate::processes::Family;
use crate::watchdog::Sample;
use anyhow::Result;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which the run's usage is written to the log.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time that the steps of a stopped run have to clean up, before they are killed.
const GRACE: Duration = Duration::from_secs(10);
/// The run stops if a disk has less free space than this, so that the host stays usable.
const DISK_RESERVE_MIB: u64 = 256;
/// The exit code after the deadline, as with `timeout`.
const TIMED_OUT: u8 = 124;

/// Starts a command as the first process of new namespaces. When that process or the runner ends, even by SIGKILL,
/// the kernel kills the other processes and removes their mounts.
const UNSHARE: &str = "setpriv --pdeathsig KILL unshare --pid --fork --kill-child --mount-proc";
/// The first process of the namespaces. It stays in place, because it must reap orphans. The files in `/run/netns`
/// and `/dev/shm` would outlast the run, so it gets its own, unless that would hide its working files.
const INIT: &str = r#"
for dir in /run/netns /dev/shm; do
    [[ "$PWD $TMPDIR" == *$dir* ]] || { mkdir -p $dir && mount -t tmpfs tmpfs $dir; } || exit
done
"$@"
exit"#;
/// Enters the cgroup of its first argument, and executes the other arguments.
const ENTER_CGROUP: &str = r#"echo $$ >"$0" && exec "$@""#;

/// Runs the command, and returns the exit code of the run.
pub fn run(command: &[String]) -> Result<u8> {
    let limits = Limits::from_environment()?;
    let disks = [std::env::current_dir()?.join("target"), std::env::temp_dir()];
    check_disk_space(&disks, limits.disk_mib)?;
    let log = Log::create()?;
    let signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM])?;

    let temporary = Scratch::create()?;
    let name = temporary.0.path().file_name().unwrap_or_default().to_string_lossy();
    let cgroups = Cgroups::create(&name, &limits);
    let has_namespaces = can_unshare();
    log.report(describe(&limits, &cgroups, has_namespaces));
    let mut command = confine(command, &cgroups, has_namespaces);
    let mut family = Family::spawn(command.env("TMPDIR", temporary.0.path()))?;

    let mut watch = Watch { limits: &limits, disks: &disks, cgroups: &cgroups, log: &log, signals };
    let code = match watch.until_end(&mut family) {
        Ok(0) if cgroups.oom_kills() > 0 => {
            log.report("failed, because the kernel killed a process for lack of memory");
            1
        }
        Ok(code) => code,
        Err(Stop { code, why }) => {
            family.terminate(GRACE);
            log.report(why);
            code
        }
    };
    family.kill()?;
    log.write(format_args!("the run ends with exit code {code}"));
    Ok(code)
}

/// The run's directory for temporary files, which is removed on drop.
struct Scratch(TempDir);

impl Scratch {
    fn create() -> Result<Scratch> {
        let dir = tempfile::Builder::new().prefix("heddle-tests-").tempdir()?;
        // Some tests run programs as other users.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o1777))?;
        Ok(Scratch(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Without namespaces a mount can outlive its test, and the files behind it may not be the run's.
        let name = self.0.path().file_name().unwrap_or_default().to_string_lossy();
        if fs::read_to_string("/proc/self/mounts").is_ok_and(|mounts| mounts.contains(&format!("/{name}/"))) {
            tell(format_args!("keeping {}, because something is mounted in it", self.0.path().display()));
            self.0.disable_cleanup(true);
        }
    }
}

/// The reason to stop a run before its command has ended.
struct Stop {
    code: u8,
    why: String,
}

/// Everything that can stop a run.
struct Watch<'a> {
    limits: &'a Limits,
    disks: &'a [PathBuf],
    cgroups: &'a Cgroups,
    log: &'a Log,
    signals: Signals,
}

impl Watch<'_> {
    /// Enforces the limits until the command exits, and returns its exit code.
    fn until_end(&mut self, family: &mut Family) -> Result<u8, Stop> {
        let started = Instant::now();
        let mut logged = started;
        let mut oom_kills = 0;
        let mut has_refused_forks = false;
        loop {
            let sample = Sample::take();
            let stop = |code: u8, why: String| {
                let why = format!("stopped, because {why}. Running at that time: {}", sample.running());
                self.log.write(format_args!("stopping: {sample}"));
                Stop { code, why }
            };
            sample.enforce(self.limits, self.log).map_err(|error| stop(1, error.to_string()))?;
            check_disk_space(self.disks, DISK_RESERVE_MIB.min(self.limits.disk_mib))
                .map_err(|error| stop(1, format!("{error:#}")))?;
            if started.elapsed() > self.limits.time {
                return Err(stop(TIMED_OUT, format!("the deadline of {:?} has passed", self.limits.time)));
            }
            if logged.elapsed() > LOG_INTERVAL {
                self.log.write(&sample);
                logged = Instant::now();
            }

            // The checks below use the earlier sample, because their cause may already have ended the tests.
            std::thread::sleep(SAMPLE_INTERVAL);
            if let Some(signal) = self.signals.pending().next() {
                return Err(stop(128 + signal as u8, format!("it received signal {signal}")));
            }
            if self.cgroups.oom_kills() > oom_kills {
                oom_kills = self.cgroups.oom_kills();
                let running = sample.running();
                self.log.report(format_args!(
                    "the kernel killed a process for lack of memory. Running: {running}"
                ));
            }
            if !has_refused_forks && self.cgroups.refused_forks() > 0 {
                has_refused_forks = true;
                let running = sample.running();
                self.log
                    .report(format_args!("the kernel refused a new thread at the limit. Running: {running}"));
            }
            if let Some(code) = family.try_wait() {
                return Ok(code);
            }
        }
    }
}

/// Returns whether this process may create the namespaces. Even root may not in most containers.
#[expect(clippy::disallowed_methods, reason = "the runner cannot depend on the tests' library")]
fn can_unshare() -> bool {
    let mut trial = from_words(&in_namespaces(vec!["true".into()]));
    trial.stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

/// Returns a command that runs `command` in the cgroups and namespaces. The runner itself stays outside, so that it
/// keeps working when the run has reached a limit.
fn confine(command: &[String], cgroups: &Cgroups, has_namespaces: bool) -> Command {
    let mut words: Vec<String> = vec![];
    for entrance in cgroups.entrances() {
        words.extend(["sh", "-c", ENTER_CGROUP, &entrance.to_string_lossy()].map(String::from));
    }
    words.extend(if has_namespaces { in_namespaces(command.to_vec()) } else { command.to_vec() });
    from_words(&words)
}

fn in_namespaces(command: Vec<String>) -> Vec<String> {
    UNSHARE.split(' ').chain(["bash", "-c", INIT, "init"]).map(String::from).chain(command).collect()
}

fn from_words(words: &[String]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}

/// Returns a line that says which limits apply, and what enforces them.
fn describe(limits: &Limits, cgroups: &Cgroups, has_namespaces: bool) -> String {
    let enforcer = |has_cgroup: bool| if has_cgroup { "cgroup and watchdog" } else { "watchdog only" };
    format!(
        "limits: {:?}, {} MiB of memory ({}), {} threads ({}), {}",
        limits.time,
        limits.memory_mib,
        enforcer(cgroups.limits_memory()),
        limits.threads,
        enforcer(cgroups.limits_threads()),
        if has_namespaces { "own PID and mount namespaces" } else { "no namespaces (they need root)" },
    )
}
