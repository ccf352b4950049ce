//! `heddle replay --console`, `--from` and `--to`: replays a recording in this process, and confirms a divergence as
//! the coordinator would.

use super::Judged;
use crate::args::{Format, Replay};
use crate::catalog::recordings::{self, Recording};
use crate::cluster::Cluster;
use crate::exit::{INCOMPATIBLE, TIMEOUT, coded, exit_code, judgement_code, judgement_of};
use crate::output::grouped;
use crate::work::local_replay;
use anyhow::{Result, bail};
use heddle_coordinator::work::confirm::{self, Confirmation, INCONCLUSIVE_RETRIES, Step};
use heddle_coordinator::work::job::{FAULT_NEEDS_BUILTIN, is_faulty_qemu};
use heddle_inspect::location::Location;
use heddle_node::backend;
use heddle_node::control::{Control, Replayed};
use heddle_node::error::BackendError;
use heddle_node::verify::range::Range;
use heddle_proto::Verdict;
use heddle_proto::report::{Conclusion, Judgement, ReplayReport};
use heddle_proto::verdict::TaskResult;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The width of the icount column that `--show-icount` prints before each console line.
const ICOUNT_WIDTH: usize = 16;
/// How long a cancelled replay may take to clean up.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Replays the recording or a range of it, and cancels the replay when `--timeout` expires.
pub(super) async fn run(
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
    format: Format,
) -> Result<Judged> {
    if recording.manifest.builtin().is_some() {
        recordings::reject_qemu_option(&command.qemu, &command.recording)?;
    }
    recordings::ensure_events(recording)?;
    let candidate = recording.resolve_build(command.against.as_deref());
    if command.console && candidate.as_deref().is_some_and(is_faulty_qemu) {
        return Err(coded(INCOMPATIBLE, FAULT_NEEDS_BUILTIN));
    }
    let replayer = Replayer {
        recording: local_replay::open_locally(cluster, recording, &command.qemu),
        candidate: candidate.filter(|build| *build != recording.manifest.build),
        command,
        cancel: Arc::default(),
    };
    let limit = Duration::from_secs(command.timeout.unwrap_or(u64::from(u32::MAX)));
    let mut judging = Box::pin(replayer.judge(format));
    if let Ok(judged) = tokio::time::timeout(limit, judging.as_mut()).await {
        return judged;
    }
    replayer.cancel.store(true, Ordering::Relaxed);
    // Wait for the cancelled replay to end, so that the thread that monitors QEMU stops QEMU before this
    // process exits.
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, judging.as_mut()).await;
    Err(coded(TIMEOUT, format!("the replay did not finish within {} s", limit.as_secs())))
}

/// Runs the replays of one command.
struct Replayer<'a> {
    recording: backend::Recording,
    /// The emulator build under test, unless it made the recording.
    candidate: Option<String>,
    command: &'a Replay,
    cancel: Arc<AtomicBool>,
}

