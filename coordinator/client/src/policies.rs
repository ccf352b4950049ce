//! Sets, lists and runs the policies that the cluster stores.

use crate::findings::is_unknown_method;
use crate::{Error, Result, backoff, may_be_failover, new_job_id, retry};
use bytes::Bytes;
use heddle_link::channel::Channel;
use heddle_proto::policy::{Policy, PolicySpec, Run};
use heddle_proto::v1;
use heddle_proto::v1::policies_client::PoliciesClient;
use heddle_proto::view::{PolicyDetails, PolicyPlanView, PolicyView};
use std::time::Duration;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

/// The gRPC metadata key that identifies a request for a run. The coordinator ignores a repeated request.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The key in the JSON of a `PlanPolicyRequest` that lists the policies to assume in place of the stored ones.
pub const ASSUMED_POLICIES_KEY: &str = "assumed_policies";
/// The maximum size of a reply. It is large enough for a plan that lists a million recordings.
const REPLY_BYTES_MAX: usize = 512 << 20;
/// The interval between checks whether a run has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A client of the coordinator's policies. Every call is retried while the coordinator fails over.
#[derive(Clone)]
pub struct Policies {
    client: PoliciesClient<Channel>,
}

/// A run that [`Policies::request_run`] has asked for.
#[derive(Clone, Debug)]
pub struct RequestedRun {
    /// The policy just after the request.
    pub view: PolicyView,
    /// The start times of the runs that had started before the request.
    earlier: Vec<u64>,
    confirmed_deletions: u64,
}

impl RequestedRun {
    /// Returns whether the run starts only after the one that is in progress.
    pub fn is_queued(&self) -> bool {
        self.find_in(&self.view).is_none()
    }

    fn find_in<'a>(&self, view: &'a PolicyView) -> Option<&'a Run> {
        runs(view).find(|run| {
            !self.earlier.contains(&run.started_unix_ms)
                && run.confirmed_deletions >= self.confirmed_deletions
        })
    }
}

