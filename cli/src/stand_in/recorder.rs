//! The process that records a stand-in's guest. Its standard input is a socket to the front, and its standard error is
//! a log.

use super::channel::Message;
use super::daemon::Daemon;
use super::link::Link;
use super::naming;
use super::outage;
use super::pending_writes;
use super::pid_file::PidFile;
use super::report::{End, Reporter, State};
use super::script::Script;
use super::test_name::TestName;
use crate::catalog::run_ending::{self, Changes};
use crate::cluster::{Cluster, is_outage};
use crate::exit::OK;
use crate::process::signals::Signals;
use anyhow::{Context, Result, ensure};
use heddle_link::private::private_dir;
use heddle_link::tls::Credentials;
use heddle_node::control::console::{CRASHED, Console, Watermarks};
use heddle_node::delivery::change::{Action, Change};
use heddle_node::delivery::{OutagePolicy, Recorded};
use heddle_node::host::user_settings::close_inherited_files;
use heddle_node::qemu::install::builds::UnknownMachine;
use heddle_node::qemu::record::{self, Caller, MissingFile, Planned, QemuExit, QemuRequest, RejectedByQemu};
use heddle_proto::run::{RunFailure, RunOptions, RunOutcome, TEST};
use heddle_qemu::command::{Cpus, PlanMode, StdinUse};
use heddle_store::StoreError;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;

/// The first argument with which the front starts the recorder.
pub const ENTER: &str = "stand-in-recorder";
/// The label that holds the changes that Heddle made to the command line.
const NOTES_LABEL: &str = "notes";
/// The maximum size of the outbox, as for `heddle record`.
const OUTBOX_BYTES: u64 = 256 << 20;
/// The time after which a QEMU that neither is ready nor has failed counts as started. A busy guest without timers keeps
/// it from answering.
const START_GRACE: Duration = Duration::from_secs(2);
/// That time for a QEMU with a listening socket. It may be waiting for a client, which may wait for its message.
const SERVER_START_GRACE: Duration = Duration::from_millis(300);
/// The distance between the chaos seeds of one test's guests. It is odd, so that they also differ in speed.
const SEED_STRIDE: u64 = 1_000_003;
const POLL: Duration = Duration::from_millis(10);

/// The state of one stand-in's recorder.
struct Recorder {
    script: Script,
    link: Arc<Link>,
    front: Pid,
    /// The process that takes the place of the front, with `-daemonize`.
    daemon: Mutex<Option<Daemon>>,
    reporter: Reporter,
    /// The guest's name without a number.
    base_name: String,
    /// The test that has started the guest.
    test: Option<TestName>,
    chaos_seed: Option<u64>,
    /// The name that is unique within the run, once the guest needs one.
    name: OnceLock<String>,
    /// The signal that ends the guest, once one has arrived.
    signal: Arc<OnceLock<Signal>>,
    /// Whether QEMU has exited. Later signals are ignored, above all the one that the exit of the front causes.
    has_ended: AtomicBool,
    pid_file: Mutex<Option<PidFile>>,
    /// The announcement of disk writes, from the signal until they are done.
    pending_writes: Mutex<Option<File>>,
    /// The thread that passes on QEMU's standard error.
    stderr: Mutex<Option<JoinHandle<String>>>,
    /// The end of QEMU, until it has been passed on to the front.
    exit: Mutex<Option<QemuExit>>,
}

