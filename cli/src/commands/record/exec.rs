//! `heddle exec`: runs a command with stand-ins for QEMU on its `PATH`, and so records every guest that it starts.

mod summary;
mod verdict;

use crate::args::{Exec, Format, KeepRecordings};
use crate::catalog::run_ending::{self, Changes};
use crate::cluster::{Cluster, is_outage, outbox_dir_for};
use crate::exit::{INCOMPATIBLE, NO_QUORUM, NOTHING, OK, USAGE, coded};
use crate::process::signals::shutdown_signal;
use crate::process::signals::unless_ignored;
use crate::stand_in::report::{self, Report, State};
use crate::stand_in::script::{RUN_VARIABLE, Script, Settings};
use crate::stand_in::{self, cover, outage};
use crate::work::series::{self, RunVerification};
use anyhow::{Context, Result, ensure};
use heddle_link::private::private_dir;
use heddle_link::temporary::Temporary;
use heddle_node::delivery::change::{Action, Change};
use heddle_node::delivery::{is_reachable, leftover};
use heddle_node::host::user_settings;
use heddle_node::host::xdg::{BaseDir, heddle_dir};
use heddle_node::qemu::install::discovery::{installed_qemus, is_qemu};
use heddle_node::transfer::recovery;
use heddle_proto::run::EXEC;
use heddle_proto::wire::RecordingState;
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use summary::Summary;
use verdict::Verdict;

/// The time after the command's end for which a running guest is expected to end too. The command may have signalled it
/// without waiting.
const END_GRACE: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// Runs `heddle exec`, and exits as the command did.
pub async fn run(command: Exec, mut settings: Settings, format: Format) -> Result<u8> {
    if command.stand_ins.smp && command.command[0].to_str().is_some_and(|word| word.parse::<u32>().is_ok()) {
        return Err(coded(USAGE, "--smp takes no number here; each guest gets the CPUs of its own -smp"));
    }
    settings.labels.entry(EXEC.into()).or_insert_with(|| format!("run-{:08x}", rand::random::<u32>()));
    settings.labels.extend([verdict::pending().to_label()]);
    settings.environment = recorder_environment();
    let dir = Temporary::new("heddle-exec-").context("cannot create a directory for the stand-ins")?;
    ensure!(
        !dir.path().to_string_lossy().contains(':'),
        "cannot put {} on the PATH, because it contains a colon; set TMPDIR to another directory",
        dir.path().display()
    );
    cover::prepare(&command.qemu, &mut settings, dir.path())?;
    settings.save(dir.path())?;
    std::fs::write(dir.path().join(report::ALL_WRITTEN), "")
        .with_context(|| format!("cannot write to {}", dir.path().display()))?;
    let child = with_stand_ins(&command, dir.path())?;
    let mut cluster = match Cluster::open(settings.cluster.as_deref()).await {
        Err(error) if is_outage(&error) && !command.verify && !command.stand_ins.strict => {
            eprintln!("heddle: warning: {error:#}; until it does, guests run unrecorded");
            outage::remember(dir.path());
            None
        }
        opened => Some(opened?),
    };
    let ended = run_and_report(&mut cluster, &command, &settings, child, dir.path(), format).await;
    if let Some(cluster) = cluster {
        cluster.close().await;
    }
    drop(dir);
    let (status, own_code) = ended?;
    Ok(if status.success() { own_code } else { stand_in::exit_like(status) })
}

