//! The steps that all ways of recording share: the outbox (the local buffer for events),
//! verification, and the summary.

use crate::args::{Format, Record, RecordCommon};
use crate::catalog::run_ending;
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK, TIMEOUT, UNEXPECTED, from_guest_code};
use crate::output::{self, plain};
use crate::process::signals::shutdown_signal;
use crate::work::verification::{self, Verification, Verified};
use anyhow::{Context, Result};
use heddle_link::private::private_dir;
use heddle_node::control::console::Watermarks;
use heddle_node::delivery::Recorded;
use heddle_proto::report::Conclusion;
use heddle_proto::run::{FailureKind, RunFailure, RunOptions, RunOutcome};
use heddle_proto::{Hash, Position, RecordingId};
use heddle_store::StoreClient;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Awaits `recording`. Meanwhile starts to verify the recording, once `opened` has yielded its id. Cancels the
/// verification if the recording fails.
pub async fn verify_during<T>(
    cluster: &Cluster,
    recording: impl Future<Output = Result<T>>,
    opened: Option<impl Future<Output = RecordingId>>,
) -> (Result<T>, Option<Verification>) {
    let mut started = None;
    let starting = async {
        if let Some(opened) = opened {
            // `Summary::finish` submits the job again, and reports the error if it persists.
            started = verification::start(cluster, opened.await).await.ok();
        }
        std::future::pending().await
    };
    let recorded = tokio::select! {
        recorded = recording => recorded,
        never = starting => never,
    };
    if let Some(verification) = started.take_if(|_| recorded.is_err()) {
        verification.cancel().await;
    }
    (recorded, started)
}

/// The way in which a single run ended.
pub struct RunEnd {
    /// The exit code of the guest, or the code with which it was stopped.
    pub guest_code: u16,
    /// The kind of failure and its explanation, or `None` if the run passed.
    pub failure: Option<(FailureKind, String)>,
    /// Whether SIGTERM or SIGHUP stopped the run, as a timeout does.
    pub was_terminated: bool,
    /// Whether the run has neither failed nor passed, because a reset or the monitor's `quit` ended it.
    pub lacks_result: bool,
}

impl RunEnd {
    /// Stores how the run ended.
    pub async fn store(
        &self,
        store: &StoreClient,
        guest: &Record,
        recording: RecordingId,
        options: &RunOptions,
    ) {
        let kind = self.failure.as_ref().map(|(kind, _)| *kind);
        let mut original_code = None;
        if let Record::Qemu(command) = guest {
            original_code = run_ending::debug_exit_code(&command.command, self.guest_code)
                .filter(|_| kind == Some(FailureKind::ExitCode) && options.success_codes.is_empty());
            // Without options, a user is the only possible reason for a stop.
            let is_ambiguous = command.common.on_cluster || *options != RunOptions::default();
            let was_interrupted = is_ambiguous && kind == Some(FailureKind::Interrupted);
            let options = RunOptions { original_code, was_interrupted, ..options.clone() };
            run_ending::store_options(store, recording, &options).await;
        }
        let failure = match &self.failure {
            Some((FailureKind::Interrupted, _)) => {
                self.was_terminated.then_some("a signal ended `heddle record`")
            }
            Some((FailureKind::Reset, _)) => None,
            Some((_, reason)) if original_code.is_none() => Some(reason.as_str()),
            _ => None,
        };
        let outcome = match kind {
            None => (!self.lacks_result).then_some(RunOutcome::Passed),
            Some(_) => failure.map(|_| RunOutcome::Failed),
        };
        // A node takes every code of `isa-debug-exit` for a failure.
        if outcome.is_some() || (original_code.is_some() && guest.common().on_cluster) {
            run_ending::store_end(store, recording, outcome, failure.map(RunFailure::new).as_ref()).await;
        }
    }

    fn exit_code(&self) -> u8 {
        match self.failure {
            None => OK,
            Some((FailureKind::Limit | FailureKind::Reset, _)) => TIMEOUT,
            Some(_) => from_guest_code(self.guest_code).max(UNEXPECTED),
        }
    }

    /// Returns the reason for a failure, unless the exit code explains it.
    fn message(&self) -> Option<&str> {
        let (kind, reason) = self.failure.as_ref()?;
        let is_evident =
            matches!(kind, FailureKind::ExitCode | FailureKind::Interrupted) && self.guest_code != 0;
        (!is_evident).then_some(reason)
    }
}

/// The JSON output of a single recording.
#[derive(Serialize)]
struct Report<'a, Extra> {
    #[serde(flatten)]
    summary: &'a Summary<Extra>,
    /// The reason why the run failed, or `None` if it passed.
    failure: Option<&'a str>,
    chaos_seed: Option<u64>,
    #[serde(flatten)]
    verification: Option<VerificationKeys<'a>>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
}

/// The JSON keys that `--verify` adds.
#[derive(Serialize)]
struct VerificationKeys<'a> {
    conclusion: Conclusion,
    verify_reason: Option<&'a str>,
    /// The time from the end of the recording to the verdict.
    verify_seconds: f64,
}