/// Records the guest of the front, which is this process's parent.
pub async fn run() -> Result<u8> {
    let mut signals = Signals::catch()?;
    // If the harness kills the front, stop the guest cleanly.
    set_parent_process_death_signal(Some(Signal::TERM))?;
    let front = socket_peercred(std::io::stdin()).context("cannot identify the stand-in")?.pid;
    ensure!(getppid() == Some(front), "the stand-in was killed before it could start its guest");
    let link = Link::open()?;
    let arguments = link.read_arguments().context("cannot receive the stand-in's command line")?;
    let (path, arguments) = arguments.split_first().context("the path of the stand-in is missing")?;
    let script = Script::load(path.as_ref())?;
    let texts: Vec<String> = arguments.iter().map(|argument| argument.to_string_lossy().into()).collect();
    let base_name = naming::guest_name(&texts);
    let test = TestName::current(&script.settings.outer_tests);
    let recorder = Arc::new(Recorder {
        reporter: Reporter::new(script.run_dir.as_deref(), base_name.clone(), test.clone()),
        chaos_seed: chaos_seed(&script, test.as_ref().map_or(&base_name, |test| &test.name)),
        base_name,
        test,
        name: OnceLock::new(),
        link,
        front,
        daemon: Mutex::default(),
        signal: Arc::default(),
        has_ended: AtomicBool::new(false),
        pid_file: Mutex::default(),
        pending_writes: Mutex::default(),
        stderr: Mutex::default(),
        exit: Mutex::default(),
        script,
    });
    let mut cluster = None;
    let recorded = async {
        ensure!(
            arguments.iter().all(|argument| argument.to_str().is_some()),
            "the command line is not valid UTF-8"
        );
        let planned = tokio::select! {
            planned = recorder.plan(&texts) => planned?,
            signal = signals.next() => return recorder.abort(signal),
        };
        let connected = recorder.connect().await;
        if connected.is_err() {
            recorder.reporter.update(|report| report.is_lost = true);
        }
        let cluster = cluster.insert(connected?);
        recorder.record(cluster, planned, &texts, &mut signals).await
    };
    match recorded.await {
        Ok(()) => recorder.pass_on_exit(),
        Err(error) => recorder.handle_failure(&error),
    }
    close_inherited_files();
    if let Some(cluster) = cluster {
        cluster.close().await;
    }
    Ok(OK)
}

impl Recorder {
    async fn plan(&self, arguments: &[String]) -> Result<Planned> {
        let command = [&[self.script.qemu.display().to_string()], arguments].concat();
        let run_dir = self.script.run_dir.clone();
        let cpus = self.script.settings.cpus_max.map_or(Cpus::AsGiven, Cpus::AtMost);
        let sleep = self.script.settings.sleep;
        let planning = move || {
            pending_writes::wait(run_dir.as_deref());
            record::plan(
                &command,
                record::PlanOptions { infers_roles: true, mode: PlanMode::StandIn, cpus, sleep },
            )
        };
        let mut planned = tokio::task::spawn_blocking(planning).await??;
        if let Some(seed) = self.chaos_seed {
            planned.add_chaos(seed);
            if !planned.build.is_tapped {
                planned
                    .plan
                    .notes
                    .push("chaos varies only the CPU's speed, because this QEMU lacks the tap".into());
            }
        }
        let plan = &planned.plan;
        ensure!(
            !plan.lifecycle.is_daemon || plan.stdin == StdinUse::Unused,
            "-daemonize cannot be used with stdio"
        );
        Ok(planned)
    }

    async fn connect(&self) -> Result<Cluster> {
        if let Some(dir) = &self.script.settings.tls {
            Credentials::load(dir)?.adopt();
        }
        let run_dir = self.script.run_dir.as_deref().filter(|_| !self.script.settings.is_strict);
        let cluster = outage::open(self.script.settings.cluster.as_deref(), run_dir).await?;
        private_dir(&cluster.outbox_dir, true)?;
        Ok(cluster)
    }

    /// Returns the guest's name. The first call takes the next number for it, so a rejected line must not call this.
    fn name(&self) -> String {
        let numbered = || match &self.script.run_dir {
            Some(dir) => naming::numbered(dir, &self.base_name),
            None => self.base_name.clone(),
        };
        self.name.get_or_init(numbered).clone()
    }

    /// Ends the stand-in because a signal has arrived before the guest could start.
    fn abort(&self, signal: Signal) -> Result<()> {
        self.link.give_up();
        self.reporter.update(|report| {
            report.guest.recording = self.name();
            report.guest.state = State::Failed;
            report.is_lost = true;
            let problem = format!(
                "signal {} arrived while Heddle was still storing the guest's files",
                signal.as_raw()
            );
            report.guest.problems.push(problem);
        });
        let status = ExitStatus::from_raw(signal.as_raw());
        *self.exit.lock() = Some(QemuExit::Status(status));
        Ok(())
    }

