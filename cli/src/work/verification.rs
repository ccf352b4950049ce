//! Verifies a recording on the cluster, starting while its guest is still running if possible.

use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, judgement_code, judgement_of};
use crate::output::plain;
use anyhow::{Context, Result};
use heddle_coordinator::work::confirm::unreplayable_reason;
use heddle_coordinator_client::{Connection, Error, Follower, Request, submit};
use heddle_proto::report::{Conclusion, Judgement, ReplayReport};
use heddle_proto::wire::JobKind;
use heddle_proto::{RecordingId, v1, verification};
use serde::Serialize;
use std::fmt;
use std::time::Duration;
use tonic::Code;

/// The interval between submissions to a cluster that verifies a recording only after it has ended.
const RESUBMIT_INTERVAL: Duration = Duration::from_millis(200);

/// A verification that has been requested. It continues on the cluster if this value is dropped.
pub struct Verification {
    coordinator: Connection,
    recording: RecordingId,
}

/// Starts to verify a recording, which may be open or sealed. Joins the recording's verification if it already has one.
///
/// If the cluster cannot start the job yet, for example because it runs release 0.5.0, [`Verification::finish`] starts it.
pub async fn start(cluster: &Cluster, recording: RecordingId) -> Result<Verification> {
    let verification = Verification { coordinator: cluster.coordinator.clone(), recording };
    match verification.submit().await {
        Err(Error::Coordinator(status))
            if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented | Code::NotFound) => {}
        submitted => drop(submitted.with_context(|| verification.failure())?),
    }
    Ok(verification)
}

impl Verification {
    /// Waits for the verdict. A match arrives only after the recording has ended.
    pub async fn finish(self) -> Result<Verified> {
        let job = match self.wait().await.map_err(anyhow::Error::from) {
            Ok(job) => job,
            Err(error) => {
                let Some(Judgement { conclusion, reason }) = judgement_of(&error) else {
                    return Err(error.context(self.failure()));
                };
                return Ok(Verified { conclusion, reason });
            }
        };
        let judgement = Judgement::attached_to(&job);
        Ok(match ReplayReport::from_job(&job, 0.0)?.divergence {
            None => Verified {
                conclusion: Conclusion::Match,
                reason: judgement.and_then(|judgement| judgement.reason),
            },
            Some(divergence) if judgement.is_some() => Verified {
                conclusion: Conclusion::Unreplayable,
                reason: Some(unreplayable_reason(&divergence)),
            },
            Some(divergence) => Verified {
                conclusion: Conclusion::Inconclusive,
                reason: Some(format!(
                    "the replay diverged ({divergence}), but a coordinator of release 0.5.0 cannot confirm that"
                )),
            },
        })
    }

    /// Stops the verification. If the caller's role does not allow that, the job runs until the recording ends or is
    /// deleted.
    pub async fn cancel(mut self) {
        let request = v1::CancelRequest { job: verification::job_id(self.recording), ..Default::default() };
        if let Err(status) = self.coordinator.cancel(request).await {
            tracing::debug!(error = status.message(), "cannot cancel the verification");
        }
    }

    /// Submits the job again and waits until it has ended. The submission does nothing unless the job was refused or has
    /// failed.
    async fn wait(&self) -> Result<v1::JobRow, Error> {
        loop {
            match self.submit().await {
                Err(Error::Coordinator(status)) if status.code() == Code::FailedPrecondition => {
                    tokio::time::sleep(RESUBMIT_INTERVAL).await;
                }
                submitted => return submitted?.finish(|_| {}).await,
            }
        }
    }

    async fn submit(&self) -> Result<Follower, Error> {
        let request = v1::SubmitRequest {
            id: verification::job_id(self.recording),
            kind: JobKind::Replay.into(),
            recording: self.recording.to_vec().into(),
            user: std::env::var("USER").unwrap_or_default(),
            ..Default::default()
        };
        submit(&self.coordinator, Request::Job(request)).await
    }

    fn failure(&self) -> String {
        format!("cannot verify recording {}", self.recording.short())
    }
}

/// The verdict of a verification.
#[derive(Clone, Debug, Serialize)]
pub struct Verified {
    /// The verdict: match, unreplayable or inconclusive.
    pub conclusion: Conclusion,
    /// The explanation. A match has one only if something was unusual.
    pub reason: Option<String>,
}

impl Verified {
    /// Describes a verification that an error prevented.
    pub fn failed(error: &anyhow::Error) -> Verified {
        Verified { conclusion: Conclusion::Inconclusive, reason: Some(format!("{error:#}")) }
    }

    /// Returns 0 if the recording is verified, 3 if it is unreplayable, 6 if no node has its emulator, and 8 for any other
    /// inconclusive verification.
    pub fn exit_code(&self) -> u8 {
        match self.conclusion {
            Conclusion::Match => OK,
            Conclusion::Diverged | Conclusion::Unreplayable => DIVERGED,
            Conclusion::Inconclusive => {
                judgement_code(&Judgement { conclusion: self.conclusion, reason: self.reason.clone() })
            }
        }
    }
}

impl fmt::Display for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.conclusion {
            Conclusion::Match => f.write_str("verified")?,
            conclusion => write!(f, "{conclusion}")?,
        }
        self.reason.iter().try_for_each(|reason| write!(f, ": {}", plain(reason)))
    }
}
