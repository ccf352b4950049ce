//! Formats policies, their runs and their dry runs for people.

use super::table::{Column, Row, column, wide};
use super::units::{ago, duration, roughly, size, time_until};
use super::{counted, eprint_line, grouped, is_machine_readable, line, plain, quoted, value};
use crate::args::Format;
use anyhow::Result;
use heddle_link::clock::unix_ms;
use heddle_proto::policy::{PRIORITY, Policy, PolicySpec, Run, Step, StepReport};
use heddle_proto::trash::GRACE_SECONDS;
use heddle_proto::view::{PolicyDetails, PolicyOverlapView, PolicyPlanView, PolicyView};
use serde_json::Value;
use time::OffsetDateTime;

/// The text of a cell that has no value.
const NONE: &str = "-";

impl Row for PolicyDetails {
    const COLUMNS: &[Column<Self>] = &[
        column("NAME", |view| plain(&view.policy.name)),
        column("ACTIONS", |view| actions(&view.spec())),
        column("SELECTOR", |view| plain(view.policy.selector.as_deref().unwrap_or(NONE))),
        column("EVERY", |view| interval(&view.policy).unwrap_or(NONE.into())),
        column("STATE", |view| plain(&view.state)),
        column("LAST RUN", |view| view.runs.last().map_or(NONE.into(), |run| ago(run.started_unix_ms))),
        column("RESULT", |view| view.result.map_or(NONE, |result| result.as_str()).into()),
        column("NEXT RUN", |view| view.next_run_unix_ms.map_or(NONE.into(), time_until)),
        wide("BACKLOG", |view| grouped(view.archive_backlog)),
        wide("PRIORITY", |view| view.policy.priority.to_string()),
        wide("BACKUP", |view| plain(view.policy.backup.as_deref().unwrap_or(NONE))),
    ];
}

fn actions(policy: &PolicySpec) -> String {
    let steps = [Step::Verify, Step::Audit, Step::Delete, Step::Archive, Step::Compact, Step::Backup];
    Vec::from_iter(steps.into_iter().filter(|step| policy.has_step(*step)).map(Step::as_str)).join(",")
}

/// Formats a policy's interval. An unreadable policy has none.
fn interval(policy: &Policy) -> Option<String> {
    (policy.every_seconds > 0).then(|| duration(policy.every_seconds))
}

pub(super) fn timestamp(at_unix_ms: u64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp((at_unix_ms / 1000) as i64) else { return NONE.into() };
    format!("{} {:02}:{:02}:{:02} UTC", at.date(), at.hour(), at.minute(), at.second())
}

/// Returns the options of `heddle policy set` that produce this policy, each with its value.
pub fn options(policy: &PolicySpec) -> Vec<String> {
    let with = |flag: &str, value: Option<String>| value.map(|value| format!("{flag} {}", quoted(&value)));
    let max_delete = policy.delete_after_seconds.map(|_| format!("{}%", policy.max_delete_percent));
    let options = [
        with("-l", policy.selector.clone()),
        with("--every", interval(policy)),
        policy.verify.then(|| "--verify".into()),
        with("--audit", policy.audit.map(String::from)),
        with("--archive-after", policy.archive_after_seconds.map(duration)),
        with("--max-local-size", policy.max_local_bytes.map(size)),
        with("--max-disk", policy.max_disk_percent.map(|percent| format!("{percent}%"))),
        with("--delete-after", policy.delete_after_seconds.map(duration)),
        with("--max-delete", max_delete),
        with("--grace", policy.grace_seconds.map(duration)),
        policy.compact.then(|| "--compact".into()),
        with("--backup", policy.backup.clone()),
        with("--verify-backup-every", policy.verify_backup_every_seconds.map(duration)),
        with("--priority", (policy.priority != PRIORITY).then(|| policy.priority.to_string())),
    ];
    options.into_iter().flatten().collect()
}

/// Lists the options that only one of two policies has.
pub fn differences(old: &PolicySpec, new: &PolicySpec) -> String {
    let old = options(old);
    let new = options(new);
    let parts = [("removed", &old, &new), ("added", &new, &old)].map(|(verb, these, others)| {
        let only: Vec<&str> = these.iter().filter(|one| !others.contains(one)).map(String::as_str).collect();
        (!only.is_empty()).then(|| format!("{verb} {}", only.join(" ")))
    });
    Vec::from_iter(parts.into_iter().flatten()).join("; ")
}

