//! The standing policies of the model test, which overlap, and the mistakes that make them delete recordings.
//!
//! A recording in the trash stays in the model's sets. The check after each step therefore fails if any copy of it is
//! lost before a user purges it.

use super::expected::Model;
use heddle_archive::format::labels_of;
use heddle_link::clock::unix_ms;
use heddle_proto::policy::Run;
use heddle_proto::trash::TrashMark;
use heddle_tests::until;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const YEAR_SECONDS: u64 = 365 * 86_400;
const NAMES: [&str; 3] = ["one", "two", "three"];
const SELECTORS: [&str; 3] = ["group=a", "group", "group,!keep"];
const LABELS: [&str; 5] = ["group=a", "group=a", "group=b", "keep=yes", "keep-"];
/// The recordings date from 1970. The second age is over only while the clock is [`JUMP`] ahead.
const AGES: [&str; 3] = ["1d", "150y", "900y"];
const JUMP: &str = "+100y";

/// Evaluates the selectors of this test, independently of Heddle's own code.
fn selects(selector: &str, name: &str, labels: &BTreeMap<String, String>) -> bool {
    selector.split(',').all(|term| match term.split_once('=') {
        Some(("name", value)) => name == value,
        Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
        None => labels.contains_key(term.trim_start_matches('!')) != term.starts_with('!'),
    })
}

impl Model {
    /// Creates or replaces a policy. It stays paused between its runs, so that they do not overlap with other steps.
    pub async fn edit_policy(&mut self) {
        let [name, selector, age] =
            [NAMES, SELECTORS, AGES].map(|all| *all.choose(&mut self.random).unwrap());
        self.set_paused_policy(name, selector, age).await;
    }

    async fn set_paused_policy(&mut self, name: &str, selector: &str, age: &str) {
        if self.world.client.policies().unwrap().find(name).await.is_err() {
            self.world.heddle_without_crash(&["policy", "set", name, "-l", "absent", "--verify"]).expect(0);
            self.world.heddle_without_crash(&["policy", "pause", name]).expect(0);
        }
        let arguments =
            ["policy", "set", name, "-l", selector, "--delete-after", age, "--max-delete", "100%"];
        // Heddle refuses `!keep` as a misspelling while no recording has such a label.
        let output = self.world.heddle_without_crash(&arguments);
        assert!(output.code == 0 || output.err.contains("selector"));
    }

    pub fn delete_policy(&mut self) {
        let name = NAMES.choose(&mut self.random).unwrap();
        self.world.heddle_without_crash(&["policy", "delete", name]);
    }

    pub async fn regroup(&mut self) {
        let label = LABELS.choose(&mut self.random).unwrap();
        self.set_label(label).await;
    }

    /// Runs the standing policies, and checks that none deletes a recording that any policy still keeps.
    pub async fn run_policies(&mut self) {
        let policies = self.world.client.policies().unwrap();
        let all = policies.list().await.unwrap();
        for name in all.iter().map(|view| &view.policy.name).filter(|name| NAMES.contains(&name.as_str())) {
            let requested = policies.request_run(name, 0).await.unwrap();
            let run: Run = policies.wait(&requested, |_| ()).await.unwrap();
            self.world.log.push(format!("  {name}: {run:?}"));
            for index in &self.in_cluster - &self.in_trash {
                let recording = &self.recordings[index];
                let labels = labels_of(&self.world.client.store.get(recording.id).await.unwrap().manifest);
                let Some(mark) = TrashMark::of(&labels) else { continue };
                let selecting = all.iter().map(|view| &view.policy).filter(|policy| {
                    policy
                        .selector
                        .as_ref()
                        .is_some_and(|selector| selects(selector, &recording.name, &labels))
                });
                let longest = selecting.filter_map(|policy| policy.delete_after_seconds).max();
                assert!(
                    longest.is_some_and(|age| age < mark.deleted_unix_ms / 1000),
                    "{} was kept",
                    recording.name
                );
                assert!(
                    !self.held_in_cluster.contains(&index),
                    "{} was deleted under legal hold",
                    recording.name
                );
                self.in_trash.insert(index);
            }
        }
    }

    /// Sets the coordinator's clock a century ahead, until the policies have run and the trash has been checked.
    pub async fn jump_clock(&mut self) {
        self.world.set_clock(JUMP);
        self.run_policies().await;
        self.let_grace_pass().await;
        self.world.set_clock("+0");
    }

    /// Has a policy delete a new recording with a short grace period, and waits until it is purged.
    async fn let_grace_pass(&mut self) {
        const GRACE: Duration = Duration::from_secs(2);
        let index = self.record_guest(0).await;
        let crash_after = self.world.crash_after.take();
        let recording = self.recordings[index].clone();
        let started = Instant::now();
        let options = format!("-l name={} --delete-after 1d --grace 2s", recording.name);
        let (run, _) = self.world.run_policy(&options).await;
        self.world.crash_after = crash_after;
        assert!(run.started_unix_ms > unix_ms() + YEAR_SECONDS * 1000 || self.world.clock.is_none());
        if run.steps[0].succeeded == 0 {
            return assert!(self.is_stale, "{} did not expire", recording.name);
        }
        until("the purge", async || self.world.client.store.get(recording.id).await.err()).await;
        assert!(started.elapsed() >= GRACE, "{} was purged early", recording.name);
        self.check_deletion(index, true).await;
    }

    /// Makes two policies overlap on a new, archived recording, and then removes the one that keeps it.
    pub async fn expose_recording(&mut self) {
        let index = self.record_guest(1).await;
        let name = self.recordings[index].name.clone();
        self.world.heddle_without_crash(&["label", &name, "group=a"]).expect(0);
        if self.world.heddle_without_crash(&["archive", "push", &name]).code == 0 {
            self.in_archive.insert(index);
        }
        for (policy, selector, age) in
            [("one", "group", "1d"), ("two", "group=a", "900y"), ("three", "group=b", "1d")]
        {
            self.set_paused_policy(policy, selector, age).await;
        }
        self.run_policies().await;
        assert!(!self.in_trash.contains(&index));
        assert!(
            self.world
                .heddle_without_crash(&["policy", "delete", "two"])
                .expect(0)
                .err
                .contains("expire at once")
        );
        self.run_policies().await;
        self.exposed += usize::from(self.in_trash.contains(&index));
    }

    pub fn undelete_recording(&mut self) {
        if let Some(index) = self.in_trash.iter().copied().choose(&mut self.random) {
            self.take_out_of_trash(index);
        }
    }

    pub fn take_out_of_trash(&mut self, index: usize) {
        if self.in_trash.remove(&index) {
            let name = self.recordings[index].name.clone();
            self.world.heddle_without_crash(&["undelete", &name]).expect(0);
            self.world.heddle_without_crash(&["get", "recording", &name]).expect(0);
        }
    }

    pub async fn purge(&mut self) {
        let Some(index) = self.in_trash.iter().copied().choose(&mut self.random) else { return };
        let name = self.recordings[index].name.clone();
        self.world.heddle_without_crash(&["delete", "recording", &name, "--deleted"]).expect(0);
        self.check_deletion(index, false).await;
    }

    /// Returns the grace period for a rule's deletion: none, or the default.
    pub fn choose_grace(&mut self) -> &'static str {
        if self.random.random_bool(0.5) { "0s" } else { "14d" }
    }
}
