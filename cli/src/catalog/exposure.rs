//! Warns if a change of policies or labels makes the policies delete recordings sooner.

use crate::catalog::listing::{all_views, recording_views};
use crate::catalog::recordings::Recording;
use crate::cluster::Cluster;
use crate::exit::is_denied;
use crate::output::units::duration;
use crate::output::{self, counted, plain};
use anyhow::{Context, Result};
use heddle_coordinator_client::Error as ClientError;
use heddle_proto::policy::Policy;
use heddle_proto::policy::expiry::{Lifetime, Retention, lifetime, needs_replay_results, shortened_lifetime};
use heddle_proto::v1;
use heddle_proto::view::{PolicyDetails, RecordingView};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of recordings that a warning names, except in a dry run.
const NAMED_MAX: usize = 10;
/// How long a command that does not otherwise need the coordinator waits for the policies.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the rules of the cluster's policies. A coordinator of release 0.5.0 has none.
pub async fn retentions(cluster: &Cluster) -> Result<Vec<Retention>> {
    match cluster.policies()?.list_details().await {
        Err(ClientError::PoliciesUnsupported) => Ok(vec![]),
        policies => Ok(policies?.iter().filter_map(PolicyDetails::retention).collect()),
    }
}

/// Returns the views of all recordings, or none if there are no rules.
pub async fn all_views_for(cluster: &Cluster, rules: &[Retention]) -> Result<Vec<RecordingView>> {
    if rules.is_empty() {
        return Ok(vec![]);
    }
    all_views(cluster, needs_replay_results(rules)).await
}

/// Warns about the effect of deleting the policies called `deleted` and setting the policies `set`.
pub async fn warn_about_policies(
    cluster: &Cluster,
    stored: &[PolicyDetails],
    set: &[&Policy],
    deleted: &[&str],
    is_dry_run: bool,
) -> Result<()> {
    let before: Vec<Retention> = stored.iter().filter_map(PolicyDetails::retention).collect();
    let changed = set.iter().filter(|policy| before.iter().all(|rule| rule.policy().policy != ***policy));
    let changed: Vec<&Policy> = changed.copied().collect();
    let is_changed = |name: &str| changed.iter().any(|policy| policy.name == name);
    let mut after = before.clone();
    after.retain(|rule| !deleted.contains(&rule.name()) && !is_changed(rule.name()));
    after.extend(changed.iter().filter_map(|policy| Retention::of(&(*policy).clone().into(), false)));
    if after == before || after.is_empty() {
        return Ok(());
    }
    let views = all_views_for(cluster, &[&before[..], &after].concat()).await?;
    let now = cluster.store.unix_ms().await?;
    let mut exposed = Exposed::default();
    for view in &views {
        let is_stopped =
            |rules: &[Retention]| rules.iter().any(|rule| rule.was_stopped() && rule.selects(view, now));
        let old = lifetime(&before, view, now).filter(|_| !is_stopped(&before) || is_stopped(&after));
        // The user has just typed the age of a changed policy, and its dry run lists its deletions.
        let is_news = |new: &Lifetime| !is_changed(new.policy) || (!is_dry_run && new.is_over(view, now));
        if let Some(new) = lifetime(&after, view, now).filter(|new| new.is_shorter_than(old) && is_news(new))
        {
            exposed.add(view, new, true, now);
        }
    }
    exposed.warn(is_dry_run);
    Ok(())
}

/// Warns about the effect of changing the labels of recordings. Without a change, the recordings are new in the
/// cluster.
///
/// This never fails, because the commands work without a coordinator. A label-scoped user cannot see the policies.
pub async fn warn_about_labels(
    cluster: &Cluster,
    recordings: &[Recording],
    change: Option<&v1::LabelRequest>,
    is_dry_run: bool,
) {
    let check = async {
        let policies = tokio::time::timeout(TIMEOUT, retentions(cluster)).await;
        let policies = policies.context("the coordinator does not answer")??;
        let views = recording_views(cluster, recordings, needs_replay_results(&policies)).await?;
        let now = cluster.store.unix_ms().await?;
        let mut exposed = Exposed::default();
        for view in &views {
            let mut after = view.clone();
            if let Some(change) = change {
                after.labels.retain(|key, _| !change.remove.contains(key));
                after.labels.extend(change.set.clone());
            }
            if let Some(new) = shortened_lifetime(&policies, change.map(|_| view), &after, now) {
                exposed.add(view, new, lifetime(&policies, &after, now) == Some(new), now);
            }
        }
        exposed.warn(is_dry_run);
        anyhow::Ok(())
    };
    if let Err(error) = check.await
        && !is_denied(&error)
    {
        output::eprint_line(format_args!(
            "heddle: warning: cannot check whether a policy deletes this: {error:#}"
        ));
    }
}

/// The time at which a recording's lifetime ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// The policy selects the recording only if its age or its replay results change.
    Possible,
    Later,
    AtOnce,
}

/// The names of the recordings whose lifetimes a change shortens.
#[derive(Default)]
struct Exposed<'a>(BTreeMap<(End, Lifetime<'a>), Vec<&'a str>>);

impl<'a> Exposed<'a> {
    fn add(&mut self, view: &'a RecordingView, lifetime: Lifetime<'a>, is_certain: bool, now: u64) {
        let end = match (is_certain, lifetime.is_over(view, now)) {
            (false, _) => End::Possible,
            (true, false) => End::Later,
            (true, true) => End::AtOnce,
        };
        self.0.entry((end, lifetime)).or_default().push(&view.name);
    }

    fn warn(&self, is_dry_run: bool) {
        for ((end, lifetime), names) in &self.0 {
            let policy = plain(lifetime.policy);
            let age = duration(lifetime.seconds);
            let named = if is_dry_run { names.len() } else { names.len().min(NAMED_MAX) };
            let mut list = Vec::from_iter(names[..named].iter().map(|name| plain(name))).join(", ");
            if named < names.len() {
                list += &format!(" and {} more", names.len() - named);
            }
            let count = counted(names.len(), "recording");
            let will = if is_dry_run { "would" } else { "will" };
            let text = match end {
                End::Possible => format!("{count} may expire at the age of {age}"),
                End::Later => format!("{count} {will} expire at the age of {age}"),
                End::AtOnce => format!("warning: {count} older than {age} {will} expire at once"),
            };
            output::eprint_line(format_args!("heddle: {text} under policy {policy}: {list}"));
        }
    }
}
