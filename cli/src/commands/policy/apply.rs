//! `heddle policy apply`: makes the cluster's policies match those of a file.

use super::set::{check, refuse_embedded};
use crate::args::Format;
use crate::catalog::exposure;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::output::policy::{differences, options, plan_summary, warn_about_overlaps};
use anyhow::{Context, Result};
use heddle_coordinator::policies::POLICIES_MAX;
use heddle_proto::policy::{Policy, PolicySpec};
use heddle_proto::view::{PolicyDetails, PolicyPlanView};
use serde::Serialize;
use std::cmp::Reverse;

/// The options of the command.
pub struct Options {
    /// The name under which the policies are stored as a set.
    pub owner: String,
    /// Whether to delete the policies that have this owner and are no longer listed.
    pub prune: bool,
    /// Whether to only print the changes.
    pub dry_run: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Created,
    Updated,
    Unchanged,
    Deleted,
}

/// The change to one policy. It is also an item of the JSON output.
#[derive(Serialize)]
struct Change<'a> {
    name: &'a str,
    action: Action,
    /// The work that a run would do now. Only a dry run has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<PolicyPlanView>,
    #[serde(skip)]
    policy: &'a PolicySpec,
    #[serde(skip)]
    old: Option<&'a PolicySpec>,
}

/// Checks all of `wanted` against the cluster, and only then stores the changes.
pub async fn run(cluster: &Cluster, wanted: Vec<PolicySpec>, options: Options, format: Format) -> Result<u8> {
    if !options.dry_run {
        refuse_embedded(cluster)?;
    }
    let policies = cluster.policies()?;
    let stored = policies.list_details().await?;
    let specs: Vec<PolicySpec> = stored.iter().map(PolicyDetails::spec).collect();
    let unlisted = stored.iter().filter(|view| wanted.iter().all(|policy| policy.name != view.policy.name));
    let (pruned, kept): (Vec<_>, Vec<_>) =
        unlisted.partition(|view| options.prune && view.owner.as_ref() == Some(&options.owner));
    if kept.len() + wanted.len() > POLICIES_MAX {
        return Err(coded(USAGE, format!("a cluster may have at most {POLICIES_MAX} policies")));
    }
    let readable = kept.iter().filter(|view| view.state != PolicyDetails::UNREADABLE);
    let set: Vec<&Policy> = wanted.iter().map(|spec| &spec.policy).collect();
    let afterwards: Vec<&Policy> = readable.map(|view| &view.policy).chain(set.clone()).collect();
    let needs_room = kept.len() + pruned.len() + wanted.len() > POLICIES_MAX;
    let pruned: Vec<&str> = pruned.iter().map(|view| view.policy.name.as_str()).collect();
    let deleted = specs.iter().filter(|spec| pruned.contains(&spec.name.as_str()));
    let mut changes = Vec::from_iter(deleted.map(|spec| Change::new(spec, None, Action::Deleted)));
    for policy in &wanted {
        let name = &policy.name;
        if stored.iter().any(|view| view.policy.name == *name && view.state == PolicyDetails::UNREADABLE) {
            let text = format!(
                "the coordinator cannot parse the stored policy {name}; upgrade the coordinator, or run \
                 `heddle policy delete {name}` and apply the file again"
            );
            return Err(coded(USAGE, text));
        }
        let old = specs.iter().find(|old| old.name == policy.name);
        let action = match old {
            None => Action::Created,
            Some(old) if old == policy => Action::Unchanged,
            Some(_) => Action::Updated,
        };
        let mut change = Change::new(policy, old, action);
        let context = || format!("policy {}", policy.name);
        // The same file must stay valid when the cluster's labels change, so an unchanged policy is not checked.
        if action != Action::Unchanged {
            check(cluster, policy).await.with_context(context)?;
        }
        if action != Action::Unchanged || options.dry_run {
            let plan = policies.plan_spec(policy, Some(&afterwards)).await.with_context(context)?;
            if !options.dry_run {
                warn_about_overlaps(policy, &plan);
            }
            change.plan = options.dry_run.then_some(plan);
        }
        changes.push(change);
    }
    exposure::warn_about_policies(cluster, &stored, &set, &pruned, options.dry_run).await?;
    let mut ordered = Vec::from_iter(&changes);
    ordered.sort_by_key(|change| change.rank(needs_room));
    for change in ordered {
        let state = match change.action {
            _ if options.dry_run => Ok(None),
            Action::Deleted => policies.delete(change.name).await.map(|_| None),
            // Setting an unchanged policy records its owner, and does not disturb its schedule.
            _ => policies
                .set_spec(change.policy, Some(&options.owner))
                .await
                .map(|details| Some(details.view.state)),
        };
        let state = state.with_context(|| format!("policy {}", change.name))?;
        let was_paused = stored.iter().any(|view| view.policy.name == change.name && view.state == "paused");
        if was_paused && state.is_some_and(|state| state != "paused") {
            output::eprint_line(format_args!("resumed the restored policy {}", change.name));
        }
        match format {
            Format::Json | Format::Yaml => {}
            Format::Name => output::line(change.name.into())?,
            Format::Table | Format::Wide => output::line(change.text(options.dry_run))?,
        }
    }
    match format {
        Format::Json | Format::Yaml => output::value(format, &changes)?,
        _ if changes.is_empty() => output::eprint_line("the file lists no policies, and nothing has changed"),
        _ => {}
    }
    Ok(OK)
}

