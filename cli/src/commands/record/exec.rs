//! `heddle exec`: runs a command with stand-ins for QEMU on its `PATH`, and so records every guest that it starts.

mod attribution;
mod command;
mod judgement;
mod results;
mod retries;
mod runner;
mod summary;
mod tally;
mod verdict;

use crate::args::{Exec, Format, KeepRecordings};
use crate::cluster::{Cluster, is_outage};
use crate::exit::{DIVERGED, INCOMPATIBLE, NO_QUORUM, NOTHING, OK, TIMEOUT, USAGE, coded};
use crate::output::{self, eprint_line, plain};
use crate::stand_in::report::{self, State};
use crate::stand_in::script::Settings;
use crate::stand_in::test_name::TestName;
use crate::stand_in::{self, cover, outage};
use crate::work::series::{self, RunVerification};
use crate::work::sources::Sources;
use anyhow::{Context, Result, ensure};
use command::UserCommand;
use heddle_link::temporary::Temporary;
use heddle_node::host::user_settings;
use heddle_node::host::xdg::{BaseDir, heddle_dir};
use heddle_proto::run::EXEC;
use judgement::Judgement;
use runner::{Run, Runner};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use summary::Summary;
use tally::{RunId, Tally};

/// The state of all runs of the command. Without `--repeat`, there is one run.
struct Series<'a> {
    runner: Runner<'a>,
    format: Format,
    tally: Tally,
    /// The command's status in the first run in which it failed.
    status: ExitStatus,
    /// The signal that has ended the series early.
    signal: Option<Signal>,
    /// The exit code for the first run that `--strict` or `--verify` does not accept.
    strict_code: Option<u8>,
    /// Whether a part of a run has not reached the cluster.
    is_cut_off: bool,
    /// The warnings that have been printed.
    warnings: Vec<String>,
    /// The tests whose guest has failed in a run that passed.
    tolerated: BTreeSet<String>,
}

/// Runs `heddle exec`, and exits as the command did.
pub async fn run(arguments: Exec, mut settings: Settings, format: Format) -> Result<u8> {
    if arguments.stand_ins.smp == Some(None)
        && arguments.command[0].to_str().is_some_and(|word| word.parse::<u32>().is_ok())
    {
        return Err(coded(USAGE, "the number of CPUs needs an equals sign, as in --smp=2"));
    }
    if arguments.chaos == Some(None)
        && arguments.command[0].to_str().is_some_and(|word| word.parse::<u64>().is_ok())
    {
        return Err(coded(USAGE, "the seed needs an equals sign, as in --chaos=7"));
    }
    if let Some(dir) = arguments.results.as_ref().filter(|path| path.is_dir()) {
        return Err(coded(
            USAGE,
            format!("--results needs a JUnit file, but {} is a directory", dir.display()),
        ));
    }
    let sources = Sources::new(&arguments.sources)?;
    settings.labels.entry(EXEC.into()).or_insert_with(|| format!("run-{:08x}", rand::random::<u32>()));
    settings.labels.extend([verdict::pending().to_label()]);
    settings.environment = recorder_environment();
    settings.outer_tests = TestName::all();
    let dir = Temporary::new("heddle-exec-").context("cannot create a directory for the stand-ins")?;
    ensure!(
        !dir.path().to_string_lossy().contains(':'),
        "cannot put {} on the PATH, because it contains a colon; set TMPDIR to another directory",
        dir.path().display()
    );
    cover::prepare(&arguments.qemu, &mut settings, dir.path())?;
    let command = UserCommand::new(&arguments, dir.path())?;
    let cluster = match Cluster::open(settings.cluster.as_deref()).await {
        Err(error) if is_outage(&error) && !arguments.needs_guests() => {
            eprintln!("heddle: warning: {error:#}; until it does, guests run unrecorded");
            outage::remember(dir.path());
            None
        }
        opened => Some(opened?),
    };
    let mut series = Series {
        runner: Runner {
            arguments: &arguments,
            settings,
            command,
            dir: dir.path(),
            cluster,
            is_reachable: true,
        },
        format,
        tally: Tally::new(arguments.keep(), arguments.repeat.is_some()),
        status: ExitStatus::default(),
        signal: None,
        strict_code: None,
        is_cut_off: false,
        warnings: vec![],
        tolerated: BTreeSet::new(),
    };
    let own_code = series.run_and_report(sources).await;
    let Series { runner, status, .. } = series;
    if let Some(cluster) = runner.cluster {
        cluster.close().await;
    }
    drop(dir);
    let own_code = own_code?;
    Ok(if status.success() { own_code } else { stand_in::exit_like(status) })
}