    async fn record(
        self: &Arc<Self>,
        cluster: &Cluster,
        planned: Planned,
        arguments: &[String],
        signals: &mut Signals,
    ) -> Result<()> {
        let stdin = planned.plan.stdin;
        let (stop_sender, stop) = mpsc::unbounded_channel();
        let has_images = !planned.plan.disks.is_empty();
        let request = self.request(cluster, planned, arguments)?;
        let link = self.link.clone();
        let output = Box::new(move |bytes: &[u8]| {
            link.start(stdin);
            link.send(Message::Stdout(bytes.into()));
        });
        let console = Console { input: self.link.input(), output, stop };
        let watermarks = Watermarks::default();
        let coordinator = Some(cluster.file.coordinator.clone());
        let mut recording = record::record(&cluster.store, coordinator, request, console, watermarks.clone());
        let starting = async {
            while !watermarks.is_running.load(Ordering::Relaxed) {
                tokio::time::sleep(POLL).await;
            }
            self.reporter.update(|report| report.guest.id = watermarks.recording.get().copied());
            let is_server = arguments.iter().any(|argument| argument.contains(",server"));
            tokio::time::sleep(if is_server { SERVER_START_GRACE } else { START_GRACE }).await;
            self.link.start(stdin);
            std::future::pending::<()>().await;
        };
        let mut starting = std::pin::pin!(starting);
        let recorded = loop {
            tokio::select! {
                recorded = &mut recording => break recorded?,
                () = &mut starting => {}
                // Storing a large disk takes long, and must not delay the end.
                signal = self.next_signal(signals) => match watermarks.recording.get() {
                    None => return self.abort(signal),
                    Some(_) if !self.has_ended.load(Ordering::SeqCst) && self.signal.set(signal).is_ok() => {
                        self.reporter.update(|report| report.guest.state = State::Ending);
                        let mut pending = self.pending_writes.lock();
                        if has_images && !self.has_ended.load(Ordering::SeqCst) {
                            *pending = pending_writes::announce(self.script.run_dir.as_deref());
                        }
                        let _ = stop_sender.send(128 + signal.as_raw() as u16);
                    }
                    Some(_) => {}
                },
            }
        };
        self.conclude(cluster, &recorded, arguments).await;
        Ok(())
    }

    fn request(
        self: &Arc<Self>,
        cluster: &Cluster,
        planned: Planned,
        arguments: &[String],
    ) -> Result<QemuRequest> {
        let plan = &planned.plan;
        let name = self.name();
        let stdin = plan.stdin;
        let is_daemon = plan.lifecycle.is_daemon;
        let mut pid = self.front;
        if is_daemon {
            pid = self.daemon.lock().insert(Daemon::start(&self.script.qemu, arguments)?).pid;
        }
        if let Some(path) = &plan.lifecycle.pid_file {
            *self.pid_file.lock() = Some(PidFile::create(path, pid.as_raw_nonzero().get())?);
        }
        self.reporter.update(|report| {
            report.guest.recording = name.clone();
            report.guest.notes = plan.notes.clone();
            report.guest.problems.clone_from(&plan.warnings);
        });
        let mut labels = self.script.settings.labels.clone();
        if let Some(test) = &self.test {
            labels.entry(TEST.into()).or_insert_with(|| test.label());
        }
        if self.chaos_seed.is_some() {
            RunOptions { chaos_seed: self.chaos_seed, ..RunOptions::from_labels(&labels) }
                .write_to(&mut labels);
        }
        let notes = [&plan.notes[..], &plan.warnings].concat().join("; ");
        labels.extend((!notes.is_empty()).then(|| (NOTES_LABEL.into(), notes)));
        self.link.warn_at_start(record::format_warnings(plan));
        if is_daemon {
            set_parent_process_death_signal(None)?;
        }

        let (stderr_reader, stderr) = std::io::pipe().context("cannot create a pipe")?;
        *self.stderr.lock() = Some(self.link.forward_stderr(stderr_reader));
        let link = self.link.clone();
        let recorder = self.clone();
        let on_ready = move || {
            link.start(stdin);
            if is_daemon {
                link.send(Message::exit(0));
            }
        };
        let on_exit = move |exit: QemuExit| {
            recorder.has_ended.store(true, Ordering::SeqCst);
            recorder.pending_writes.lock().take();
            if matches!(exit, QemuExit::NotStarted(_)) && recorder.link.give_up() {
                return;
            }
            recorder.link.start(stdin);
            recorder.finish_stderr();
            close_inherited_files();
            recorder.reporter.update(|report| report.guest.state = State::Ending);
            *recorder.exit.lock() = Some(exit);
            // Only `heddle exec` waits for the recording to be sealed. Any other user may want it at once.
            if recorder.script.run_dir.is_some() {
                recorder.pass_on_exit();
            }
        };
        Ok(QemuRequest {
            name: Some(name),
            labels,
            planned,
            snapshot_every: 0,
            last_snapshot: true,
            keep_last: None,
            outbox_dir: cluster.outbox_dir.clone(),
            outbox_bytes: OUTBOX_BYTES,
            is_foreign: false,
            writes_back: true,
            caller: Caller {
                stderr: Some(OwnedFd::from(stderr).into()),
                is_stderr_console: false,
                has_plain_input: true,
                on_outage: if self.script.settings.is_strict {
                    OutagePolicy::Pause
                } else {
                    OutagePolicy::RunOn
                },
                signal: self.signal.clone(),
                on_ready: Some(Box::new(on_ready)),
                on_exit: Some(Box::new(on_exit)),
            },
        })
    }

