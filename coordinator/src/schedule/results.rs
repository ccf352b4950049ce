//! Handles the results of tasks, and ends or cancels jobs and batches.

use super::*;

impl Scheduler {
    /// Returns the numbers of the waiting entries that no node can run, because no node offers the emulator
    /// builds that they need.
    pub fn unoffered(&self, batch: &Batch) -> Vec<u32> {
        let mut offered: HashMap<(&str, &str), bool> = HashMap::new();
        let unoffered = batch.waiting().filter(|WaitingEntry { build, against, .. }| {
            !*offered.entry((build, against)).or_insert_with(|| self.can_run(build, against))
        });
        unoffered.map(|entry| entry.number).collect()
    }

    /// Fails the given entries of a batch, because no node offers their builds.
    pub fn refuse(&mut self, id: &str, numbers: Vec<u32>) {
        let mut errors: HashMap<RequiredBuilds, String> = HashMap::new();
        for number in numbers {
            self.start_entry(BatchEntry { batch: id.into(), number });
            self.refuse_job(&batch::job_id(id, number), &mut errors);
        }
    }

    /// Fails a job unless it has ended, because no node offers its builds. `errors` caches the explanations.
    pub(super) fn refuse_job(&mut self, id: &str, errors: &mut HashMap<RequiredBuilds, String>) {
        let running = self.jobs.get(id).filter(|job| job.state == JobState::Running);
        let Some(required) = running.map(Job::required) else { return };
        let explain = |required: &RequiredBuilds| self.explain_unoffered(&required.build, &required.against);
        let error = errors.entry(required).or_insert_with_key(explain).clone();
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.result = JobResult::Failed { error, incompatible: true };
        job.outcome = JobOutcome::Error.into();
        Self::end(job, JobState::Failed);
        self.settle(id);
    }

    /// Cancels the running jobs that match a predicate, and returns their number. Nodes learn of the
    /// cancellation from their next heartbeat.
    pub fn cancel(&mut self, is_selected: impl Fn(&Job) -> bool) -> u32 {
        self.fail_running(is_selected, CANCELLED)
    }

    /// Fails the jobs that were planned for a recording before its recorder resumed it. `row` is its current row.
    pub fn fail_outdated(&mut self, recording: heddle_proto::RecordingId, row: &v1::RecordingRow) {
        let reason = "the recorder has resumed the recording; try again when it has ended";
        self.fail_running(|job| job.recording == recording && job.is_outdated(row), reason);
    }

    fn fail_running(&mut self, is_selected: impl Fn(&Job) -> bool, reason: &str) -> u32 {
        let selected =
            self.jobs.values_mut().filter(|job| job.state == JobState::Running && is_selected(job));
        let mut cancelled = vec![];
        for job in selected {
            job.result = JobResult::Failed { error: reason.into(), incompatible: false };
            job.outcome = JobOutcome::Error.into();
            Self::end(job, JobState::Failed);
            cancelled.push(job.id.clone());
        }
        cancelled.iter().for_each(|id| self.settle(id));
        cancelled.len() as u32
    }

    /// Cancels a batch at a user's request, so that it starts no more jobs or hunts. Returns the number of
    /// cancelled entries.
    pub fn cancel_batch(&mut self, id: &str) -> u32 {
        let Some(batch) = self.batches.get_mut(id) else { return 0 };
        batch.is_cancelled_by_user = true;
        self.changed_batches.insert(id.into());
        self.stop_batch(id)
    }

    /// Cancels the entries of a batch that have not ended, and returns their number.
    fn stop_batch(&mut self, id: &str) -> u32 {
        let Some(batch) = self.batches.get_mut(id).filter(|batch| !batch.is_over()) else { return 0 };
        batch.row.state = BatchState::Cancelled.into();
        let queue_key = batch.queue_key();
        let waited = batch.waiting().count() as u32;
        self.queue.clear(&queue_key);
        self.changed_batches.insert(id.into());
        let running: HashSet<String> = self.running_jobs(id).map(|job| job.id.clone()).collect();
        waited + self.cancel(|job| running.contains(&job.id))
    }

