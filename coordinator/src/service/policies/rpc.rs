//! The handlers of the gRPC service `Policies`.
//!
//! A `PlanPolicy` request may list policies that stand in for the stored ones. `heddle policy apply` uses this to
//! check each policy against the state after the whole file is applied.

use super::backup_location::check_backup_location;
use super::{Policies, not_found, parse_record, unreadable};
use crate::policies::disk::{Excess, discount_stale_data};
use crate::policies::{POLICIES_MAX, Record};
use crate::service::stored_notes::archive_settings;
use heddle_coordinator_client::policies::{ASSUMED_POLICIES_KEY, IDEMPOTENCY_KEY};
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::policy::{KEY, Policy, PolicySpec};
use heddle_proto::v1::policies_server::Policies as Service;
use heddle_proto::{Hash, v1};
use prost::bytes::Bytes;
use serde::Serialize;
use serde_json::{Map, Value};
use tonic::{Request, Response, Status};

const OWNER_BYTES_MAX: usize = 200;

fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("cannot encode a policy as JSON").into()
}

fn too_many() -> String {
    format!("a cluster may have at most {POLICIES_MAX} policies")
}

fn parse_policy(json: &[u8]) -> Result<PolicySpec, Status> {
    PolicySpec::from_json(json).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Parses the JSON of a `PlanPolicyRequest` into the policy, and the policies to assume in place of the stored ones.
fn parse_plan_request(json: &[u8]) -> Result<(PolicySpec, Option<Vec<Policy>>), Status> {
    let invalid =
        |error: serde_json::Error| Status::invalid_argument(format!("cannot parse the policy: {error}"));
    let mut settings: Map<String, Value> = serde_json::from_slice(json).map_err(invalid)?;
    let assumed = settings.remove(ASSUMED_POLICIES_KEY).unwrap_or_default();
    let assumed: Option<Vec<Policy>> = serde_json::from_value(assumed).map_err(invalid)?;
    if assumed.as_ref().is_some_and(|all| all.len() > POLICIES_MAX) {
        return Err(Status::invalid_argument(too_many()));
    }
    Ok((parse_policy(&to_json(&settings))?, assumed))
}

impl Policies {
    /// Checks that a policy can run in this cluster, next to the policies `others`.
    async fn check_policy(&self, policy: &PolicySpec, others: &[Record]) -> Result<(), Status> {
        let archive = archive_settings(&self.store).await?;
        if archive.is_none() && (policy.archives() || policy.compact) {
            return Err(Status::failed_precondition(
                "the cluster has no archive; set one with `heddle archive set URL`",
            ));
        }
        check_backup_location(&self.store, policy, others).await
    }

    /// Stores the row of a policy from a backup or an archive, unless the cluster has a policy with that name.
    pub(in crate::service) async fn restore_policy(&self, json: &[u8]) -> Result<(), Status> {
        let record = parse_record(json).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        self.commits.can_write()?;
        let group = {
            let mut records = self.records.lock();
            let name = record.policy.name.clone();
            if records.contains_key(&name) {
                return Ok(());
            }
            if records.len() >= POLICIES_MAX {
                return Err(Status::failed_precondition(too_many()));
            }
            self.store_policy(records.entry(name).or_insert(record.into_restored(unix_ms())))
        };
        self.commits.written(group).await
    }

    async fn delete_policy(&self, name: &str) -> Result<(), Status> {
        self.commits.can_write()?;
        let group = {
            let mut records = self.records.lock();
            records.remove(name).ok_or_else(|| not_found(name))?;
            self.commits.delete([format!("{KEY}{name}")].into_iter())
        };
        self.commits.written(group).await
    }
}

#[tonic::async_trait]
impl Service for Policies {
    async fn set_policy(
        &self,
        request: Request<v1::SetPolicyRequest>,
    ) -> Result<Response<v1::SetPolicyReply>, Status> {
        let policy = parse_policy(&request.get_ref().policy)?;
        self.check_policy(&policy, &self.stored_policies()).await?;
        Caller::of(&request).touches(String::from_utf8_lossy(&to_json(&policy)));
        if request.get_ref().owner.len() > OWNER_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "a policy's owner may have at most {OWNER_BYTES_MAX} bytes"
            )));
        }
        self.commits.can_write()?;
        let (reply, group) = {
            let mut records = self.records.lock();
            let now = unix_ms();
            let is_new = !records.contains_key(&policy.name);
            if is_new && records.len() >= POLICIES_MAX {
                return Err(Status::failed_precondition(too_many()));
            }
            let record =
                records.entry(policy.name.clone()).or_insert_with(|| Record::new(policy.policy.clone(), now));
            if record.is_unreadable && !request.get_ref().owner.is_empty() {
                return Err(unreadable(&policy.name));
            }
            let is_changed = record.set(policy, now) || is_new;
            record.owner = Some(request.get_ref().owner.clone()).filter(|owner| !owner.is_empty());
            if record.owner.is_some() {
                record.resume_if_restored(now);
            }
            (
                v1::SetPolicyReply { view: to_json(&record.details(now)), is_changed },
                self.store_policy(record),
            )
        };
        self.commits.written(group).await.map(|()| Response::new(reply))
    }

    async fn plan_policy(
        &self,
        request: Request<v1::PlanPolicyRequest>,
    ) -> Result<Response<v1::PlanPolicyReply>, Status> {
        let (policy, assumed) = parse_plan_request(&request.get_ref().policy)?;
        let stored = self.stored_policies();
        // A policy stays stopped only while its settings stay the same.
        let assume = |policy: Policy| {
            let same = stored.iter().find(|record| record.policy == policy);
            same.cloned().unwrap_or_else(|| Record::new(policy, 0))
        };
        let mut all = stored.clone();
        if let Some(assumed) = assumed {
            all.retain(|record| record.is_unreadable);
            all.extend(assumed.into_iter().map(assume));
        }
        all.retain(|record| record.policy.name != policy.name);
        self.check_policy(&policy, &all).await?;
        all.push(assume(policy.policy.clone()));
        let excess = match policy.max_disk_percent {
            Some(percent) => Excess::of(&discount_stale_data(self.store.disk_usage().await), percent, None),
            None => None,
        };
        let retentions = Vec::from_iter(all.iter().filter_map(Record::retention));
        Ok(Response::new(v1::PlanPolicyReply {
            plan: to_json(&self.selection().dry_run(&policy, &retentions, excess).await?),
        }))
    }

    async fn list_policies(
        &self,
        _: Request<v1::ListPoliciesRequest>,
    ) -> Result<Response<v1::ListPoliciesReply>, Status> {
        Ok(Response::new(v1::ListPoliciesReply { views: self.policy_views().iter().map(to_json).collect() }))
    }

    async fn change_policy(
        &self,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::ChangePolicyReply>, Status> {
        let v1::ChangePolicyRequest { name, change, confirmed_deletions } = request.get_ref();
        let confirmed = match confirmed_deletions {
            0 => String::new(),
            count => format!(" --confirm-delete {count}"),
        };
        Caller::of(&request).touches(format_args!("{change} {name}{confirmed}"));
        let view = match change.as_str() {
            "pause" | "resume" => {
                self.update_policy(name, |record, now| record.set_paused(change == "pause", now)).await?
            }
            "run" => {
                let key = request.metadata().get(IDEMPOTENCY_KEY).and_then(|key| key.to_str().ok());
                let key = key.map(|key| Hash::of(key.as_bytes()).short());
                let run =
                    |record: &mut Record, now| record.request_run(key.as_deref(), *confirmed_deletions, now);
                self.update_policy(name, run).await?
            }
            "delete" => return self.delete_policy(name).await.map(|()| Response::new(Default::default())),
            _ => {
                return Err(Status::invalid_argument(format!(
                    "unknown change {change:?}; expected pause, resume, run or delete"
                )));
            }
        };
        Ok(Response::new(v1::ChangePolicyReply { view: to_json(&view) }))
    }
}
