//! Reports the state of each guest to `heddle exec`, because a stand-in must print nothing of its own.
//!
//! Each recorder locks one file in the run's directory for as long as it lives, and appends a line of JSON whenever
//! its guest's state changes.

use super::test_name::{Harness, TestName};
use heddle_node::host::xdg::{BaseDir, heddle_dir};
use heddle_proto::RecordingId;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const EXTENSION: &str = "guest";
/// The file that receives the warnings of recorders.
pub const LOG: &str = "stand-ins.log";
/// The size at which the log of the stand-ins that run without `heddle exec` starts again.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// The progress of a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The guest is about to start, or is running.
    #[default]
    Running,
    /// The guest has ended or is being stopped, but its recording is not sealed yet.
    Ending,
    /// The recording is sealed.
    Recorded,
    /// The guest has ended, but a part of its recording is still on this machine.
    Pending,
    /// The guest could not be recorded, and ran on plain QEMU.
    Unrecorded,
    /// The guest could not be recorded, and `--strict` kept it from running.
    Refused,
    /// The recording failed after the guest had started.
    Failed,
    /// QEMU rejected the command line, so there was no guest.
    Invalid,
}

/// The facts about one guest, as `heddle exec -o json` prints them.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Guest {
    /// The name of the recording.
    pub recording: String,
    pub id: Option<RecordingId>,
    pub state: State,
    /// QEMU's exit code, or 128 plus the number of the signal that stopped it.
    pub exit_code: Option<u16>,
    pub instructions: u64,
    /// The changes that Heddle made to the command line.
    pub notes: Vec<String>,
    /// The reasons why the guest was not recorded, or why its recording may not replay.
    pub problems: Vec<String>,
}

impl Guest {
    /// Returns whether the guest has ended and has a recording.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Recorded | State::Pending)
    }
}

/// The end of a recorded guest, as far as it shows whether the guest passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The guest was stopped or reset the machine, or has not ended yet.
    #[default]
    WithoutCode,
    /// The guest powered off or exited with 0.
    Exited,
    /// The guest gave `isa-debug-exit` a code, whose meaning only the harness knows.
    DebugExit,
    /// A kernel panic, a triple fault or a watchdog reset the machine, which only a few guests do on purpose.
    Crash,
    /// The guest exited with another code, or reported a panic.
    Failed,
}

/// A line of a report.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub guest: Guest,
    /// The guest's name without a number.
    pub base_name: String,
    /// The test that started the guest.
    pub test: Option<TestName>,
    /// The time since the Unix epoch at which the stand-in started.
    pub started: Duration,
    /// The time at which the guest ended, or received the signal that ends it.
    pub ended: Option<Duration>,
    pub end: End,
    /// The token that authorizes deleting the recording.
    pub token: [u8; 16],
    /// Whether the guest, or the end of its run, is unrecorded although its command line can be recorded.
    pub is_lost: bool,
}

impl Report {
    /// Returns the number of nextest's attempt at the guest's test.
    pub fn attempt(&self) -> Option<usize> {
        if let Harness::Nextest { attempt } = self.test.as_ref()?.harness { attempt } else { None }
    }

    /// Returns whether the guest itself has shown a sign of failure.
    pub fn is_suspect(&self) -> bool {
        matches!(self.end, End::Failed | End::Crash)
    }

    /// Returns whether pytest or nextest has named the guest's test.
    pub fn is_in_suite(&self) -> bool {
        self.test.as_ref().is_some_and(|test| test.harness != Harness::Other)
    }

    /// Returns the guest's test or, if that is unknown, its name.
    pub fn subject(&self) -> String {
        self.test.as_ref().map_or_else(|| self.base_name.clone(), TestName::label)
    }
}

/// The file in the directory of a run that a stand-in deletes if it cannot write its report. Deleting needs no disk space.
pub const ALL_WRITTEN: &str = "all-written";

/// The writing end of one guest's report.
pub struct Reporter {
    run_dir: Option<PathBuf>,
    state: Mutex<(Option<File>, Report)>,
}

impl Reporter {
    /// Starts the report in the directory of a run. Without a run, problems go to the log instead.
    pub fn new(run_dir: Option<&Path>, base_name: String, test: Option<TestName>) -> Reporter {
        let started = now();
        let file = run_dir.and_then(|dir| {
            let file = File::create_new(dir.join(format!(
                "{:020}-{}.{EXTENSION}",
                started.as_nanos(),
                std::process::id()
            )))
            .ok()?;
            flock(&file, FlockOperation::LockExclusive).ok().map(|()| file)
        });
        let report = Report { base_name, test, started, ..Report::default() };
        let reporter = Reporter { run_dir: run_dir.map(Into::into), state: Mutex::new((file, report)) };
        reporter.update(|report| report.guest.recording.clone_from(&report.base_name));
        reporter
    }

    /// Changes the report, and publishes it.
    pub fn update(&self, change: impl FnOnce(&mut Report)) {
        let (file, report) = &mut *self.state.lock();
        let known = report.guest.problems.len();
        change(report);
        if report.guest.state != State::Running {
            report.ended.get_or_insert_with(now);
        }
        if let (Some(file), Ok(json)) = (file, serde_json::to_string(report))
            && file.write_all((json + "\n").as_bytes()).is_ok()
        {
            return;
        }
        if let Some(dir) = &self.run_dir {
            let _ = std::fs::remove_file(dir.join(ALL_WRITTEN));
        }
        for problem in report.guest.problems.iter().skip(known) {
            tracing::warn!("{}: {problem}", report.guest.recording);
        }
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the paths of all reports of a run, in the order in which the guests started.
pub fn list(run_dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(run_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // The file that counts the guests of one name may have any extension.
    let is_report = |path: &PathBuf| {
        path.extension().is_some_and(|found| found == EXTENSION)
            && path.file_name().is_some_and(|name| name.as_encoded_bytes()[0].is_ascii_digit())
    };
    let mut paths: Vec<PathBuf> = paths.filter(is_report).collect();
    paths.sort();
    paths
}

/// Returns the newest state in a report, and whether its recorder is still alive.
pub fn read(path: &Path) -> (Report, bool) {
    let is_alive =
        File::open(path).is_ok_and(|file| flock(file, FlockOperation::NonBlockingLockShared).is_err());
    let text = std::fs::read_to_string(path).unwrap_or_default();
    match text.lines().rev().find_map(|line| serde_json::from_str(line).ok()) {
        Some(report) => (report, is_alive),
        // The recorder has only just created the file.
        None => (Report::default(), true),
    }
}

/// Returns the directory that stand-ins share: that of their run, or else the user's state directory.
pub fn directory(run_dir: Option<&Path>) -> Option<PathBuf> {
    let dir = run_dir.map(PathBuf::from).or_else(|| heddle_dir(BaseDir::State))?;
    heddle_link::private::private_dir(&dir, false).ok().map(|()| dir)
}

/// Opens the log in that directory.
pub fn open_log(run_dir: Option<&Path>) -> Option<File> {
    let file = File::options().create(true).append(true).open(directory(run_dir)?.join(LOG)).ok()?;
    if file.metadata().ok()?.len() > LOG_BYTES_MAX {
        file.set_len(0).ok()?;
    }
    Some(file)
}