    /// Ends a job and drops its unfinished tasks.
    pub(super) fn end(job: &mut Job, state: JobState) {
        job.state = state;
        job.phase = Phase::Done;
        for task in job.tasks.iter_mut().filter(|task| !task.has_ended()) {
            task.state = TaskState::Dropped;
        }
    }

    /// Handles a node's report on a task, and returns whether the report was used. Only a task's first result
    /// is used.
    pub fn handle_report(&mut self, report: &v1::ReportRequest) -> bool {
        let is_added_to_entry = report.index > 0 && batch::parse_job_id(&report.job).is_some();
        if (self.is_split(&report.job) || is_added_to_entry) && report.epoch != self.epoch {
            // The task was leased by a previous coordinator, which may have split the recording differently, or have
            // used this index for another replay to confirm a divergence.
            return false;
        }
        self.adopt_reported(&report.job);
        let Some(job) = self.jobs.get_mut(&report.job) else { return false };
        let against = base_build(&job.against).to_string();
        let is_following = job.is_following();
        let is_qemu = job.is_qemu();
        let needs_snapshot_check = job.needs_snapshot_check();
        let batch = self.entries.get(&report.job).and_then(|entry| self.batches.get(&entry.batch));
        let keeps_passing_run = batch.is_none_or(Batch::keeps_next_passing_run);
        let Some(task) = job.tasks.get_mut(report.index as usize) else { return false };
        let result = match report.error.is_empty() {
            true => serde_json::from_slice::<TaskResult>(&report.verdict).map_err(|e| e.to_string()),
            false => Err(report.error.clone()),
        };
        if task
            .snapshot_attempt
            .as_ref()
            .is_some_and(|snapshot_attempt| report.attempt <= snapshot_attempt.attempt)
        {
            return false;
        }
        // A task that has saved its snapshot becomes a replay, and the report may arrive again.
        if matches!(result, Ok(TaskResult::Snapshot(_))) && task.snapshot_icount.is_none() {
            return false;
        }
        if task.has_ended() {
            return self.handle_late_report(report, result.ok());
        }
        // Each attempt to run a guest makes a different recording, so only the current attempt's result is
        // accepted.
        let is_other_attempt = (&report.node, report.attempt) != (&task.node, task.attempt);
        if task.work == Work::Record && task.attempt > 0 && is_other_attempt {
            return false;
        }
        if is_qemu && let Ok(TaskResult::Replay(verdict)) = &result {
            task.note_start(verdict);
        }
        match result {
            Ok(TaskResult::Replay(verdict))
                if needs_snapshot_check
                    && task.retry_from_power_on(&verdict, &report.node, report.elapsed_us) => {}
            Ok(TaskResult::Snapshot(saved)) => task.continue_from_snapshot(saved),
            Ok(mut result) => {
                // If the batch does not keep this passing run, schedule its recording for deletion. Do this
                // only here, where the run's report is accepted. If this coordinator deleted the recording of
                // a report that it ignored, the next coordinator could still accept that report and count the
                // deleted run as kept.
                if let TaskResult::Recorded(run) = &mut result
                    && run.is_kept
                    && run.failure.is_none()
                    && !keeps_passing_run
                {
                    run.is_kept = false;
                    self.surplus_runs.push(SurplusRun { recording: run.recording, job: report.job.clone() });
                }
                if let (TaskResult::Replay(verdict), Some(before)) = (&mut result, task.handed_off.take()) {
                    // Combine this verdict with the verdict from before the handoff only if their ranges are
                    // adjacent. They overlap if this report comes from an older attempt that replayed the
                    // whole span.
                    if before.to.icount == verdict.from.icount {
                        *verdict = verdict.clone().behind(&before);
                    }
                }
                if report.elapsed_us > 0 && !is_following && task.span.instructions > 0 {
                    let speed = task.span.instructions as f64 * 1e6 / report.elapsed_us as f64;
                    let smooth = |old: f64| if old == 0.0 { speed } else { old.mul_add(0.9, speed * 0.1) };
                    self.speed = smooth(self.speed);
                    if self.speeds.len() > SPEEDS_MAX {
                        self.speeds.clear();
                    }
                    let build_speed = self.speeds.entry(against).or_default();
                    *build_speed = smooth(*build_speed);
                }
                if let (true, TaskResult::Replay(verdict)) = (is_following, &result) {
                    task.span.instructions = verdict.instructions;
                }
                task.state = TaskState::Done;
                task.node = report.node.clone();
                if matches!(result, TaskResult::Lockstep { .. }) {
                    task.explanation =
                        heddle_proto::report::Explanation::from_result(&report.verdict).map(Box::new);
                }
                task.result = Some(result);
                task.elapsed_us = report.elapsed_us;
                task.confirm_divergence();
                self.nodes.entry(report.node.clone()).or_default().done += 1;
            }
            Err(_)
                if task
                    .backup
                    .take_if(|backup| backup.node == report.node && backup.attempt == report.attempt)
                    .is_some() =>
            {
                return false;
            }
            // Ignore the failure of an older attempt, and a failure that was already reported.
            Err(_) if report.attempt != task.attempt || report.node != task.node => return false,
            Err(error) => {
                task.failures += 1;
                let stated = Judgement::from_error(&error, false).map(|judgement| judgement.conclusion);
                task.inconclusive_attempts += u32::from(stated == Some(Conclusion::Inconclusive));
                task.error = error;
                task.is_incompatible = report.incompatible;
                task.avoid = Some(report.node.clone());
                task.failed_nodes.push(report.node.clone());
                if !task.promote_backup() {
                    task.state = TaskState::Waiting;
                    task.is_slow = false;
                    // Clear the node, so that a heartbeat that is still in flight does not renew the failed
                    // lease.
                    task.node.clear();
                }
            }
        }
        if !matches!(task.state, TaskState::Leased { .. }) {
            self.leases.remove(&(report.job.clone(), report.index));
        }
        self.mark_dirty(&report.job);
        self.advance(&report.job);
        true
    }

