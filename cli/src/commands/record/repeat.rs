//! `heddle record --repeat` on this machine: records one guest many times to catch a rare failure.
//!
//! The runs do not use a [`GuestPlan`](heddle_proto::run::GuestPlan) as they do on a cluster, because a plan cannot
//! express options that refer to this machine, such as `--netdev`, `--outbox`, or QEMU's monitors and forwarded ports.

use super::local::LocalRun;
use crate::args::{Format, Record};
use crate::catalog::run_ending;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, INTERRUPTED, OK, TIMEOUT, UNEXPECTED, coded};
use crate::output::progress::Progress;
use crate::output::{self, counted, links, plain};
use crate::process::signals::shutdown_signal;
use crate::terminal::{exit_on_second_interrupt, read_piped_input};
use crate::work::series::{self, RunVerification};
use anyhow::{Context, Result};
use heddle_coordinator_client::new_job_id;
use heddle_node::control::console::{Console, Watermarks};
use heddle_node::delivery::Recorded;
use heddle_node::guest::{Conditions, Supervised, fingerprint};
use heddle_proto::RecordingId;
use heddle_proto::run::{FailureKind, Keep, RunFailure, RunOutcome, SERIES};
use serde::Serialize;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// A run that made a recording.
struct Finished {
    recorded: Recorded,
    supervised: Supervised,
    fingerprint: Option<String>,
}

/// The outcome of all runs, as printed by `-o json`.
#[derive(Default, Serialize)]
struct Summary {
    runs: u32,
    failed: u32,
    /// The number of runs that have neither passed nor failed.
    inconclusive: u32,
    failures: Vec<Failure>,
    /// The names of the recordings that were kept.
    kept: Vec<String>,
    distinct_executions: usize,
    /// The chaos seed of the first run.
    chaos_seed: Option<u64>,
    verifications: Vec<RunVerification>,
    seconds: f64,
    /// The command that looks for the cause of the first failure.
    next: Option<String>,
}

/// A failed run, as printed by `-o json`.
#[derive(Serialize)]
struct Failure {
    recording: String,
    /// The recording's id, or `None` if the run made no recording.
    id: Option<RecordingId>,
    #[serde(rename = "why")]
    reason: String,
    console: String,
    #[serde(rename = "said")]
    stderr: String,
    chaos_seed: Option<u64>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
}

/// The state of a series of runs.
struct Series {
    first: LocalRun,
    keep: Keep,
    summary: Summary,
    /// The names of the passing runs that were kept.
    passed: Vec<String>,
    fingerprints: HashSet<String>,
    to_verify: Vec<(String, RecordingId)>,
}

/// Records the guest `count` times. Returns exit code 3 if any run failed.
pub async fn run(cluster: &Cluster, mut first: LocalRun, count: u32, format: Format) -> Result<u8> {
    let repeat = first.guest.common().repeat.clone();
    let concurrency = concurrency(&first.guest);
    let input: Arc<[u8]> = read_piped_input(first.guest.common().prompt.is_some())?.into();
    first.labels.insert(SERIES.into(), new_job_id("series"));
    let mut series = Series {
        keep: Keep::from_name(&repeat.keep).unwrap_or_default(),
        summary: Summary { chaos_seed: first.options.chaos_seed, ..Summary::default() },
        first,
        passed: vec![],
        fingerprints: HashSet::new(),
        to_verify: vec![],
    };
    let started = Instant::now();
    let mut progress = Progress::new("recording", u64::from(count));
    let mut running = JoinSet::new();
    let mut spawned = 0;
    let mut stops = Vec::<mpsc::UnboundedSender<u16>>::new();
    let mut interrupt = Box::pin(shutdown_signal());
    let mut is_interrupted = false;
    let mut error = None;
    loop {
        let is_over = is_interrupted || error.is_some() || (repeat.until_fail && series.summary.failed > 0);
        while running.len() < concurrency && spawned < count && !is_over {
            let run = series.nth(spawned);
            let input = input.clone();
            let (stop, stopped) = mpsc::unbounded_channel();
            stops.retain(|stop| !stop.is_closed());
            stops.push(stop);
            running.spawn(async move { (record(&run, &input, stopped).await, run) });
            spawned += 1;
        }
        let ended = tokio::select! {
            // A signal must also count if no run is left.
            biased;
            () = &mut interrupt, if !is_interrupted => {
                is_interrupted = true;
                tokio::spawn(exit_on_second_interrupt(series.first.outbox_dir.display().to_string()));
                stops.retain(|stop| stop.send(INTERRUPTED.into()).is_ok());
                continue;
            }
            ended = running.join_next() => ended,
        };
        let Some(ended) = ended else { break };
        let (finished, run) = ended?;
        // Let the other runs finish after an error, so that none leaves an open recording behind.
        error = error.or(series.add(&run, finished, is_interrupted).await.err());
        let Summary { runs, failed, .. } = series.summary;
        progress.update(runs.into(), &format!("{runs} of {count}, {failed} failed"));
    }
    drop(progress);
    if let Some(error) = error {
        return Err(error);
    }
    if repeat.until_fail && series.summary.failed > 0 && !is_interrupted {
        is_interrupted = series.add_good_runs(&input, &mut interrupt).await?;
    }
    let Series { mut summary, fingerprints, to_verify, passed, .. } = series;
    summary.seconds = started.elapsed().as_secs_f64();
    summary.distinct_executions = fingerprints.len();
    if !is_interrupted {
        summary.verifications = series::verify(cluster, to_verify, format).await;
    }
    let bad = summary.failures.iter().find(|failure| failure.id.is_some());
    summary.next = bad.map(|bad| series::cause_command(&passed, &bad.recording));
    print(&summary, format)?;
    Ok(match summary.failed {
        1.. => DIVERGED,
        0 if is_interrupted => INTERRUPTED,
        0 => summary
            .verifications
            .iter()
            .map(RunVerification::exit_code)
            .find(|code| *code != OK)
            .unwrap_or(if summary.inconclusive > 0 { TIMEOUT } else { OK }),
    })
}

