//! Warns if a change of policies or labels makes the policies delete recordings sooner.

use crate::catalog::recordings::Recording;
use crate::catalog::scan::{Found, Scan};
use crate::catalog::views::recording_views;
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
use std::collections::{BTreeMap, VecDeque};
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

/// Starts a scan of all recordings, with the fields that `rules` need.
pub async fn scan_for<'a>(cluster: &'a Cluster, rules: &[Retention]) -> Result<Scan<'a>> {
    Scan::all(cluster, needs_replay_results(rules)).await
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
    let mut scan = scan_for(cluster, &[&before[..], &after].concat()).await?;
    let now = cluster.store.unix_ms().await?;
    let mut exposed = Exposed::new(is_dry_run);
    while let Some(Found { view, .. }) = &scan.next().await? {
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
    exposed.warn();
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
        let mut exposed = Exposed::new(is_dry_run);
        for view in views.iter().rev() {
            let mut after = view.clone();
            if let Some(change) = change {
                after.labels.retain(|key, _| !change.remove.contains(key));
                after.labels.extend(change.set.clone());
            }
            if let Some(new) = shortened_lifetime(&policies, change.map(|_| view), &after, now) {
                exposed.add(view, new, lifetime(&policies, &after, now) == Some(new), now);
            }
        }
        exposed.warn();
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

/// The recordings whose lifetimes a change shortens.
struct Exposed<'a> {
    groups: BTreeMap<(End, Lifetime<'a>), Group>,
    is_dry_run: bool,
}

/// The recordings that one warning is about.
#[derive(Default)]
struct Group {
    count: usize,
    /// The names that the warning lists.
    names: VecDeque<String>,
}

impl<'a> Exposed<'a> {
    fn new(is_dry_run: bool) -> Self {
        Exposed { groups: BTreeMap::new(), is_dry_run }
    }

    /// Adds a recording, which the warning lists before those that were added earlier.
    fn add(&mut self, view: &RecordingView, lifetime: Lifetime<'a>, is_certain: bool, now: u64) {
        let end = match (is_certain, lifetime.is_over(view, now)) {
            (false, _) => End::Possible,
            (true, false) => End::Later,
            (true, true) => End::AtOnce,
        };
        let group = self.groups.entry((end, lifetime)).or_default();
        group.count += 1;
        group.names.push_front(view.name.clone());
        if !self.is_dry_run {
            group.names.truncate(NAMED_MAX);
        }
    }

    fn warn(&self) {
        for ((end, lifetime), Group { count, names }) in &self.groups {
            let policy = plain(lifetime.policy);
            let age = duration(lifetime.seconds);
            let mut list = Vec::from_iter(names.iter().map(|name| plain(name))).join(", ");
            if names.len() < *count {
                list += &format!(" and {} more", count - names.len());
            }
            let count = counted(*count, "recording");
            let will = if self.is_dry_run { "would" } else { "will" };
            let text = match end {
                End::Possible => format!("{count} may expire at the age of {age}"),
                End::Later => format!("{count} {will} expire at the age of {age}"),
                End::AtOnce => format!("warning: {count} older than {age} {will} expire at once"),
            };
            output::eprint_line(format_args!("heddle: {text} under policy {policy}: {list}"));
        }
    }
}