/// A finished recording, as printed by `-o json`. Each way of recording adds its own keys to these.
#[derive(Serialize)]
pub(super) struct Summary<Extra> {
    /// The name of the recording.
    pub recording: String,
    pub id: RecordingId,
    pub instructions: u64,
    pub events: u64,
    pub committed_events: u64,
    /// The digest of the guest's final state, if it could be taken.
    pub digest: Option<Hash>,
    pub exit_code: u16,
    pub seconds: f64,
    #[serde(flatten)]
    pub extra: Extra,
}

/// What a command does after its recording has ended.
pub struct Closing {
    /// Whether to wait for the verdict on the recording.
    pub verifies: bool,
    pub is_quiet: bool,
}

impl<Extra: Serialize> Summary<Extra> {
    /// Prints the summary, of which `line` is the text form, and returns the command's exit code.
    pub async fn finish(
        &self,
        cluster: &Cluster,
        line: &str,
        outcome: RunEnd,
        options: &RunOptions,
        Closing { verifies, is_quiet }: Closing,
        format: Format,
    ) -> Result<u8> {
        if let Some(message) = outcome.message() {
            eprintln!("heddle: {}", plain(message));
        }
        let is_text = !output::is_machine_readable(format) && !is_quiet;
        if is_text {
            output::eprint_line(format_args!(
                "{line}{}",
                crate::work::series::seed_suffix(options.chaos_seed)
            ));
        }
        // A run that has passed may have been deleted.
        let url = outcome.failure.as_ref().and_then(|_| crate::output::links::end(self.id));
        if let Some(url) = url.as_ref().filter(|_| is_text) {
            output::eprint_line(url);
        }
        let ended = Instant::now();
        let mut verified = None;
        if verifies {
            let verifying = async { verification::start(cluster, self.id).await?.finish().await };
            verified = tokio::select! {
                verified = verifying => Some(verified.unwrap_or_else(|error| Verified::failed(&error))),
                () = shutdown_signal() => None,
            };
        }
        let verify_seconds = ended.elapsed().as_secs_f64();
        match &verified {
            Some(verified) if is_text || verified.exit_code() != OK => {
                eprintln!(
                    "{}: {} ({verify_seconds:.1} s after its end)",
                    plain(&self.recording),
                    plain(&verified.to_string())
                );
            }
            None if verifies => {
                eprintln!("heddle: interrupted; the recording is complete, but not verified yet")
            }
            _ => {}
        }
        let verification = verified.as_ref().map(|verified| VerificationKeys {
            conclusion: verified.conclusion,
            verify_reason: verified.reason.as_deref(),
            verify_seconds,
        });
        let failure = outcome.failure.as_ref().map(|(_, reason)| reason.as_str());
        match format {
            Format::Json | Format::Yaml => {
                output::value(
                    format,
                    &Report { summary: self, failure, chaos_seed: options.chaos_seed, verification, url },
                )?;
            }
            Format::Name => output::line(self.recording.clone())?,
            Format::Table | Format::Wide => {}
        }
        Ok(match (outcome.exit_code(), verified) {
            (OK, Some(verified)) => verified.exit_code(),
            (OK, None) if verifies => INTERRUPTED,
            (code, _) => code,
        })
    }

    /// Summarizes a recording that began at `started`. `extra` holds the keys that only one emulator prints.
    pub fn new(recorded: &Recorded, watermarks: &Watermarks, started: Instant, extra: Extra) -> Self {
        Summary {
            recording: recorded.name.clone(),
            id: recorded.id,
            instructions: recorded.end.icount,
            events: recorded.end.event,
            committed_events: watermarks.committed.load(Ordering::Relaxed),
            digest: recorded.digest,
            exit_code: recorded.exit_code,
            seconds: started.elapsed().as_secs_f64(),
            extra,
        }
    }
}

/// Formats the number of recorded instructions, and the total if the recording does not start at power-on.
pub fn instructions(from: Position, end: Position) -> String {
    let all = output::grouped(end.icount);
    match from.icount {
        0 => format!("{all} instructions"),
        start => format!("the last {} of {all} instructions", output::grouped(end.icount - start)),
    }
}

/// Returns the outbox directory, after delivering any events that a crashed recorder left in it.
pub async fn prepare_outbox(cluster: &Cluster, common: &RecordCommon) -> Result<PathBuf> {
    let dir = common.outbox.clone().unwrap_or_else(|| cluster.outbox_dir.clone());
    if common.outbox.is_none() {
        private_dir(&dir, true)?;
    }
    let dir =
        std::path::absolute(&dir).with_context(|| format!("cannot resolve the path {}", dir.display()))?;
    for message in heddle_node::transfer::recovery::recover(&cluster.store, &cluster.coordinator, &dir).await
    {
        if !common.quiet {
            eprintln!("heddle: {message}");
        }
    }
    Ok(dir)
}