/// Says when a policy runs next.
pub fn next_run(view: &PolicyView) -> String {
    match view.next_run_unix_ms {
        Some(at) => format!("{} ({})", timestamp(at), time_until(at)),
        None if view.current_run.is_some() => "not scheduled until the current run ends".into(),
        None => format!("none while the policy is {}", plain(&view.state)),
    }
}

/// Formats a policy's settings, schedule and runs, newest first.
pub fn description(view: &PolicyDetails) -> String {
    let policy = &view.spec();
    let mut fields = vec![
        ("Name", plain(&policy.name)),
        (
            "Settings",
            if view.state == PolicyDetails::UNREADABLE {
                "unknown".into()
            } else {
                options(policy).join(" ")
            },
        ),
        (
            "Set by",
            view.owner.as_ref().map_or("heddle policy set".into(), |owner| {
                format!("heddle policy apply --owner {}", plain(owner))
            }),
        ),
        ("Created", timestamp(view.created_unix_ms)),
        ("State", plain(&view.state)),
        ("Last result", view.result.map_or(NONE, |result| result.as_str()).into()),
        ("Next run", next_run(view)),
    ];
    if policy.archives() {
        fields
            .push(("Backlog", format!("{} due for the archive", counted(view.archive_backlog, "recording"))));
    }
    if policy.max_disk_percent.is_some() {
        let excess = match view.is_out_of_recordings {
            true => "; that is too much, but nothing is left to archive",
            false => "",
        };
        let usage =
            view.disk_used_percent.map(|percent| format!("{percent}% in use on the fullest replica{excess}"));
        fields.push(("Disk", usage.unwrap_or("not measured yet".into())));
    }
    let mut lines =
        Vec::from_iter(fields.iter().map(|(key, text)| format!("{:13}{text}", format!("{key}:"))));
    if let Some(run) = &view.current_run {
        lines.push(format!("\nCurrent run:\n{}", run_text(run)));
    }
    if !view.runs.is_empty() {
        lines.push("\nLast runs:".into());
        lines.extend(view.runs.iter().rev().map(run_text));
    }
    if !view.disk_runs.is_empty() {
        lines.push("\nLast runs for --max-disk:".into());
        lines.extend(view.disk_runs.iter().rev().map(run_text));
    }
    lines.join("\n")
}

/// Formats a run, with a line for each step.
pub fn run_text(run: &Run) -> String {
    let took = roughly(run.ended_unix_ms.unwrap_or_else(unix_ms).saturating_sub(run.started_unix_ms));
    let state =
        run.result.map_or_else(|| format!("running for {took}"), |result| format!("{result} after {took}"));
    let mut lines =
        vec![format!("{} ({}): {state}", timestamp(run.started_unix_ms), ago(run.started_unix_ms))];
    for StepReport { step, result, batch, succeeded, failed, error } in &run.steps {
        let counts = match (succeeded, failed) {
            (0, 0) if error.is_none() => "nothing to do".into(),
            _ => format!("{} succeeded, {} failed", grouped(*succeeded), grouped(*failed)),
        };
        let batch = batch.as_ref().map(|id| format!("; batch {}", plain(id))).unwrap_or_default();
        lines.push(format!("  {:15}{:11}{counts}{batch}", step.as_str(), result.as_str()));
        lines.extend(error.iter().map(|error| format!("    {}", plain(error))));
    }
    lines.extend(run.current_step.map(|step| format!("  {:15}{}", step.as_str(), activity(run))));
    lines.join("\n")
}

/// Says whether the current step of a run is running, or why it waits.
pub fn activity(run: &Run) -> String {
    run.waiting_reason
        .as_ref()
        .map_or("running".into(), |reason| format!("waiting, because {}", plain(reason)))
}

fn is_stopped(plan: &PolicyPlanView) -> bool {
    plan.delete.len() as u64 > plan.deletion_limit
}

/// Prints the plan of a dry run: a line for each affected recording, and then the totals.
pub fn print_plan(policy: &PolicySpec, plan: &PolicyPlanView, format: Format) -> Result<()> {
    if format == Format::Name {
        return line(policy.name.clone());
    }
    if is_machine_readable(format) {
        let mut json = serde_json::to_value(plan)?;
        json["exceeds_deletion_limit"] = Value::Bool(is_stopped(plan));
        return value(format, &json);
    }
    let expired = if is_stopped(plan) { "has expired" } else { "would be deleted" };
    for (names, text) in [
        (&plan.verify, "would be verified"),
        (&plan.audit, "would be audited"),
        (&plan.delete, expired),
        (&plan.archive, "would be archived"),
    ] {
        names.iter().try_for_each(|name| line(format!("{}: {text}", plain(name))))?;
    }
    plan_summary(policy, plan).into_iter().try_for_each(line)
}