    /// Waits until QEMU's standard error has been passed on, and returns the part that was held back.
    fn finish_stderr(&self) -> String {
        self.stderr.lock().take().and_then(|thread| thread.join().ok()).unwrap_or_default()
    }

    /// Waits for a signal. If it came from the death of the process in the PID file, gives up that file at once.
    async fn next_signal(&self, signals: &mut Signals) -> Signal {
        let signal = signals.next().await;
        self.abandon_pid_file_if_killed();
        signal
    }

    fn abandon_pid_file_if_killed(&self) {
        let is_dead =
            self.daemon.lock().as_ref().map_or_else(|| getppid() != Some(self.front), Daemon::is_dead);
        if let Some(pid_file) = self.pid_file.lock().take_if(|_| is_dead) {
            pid_file.abandon();
        }
    }

    /// Removes the PID file, and ends the daemon.
    fn release_pid(&self) {
        self.abandon_pid_file_if_killed();
        self.pid_file.lock().take();
        if let Some(daemon) = self.daemon.lock().take() {
            daemon.stop();
        }
    }

    /// Makes the front exit as QEMU did, if that has not happened yet.
    fn pass_on_exit(&self) {
        self.release_pid();
        match self.exit.lock().take() {
            Some(QemuExit::Status(status) | QemuExit::NotStarted(status)) => {
                self.link.send(Message::Exit(status))
            }
            Some(QemuExit::Failed(reason)) => {
                self.link.fail(&reason);
                self.reporter.update(|report| report.guest.problems.push(reason));
            }
            None => {}
        }
    }

    async fn conclude(&self, cluster: &Cluster, recorded: &Recorded, arguments: &[String]) {
        let was_interrupted = self.signal.get().is_some();
        let has_exited = !was_interrupted && recorded.cutoff.is_none() && recorded.guest_end.is_exit();
        let original_code = run_ending::debug_exit_code(arguments, recorded.exit_code).filter(|_| has_exited);
        let failure = match recorded.guest_end.failure() {
            Some(reason) => Some(reason.into()),
            None if was_interrupted || recorded.exit_code == 0 || original_code.is_some() => None,
            None => Some(format!("the guest's exit code is {}", recorded.exit_code)),
        };
        let options = RunOptions {
            original_code,
            was_interrupted,
            chaos_seed: self.chaos_seed,
            ..RunOptions::default()
        };
        let mut labels =
            Vec::from_iter(run_ending::options_labels(&options).filter(|_| !recorded.is_truncated));
        // Only `heddle exec` learns whether a signal came from a harness that was satisfied, or from a timeout.
        let is_terminated = self.signal.get().is_some_and(|signal| *signal != Signal::INT);
        let reason =
            failure.as_deref().or(is_terminated.then_some("a signal ended it outside `heddle exec`"));
        let outcome = match failure {
            Some(_) => Some(RunOutcome::Failed),
            None => {
                (has_exited && original_code.is_none() && !recorded.has_crashed).then_some(RunOutcome::Passed)
            }
        };
        if self.script.run_dir.is_none() && (outcome.is_some() || reason.is_some()) {
            labels.push(Action::Label(run_ending::end_labels(outcome, reason.map(RunFailure::new).as_ref())));
        }
        self.store_labels(cluster, recorded, labels).await;
        if let Some(reason) =
            recorded.truncation.filter(|_| self.script.settings.is_strict && self.script.run_dir.is_none())
        {
            *self.exit.lock() =
                Some(QemuExit::Failed(format!("the recording is truncated, because {reason}")));
        }
        self.reporter.update(|report| {
            report.end = match () {
                () if failure.is_some() => End::Failed,
                () if original_code.is_some() => End::DebugExit,
                () if recorded.has_crashed => End::Crash,
                () if has_exited => End::Exited,
                () => End::WithoutCode,
            };
            let guest = &mut report.guest;
            guest.state = if recorded.is_pending { State::Pending } else { State::Recorded };
            report.is_lost = recorded.truncation.is_some();
            guest.id = Some(recorded.id);
            report.token = recorded.token;
            guest.exit_code = Some(recorded.exit_code);
            guest.instructions = recorded.end.icount;
            guest.problems.extend(recorded.has_crashed.then(|| CRASHED.into()));
            guest.problems.extend(recorded.disk_writes.warnings.clone());
            if let Some(reason) = recorded.truncation {
                guest.problems.push(format!("the guest ran on when {reason}, so the recording is truncated"));
            } else if recorded.is_truncated {
                guest.problems.push("QEMU did not exit cleanly, so the recording is truncated".into());
            }
        });
    }