impl Replayer<'_> {
    /// Replays until there is a judgement.
    async fn judge(&self, format: Format) -> Result<Judged> {
        if self.command.console {
            return self.judge_range(None, format).await;
        }
        let [from, to] =
            [&self.command.from, &self.command.to].map(|place| place.as_ref().map(Location::from));
        let range = Range::resolve(&self.recording, from, to).await?;
        let judged = self.judge_range(Some(range), format).await;
        let judgement = judged.as_ref().map_or_else(judgement_of, |judged| Some(judged.judgement.clone()));
        if judgement.is_none_or(|judgement| judgement.conclusion != Conclusion::Unreplayable) {
            return judged;
        }
        // The snapshot at either end of the range may be at fault.
        let mut judged = self.judge_range(None, format).await?;
        if judged.judgement.conclusion == Conclusion::Match && !judged.judgement.is_unusual() {
            let reason =
                "the range diverged because of a snapshot, but the whole recording matched from power-on";
            let rest = judged.judgement.reason.map(|rest| format!("; {rest}")).unwrap_or_default();
            judged.judgement = Judgement::new(Conclusion::Match, format!("{reason}{rest}"));
        }
        Ok(judged)
    }

    /// Judges `range`, or else the whole recording. With `--console`, prints the console of the first replay.
    async fn judge_range(&self, range: Option<Range<'_>>, format: Format) -> Result<Judged> {
        let started = Instant::now();
        let (first, replayed) = self.replay(range.as_ref(), self.candidate.clone()).await?;
        // A short replay can end before it notices that it has timed out.
        if let Some(replayed) =
            replayed.filter(|_| self.command.console && !self.cancel.load(Ordering::Relaxed))
        {
            self.print_console(replayed, format).await?;
        }
        let mut replays = vec![first];
        let mut baselines = Vec::new();
        loop {
            let confirmation = Confirmation {
                replays: replays.iter().collect(),
                baselines: baselines.iter().collect(),
                has_candidate: self.candidate.is_some(),
                is_qemu: self.recording.manifest.qemu().is_some(),
                ..Confirmation::default()
            };
            let step = confirmation.next_step();
            if let Step::Conclude(mut judgement) = step {
                if let Some(substitute) = replays.iter().chain(&baselines).find_map(Verdict::substitute) {
                    judgement =
                        confirm::with_substitute(judgement, &self.recording.manifest.build, substitute);
                }
                let verdict = &replays[confirmation.representative(judgement.conclusion)];
                if self.candidate.is_some() {
                    let waived = self.command.waive.iter().copied().collect();
                    judgement =
                        confirm::require_comparisons(judgement, std::slice::from_ref(verdict), &waived);
                }
                let is_candidate_unjudged =
                    judgement.conclusion == Conclusion::Unreplayable && self.candidate.is_some();
                if is_candidate_unjudged || judgement.conclusion == Conclusion::Inconclusive {
                    return Err(coded(judgement_code(&judgement), judgement.to_string()));
                }
                let judgement = judgement.with_caveats(std::slice::from_ref(verdict));
                let report = ReplayReport::from_verdict(verdict, started.elapsed().as_secs_f64());
                return Ok(Judged { report, judgement });
            }
            let build = self.candidate.clone().filter(|_| step == Step::Repeat);
            match self.replay(range.as_ref(), build).await {
                Ok((verdict, _)) if step == Step::Repeat => replays.push(verdict),
                Ok((verdict, _)) => baselines.push(verdict),
                Err(error) => {
                    let Some(divergence) = replays[0].divergence() else { return Err(error) };
                    let is_incompatible = exit_code(&error) == INCOMPATIBLE;
                    let judgement =
                        confirm::unconfirmed(divergence, &step, &format!("{error:#}"), is_incompatible);
                    return Err(coded(judgement_code(&judgement), judgement.to_string()));
                }
            }
        }
    }

    /// Replays `range`, or else the whole recording, and retries an inconclusive attempt. Only a replay of the whole
    /// recording returns a console.
    async fn replay(
        &self,
        range: Option<&Range<'_>>,
        build: Option<String>,
    ) -> Result<(Verdict, Option<Replayed>)> {
        let mut retries = 0;
        loop {
            let control = Control {
                cancel: self.cancel.clone(),
                collect_console_icounts: self.command.show_icount,
                ..Control::default()
            };
            if let Some(range) = range {
                return Ok((range.replay(build, control).await?, None));
            }
            match self.recording.replay(build.clone(), control).await {
                Ok(replayed) => {
                    let TaskResult::Replay(verdict) = &replayed.result else {
                        bail!("the replay gave no verdict")
                    };
                    return Ok((verdict.clone(), Some(replayed)));
                }
                Err(BackendError::Inconclusive(_)) if retries < INCONCLUSIVE_RETRIES => retries += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn print_console(&self, mut replayed: Replayed, format: Format) -> Result<()> {
        if self.command.show_icount {
            let printed_at = self.recording.backend().console_icounts(&self.recording, &replayed).await?;
            replayed.console = with_icounts(&replayed.console, &printed_at);
        }
        match format {
            Format::Json | Format::Yaml => std::io::stderr().lock().write_all(&replayed.console)?,
            _ => std::io::stdout().lock().write_all(&replayed.console)?,
        }
        Ok(())
    }
}

/// Prefixes each console line with the icount at which the guest printed the line's first byte.
fn with_icounts(console: &[u8], printed_at: &[u64]) -> Vec<u8> {
    let mut out = vec![];
    let mut at = 0;
    for line in console.split_inclusive(|byte| *byte == b'\n') {
        let icount = printed_at.get(at).map_or_else(String::new, |icount| grouped(*icount));
        out.extend_from_slice(format!("{icount:>ICOUNT_WIDTH$}  ").as_bytes());
        out.extend_from_slice(line);
        at += line.len();
    }
    out
}