impl<'a> Change<'a> {
    fn new(policy: &'a PolicySpec, old: Option<&'a PolicySpec>, action: Action) -> Change<'a> {
        Change { name: &policy.name, action, plan: None, policy, old }
    }

    /// Returns the key by which changes are ordered.
    ///
    /// A policy runs as soon as it is set, and keeps its recordings from policies with a shorter age. The longest ages are
    /// therefore set first, and a policy that deletes is pruned last, unless the new policies need its room.
    fn rank(&self, needs_room: bool) -> (u8, Reverse<Option<u64>>) {
        let age = self.policy.delete_after_seconds;
        let phase = match self.action {
            Action::Deleted if needs_room || age.is_none() => 0,
            Action::Deleted => 2,
            _ => 1,
        };
        (phase, Reverse(age))
    }

    fn text(&self, is_dry_run: bool) -> String {
        let name = self.name;
        let say = |verb| match is_dry_run {
            true => format!("policy {name} would be {verb}"),
            false => format!("{verb} policy {name}"),
        };
        let mut text = match (self.action, self.old) {
            (Action::Unchanged, _) => format!("policy {name} is unchanged"),
            (Action::Deleted, _) => say("deleted"),
            (_, Some(old)) => format!("{}: {}", say("updated"), differences(old, self.policy)),
            (_, None) => format!("{}: {}", say("created"), options(self.policy).join(" ")),
        };
        for line in self.plan.iter().flat_map(|plan| plan_summary(self.policy, plan)) {
            text += &format!("\n  {line}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_ages_are_set_first_and_pruned_last() {
        let policy = |name: &str, age| {
            PolicySpec::from(Policy { name: name.into(), delete_after_seconds: age, ..Policy::default() })
        };
        let items = [
            (policy("old", Some(9)), Action::Deleted),
            (policy("audit", None), Action::Deleted),
            (policy("wide", Some(1)), Action::Created),
            (policy("keep", Some(9)), Action::Updated),
        ];
        for (needs_room, expected) in [(false, "audit keep wide old"), (true, "old audit keep wide")] {
            let mut changes =
                Vec::from_iter(items.iter().map(|(policy, action)| Change::new(policy, None, *action)));
            changes.sort_by_key(|change| change.rank(needs_room));
            assert_eq!(Vec::from_iter(changes.iter().map(|change| change.name)).join(" "), expected);
        }
    }
}