    /// Labels the recording. Without `heddle exec`, also reports whatever still has to be uploaded.
    async fn store_labels(&self, cluster: &Cluster, recorded: &Recorded, labels: Vec<Action>) {
        let store = (!recorded.is_pending).then_some(&cluster.store);
        let mut changes = Changes { store, outbox_dir: &cluster.outbox_dir };
        for action in labels {
            changes.make(Change { id: recorded.id, token: recorded.token, action }).await;
        }
        if changes.store.is_none() && self.script.run_dir.is_none() {
            let advice = self.script.settings.upload_advice(&cluster.outbox_dir);
            match self.script.settings.is_strict {
                true => *self.exit.lock() = Some(QemuExit::Failed(advice)),
                false => self.reporter.update(|report| report.guest.problems.push(advice)),
            }
        }
    }

    /// Lets the guest run on plain QEMU if it has not started yet. Otherwise ends the stand-in.
    fn handle_failure(&self, error: &anyhow::Error) {
        let has_started = !self.link.give_up();
        let parts = [format!("{error:#}").trim_end_matches([':', ' ']).into(), self.finish_stderr()];
        let reason = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ");
        self.script.run_dir.iter().filter(|_| is_outage(error)).for_each(|dir| outage::remember(dir));
        let report = |state| {
            self.reporter.update(|report| {
                report.guest.state = state;
                report.is_lost |= has_started || error.is::<StoreError>() || lacks_resources(error);
                report.guest.notes.retain(|_| has_started);
                if state != State::Invalid {
                    report.guest.recording = self.name();
                    report.guest.problems.push(reason.clone());
                }
            });
        };
        if has_started {
            report(State::Failed);
            self.pass_on_exit();
            // The front reads only the first message that ends it.
            return self.link.fail(&reason);
        }
        self.release_pid();
        let is_invalid = fails_on_plain_qemu(error);
        if self.script.settings.is_strict && !is_invalid {
            report(State::Refused);
            return self.link.fail(&reason);
        }
        report(if is_invalid { State::Invalid } else { State::Unrecorded });
        self.link.send(Message::RunPlain);
    }
}

/// Returns the chaos seed of a guest of `test`. Its first guest has the run's seed, whichever other tests the command runs.
/// Each further guest has a seed that no nearby run uses.
fn chaos_seed(script: &Script, test: &str) -> Option<u64> {
    let seed = script.settings.chaos_seed?;
    Some(seed.wrapping_add(naming::earlier_guests(script.run_dir.as_ref()?, test) * SEED_STRIDE))
}

/// Returns whether an error means that the host has run out of disk space, memory or file descriptors.
fn lacks_resources(error: &anyhow::Error) -> bool {
    let mut codes = error.chain().filter_map(|cause| {
        cause.downcast_ref().copied().or_else(|| Errno::from_io_error(cause.downcast_ref()?))
    });
    codes.any(|code| {
        [Errno::NOSPC, Errno::DQUOT, Errno::FBIG, Errno::NOMEM, Errno::MFILE, Errno::NFILE].contains(&code)
    })
}

/// Returns whether plain QEMU is certain to reject the command line too. Harnesses provoke such errors on purpose, and
/// expect QEMU's message.
fn fails_on_plain_qemu(error: &anyhow::Error) -> bool {
    // With these characters, a name may be a URL or a list that only QEMU understands.
    let is_plain_path = |file: &MissingFile| !file.path.to_string_lossy().contains([':', ',', ' ']);
    error.is::<RejectedByQemu>()
        || error.downcast_ref().is_some_and(is_plain_path)
        || error.downcast_ref().is_some_and(UnknownMachine::is_certain)
}
