//! Checks a caller's role and label scope against recordings and batches.

use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::manifest::{EMULATOR, HOLD};
use heddle_proto::run::{GuestPlan, TEMPLATE};
use heddle_proto::wire::JobKind;
use heddle_proto::{RecordingId, v1};
use std::collections::HashSet;
use tonic::Status;

/// The recordings that a label-scoped caller may access, or `None` if the caller may access all recordings.
pub(super) type Scope = Option<HashSet<RecordingId>>;

pub(super) fn in_scope(scope: &Scope, recording: RecordingId) -> bool {
    scope.as_ref().is_none_or(|known| known.contains(&recording))
}

/// Fails unless the caller's role and label scope allow it to submit this batch.
pub(super) fn authorize_batch(caller: &Caller, requests: &[v1::BatchRequest]) -> Result<(), Status> {
    let plan = requests.first().and_then(|part| part.plan.as_ref());
    let guest =
        plan.and_then(|plan| serde_json::from_slice::<GuestPlan>(&plan.guest).ok()).unwrap_or_default();
    let needed: &[Role] = match plan {
        Some(plan) if plan.kind == JobKind::Record && guest.is_template => &[Role::Recorder],
        // A rerun of existing recordings.
        Some(plan) if plan.kind == JobKind::Record => &[Role::Replayer, Role::Recorder],
        Some(plan) if plan.kind == JobKind::Archive => match serde_json::from_slice(&plan.guest) {
            // An audit verifies the archived copies of its sample.
            Ok(ArchiveStep::Verify) => &[Role::Replayer],
            // Setting a legal hold updates the recording's entry. This evicts nothing.
            Ok(ArchiveStep::Push { keeps_here: true }) => &[Role::Recorder],
            _ => &[Role::Operator],
        },
        _ => &[Role::Replayer],
    };
    if !needed.iter().any(|role| caller.has(*role)) {
        return Err(Status::permission_denied(format!("submitting this batch needs the role {}", needed[0])));
    }
    // These labels change how the cluster treats a recording.
    let reserved = [HOLD, EMULATOR, TEMPLATE].into_iter().find(|key| guest.labels.contains_key(*key));
    if let Some(key) = reserved.filter(|_| !caller.has(Role::Recorder)) {
        return Err(Status::permission_denied(format!("the label {key} needs the role {}", Role::Recorder)));
    }
    let is_within = |(key, value)| guest.labels.get(key).is_none_or(|handoff| handoff == value);
    match caller.only().into_iter().flatten().all(is_within) {
        true => Ok(()),
        false => Err(Status::permission_denied(
            "the new recordings would have labels outside the caller's label scope",
        )),
    }
}

/// Returns whether the caller may see a batch. A label-scoped caller sees only batches whose submitter's
/// scope includes all of the caller's labels.
pub(super) fn may_see_batch(caller: &Caller, row: &v1::BatchRow) -> bool {
    caller.only().into_iter().flatten().all(|(key, value)| row.only.get(key) == Some(value))
}