    /// Handles a report on a task that has already ended. If the reported verdict contradicts the task's
    /// verdict, marks the task as disputed and quarantines the reporting node. Returns whether the report is
    /// a duplicate of the accepted report.
    pub(super) fn handle_late_report(
        &mut self,
        report: &v1::ReportRequest,
        result: Option<TaskResult>,
    ) -> bool {
        let task = self.jobs.get_mut(&report.job).and_then(|job| job.tasks.get_mut(report.index as usize));
        let Some(task) = task else { return false };
        let is_retry = task.attempt == report.attempt && task.node == report.node;
        if let (Some(TaskResult::Replay(first)), Some(TaskResult::Replay(second))) = (&task.result, &result)
            && !is_retry
            && (first.is_match() != second.is_match() || first.digest != second.digest)
        {
            task.is_disputed = true;
            self.mark_dirty(&report.job);
            if let Some(node) = self.nodes.get_mut(&report.node) {
                node.is_quarantined = true;
            }
        }
        is_retry
    }

    /// Ends a job if the results of its tasks decide its outcome. For a replay or hunt, adds the tasks that the results
    /// call for.
    pub(super) fn advance(&mut self, id: &str) {
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.state == JobState::Running) else { return };
        let expired = job.tasks.iter().find(|task| task.expired_leases >= EXPIRED_LEASES_MAX).map(|task| {
            let last = &task.node;
            let error = format!(
                "the lease on a task expired {EXPIRED_LEASES_MAX} times, most recently on node {last}"
            );
            match job.kind {
                JobKind::Replay | JobKind::Hunt => {
                    (Judgement::new(Conclusion::Inconclusive, error).to_string(), false)
                }
                _ => (error, false),
            }
        });
        if let Some((error, is_incompatible)) = hunt::deciding_error(job).or(expired) {
            job.result = JobResult::Failed { error, incompatible: is_incompatible };
            job.outcome = JobOutcome::Error.into();
            job.state = JobState::Failed;
        } else {
            match job.kind {
                JobKind::Hunt => hunt::advance(job),
                JobKind::Replay => replay::advance(job),
                JobKind::Index if job.tasks.iter().all(Task::has_ended) => {
                    let made = job.tasks.iter().filter_map(|task| match &task.result {
                        Some(TaskResult::Index { snapshots }) => Some(snapshots.clone()),
                        _ => None,
                    });
                    job.result = JobResult::Index { snapshots: made.flatten().collect() };
                    job.outcome = JobOutcome::Match.into();
                    job.state = JobState::Done;
                }
                JobKind::Record if job.tasks.iter().all(Task::has_ended) => {
                    let run = job.tasks.first().and_then(|task| task.result.as_ref());
                    let has_failed = matches!(run, Some(TaskResult::Recorded(run)) if run.failure.is_some());
                    job.outcome = if has_failed { JobOutcome::Failed } else { JobOutcome::Passed }.into();
                    job.state = JobState::Done;
                }
                JobKind::Archive if job.tasks.iter().all(Task::has_ended) => {
                    job.outcome = JobOutcome::Match.into();
                    job.state = JobState::Done;
                }
                JobKind::Index | JobKind::Record | JobKind::Archive => {}
            }
        }
        if job.state != JobState::Running {
            Self::end(job, job.state);
        }
        self.settle(id);
    }

    /// Updates the queue for a job's tasks. If the job has ended, also releases its leases and records its
    /// result.
    pub(super) fn settle(&mut self, id: &str) {
        self.queue_tasks(id);
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.state != JobState::Running) else { return };
        job.ended_unix_ms = self.unix_ms;
        if job.kind == JobKind::Replay {
            // Clients add up the tasks of a replay, so keep only its spans.
            job.tasks.truncate(job.span_count());
        }
        self.verified.extend(job.verification_note());
        if job.has_faulty_start() {
            self.serial.push(job.recording);
        }
        // Selectors use the stored result to skip recordings, also for users who have waived nothing.
        if job.kind == JobKind::Replay
            && !job.is_waived_match()
            && let Ok(outcome @ (JobOutcome::Match | JobOutcome::Diverged)) = job.outcome.parse()
        {
            let elapsed_us: u64 = job.tasks.iter().map(|task| task.elapsed_us).sum();
            self.judged.push(LastReplay {
                recording: job.recording,
                outcome,
                emulator: job.substitute().filter(|_| job.is_unchanged()).unwrap_or(&job.against).into(),
                at_unix_ms: self.unix_ms,
                seconds: elapsed_us as f64 / 1e6,
            });
        }
        let leases = self.leases.range((id.to_string(), 0)..=(id.to_string(), u32::MAX));
        let leases: Vec<(String, u32)> = leases.cloned().collect();
        for lease in &leases {
            self.leases.remove(lease);
        }
        self.ended.push_back(id.into());
        let Some(entry) = self.entries.get(id).cloned() else {
            self.changed.insert(id.into());
            return;
        };
        let Some(batch) = self.batches.get_mut(&entry.batch) else { return };
        batch.end(entry.number, job);
        self.changed_batches.insert(entry.batch.clone());
        let has_failed = batch.has_failed();
        // The verification is stored in the same commit as the run's result, so a failover cannot lose it.
        if let Some(TaskResult::Recorded(run)) = job.tasks.first().and_then(|task| task.result.as_ref())
            && run.is_kept
            && run.failure.is_some()
            && run.events > 0
            && batch.repeats_guest()
        {
            let verification = job.verification_of_run(run, self.unix_ms);
            self.submit(verification);
        }
        if has_failed {
            self.stop_batch(&entry.batch);
        }
    }
}
