//! `heddle policy set`: converts a user's settings to a policy, checks it against the cluster, and stores it.

use super::report;
use crate::args::{Format, PolicySettings};
use crate::catalog::archive::to_url;
use crate::catalog::{exposure, recordings};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output::policy::{differences, options, print_plan, warn_about_overlaps};
use crate::output::{self, plain};
use anyhow::Result;
use heddle_proto::policy::{MAX_DELETE_PERCENT, PRIORITY, Policy, PolicySpec};

const HOUR_SECONDS: u64 = 3600;

/// Stores the policy and reports what has changed, or prints the plan of a dry run.
pub async fn run(cluster: &Cluster, policy: PolicySpec, is_dry_run: bool, format: Format) -> Result<u8> {
    if !is_dry_run {
        refuse_embedded(cluster)?;
    }
    let policies = cluster.policies()?;
    let name = &policy.name;
    let stored = policies.list_details().await?;
    let old = stored.iter().find(|view| view.policy.name == *name);
    check(cluster, &policy).await?;
    exposure::warn_about_policies(cluster, &stored, &[&policy], &[], is_dry_run).await?;
    if is_dry_run {
        return print_plan(&policy, &policies.plan_spec(&policy, None).await?, format).map(|()| OK);
    }
    if policy.delete_after_seconds.is_some() {
        warn_about_overlaps(&policy, &policies.plan_spec(&policy, None).await?);
    }
    let view = policies.set_spec(&policy, None).await?;
    if old.is_some_and(|old| old.owner.is_some()) {
        output::eprint_line(format_args!(
            "heddle: policy {name} was set from a file; applying that file again replaces these settings"
        ));
    }
    let next = match view.state.as_str() {
        "paused" => format!("it stays paused until you run `heddle policy resume {name}`"),
        _ => format!("it runs now; `heddle describe policy {name}` shows the result"),
    };
    let text = match old {
        None => format!("created policy {name}: {}\n{next}", options(&policy).join(" ")),
        Some(old) if old.spec() == policy => format!("policy {name} is unchanged"),
        Some(old) => format!("updated policy {name}: {}\n{next}", differences(&old.spec(), &policy)),
    };
    report(&view, text, format)
}

/// Fills in the defaults and validates the result. Refuses a deletion age that may have been meant in months, because
/// the policy would run before its user could react to a warning.
pub fn to_policy(name: String, settings: PolicySettings) -> Result<PolicySpec> {
    if settings.max_delete.is_some() && settings.delete_after.is_none() {
        return Err(coded(USAGE, "the policy has a limit on deletions, but deletes nothing"));
    }
    if settings.grace.is_some() && settings.delete_after.is_none() {
        return Err(coded(USAGE, "the policy has a grace period, but deletes nothing"));
    }
    if let Some(age) = settings.delete_after.filter(|age| age.has_ambiguous_unit) {
        let number = age.seconds / 60;
        let text = format!(
            "refusing to delete recordings after {number}m, because the unit m means minutes; write {}d for months, or \
             {number}min for minutes",
            number * 30
        );
        return Err(coded(USAGE, text));
    }
    let policy = Policy {
        name,
        selector: settings.selector.map(|selector| selector.to_string()),
        every_seconds: 0,
        verify: settings.verify,
        audit: settings.audit,
        archive_after_seconds: settings.archive_after.map(|age| age.seconds),
        max_local_bytes: settings.max_local_size,
        delete_after_seconds: settings.delete_after.map(|age| age.seconds),
        max_delete_percent: settings.max_delete.map_or(MAX_DELETE_PERCENT, |percent| percent.0),
        compact: settings.compact,
        backup: settings.backup.as_deref().map(to_url).transpose()?,
        verify_backup_every_seconds: settings.verify_backup_every.map(u64::from),
        priority: settings.priority.unwrap_or(PRIORITY),
    };
    let mut policy =
        PolicySpec::new(policy, settings.grace).with_max_disk(settings.max_disk.map(|percent| percent.0));
    let is_hourly =
        policy.verify || policy.archives() || policy.delete_after_seconds.is_some() || policy.compact;
    let default_interval = if is_hourly { HOUR_SECONDS } else { 24 * HOUR_SECONDS };
    policy.policy.every_seconds = settings.every.map_or(default_interval, u64::from);
    policy.validate().map_err(|error| coded(USAGE, error.to_string()))?;
    Ok(policy)
}

/// Fails if the cluster is the embedded one.
pub fn refuse_embedded(cluster: &Cluster) -> Result<()> {
    let text = "cannot set a policy on the embedded cluster, because it stops when no command is running; start a \
                cluster with `heddle up --data DIR`, and pass --cluster DIR";
    if cluster.is_embedded() { Err(coded(USAGE, text)) } else { Ok(()) }
}

/// Checks the selector against the cluster's recordings, and explains what a backup directory requires.
pub async fn check(cluster: &Cluster, policy: &Policy) -> Result<()> {
    if policy.selector.is_some() {
        let deletes = policy.delete_after_seconds.is_some();
        recordings::check_for_policy(cluster, &policy.parse_selector()?, deletes).await?;
    }
    if let Some(url) = policy.backup.as_ref().filter(|url| url.starts_with("file:")) {
        output::eprint_line(format_args!(
            "heddle: any node may write the backup, so the directory {} must exist, and all nodes must see the same one",
            plain(url)
        ));
    }
    Ok(())
}
