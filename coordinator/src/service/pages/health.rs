//! The health of the store, the archive, the policies and the backups.

use crate::service::metrics::Metrics;
use crate::service::policies::Policies;
use crate::service::stored_notes::{archive_settings, read_number};
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{BYTES_NOTE, LAST_BACKUP_NOTE};
use heddle_proto::policy::{RunResult, Step};
use heddle_proto::units::grouped;
use heddle_proto::v1;
use heddle_proto::view::{PolicyDetails, ReplicaView, ShardView};
use heddle_proto::wire::{DesiredState, ReplicaRole};
use heddle_store::{StoreClient, replica_id};
use serde::Serialize;
use std::sync::Arc;
use tonic::Status;

/// How much attention a part of the cluster needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// The part is not set up.
    Unused,
    Ok,
    /// Nothing shows yet whether the part works.
    Unknown,
    Warning,
    Failing,
}

/// The health of one part of the cluster.
#[derive(Debug, Serialize)]
pub struct Health {
    part: &'static str,
    level: Level,
    summary: String,
    /// The time of the event that the summary ends with.
    at_unix_ms: Option<u64>,
    /// The size of the part's data.
    bytes: Option<u64>,
    problems: Vec<String>,
}

impl Health {
    fn new(part: &'static str, level: Level, summary: impl Into<String>) -> Health {
        Health { part, level, summary: summary.into(), at_unix_ms: None, bytes: None, problems: vec![] }
    }

    fn add_problem(&mut self, level: Level, problem: String) {
        self.level = self.level.max(level);
        self.problems.push(problem);
    }
}

/// The page about the cluster's health.
pub struct HealthPage {
    store: StoreClient,
    policies: Arc<Policies>,
    metrics: Arc<Metrics>,
}

impl HealthPage {
    pub(in crate::service) fn new(
        store: StoreClient,
        policies: Arc<Policies>,
        metrics: Arc<Metrics>,
    ) -> HealthPage {
        HealthPage { store, policies, metrics }
    }

    /// Returns the health of each part. A label-scoped caller gets only that of the store.
    pub async fn parts(&self, caller: &Caller) -> Result<Vec<Health>, Status> {
        let (store, has_leaders) = store(&self.store.replicas().await);
        let mut parts = vec![store];
        if caller.only().is_some() {
            return Ok(parts);
        }
        if !has_leaders {
            parts.extend(
                ["Archive", "Policies", "Backups"]
                    .map(|part| Health::new(part, Level::Unknown, "The store must answer first")),
            );
        } else {
            let views = self.policies.policy_views();
            let now = unix_ms();
            let last_backup = read_number(&self.store, LAST_BACKUP_NOTE).await?;
            parts.extend([self.archive_health().await?, policies(&views), backups(&views, last_backup, now)]);
        }
        Ok(parts)
    }

    async fn archive_health(&self) -> Result<Health, Status> {
        let Some(settings) = archive_settings(&self.store).await? else {
            return Ok(Health::new("Archive", Level::Unused, "No archive is set"));
        };
        let mut health = Health::new("Archive", Level::Ok, settings.url);
        health.bytes = read_number(&self.store, BYTES_NOTE).await?;
        match self.metrics.archive_state().as_deref() {
            Some("ok") => {}
            None | Some("unknown") => {
                health.add_problem(Level::Unknown, "No replica has checked it yet".into())
            }
            Some(state) => {
                health.add_problem(Level::Failing, format!("It is {state}; see `heddle get archives`"))
            }
        }
        if health.bytes.zip(settings.quota_bytes).is_some_and(|(bytes, quota)| bytes >= quota / 10 * 9) {
            health.add_problem(Level::Warning, "It uses at least 90% of its quota".into());
        }
        if let damaged @ 1.. = self.metrics.damaged_recordings() {
            health.add_problem(Level::Failing, format!("Damaged recordings: {}", grouped(damaged)));
        }
        Ok(health)
    }
}

/// Returns the health of the store, and whether every shard has a leader.
fn store(rows: &[v1::ReplicaRow]) -> (Health, bool) {
    let members = rows.iter().filter(|row| row.wish != DesiredState::Removed);
    let members =
        Vec::from_iter(members.map(|row| ReplicaView::new(row.clone(), replica_id::number(row.id))));
    let up = members.iter().filter(|replica| replica.role != ReplicaRole::Unreachable).count();
    let mut health = Health::new("Store", Level::Ok, format!("{up} of {} replicas up", members.len()));
    health.bytes = members.iter().map(|replica| replica.journal_bytes).max();
    for replica in &members {
        if replica.role == ReplicaRole::Unreachable {
            health.add_problem(Level::Warning, format!("{} is unreachable", replica.address));
        } else if replica.full {
            health.add_problem(Level::Failing, format!("The disk of {} is full", replica.name));
        }
    }
    let shards = ShardView::from_replicas(rows, replica_id::number);
    let leaderless = shards.iter().filter(|shard| shard.leader.is_none()).count();
    let has_majority = up > members.len() / 2;
    if !has_majority {
        health.add_problem(Level::Failing, "Without a majority, the store has no leader".into());
    } else if leaderless > 0 {
        health.add_problem(Level::Failing, format!("{leaderless} of {} shards have no leader", shards.len()));
    }
    (health, has_majority && leaderless == 0)
}