impl Series<'_> {
    /// Runs the command and prints the summary. Returns the exit code to use if the command has always passed.
    async fn run_and_report(&mut self, sources: Option<Sources>) -> Result<u8> {
        let arguments = self.runner.arguments;
        let has_chaos = arguments.chaos.is_some() || (arguments.repeat.is_some() && !arguments.no_chaos);
        let seed =
            has_chaos.then(|| arguments.chaos.flatten().unwrap_or_else(|| rand::random::<u32>().into()));
        let ended = self.repeat(seed).await;
        if ended.is_err() && self.tally.runs == 0 {
            return ended.map(|()| OK);
        }
        let unneeded = self.tally.release_spares();
        self.runner.apply(unneeded).await?;
        if let Some(sources) = sources {
            let kept = self.tally.guests().iter().filter(|view| view.kept && view.guest.has_ended());
            self.runner.attach_sources(sources, kept.filter_map(|view| view.guest.id).collect()).await;
        }
        let code = self.report(seed).await;
        ended.and(code)
    }

    async fn repeat(&mut self, first_seed: Option<u64>) -> Result<()> {
        let Exec { repeat, until_fail, .. } = *self.runner.arguments;
        for number in 1..=repeat.unwrap_or(1) {
            let chaos_seed = first_seed.map(|seed| seed.wrapping_add((number - 1).into()));
            self.signal = self.runner.command.signal();
            if self.signal.is_some() {
                break;
            }
            let failed_before = self.tally.failed;
            self.run_once(Some(RunId { number, chaos_seed })).await?;
            if let Some(count) = repeat {
                let end = match self.tally.failed > failed_before {
                    _ if self.tally.runs < number => "was interrupted",
                    true => "failed",
                    false => "passed",
                };
                self.announce(&format!("run {number} of {count} {end}{}", series::seed_suffix(chaos_seed)));
            }
            if number == 1 && repeat > Some(1) && self.tally.guests().is_empty() {
                // The command line is probably wrong, so the other runs would fail too.
                if self.tally.failed > 0 {
                    break;
                }
                eprint_line(
                    "heddle: warning: the first run started no guest through a stand-in, so chaos has no effect",
                );
            }
            if until_fail && self.tally.failed > 0 {
                return if first_seed.is_some() { self.add_passing_runs().await } else { Ok(()) };
            }
        }
        Ok(())
    }

    /// Runs the command without chaos until `heddle diff` has two passing runs of each failed test, or until a run adds
    /// none. These runs are not counted, and the user gets the report of the failed run back.
    async fn add_passing_runs(&mut self) -> Result<()> {
        let mut missing = self.tally.missing_passes();
        let path = self.runner.arguments.results.as_ref().filter(|_| missing > 0);
        let is_absent = path.is_some_and(|path| path.symlink_metadata().is_err());
        let report =
            path.filter(|path| path.is_file()).and_then(|path| Some((path, std::fs::read(path).ok()?)));
        let mut ended = Ok(());
        while missing > 0 && ended.is_ok() && self.signal.is_none() {
            self.announce("running the command without chaos, because `heddle diff` needs two passing runs");
            ended = self.run_once(None).await;
            if std::mem::replace(&mut missing, self.tally.missing_passes()) == missing {
                break;
            }
        }
        if let Some(path) = path.filter(|path| is_absent && path.is_file()) {
            std::fs::remove_file(path)
                .with_context(|| format!("cannot remove {}, which is from a passing run", path.display()))?;
        }
        if let Some((path, bytes)) = report {
            user_settings::with_user_umask(|| std::fs::write(path, bytes))
                .with_context(|| format!("cannot restore the failed run's {}", path.display()))?;
        }
        ended
    }

    /// Runs the command, and labels or deletes the recordings. `id` is `None` for a run that is not counted.
    async fn run_once(&mut self, id: Option<RunId>) -> Result<()> {
        let run = self.runner.run(id.and_then(|id| id.chaos_seed)).await?;
        let arguments = self.runner.arguments;
        let strict_code = strict_code(arguments, &run);
        if id.is_some() && self.status.success() {
            self.status = run.verdict.status;
        }
        self.strict_code = self.strict_code.or(strict_code);
        let mut judgement = Judgement::new(&run, &mut self.tolerated);
        if strict_code.is_some() {
            judgement.guests.iter_mut().for_each(|guest| guest.is_needed = true);
        }
        let path = arguments.results.clone().unwrap_or_default();
        let mut warnings =
            Vec::from_iter(judgement.warnings.iter().map(|text| format!("{}: {text}", path.display())));
        warnings.extend(self.tolerated.iter().filter(|_| arguments.repeat.is_some()).map(|test| {
            format!("{test}: {}, but the command passed; such recordings are kept", verdict::GUEST_FAILED)
        }));
        for warning in warnings {
            if !self.warnings.contains(&warning) {
                eprint_line(format_args!("heddle: warning: {}", plain(&warning)));
                self.warnings.push(warning);
            }
        }
        let has_recordings = run.reports.iter().any(|report| report.guest.id.is_some());
        // A signal after the end of the only run changes nothing.
        self.signal = arguments.repeat.and(self.runner.command.signal()).or(run.verdict.signal);
        // The signal may have failed the tests, so this run does not count towards the failure rates.
        let changes = self.tally.add(run.reports, judgement, id.filter(|_| self.signal.is_none()));
        self.runner.apply(changes).await?;
        self.is_cut_off |= has_recordings && !self.runner.is_reachable;
        Ok(())
    }

    fn announce(&self, text: &str) {
        if !output::is_machine_readable(self.format) {
            eprint_line(format_args!("heddle: {text}"));
        }
    }

    /// Prints the summary, and verifies the recordings on request.
    async fn report(&self, chaos_seed: Option<u64>) -> Result<u8> {
        let Series { runner, tally, status, format, .. } = self;
        let Runner { arguments, settings, .. } = runner;
        let signal = self.signal;
        let guests = tally.guests();
        let has_pending = guests.iter().any(|view| view.guest.state == State::Pending);
        let outbox_dir = runner.outbox_dir()?;
        let mut summary = Summary {
            selector: format!("{EXEC}={}", settings.labels[EXEC]),
            upload_advice: (self.is_cut_off || has_pending).then(|| settings.upload_advice(&outbox_dir)),
            exit_code: status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or_default(),
            kept: arguments.keep() == KeepRecordings::All
                || !status.success()
                || signal.is_some()
                || self.strict_code.is_some()
                || guests.iter().any(|view| view.kept && view.guest.has_ended()),
            runs: tally.runs,
            failed: tally.failed,
            chaos_seed,
            tests: tally.tests(),
            was_interrupted: signal.is_some(),
            has_variety: tally.has_variety(),
            guests,
            warnings: &self.warnings,
            verifications: vec![],
            arguments,
        };
        summary
            .print_text(&std::fs::read_to_string(runner.dir.join(report::LOG)).unwrap_or_default(), *format);
        if let Some(cluster) = runner.cluster.as_ref().filter(|_| arguments.verify && !self.is_cut_off) {
            let recorded = guests.iter().filter(|view| view.kept && view.guest.state == State::Recorded);
            let runs = recorded.filter_map(|view| Some((view.guest.recording.clone(), view.guest.id?)));
            summary.verifications = series::verify(cluster, runs.collect(), *format).await;
        }
        summary.print_result(*format)?;
        let fail = |code, text: &str| {
            output::error::print(&coded(code, text));
            code
        };
        let has_passed = status.success() && signal.is_none();
        let empty_code =
            (arguments.needs_guests() && guests.is_empty() && self.strict_code.is_none() && has_passed).then(
                || fail(NOTHING, "the command passed, but --verify and --strict need a guest to check"),
            );
        let strict_code =
            self.strict_code.or((arguments.needs_guests() && self.is_cut_off).then_some(NO_QUORUM));
        match strict_code {
            Some(NO_QUORUM) => {
                _ = fail(NO_QUORUM, "--verify and --strict fail, because the cluster lacks a part of the run")
            }
            Some(TIMEOUT) => _ = fail(TIMEOUT, "--verify fails, because a guest is still running"),
            Some(code) => _ = fail(code, "--verify and --strict fail, because a guest was not recorded"),
            None => {}
        }
        let signal_code = signal.map(|signal| 128 + signal.as_raw() as u8);
        let failed_code = (arguments.repeat.is_some() && tally.failed > 0).then_some(DIVERGED);
        let unverified =
            summary.verifications.iter().map(RunVerification::exit_code).find(|code| *code != OK);
        Ok(failed_code.or(signal_code).or(unverified).or(strict_code).or(empty_code).unwrap_or(OK))
    }
}

/// Returns the exit code if a run has not recorded everything that `--strict` or `--verify` requires.
fn strict_code(arguments: &Exec, run: &Run) -> Option<u8> {
    let has = |states: &[State]| run.reports.iter().any(|report| states.contains(&report.guest.state));
    if arguments.stand_ins.strict && has(&[State::Refused, State::Failed]) {
        return Some(INCOMPATIBLE);
    }
    let is_incomplete =
        has(&[State::Pending]) || run.lacks_report || run.reports.iter().any(|report| report.is_lost);
    match () {
        () if arguments.needs_guests() && is_incomplete => Some(NO_QUORUM),
        () if arguments.verify && has(&[State::Unrecorded, State::Refused, State::Failed]) => {
            Some(INCOMPATIBLE)
        }
        () if arguments.verify && has(&[State::Running, State::Ending]) => Some(TIMEOUT),
        () => None,
    }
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