/// Runs the command and prints the summary. Returns the command's status, and the exit code to use if it has passed.
async fn run_and_report(
    cluster: &mut Option<Cluster>,
    command: &Exec,
    settings: &Settings,
    child: Command,
    dir: &Path,
    format: Format,
) -> Result<(ExitStatus, u8)> {
    let outbox_dir = match cluster {
        Some(cluster) => cluster.outbox_dir.clone(),
        None => outbox_dir_for(settings.cluster.as_deref().unwrap_or_default())?,
    };
    private_dir(&outbox_dir, true)?;
    let (status, signal) = tokio::select! {
        ended = run_to_end(child) => ended?,
        never = outage::watch(settings.cluster.as_deref(), dir) => match never {},
    };
    let program = Path::new(&command.command[0]).file_name().unwrap_or_default();
    let verdict =
        Verdict { status, signal, is_qemu: program.as_encoded_bytes().starts_with(b"qemu-system-") };
    let mut reports = collect_reports(dir).await;
    let has_recordings = reports.iter().any(|report| report.guest.id.is_some());
    if cluster.is_none() && has_recordings {
        *cluster = Cluster::open(settings.cluster.as_deref()).await.ok();
    }
    let mut changes = Changes { store: None, outbox_dir: &outbox_dir };
    if let Some(cluster) = &*cluster
        && upload_leftovers(cluster, &mut reports).await
    {
        changes.store = Some(&cluster.store);
    }
    let recorded = reports.iter().filter(|report| report.guest.state == State::Recorded);
    let recorded: Vec<_> = recorded.filter_map(|report| Some((report.guest.id?, report))).collect();
    let lacks_recording =
        reports.iter().any(|report| matches!(report.guest.state, State::Refused | State::Failed));
    let strict_code = (command.stand_ins.strict && lacks_recording).then_some(INCOMPATIBLE);
    let needs_guest = command.verify || command.stand_ins.strict;
    let has_pending = reports.iter().any(|report| report.guest.state == State::Pending);
    let lacks_report = !dir.join(report::ALL_WRITTEN).exists();
    if lacks_report {
        eprintln!(
            "heddle: warning: the summary is incomplete, because {} was full or removed",
            dir.display()
        );
    }
    let is_incomplete = has_pending || lacks_report || reports.iter().any(|report| report.is_lost);
    let strict_code = strict_code.or((needs_guest && is_incomplete).then_some(NO_QUORUM));
    let is_kept = command.keep == KeepRecordings::All || !verdict.has_passed() || strict_code.is_some();
    for (report, failure) in reports.iter().zip(verdict.failures(&reports)) {
        // The command cannot have judged a guest that has outlived it.
        let has_ended = matches!(report.guest.state, State::Recorded | State::Pending);
        let Some(id) = report.guest.id.filter(|_| has_ended) else { continue };
        let labels = run_ending::end_labels(verdict.outcome(report, failure.as_ref()), failure.as_ref());
        changes
            .make(Change { id, token: report.token, action: if is_kept { labels } else { Action::Delete } })
            .await;
    }
    let is_cut_off = has_recordings && changes.store.is_none();
    let mut summary = Summary {
        selector: format!("{EXEC}={}", settings.labels[EXEC]),
        upload_advice: (is_cut_off || has_pending).then(|| settings.upload_advice(&outbox_dir)),
        exit_code: status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or_default(),
        kept: is_kept,
        guests: reports.iter().map(|report| report.guest.clone()).collect(),
        verifications: vec![],
    };
    summary.print_text(&std::fs::read_to_string(dir.join(report::LOG)).unwrap_or_default(), format);
    if let Some(cluster) = cluster.as_ref().filter(|_| command.verify && is_kept && !is_cut_off) {
        let runs = recorded.iter().map(|(id, report)| (report.guest.recording.clone(), *id));
        summary.verifications = series::verify(cluster, runs.collect(), format).await;
    }
    summary.print_result(format)?;
    let unverified = summary.verifications.iter().map(RunVerification::exit_code).find(|code| *code != OK);
    let empty_code = (needs_guest && reports.is_empty() && strict_code.is_none() && verdict.has_passed())
        .then(|| {
            eprintln!("heddle: the command passed, but --verify and --strict need a guest to check");
            NOTHING
        });
    let outage_code = (needs_guest && is_cut_off).then_some(NO_QUORUM);
    if strict_code.or(outage_code) == Some(NO_QUORUM) {
        eprintln!("heddle: --verify and --strict fail, because the cluster lacks a part of the run");
    }
    let signal_code = verdict.signal.map(|signal| 128 + signal.as_raw() as u8);
    Ok((status, signal_code.or(unverified).or(strict_code).or(outage_code).or(empty_code).unwrap_or(OK)))
}

/// Uploads what recorders have left on disk, and updates their reports. Returns whether the store is reachable.
async fn upload_leftovers(cluster: &Cluster, reports: &mut [Report]) -> bool {
    let Cluster { store, coordinator, outbox_dir, .. } = cluster;
    let pending = reports.iter_mut().filter(|report| report.guest.state == State::Pending);
    let pending = Vec::from_iter(pending.filter_map(|report| Some((report.guest.id?, report))));
    if let Some((id, _)) = pending.last()
        && !is_reachable(store, *id).await
    {
        return false;
    }
    if !recovery::undelivered(outbox_dir).is_empty() {
        eprintln!("heddle: uploading what an outage has left in {}", outbox_dir.display());
    }
    let outcomes = match pending.is_empty() {
        true => recovery::recover(store, coordinator, outbox_dir).await,
        false => recovery::recover_all(store, coordinator, outbox_dir).await,
    };
    for outcome in outcomes {
        eprintln!("heddle: {outcome}");
        if matches!(outcome, recovery::Outcome::Failed(error) if is_outage(&error)) {
            return false;
        }
    }
    for (id, report) in pending.into_iter().filter(|(id, _)| !leftover::exists(outbox_dir, *id)) {
        let Ok(id) = leftover::final_id(store, id, &report.token).await else { return false };
        report.is_lost |= !store.get(id).await.is_ok_and(|row| row.state == RecordingState::Sealed);
        (report.guest.id, report.guest.state) = (Some(id), State::Recorded);
    }
    true
}