fn policies(views: &[PolicyDetails]) -> Health {
    if views.is_empty() {
        return Health::new("Policies", Level::Unused, "No policy is set");
    }
    let succeeded = views.iter().filter(|view| view.result == Some(RunResult::Ok)).count();
    let level = if views.iter().all(|view| view.result.is_none()) { Level::Unknown } else { Level::Ok };
    let mut health =
        Health::new("Policies", level, format!("{succeeded} of {} succeeded in their last run", views.len()));
    for view in views {
        let name = &view.policy.name;
        let last_runs =
            view.runs.last().into_iter().chain(view.disk_runs.iter().rfind(|run| run.result.is_some()));
        let last_error = last_runs.flat_map(|run| &run.steps).find_map(|step| step.error.as_deref());
        match view.result {
            _ if view.state == PolicyDetails::UNREADABLE => {
                health.add_problem(Level::Failing, format!("{name} is unreadable"))
            }
            Some(RunResult::Failed | RunResult::Stopped) => {
                health.add_problem(
                    Level::Failing,
                    format!("{name}: {}", last_error.unwrap_or("its last run failed")),
                );
            }
            _ if view.state == "paused" => health.add_problem(Level::Warning, format!("{name} is paused")),
            Some(RunResult::Cancelled) => {
                health.add_problem(Level::Warning, format!("{name}: its last run was cancelled"))
            }
            _ => {}
        }
        if let Some(reason) = view.current_run.as_ref().and_then(|run| run.waiting_reason.as_ref()) {
            health.add_problem(Level::Warning, format!("{name} is waiting: {reason}"));
        }
    }
    health
}

fn backups(views: &[PolicyDetails], last_unix_ms: Option<u64>, now_unix_ms: u64) -> Health {
    let scheduled = Vec::from_iter(views.iter().filter(|view| view.policy.backup.is_some()));
    let mut health = match last_unix_ms {
        Some(_) => Health::new("Backups", Level::Ok, "The last complete backup started"),
        None if scheduled.is_empty() => Health::new("Backups", Level::Unused, "No backup has been made"),
        None => Health::new("Backups", Level::Unknown, "No backup has completed yet"),
    };
    health.at_unix_ms = last_unix_ms;
    if scheduled.is_empty() && last_unix_ms.is_some() {
        health.add_problem(Level::Ok, "No policy repeats it".into());
    }
    for view in scheduled {
        let name = &view.policy.name;
        let steps = view.runs.last().into_iter().flat_map(|run| &run.steps);
        let mut backup_steps =
            steps.filter(|report| matches!(report.step, Step::Backup | Step::VerifyBackup));
        let since = view.last_success_unix_ms.get(&Step::Backup).unwrap_or(&view.created_unix_ms);
        if backup_steps.any(|report| report.result == RunResult::Failed) {
            health.add_problem(Level::Failing, format!("The last backup of the policy {name} failed"));
        } else if now_unix_ms.saturating_sub(*since) / 2000 > view.policy.every_seconds {
            health.add_problem(Level::Warning, format!("The backup of the policy {name} is overdue"));
        }
    }
    health
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::Record;
    use heddle_proto::policy::{Policy, StepReport};

    #[test]
    fn store_fails_without_a_majority() {
        use ReplicaRole::{Follower, Leader, Unreachable};
        let level = |roles: [ReplicaRole; 3]| {
            let row = |role: ReplicaRole| {
                let shard = v1::ShardRow { role: role.into(), ..Default::default() };
                v1::ReplicaRow {
                    role: role.into(),
                    shards: Vec::from_iter((role != Unreachable).then_some(shard)),
                    ..Default::default()
                }
            };
            store(&roles.map(row)).0.level
        };
        assert_eq!(level([Leader, Follower, Follower]), Level::Ok);
        assert_eq!(level([Leader, Follower, Unreachable]), Level::Warning);
        assert_eq!(level([Leader, Unreachable, Unreachable]), Level::Failing);
        assert_eq!(level([Follower, Follower, Follower]), Level::Failing);
    }

    #[test]
    fn backup_is_healthy_only_after_a_recent_success() {
        let policy = Policy { backup: Some("file:/b".into()), every_seconds: 10, ..Policy::default() };
        let mut record = Record::new(policy, 0);
        let levels = |record: &Record, last, now| {
            let views = [record.details(now)];
            (policies(&views).level, backups(&views, last, now).level)
        };
        assert_eq!(levels(&record, None, 1000), (Level::Unknown, Level::Unknown));
        let run = |record: &mut Record, result| {
            record.start_run(0, 2000);
            record.end_step(StepReport { result, ..StepReport::new(Step::Backup) }, 2000);
        };
        run(&mut record, RunResult::Ok);
        assert_eq!(levels(&record, Some(2000), 3000), (Level::Ok, Level::Ok));
        assert_eq!(levels(&record, Some(2000), 30_000), (Level::Ok, Level::Warning));
        run(&mut record, RunResult::Failed);
        assert_eq!(levels(&record, Some(2000), 3000), (Level::Failing, Level::Failing));
    }
}