/// Returns a sentence for each action of a policy, which says what a run would do.
pub fn plan_summary(policy: &PolicySpec, plan: &PolicyPlanView) -> Vec<String> {
    let would_be = |names: &[String], verb| format!("{} would be {verb}", counted(names.len(), "recording"));
    let sentence = |step| match step {
        Step::Verify => Some(would_be(&plan.verify, "verified")),
        Step::Audit => Some(would_be(&plan.audit, "audited")),
        Step::Delete if is_stopped(plan) => Some(format!(
            "the deletion limit would stop the deletion: {count} of the {} selected recordings have expired, and a run \
             may delete {}; `heddle policy run {} --confirm-delete {count}` deletes them",
            plan.selected,
            plan.deletion_limit,
            policy.name,
            count = plan.delete.len(),
        )),
        Step::Delete => Some(format!(
            "{}, which frees up to {} bytes; {} selected, and the deletion limit is {}",
            would_be(&plan.delete, "deleted"),
            grouped(plan.delete_bytes),
            super::plural(plan.selected, "is", "are"),
            plan.deletion_limit
        )),
        Step::Archive => Some(format!(
            "{}, which frees up to {} bytes on each replica",
            would_be(&plan.archive, "archived"),
            grouped(plan.archive_bytes)
        )),
        Step::Compact => Some("the archive would be compacted".into()),
        Step::Backup => policy.backup.as_deref().map(plain).map(|url| {
            format!(
                "the cluster would be backed up to {url}; whether that location exists and is writable \
                 is not checked until a node runs the backup"
            )
        }),
        _ => None,
    };
    let sentences = Step::ALL.into_iter().filter(|step| policy.has_step(*step)).filter_map(sentence);
    let grace = (!plan.delete.is_empty()).then(|| grace_sentence(policy.grace_seconds));
    sentences.chain(grace).chain(overlap_sentences(policy, plan)).collect()
}

/// Returns the text that tells the user whether deletions with this grace period can be undone.
pub fn grace_sentence(grace_seconds: Option<u64>) -> String {
    match grace_seconds.unwrap_or(GRACE_SECONDS) {
        0 => "the deletions could not be undone, unless another policy has a grace period for the recordings"
            .into(),
        seconds => format!("deleted recordings would stay in the trash for at least {}", duration(seconds)),
    }
}

/// Returns a sentence for each other policy that would delete some of the same recordings at a different age.
fn overlap_sentences(policy: &Policy, plan: &PolicyPlanView) -> Vec<String> {
    let name = &policy.name;
    let own = policy.delete_after_seconds.unwrap_or(0);
    let sentence = |overlap: &PolicyOverlapView| {
        let other = plain(&overlap.policy);
        let shared = counted(overlap.recordings, "recording");
        let Some(seconds) = overlap.delete_after_seconds else {
            return format!("policy {name} deletes nothing while policy {other} is unreadable");
        };
        let (longer, longest) = if seconds > own { (&other, seconds) } else { (name, own) };
        format!(
            "policies {name} and {other} both select {shared}; the longer age applies, which is the {} of policy {longer}",
            duration(longest)
        )
    };
    plan.overlaps.iter().map(sentence).collect()
}

/// Warns about the other policies that would delete some of the same recordings at a different age.
pub fn warn_about_overlaps(policy: &Policy, plan: &PolicyPlanView) {
    for sentence in overlap_sentences(policy, plan) {
        eprint_line(format_args!("heddle: warning: {sentence}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_policy_shows_no_settings() {
        let view = heddle_coordinator::policies::Record::unreadable("p", b"{", 1).details(1);
        assert_eq!((interval(&view.policy), options(&view.spec()).len()), (None, 0));
        assert!(description(&view).contains("Settings:    unknown\n"));
    }

    #[test]
    fn settings_are_exact_and_elapsed_times_are_rounded() {
        assert_eq!([90, 120, 86_400, 63_072_000].map(duration), ["90s", "2min", "1d", "2y"]);
        assert_eq!([400, 90_000, 3_599_000, 86_399_000].map(roughly), ["0s", "90s", "60min", "24h"]);
    }
}