/// Returns the number of runs to record at the same time.
fn concurrency(guest: &Record) -> usize {
    let jobs = guest.common().repeat.jobs;
    if matches!(guest, Record::Builtin(command) if command.netdev.is_some()) {
        if jobs > Some(1) {
            eprintln!(
                "heddle: --jobs has no effect with --netdev, because only one run at a time can use the socket"
            );
        }
        return 1;
    }
    jobs.map_or_else(|| std::thread::available_parallelism().map_or(1, usize::from), |jobs| jobs as usize)
}

async fn record(run: &LocalRun, input: &[u8], stop: mpsc::UnboundedReceiver<u16>) -> Result<Finished> {
    let conditions = Conditions::unattended(run.options.clone());
    let typing = Some(run.typing(input));
    let console = Console { input: mpsc::channel(1).1, output: Box::new(|_| {}), stop };
    let (recorded, supervised) =
        run.record(run.prepare().await?, conditions, typing, console, Watermarks::default()).await?;
    let fingerprint = fingerprint(&run.store, &recorded, &supervised).await.ok();
    Ok(Finished { recorded, supervised, fingerprint })
}

impl Series {
    /// Describes the run with the zero-based index `number`.
    fn nth(&self, number: u32) -> LocalRun {
        let mut run = self.first.clone();
        run.name = Some(format!("{}-{}", run.name.as_deref().unwrap_or("run"), number + 1));
        run.options.chaos_seed = run.options.chaos_seed.map(|seed| seed.wrapping_add(number.into()));
        run.number = number;
        run
    }

    /// Records the guest without chaos until `heddle diff` has two passing runs, or until such a run fails too. These runs
    /// are not counted. Returns whether the user has interrupted one.
    async fn add_good_runs(
        &mut self,
        input: &[u8],
        interrupt: &mut (impl Future<Output = ()> + Unpin),
    ) -> Result<bool> {
        while self.passed.len() < 2 && self.keep != Keep::FirstGood && self.first.options.chaos_seed.is_some()
        {
            let name =
                format!("{}-good-{}", self.first.name.as_deref().unwrap_or("run"), self.passed.len() + 1);
            let mut run = LocalRun { name: Some(name.clone()), ..self.nth(self.summary.runs) };
            run.options.chaos_seed = None;
            let (stop, stopped) = mpsc::unbounded_channel();
            let mut recording = std::pin::pin!(record(&run, input, stopped));
            let (finished, is_interrupted) = tokio::select! {
                finished = &mut recording => (finished, false),
                () = &mut *interrupt => {
                    let _has_ended = stop.send(INTERRUPTED.into());
                    (recording.await, true)
                }
            };
            let Ok(Finished { recorded, supervised, .. }) = finished else { return Ok(is_interrupted) };
            if supervised.failure.is_some() || supervised.lacks_result || is_interrupted {
                run.store
                    .delete(recorded.id)
                    .await
                    .with_context(|| format!("cannot delete the unneeded run {name}"))?;
                return Ok(is_interrupted);
            }
            self.keep_passing(&run, name, recorded.id).await;
        }
        Ok(false)
    }

    async fn keep_passing(&mut self, run: &LocalRun, name: String, id: RecordingId) {
        run.attach_symbols(id).await;
        run_ending::store_end(&run.store, id, Some(RunOutcome::Passed), None).await;
        self.passed.push(name.clone());
        self.to_verify.extend(run.guest.common().verify.then(|| (name.clone(), id)));
        self.summary.kept.push(name);
    }