impl Policies {
    /// Creates a client that uses a channel to the coordinator.
    pub fn new(channel: Channel) -> Policies {
        Policies { client: PoliciesClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX) }
    }

    /// Returns all policies, ordered by name.
    pub async fn list(&self) -> Result<Vec<PolicyView>> {
        Ok(self.list_details().await?.into_iter().map(|details| details.view).collect())
    }

    /// Like [`Policies::list`], with all fields.
    pub async fn list_details(&self) -> Result<Vec<PolicyDetails>> {
        let reply = self
            .call(|mut client| async move { client.list_policies(v1::ListPoliciesRequest {}).await })
            .await?;
        reply.views.iter().map(|json| parse_view(json)).collect()
    }

    /// Returns the policy with this name.
    pub async fn find(&self, name: &str) -> Result<PolicyView> {
        Ok(self.find_details(name).await?.view)
    }

    /// Like [`Policies::find`], with all fields.
    pub async fn find_details(&self, name: &str) -> Result<PolicyDetails> {
        let found = self.list_details().await?.into_iter().find(|view| view.policy.name == name);
        found.ok_or_else(|| Error::PolicyNotFound(name.into()))
    }

    /// Creates a policy, or replaces all settings of the policy with the same name.
    pub async fn set(&self, policy: &Policy, owner: Option<&str>) -> Result<PolicyView> {
        Ok(self.set_spec(&policy.clone().into(), owner).await?.view)
    }

    /// Like [`Policies::set`], with all settings.
    pub async fn set_spec(&self, policy: &PolicySpec, owner: Option<&str>) -> Result<PolicyDetails> {
        let request =
            &v1::SetPolicyRequest { policy: to_json(policy), owner: owner.unwrap_or_default().into() };
        parse_view(
            &self.call(|mut client| async move { client.set_policy(request.clone()).await }).await?.view,
        )
    }

    /// Checks that the cluster would accept a policy, and returns the work that a run would do now.
    pub async fn plan(&self, policy: &Policy) -> Result<PolicyPlanView> {
        self.plan_spec(&policy.clone().into(), None).await
    }

    /// Like [`Policies::plan`], but assumes that the cluster's readable policies have been replaced by `all`.
    pub async fn plan_among(&self, policy: &Policy, all: &[&Policy]) -> Result<PolicyPlanView> {
        self.plan_spec(&policy.clone().into(), Some(all)).await
    }

    /// Like [`Policies::plan`] or, with `all`, like [`Policies::plan_among`], with all settings.
    pub async fn plan_spec(&self, policy: &PolicySpec, all: Option<&[&Policy]>) -> Result<PolicyPlanView> {
        let mut json = serde_json::json!(policy);
        if let Some(all) = all {
            json[ASSUMED_POLICIES_KEY] = serde_json::json!(all);
        }
        let request = &v1::PlanPolicyRequest { policy: json.to_string().into() };
        let reply = self.call(|mut client| async move { client.plan_policy(request.clone()).await }).await?;
        serde_json::from_slice(&reply.plan).map_err(Error::InvalidPolicyReply)
    }

    /// Pauses or resumes a policy. Pausing cancels the run that is in progress.
    pub async fn set_paused(&self, name: &str, is_paused: bool) -> Result<PolicyView> {
        parse_view(&self.change(name, if is_paused { "pause" } else { "resume" }, 0).await?)
    }

    /// Deletes a policy, and cancels the run that is in progress. Returns the policy's last state.
    pub async fn delete(&self, name: &str) -> Result<PolicyView> {
        let view = self.find(name).await?;
        match self.change(name, "delete", 0).await {
            // The reply to an earlier attempt was lost.
            Err(Error::Coordinator(status)) if status.code() == Code::NotFound => Ok(view),
            result => result.map(|_| view),
        }
    }

    /// Starts a run, at once or after the run that is in progress. It may delete `confirmed_deletions` recordings even
    /// if that exceeds the policy's limit.
    pub async fn request_run(&self, name: &str, confirmed_deletions: u64) -> Result<RequestedRun> {
        let earlier = runs(&self.find(name).await?).map(|run| run.started_unix_ms).collect();
        let view = parse_view(&self.change(name, "run", confirmed_deletions).await?)?;
        Ok(RequestedRun { view, earlier, confirmed_deletions })
    }

    /// Waits until a requested run has ended, and returns it. Calls `on_progress` while it is in progress.
    pub async fn wait(&self, requested: &RequestedRun, mut on_progress: impl FnMut(&Run)) -> Result<Run> {
        let name = &requested.view.policy.name;
        loop {
            let view = self.find(name).await?;
            match requested.find_in(&view) {
                Some(run) if run.result.is_some() => return Ok(run.clone()),
                Some(run) => on_progress(run),
                // A queued run starts in the same write that ends its predecessor.
                None if view.current_run.is_none() => return Err(Error::RunDropped(name.clone())),
                None => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn change(&self, name: &str, change: &str, confirmed_deletions: u64) -> Result<Bytes> {
        let key: AsciiMetadataValue = new_job_id("request").parse().expect("an id is ASCII");
        let message =
            v1::ChangePolicyRequest { name: name.into(), change: change.into(), confirmed_deletions };
        let reply = self.call(|mut client| {
            let mut request = tonic::Request::new(message.clone());
            request.metadata_mut().insert(IDEMPOTENCY_KEY, key.clone());
            async move { client.change_policy(request).await }
        });
        Ok(reply.await?.view)
    }

    async fn call<T, F>(&self, call: impl Fn(PoliciesClient<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let send = || async { call(self.client.clone()).await.map_err(Error::Coordinator) };
        match retry(backoff(), may_be_failover, send).await {
            Err(Error::Coordinator(status)) if is_unknown_method(&status) => Err(Error::PoliciesUnsupported),
            Err(Error::Coordinator(status)) if status.code() == Code::FailedPrecondition => {
                Err(Error::PolicyRefused(status.message().into()))
            }
            result => result.map(tonic::Response::into_inner),
        }
    }
}

/// Returns the name of the policy that started the batch with this id, or `None` if a client submitted the batch.
pub fn policy_of_batch(id: &str) -> Option<&str> {
    Some(id.strip_prefix("policy_")?.split_once('_')?.0)
}

/// Returns the runs that a policy remembers, oldest first, including the one in progress.
fn runs(view: &PolicyView) -> impl Iterator<Item = &Run> {
    view.runs.iter().chain(&view.current_run)
}

fn to_json(policy: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(policy).expect("cannot encode a policy as JSON").into()
}

fn parse_view<V: serde::de::DeserializeOwned>(json: &[u8]) -> Result<V> {
    serde_json::from_slice(json).map_err(Error::InvalidPolicyReply)
}
