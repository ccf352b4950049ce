//! Reads and accepts the findings that the coordinator computes for a batch of replays.

use crate::{Connection, Error, Result, backoff, retry};
use heddle_link::channel::is_transient;
use heddle_proto::finding::Finding;
use heddle_proto::v1;
use tonic::{Code, Status};

/// The maximum size of a `Findings` reply. The limit is large enough for a batch of a million recordings that
/// all diverged.
const REPLY_BYTES_MAX: usize = 512 << 20;

/// The findings of a batch, as the coordinator reports them to this user.
pub struct Findings {
    /// The findings. The one that affects the most recordings comes first.
    pub list: Vec<Finding>,
    /// Whether the batch has ended, so that the list will not change.
    pub is_final: bool,
    /// Whether previously accepted findings were ignored, because this user may access only recordings with
    /// certain labels.
    pub ignores_accepted: bool,
}

/// Returns the findings of a batch.
pub async fn fetch(coordinator: &Connection, batch: &str) -> Result<Findings> {
    let coordinator = coordinator.clone().max_decoding_message_size(REPLY_BYTES_MAX);
    let request = v1::FindingsRequest { batch: batch.into() };
    let send = || async { coordinator.clone().findings(request.clone()).await.map_err(Error::Coordinator) };
    let reply = retry(backoff(), is_transient, send).await?.into_inner();
    let list = serde_json::from_slice(&reply.findings)
        .map_err(|error| Error::InvalidFindings { batch: batch.into(), error })?;
    Ok(Findings { list, is_final: reply.is_final, ignores_accepted: reply.ignores_accepted })
}

/// Accepts the findings of a batch, or withdraws the acceptance if `undo` is set. Returns the number of findings.
pub async fn accept(coordinator: &Connection, batch: &str, undo: bool) -> Result<u32> {
    match coordinator.clone().accept_findings(v1::AcceptFindingsRequest { batch: batch.into(), undo }).await {
        Ok(reply) => Ok(reply.into_inner().findings),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(Error::FindingsNotStored(status.message().into()))
        }
        Err(status) => Err(Error::Coordinator(status)),
    }
}

/// Returns whether `status` means that the coordinator does not know the called method.
///
/// With roles enabled, a coordinator of release 0.5.0 answers an unknown method with `PermissionDenied`
/// instead of `Unimplemented`, because it assumes that only the cluster's own components may call that
/// method. Its message is one of the two below. The second is for callers with a label scope.
pub(crate) fn is_unknown_method(status: &Status) -> bool {
    let is_refusal_of_0_5_0 = ["needs the role part", "this is of all recordings"]
        .iter()
        .any(|text| status.message().contains(text));
    status.code() == Code::Unimplemented || (status.code() == Code::PermissionDenied && is_refusal_of_0_5_0)
}