    /// Counts a run that has ended, and keeps or deletes its recording.
    async fn add(&mut self, run: &LocalRun, finished: Result<Finished>, is_interrupted: bool) -> Result<()> {
        let name = run.name.clone().unwrap_or_default();
        let (id, reason, console, stderr) = match finished {
            // The command line is probably wrong, so all other runs would fail too.
            Err(error) if self.summary.runs == 0 => {
                return Err(coded(UNEXPECTED, format!("{name}: {error:#}")));
            }
            Err(_) if is_interrupted => return Ok(()),
            Err(error) => {
                (None, format!("the run made no recording: {error:#}"), String::new(), String::new())
            }
            Ok(Finished { recorded, supervised, fingerprint }) => {
                let context = || format!("cannot delete the unneeded run {name}");
                let delete = async || run.store.delete(recorded.id).await.with_context(context);
                let doubt = match &supervised.failure {
                    Some(failure) => failure.is_inconclusive().then_some(failure.reason.as_str()),
                    None => supervised
                        .lacks_result
                        .then_some("inconclusive: the guest was stopped without a result"),
                };
                if let Some(reason) = doubt {
                    eprintln!(
                        "{}: {}{}",
                        plain(&name),
                        plain(reason),
                        series::seed_suffix(run.options.chaos_seed)
                    );
                    run.attach_symbols(recorded.id).await;
                    self.fingerprints.extend(fingerprint);
                    self.summary.runs += 1;
                    self.summary.inconclusive += 1;
                    self.summary.kept.push(name);
                    return Ok(());
                }
                if let Some(failure) = &supervised.failure {
                    let was_stopped = is_interrupted && failure.kind == FailureKind::Interrupted;
                    let outcome = (!was_stopped).then_some(RunOutcome::Failed);
                    let mark = RunFailure::new(&failure.reason);
                    run_ending::store_end(&run.store, recorded.id, outcome, Some(&mark)).await;
                }
                let failure = match supervised.failure {
                    Some(failure) if is_interrupted && failure.kind == FailureKind::Interrupted => {
                        // The user may have stopped the series because this run hangs.
                        eprintln!(
                            "{}: interrupted, and kept{}",
                            plain(&name),
                            series::seed_suffix(run.options.chaos_seed)
                        );
                        run.attach_symbols(recorded.id).await;
                        self.summary.kept.push(name);
                        return Ok(());
                    }
                    failure => failure,
                };
                self.fingerprints.extend(fingerprint);
                let Some(failure) = failure else {
                    self.summary.runs += 1;
                    if !self.keep.keeps_passing_run(self.summary.failed, self.passed.len() as u32) {
                        return delete().await;
                    }
                    self.keep_passing(run, name, recorded.id).await;
                    return Ok(());
                };
                run.attach_symbols(recorded.id).await;
                self.to_verify.push((name.clone(), recorded.id));
                self.summary.kept.push(name.clone());
                (Some(recorded.id), failure.reason, supervised.console_tail, recorded.stderr)
            }
        };
        let chaos_seed = run.options.chaos_seed;
        let url = id.and_then(links::end);
        if !output::is_machine_readable(run.format) {
            let link = links::after("\n  ", url.as_deref());
            eprintln!("{}: {}{}{link}", plain(&name), plain(&reason), series::seed_suffix(chaos_seed));
        }
        self.summary.runs += 1;
        self.summary.failed += 1;
        self.summary.failures.push(Failure { recording: name, id, reason, console, stderr, chaos_seed, url });
        Ok(())
    }
}

fn print(summary: &Summary, format: Format) -> Result<()> {
    let Summary { runs, failed, failures, kept, seconds, .. } = summary;
    match format {
        Format::Json | Format::Yaml => output::value(format, summary),
        Format::Name => failures.iter().try_for_each(|failure| output::line(plain(&failure.recording))),
        Format::Table | Format::Wide => {
            let percent = f64::from(*failed) / f64::from((*runs).max(1)) * 100.0;
            let inconclusive = match summary.inconclusive {
                0 => String::new(),
                count => format!("{count} inconclusive, "),
            };
            output::line(format!(
                "{failed} of {} failed ({percent:.2} %), {inconclusive}{seconds:.1} s",
                counted(runs, "run")
            ))?;
            output::line(series::variety(*runs as usize, summary.distinct_executions, summary.chaos_seed))?;
            let Some((bad, next)) =
                failures.iter().find(|failure| failure.id.is_some()).zip(summary.next.as_ref())
            else {
                return Ok(());
            };
            output::line(format!(
                "next: heddle replay {} --console; kept: {}",
                bad.recording,
                kept.join(" ")
            ))?;
            output::line(series::explain_hang(&bad.recording))?;
            output::line(series::find_cause(next))
        }
    }
}
