//! The policies of the model test. Each runs once, and gives the same guarantees as the command that it replaces.

use super::expected::Model;
use super::world::BACKUP_URL;
use heddle_proto::policy::{Policy, PolicySpec, Run, RunResult, Step, StepReport};

fn report(run: &Run, step: Step) -> &StepReport {
    run.steps.iter().find(|report| report.step == step).unwrap()
}

impl Model {
    pub async fn push_by_policy(&mut self) {
        let Some((index, name)) = self.choose() else { return };
        self.push_with(index, &format!("-l name={name} --archive-after 1d --compact")).await;
    }

    pub async fn push_for_disk(&mut self) {
        let policies = self.world.client.policies().unwrap();
        let candidates = self.in_trash.iter().rev().chain(self.in_cluster.iter().rev());
        for index in Vec::from_iter(candidates.copied()) {
            let selector = format!("name={}", self.recordings[index].name);
            let policy = Policy {
                name: "model".into(),
                selector: Some(selector.clone()),
                every_seconds: 1,
                ..Policy::default()
            };
            let plan =
                policies.plan_spec(&PolicySpec::from(policy).with_max_disk(Some(1)), None).await.unwrap();
            if !plan.archive.is_empty() {
                return self.push_with(index, &format!("-l {selector} --max-disk 1%")).await;
            }
        }
    }

    async fn push_with(&mut self, index: usize, options: &str) {
        let name = self.recordings[index].name.clone();
        let (run, has_crashed) = self.world.run_policy(options).await;
        let report = report(&run, Step::Archive);
        assert!(
            report.result == RunResult::Ok || has_crashed || !self.is_healthy(index),
            "{name} was not archived"
        );
        if report.succeeded > 0 {
            self.in_archive.insert(index);
            self.held_in_archive.extend(self.held_in_cluster.get(&index));
        }
    }

    pub async fn expire_by_policy(&mut self) {
        let Some((index, name)) = self.choose() else { return };
        let grace = self.choose_grace();
        let (run, has_crashed) =
            self.world.run_policy(&format!("-l name={name} --delete-after 1d --grace {grace}")).await;
        let StepReport { result, error, .. } = report(&run, Step::Delete);
        // `archive take-over` does not bring back a hold that only the backup has.
        let is_held =
            error.as_ref().is_some_and(|error| error.contains(&format!("{BACKUP_URL} has a legal hold")));
        assert!(
            *result == RunResult::Ok || is_held || has_crashed || !self.is_healthy(index),
            "{name} did not expire"
        );
        if grace == "0s" {
            self.check_deletion(index, true).await;
        }
    }

    pub async fn backup_by_policy(&mut self) {
        // A policy never takes over a backup, so an operator has to do that first.
        if self.needs_backup_takeover {
            return self.backup().await;
        }
        let (run, has_crashed) = self.world.run_policy(&format!("--backup {BACKUP_URL}")).await;
        let is_promised =
            |index: &usize| run.result == Some(RunResult::Ok) || (!has_crashed && self.is_healthy(*index));
        let promised: Vec<usize> = self.in_cluster.iter().copied().filter(is_promised).collect();
        self.in_backup.extend(promised);
    }
}
