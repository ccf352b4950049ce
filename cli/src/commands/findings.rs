//! Reads, accepts and displays the findings that the coordinator computes for a batch.

pub mod legacy;

use super::get::away;
use crate::exit::{INCOMPATIBLE, NOTHING, coded};
use crate::output::{counted, grouped, plain};
use anyhow::{Context, Result};
use heddle_link::backoff::Backoff;
use heddle_link::channel::{Channel, is_transient};
use heddle_proto::finding::{Cause, Classification, Finding};
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::notes;
use std::time::Duration;
use tonic::{Code, Status};

/// The maximum time to wait for a standby coordinator to take over.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a `Findings` reply. It allows for a million recordings that all diverged.
const REPLY_BYTES_MAX: usize = 512 << 20;

/// The findings of a batch, as the coordinator reports them to this user.
pub struct Findings {
    /// The findings. The one that affects the most recordings comes first.
    pub list: Vec<Finding>,
    /// Whether the batch has ended, so that the list will not change.
    pub is_final: bool,
    /// Whether accepted findings do not apply, because this user is label-scoped.
    pub ignores_accepted: bool,
}

/// Returns the findings of a batch, or `None` if the coordinator is too old to compute findings.
pub async fn fetch(coordinator: &CoordinatorClient<Channel>, batch: &str) -> Result<Option<Findings>> {
    let mut coordinator = coordinator.clone().max_decoding_message_size(REPLY_BYTES_MAX);
    let mut backoff = failover_backoff();
    let reply = loop {
        match coordinator.findings(v1::FindingsRequest { batch: batch.into() }).await {
            Ok(reply) => break reply.into_inner(),
            Err(status) if is_unknown_method(&status) => return Ok(None),
            Err(status) if is_transient(&status) && backoff.wait().await => {}
            Err(status) => return Err(away(status)),
        }
    };
    let list = serde_json::from_slice(&reply.findings)
        .with_context(|| format!("cannot parse the findings of {batch}"))?;
    Ok(Some(Findings { list, is_final: reply.is_final, ignores_accepted: reply.ignores_accepted }))
}

/// Accepts the findings of a batch, or withdraws the acceptance if `undo` is set. Returns the number of findings.
pub async fn accept(coordinator: &CoordinatorClient<Channel>, batch: &str, undo: bool) -> Result<u32> {
    match coordinator.clone().accept_findings(v1::AcceptFindingsRequest { batch: batch.into(), undo }).await {
        Ok(reply) => Ok(reply.into_inner().findings),
        Err(status) if is_unknown_method(&status) => Err(needs_upgrade("accept", batch)),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(coded(NOTHING, status.message().to_string()))
        }
        Err(status) => Err(away(status)),
    }
}

/// Returns the error for an `action` on findings that the coordinator is too old to perform.
pub fn needs_upgrade(action: &str, batch: &str) -> anyhow::Error {
    let reason = "the coordinator runs release 0.5.0 or older; upgrade the coordinator";
    coded(INCOMPATIBLE, format!("cannot {action} the findings of {batch}: {reason}"))
}

fn failover_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_millis(500)).with_timeout(FAILOVER_TIMEOUT)
}

/// Returns whether the coordinator does not know the method. With roles enabled, release 0.5.0 reserves unknown
/// methods for the cluster's own components instead of answering `Unimplemented`.
fn is_unknown_method(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || (status.code() == Code::PermissionDenied && status.message().contains("needs the role part"))
}

/// Returns all notes whose keys start with `prefix`.
pub async fn notes(coordinator: &CoordinatorClient<Channel>, prefix: &str) -> Result<Vec<v1::NoteRequest>> {
    heddle_archive::catalog::read_notes(coordinator, prefix).await.map_err(super::archive::readable_error)
}

/// Returns the stored findings of a batch, if it has any. Fails for a label-scoped user.
pub async fn stored(coordinator: &CoordinatorClient<Channel>, batch: &str) -> Result<Option<Vec<Finding>>> {
    let key = notes::findings(batch);
    notes(coordinator, &key).await?.iter().find(|note| note.key == key).map(parse).transpose()
}

/// Returns the accepted findings of all batches. Fails for a label-scoped user.
pub async fn accepted(coordinator: &CoordinatorClient<Channel>) -> Result<Vec<Finding>> {
    let lists = notes(coordinator, notes::ACCEPTED).await?.iter().map(parse).collect::<Result<Vec<_>>>()?;
    Ok(lists.concat())
}

fn parse(note: &v1::NoteRequest) -> Result<Vec<Finding>> {
    serde_json::from_slice(&note.value).with_context(|| format!("cannot parse the note {}", note.key))
}

/// Formats a finding for a terminal, in one or two lines.
pub fn text(finding: &Finding) -> String {
    let Cause { kind, instruction, differs, pc } = &finding.cause;
    let cause = plain(&match (instruction, pc) {
        (Some(instruction), _) => format!("{instruction}, differs in {}", differs.join(", ")),
        (None, Some(pc)) => format!("{kind}, pc {pc:#x}"),
        (None, None) => kind.clone(),
    });
    let recordings = counted(finding.recordings.len(), "recording");
    let remark = match finding.classification {
        _ if finding.is_known => " (known)",
        Classification::Defect => "",
        Classification::Flaky => " (flaky: a second replay gave a different result)",
        Classification::Incompatible => return format!(" {recordings} cannot be verified: {cause}"),
    };
    let shortest = plain(finding.recordings.first().map_or("", String::as_str));
    format!(
        " {recordings} diverged{remark}: {cause}\n   the shortest is {shortest}, at {}; next: {}",
        grouped(finding.icount),
        plain(&finding.next_step())
    )
}
