//! Computes the findings of a batch in the client, if the coordinator runs release 0.5.0 and cannot compute
//! them.
//!
//! This is needed during an upgrade, because a batch's exit code depends on its findings. The client runs the
//! same analysis as a current coordinator, but does not store the result.

use crate::cluster::Cluster;
use crate::exit::is_denied;
use crate::output;
use crate::work::batch::result::{FinishedJob, JobOutput};
use crate::work::findings;
use anyhow::Result;
use heddle_coordinator::findings::{Analysis, Baseline, CONCURRENT_HUNTS, Hunt, Replay};
use heddle_coordinator_client::{Connection, Request, new_job_id, submit};
use heddle_proto::finding::Finding;
use heddle_proto::report::DivergenceReport;
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Groups the divergences in `results` into findings. Runs hunts to locate up to `hunts` of the divergences,
/// and stops waiting for the hunts at `deadline`.
pub async fn findings(
    cluster: &Cluster,
    batch: &str,
    results: &[FinishedJob],
    hunts: usize,
    deadline: Instant,
) -> Result<Vec<Finding>> {
    let (baseline, stored) = match findings::accepted(cluster).await {
        Ok(accepted) => (Baseline::new(accepted), findings::stored(cluster, batch).await?),
        Err(error) if is_denied(&error) => {
            output::eprint_line(format_args!("heddle: accepted findings are not applied: {error:#}"));
            (Baseline::default(), None)
        }
        Err(error) => return Err(error),
    };
    let mut findings = match stored {
        Some(findings) => findings,
        None => {
            output::eprint_line(
                "heddle: these findings are not saved, because the coordinator runs release 0.5.0 or older; \
                 upgrade the coordinator to use `heddle accept` and `heddle diff batch`",
            );
            let mut analysis = Analysis::new(results.iter().filter_map(to_replay).collect(), &baseline);
            let _timed_out = tokio::time::timeout_at(
                deadline,
                run_hunts(&cluster.coordinator, batch, &mut analysis, hunts),
            )
            .await;
            analysis.findings()
        }
    };
    baseline.mark_known(&mut findings);
    Ok(findings)
}

fn to_replay(job: &FinishedJob) -> Option<Replay> {
    let Ok(JobOutput::Replayed(report)) = &job.output else { return None };
    Some(Replay {
        job: report.job.clone(),
        recording: job.id,
        name: job.name.clone(),
        instructions: job.instructions,
        build: job.build.clone(),
        against: job.against.clone(),
        divergences: Replay::divergences_in(report),
        digests: Replay::digests_in(report),
    })
}

async fn run_hunts(coordinator: &Connection, batch: &str, analysis: &mut Analysis, limit: usize) {
    let mut running = JoinSet::new();
    let mut hunts = analysis.hunts(limit).into_iter();
    loop {
        while running.len() < CONCURRENT_HUNTS
            && let Some(hunt) = hunts.next()
        {
            let job = run_job(coordinator.clone(), request(batch, &hunt));
            running.spawn(async move { (hunt, job.await) });
        }
        match running.join_next().await {
            Some(Ok((hunt, Ok(job)))) => {
                if let Ok(card) = DivergenceReport::new(&job, 0.0) {
                    analysis.apply_hunt(&hunt, card.outcome, &card.hunted);
                }
            }
            Some(Ok((_, Err(error)))) if is_denied(&error) => {
                return output::eprint_line(format_args!("heddle: cannot locate the divergences: {error:#}"));
            }
            // A divergence whose hunt failed is still reported, with less detail.
            Some(_) => {}
            None => return,
        }
    }
}

async fn run_job(coordinator: Connection, request: v1::SubmitRequest) -> Result<v1::JobRow> {
    Ok(submit(&coordinator, Request::Job(request)).await?.finish(|_| {}).await?)
}

fn request(batch: &str, hunt: &Hunt) -> v1::SubmitRequest {
    v1::SubmitRequest {
        id: new_job_id("hunt"),
        kind: JobKind::Hunt.into(),
        recording: hunt.recording.to_vec().into(),
        against: hunt.against.clone().unwrap_or_default(),
        batch: batch.into(),
        from_icount: hunt.from_icount,
        ..Default::default()
    }
}