/// Returns the variables with which a recorder finds the same files and credentials as this process.
fn recorder_environment() -> BTreeMap<String, String> {
    let dirs = [
        ("XDG_DATA_HOME", BaseDir::Data),
        ("XDG_STATE_HOME", BaseDir::State),
        ("XDG_CACHE_HOME", BaseDir::Cache),
    ];
    let dirs = dirs.into_iter().filter_map(|(variable, base)| {
        Some((variable.into(), std::path::absolute(heddle_dir(base)?.parent()?).ok()?.to_str()?.into()))
    });
    let access = ["HEDDLE_TOKEN", crate::cluster::TUNNEL_VARIABLE].into_iter();
    let access = access.filter_map(|variable| Some((variable.into(), std::env::var(variable).ok()?)));
    dirs.chain(access).chain([("TMPDIR".into(), std::env::temp_dir().display().to_string())]).collect()
}

/// Writes the stand-ins into the run's directory, and returns the user's command with them first on its `PATH`.
fn with_stand_ins(command: &Exec, run_dir: &Path) -> Result<Command> {
    let write = |dir: &str, qemu: PathBuf| {
        let dir = run_dir.join(dir);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Script { qemu, run_dir: Some(run_dir.into()), settings: Settings::default() }.write(&dir)
    };
    for qemu in installed_qemus() {
        write("bin", qemu)?;
    }
    let mut program = PathBuf::from(&command.command[0]);
    if program.components().count() > 1 && is_qemu(&program) {
        program = write("command", std::path::absolute(program)?)?;
    }
    let others = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let search_path = [run_dir.join("bin").as_os_str(), &others].join(std::ffi::OsStr::new(":"));
    let mut child = Command::new(&program);
    if !command.qemu.is_empty() {
        child = Command::new("/proc/self/exe");
        child.arg(cover::ENTER).arg(run_dir).arg(program);
    }
    child.args(&command.command[1..]).env("PATH", search_path).env(RUN_VARIABLE, run_dir);
    Ok(child)
}

/// Runs the command, and passes on the signals that this process receives. Also returns the first of those.
async fn run_to_end(mut command: Command) -> Result<(ExitStatus, Option<Signal>)> {
    let signals = [Signal::TERM, Signal::HUP, Signal::INT, Signal::QUIT];
    // Install the handlers first, so that no signal leaves the command running alone.
    let handlers = signals.map(unless_ignored);
    let mut child = user_settings::spawn(&mut command).map_err(|error| {
        coded(cover::exit_code(&error), format!("cannot run {}: {error}", command.get_program().display()))
    })?;
    let pid = Pid::from_child(&child);
    let mut forwarding = tokio::task::JoinSet::new();
    let received = Arc::new(OnceLock::new());
    for (signal, first) in signals.into_iter().zip(handlers) {
        let received = received.clone();
        forwarding.spawn(async move {
            first.await;
            received.get_or_init(|| signal);
            loop {
                // The terminal sends the signals of Ctrl-C and Ctrl-\ to the command itself.
                if !(matches!(signal, Signal::INT | Signal::QUIT) && is_in_foreground()) {
                    let _ = kill_process(pid, signal);
                }
                unless_ignored(signal).await;
            }
        });
    }
    let status =
        tokio::task::spawn_blocking(move || child.wait()).await?.context("cannot wait for the command")?;
    Ok((status, received.get().copied()))
}

fn is_in_foreground() -> bool {
    let terminal = std::fs::File::open("/dev/tty");
    terminal.is_ok_and(|terminal| rustix::termios::tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp()))
}

/// Waits until the recordings of the guests that have ended are sealed, and returns the report of every guest.
async fn collect_reports(run_dir: &Path) -> Vec<Report> {
    let ended = Instant::now();
    let sealing = async {
        for path in report::list(run_dir) {
            while let (report, true) = report::read(&path)
                && (report.guest.state != State::Running || ended.elapsed() < END_GRACE)
            {
                tokio::time::sleep(POLL).await;
            }
        }
    };
    tokio::select! {
        () = sealing => {}
        () = shutdown_signal() => {}
    }
    let reports = report::list(run_dir).into_iter().map(|path| {
        let (mut report, is_alive) = report::read(&path);
        if !is_alive && matches!(report.guest.state, State::Running | State::Ending) {
            report.guest.state = State::Failed;
            report.is_lost = true;
            report.guest.problems.push("its recorder was killed, so its disk writes may be lost".into());
        }
        report
    });
    reports.filter(|report| report.guest.state != State::Invalid).collect()
}
