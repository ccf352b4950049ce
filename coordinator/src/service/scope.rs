//! Checks a caller's role and label scope against recordings and batches.

use super::store_unavailable;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::archive::{ArchiveStep, MAINTAINER};
use heddle_proto::manifest::{EMULATOR, HOLD};
use heddle_proto::run::{GuestPlan, TEMPLATE};
use heddle_proto::wire::JobKind;
use heddle_proto::{Manifest, RecordingId, v1, verification};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use std::collections::{BTreeMap, HashSet};
use tonic::Status;

/// The recordings that a label-scoped caller may access, or `None` if the caller may access all recordings.
pub(super) type Scope = Option<HashSet<RecordingId>>;

pub(super) fn in_scope(scope: &Scope, recording: RecordingId) -> bool {
    scope.as_ref().is_none_or(|known| known.contains(&recording))
}

/// Fails unless the caller's role allows it to submit this job.
///
/// The role `recorder` may submit verifications. That grants no new power, because the role may already run the guest of
/// any recording in its label scope on a node.
pub(super) fn authorize_job(caller: &Caller, request: &v1::SubmitRequest) -> Result<(), Status> {
    let is_verification = verification::recording_of(&request.id).is_some();
    if caller.has(Role::Replayer) || (is_verification && caller.has(Role::Recorder)) {
        return Ok(());
    }
    Err(Status::permission_denied(format!("this request needs the role {}", Role::Replayer)))
}

/// Fails unless the caller's role and label scope allow it to submit this batch.
pub(super) fn authorize_batch(caller: &Caller, requests: &[v1::BatchRequest]) -> Result<(), Status> {
    let plan = requests.first().and_then(|part| part.plan.as_ref());
    // Such a task covers the whole cluster, whatever recording the entry names.
    if requests.iter().flat_map(|part| &part.builds).any(|build| build.starts_with(MAINTAINER)) {
        return Err(Status::permission_denied(
            "only a policy may start maintenance tasks; use `heddle policy run`",
        ));
    }
    // Refuse a guest plan that cannot be parsed, because the labels in it cannot be checked.
    let guest = match plan.filter(|plan| plan.kind == JobKind::Record && !plan.guest.is_empty()) {
        Some(plan) => serde_json::from_slice(&plan.guest).map_err(|error| {
            Status::invalid_argument(format!("the batch has an invalid guest plan: {error}"))
        })?,
        None => GuestPlan::default(),
    };
    let needed: &[Role] = match plan {
        Some(plan) if plan.kind == JobKind::Record && guest.is_template => &[Role::Recorder],
        // This batch reruns the guests of existing recordings, which either role allows.
        Some(plan) if plan.kind == JobKind::Record => &[Role::Replayer, Role::Recorder],
        Some(plan) if plan.kind == JobKind::Archive => match serde_json::from_slice(&plan.guest) {
            // The role `replayer` may verify archived copies, because that role may run audits, and an audit
            // verifies the archived copies of the recordings that it samples.
            Ok(ArchiveStep::Verify) => &[Role::Replayer],
            // The role `recorder` may archive a recording if the replicas keep their copy. That role may set
            // a legal hold, and the archived copy must then be updated to include the hold.
            Ok(ArchiveStep::Push { keeps_here: true }) => &[Role::Recorder],
            _ => &[Role::Operator],
        },
        _ => &[Role::Replayer],
    };
    if !needed.iter().any(|role| caller.has(*role)) {
        return Err(Status::permission_denied(format!("submitting this batch needs the role {}", needed[0])));
    }
    // Only recorders may set these labels, because they change how the cluster treats a recording.
    let reserved = [HOLD, EMULATOR, TEMPLATE].into_iter().find(|key| guest.labels.contains_key(*key));
    if let Some(key) = reserved.filter(|_| !caller.has(Role::Recorder)) {
        return Err(Status::permission_denied(format!("the label {key} needs the role {}", Role::Recorder)));
    }
    let is_within = |(key, value)| guest.labels.get(key).is_none_or(|given| given == value);
    match caller.only().into_iter().flatten().all(is_within) {
        true => Ok(()),
        false => Err(Status::permission_denied(
            "the new recordings would have labels outside the caller's label scope",
        )),
    }
}

/// Returns whether the caller may see a batch. A caller with a label scope may see it only if the submitter's
/// label scope required every label that the caller's scope requires.
pub(super) fn may_see_batch(caller: &Caller, row: &v1::BatchRow) -> bool {
    caller.only().into_iter().flatten().all(|(key, value)| row.only.get(key) == Some(value))
}

/// Returns the recordings that a label-scoped caller may access, or `None` if the caller has no label
/// scope.
pub(super) async fn read_scope(store: &StoreClient, caller: &Caller) -> Result<Scope, Status> {
    let Some(only) = caller.only() else { return Ok(None) };
    let labels = only.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    let mut pages =
        store.pages_by_age(v1::SearchRequest { labels, ..Default::default() }, TrashScope::Excluded);
    let mut scope = HashSet::new();
    while let Some(rows) = pages.next_page().await.map_err(store_unavailable)? {
        // Check the labels again here. If the store cannot read a recording's manifest, it lists that
        // recording regardless of the label filter.
        let manifests = rows.iter().filter_map(|row| Manifest::decode(&row.manifest).ok());
        scope.extend(
            manifests.filter(|manifest| caller.may(&manifest.labels).is_ok()).map(|manifest| manifest.id),
        );
    }
    Ok(Some(scope))
}

/// Returns the error for a label-scoped caller that asks for a note about all recordings.
pub(super) fn out_of_scope(caller: &Caller) -> Status {
    // Get a message that describes the caller's label scope. `may` returns such a message as its error, and
    // an empty set of labels is outside every label scope.
    let scope = caller.may(&BTreeMap::new()).err().map(|status| status.message().to_string());
    Status::permission_denied(format!(
        "findings and archive settings need access to all recordings, but {}",
        scope.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_a_guest_plan_whose_labels_cannot_be_checked() {
        let authorize = |guest: String| {
            let plan =
                v1::BatchPlan { kind: JobKind::Record.into(), guest: guest.into(), ..Default::default() };
            let request = v1::BatchRequest { plan: Some(plan), ..Default::default() };
            authorize_batch(&Caller::default(), &[request]).map_err(|status| status.code())
        };
        let valid = serde_json::to_string(&GuestPlan::default()).unwrap();
        let with_repeated_key = valid.replacen('{', r#"{"keep":"fail","keep":"fail","#, 1);
        assert_eq!(authorize(valid), Ok(()));
        assert_eq!(authorize(with_repeated_key), Err(tonic::Code::InvalidArgument));
    }
}
