//! Executes one leased task.

use super::memory::MemoryDemand;
use super::task_build::TaskBuild;
use super::{Worker, console_index, lease_key};
use crate::backend::{Comparison, Recording, SpanRequest};
use crate::control::Control;
use crate::delivery::snapshots::NewSnapshot;
use crate::error::Inconclusive;
use crate::{archive, guest};
use anyhow::{Context, Result, ensure};
use heddle_proto::report::{Explanation, Reproducer};
use heddle_proto::verdict::{Overrides, TaskResult};
use heddle_proto::verification;
use heddle_proto::wire::{RecordingState, TaskKind};
use heddle_proto::{CheckpointKind, RecordingId, Verdict, v1};
use heddle_replay_engine::Snapshot;
use tokio::sync::OwnedSemaphorePermit;

/// The outcome of a task.
pub(super) struct Executed {
    pub(super) result: TaskResult,
    /// The details of a comparison.
    pub(super) explanation: Option<Explanation>,
}

impl Worker {
    /// Fails if this node would replay the recording on a substitute, whose match is no verification.
    pub(super) async fn ensure_own_emulator(&self, recording: &Recording) -> Result<()> {
        if recording.manifest.qemu().is_some() {
            let own = self.context.qemu_build(&recording.manifest.build).await;
            own.context("only a recording's own emulator can verify it")?;
        }
        Ok(())
    }

    /// Runs a task to completion.
    pub(super) async fn execute(&self, task: &v1::Task, control: Control) -> Result<Executed> {
        check_roles(&task.roles)?;
        let id = RecordingId::from_slice(&task.recording)?;
        let result = match (task.kind.parse()?, TaskBuild::of(task)) {
            (TaskKind::Replay, TaskBuild::Follower) => self.follow(id, control).await,
            (TaskKind::Replay, _) => {
                let (mut recording, _memory) = self.admit(id).await?;
                // An audit must notice data that the cluster has lost.
                if archive::is_audit(&task.job) {
                    recording.context.blocks = recording.context.blocks.without_cached_data();
                }
                // A match on the committed part of the log would mark the whole recording as verified.
                ensure!(recording.row.state != RecordingState::Recording, "the recording has not ended yet");
                if verification::recording_of(&task.job).is_some() {
                    self.ensure_own_emulator(&recording).await?;
                }
                let span = span_request(task)?;
                let is_own_build = task.build.is_empty() || task.build == recording.manifest.build;
                let has_recorded_inputs = is_own_build && span.overrides.is_empty();
                let is_last = span.bounds.to_event == 0;
                let replayed = recording.backend().replay(&recording, span, control).await?;
                // The coordinator cannot check this for a batch entry, because it plans most of those without their rows.
                if recording.row.state == RecordingState::Cut {
                    let now = self.context.store.get(id).await?;
                    let is_same = now.state == RecordingState::Cut
                        && now.committed_events == recording.row.committed_events;
                    ensure!(
                        is_same,
                        Inconclusive("the recorder has resumed the recording during the replay".into())
                    );
                }
                if has_recorded_inputs && replayed.handoff_snapshot.is_none() {
                    console_index::add(&self.console_index, &recording, &replayed, is_last).await;
                }
                if let (TaskResult::Replay(verdict), Some(state)) =
                    (&replayed.result, replayed.handoff_snapshot)
                {
                    self.hand_off(id, task, verdict, state).await?;
                }
                Ok(replayed.result)
            }
            (TaskKind::Lockstep, _) => {
                let (recording, _memory) = self.admit(id).await?;
                let Comparison { finding, replayed_instructions, explanation } = recording
                    .backend()
                    .compare(&recording, span_request(task)?, task.every_instruction, control)
                    .await?;
                return Ok(Executed {
                    result: TaskResult::Lockstep { finding, replayed_instructions },
                    explanation,
                });
            }
            (TaskKind::Index, _) => {
                let (recording, _memory) = self.admit(id).await?;
                let snapshots = recording
                    .backend()
                    .index(&recording, span_request(task)?, task.snapshots, control)
                    .await?;
                Ok(TaskResult::Index { snapshots })
            }
            (TaskKind::Snapshot, _) => {
                let (recording, _memory) = self.admit(id).await?;
                let bounds = span_request(task)?.bounds;
                match recording.backend().snapshot(&recording, bounds, task.snapshot_icount, control).await? {
                    Some(NewSnapshot { blocks, row, .. }) => {
                        self.context
                            .store
                            .put_blocks(id, blocks)
                            .await
                            .context("cannot store the snapshot")?;
                        Ok(TaskResult::Snapshot(Some((&row).try_into()?)))
                    }
                    None => Ok(TaskResult::Snapshot(None)),
                }
            }
            (TaskKind::Record, _) => {
                let (template, _memory) = self.admit(id).await?;
                let _slot = control.acquire_slot().await;
                Ok(TaskResult::Recorded(guest::run(&template, &self.screens, task, control).await?))
            }
            (TaskKind::Archive, TaskBuild::Maintainer) => {
                let maintenance = serde_json::from_slice(&task.guest)
                    .context("cannot parse the maintenance task; upgrade this node")?;
                let running = archive::maintenance::run(&self.context, id, maintenance);
                control.unless_cancelled(running).await.map(TaskResult::Archived)
            }
            (TaskKind::Archive, _) => {
                // An archive step mostly waits for the network. It therefore waits for a slot as other tasks
                // do, but frees the slot at once so that another task can use it.
                drop(control.acquire_slot().await);
                let step =
                    serde_json::from_slice(&task.guest).context("cannot parse the task's archive step")?;
                control
                    .unless_cancelled(archive::run(&self.context, &task.job, id, step))
                    .await
                    .map(TaskResult::Archived)
            }
        };
        Ok(Executed { result: result?, explanation: None })
    }

    /// Looks up a recording and waits until the node has enough free memory to run it.
    pub(super) async fn admit(&self, id: RecordingId) -> Result<(Recording, OwnedSemaphorePermit)> {
        let recording = Recording::open(&self.context, id).await?;
        let memory = self.memory.reserve(MemoryDemand::for_replay(&recording.manifest)).await?;
        Ok((recording, memory))
    }

    /// Stores the state at which an interrupted replay stopped, so that another node can resume from it.
    async fn hand_off(
        &self,
        id: RecordingId,
        task: &v1::Task,
        verdict: &Verdict,
        state: Snapshot,
    ) -> Result<()> {
        let stored = self.context.store.put_blocks(id, state.blocks).await;
        stored.context("cannot store the state of the interrupted replay")?;
        self.handed_off.lock().push(v1::GivenBack {
            task: lease_key(&task.job, task.index, task.attempt),
            verdict: serde_json::to_vec(verdict).expect("a verdict has only string keys").into(),
            snapshot_root: state.root.to_vec().into(),
            icount: state.position.icount,
            event: state.position.event,
        });
        Ok(())
    }
}

fn span_request(task: &v1::Task) -> Result<SpanRequest> {
    let overrides = match task.side_b.is_empty() {
        true => Overrides::default(),
        false => serde_json::from_slice(&task.side_b).context("cannot parse the task's overrides")?,
    };
    Ok(SpanRequest {
        bounds: task.span.clone().context("the task has no span")?,
        build: Some(if task.against.is_empty() { &task.build } else { &task.against }.clone()),
        overrides,
        budget: task.snapshots & !Reproducer::REQUEST_BIT,
        wants_reproducer: task.snapshots & Reproducer::REQUEST_BIT != 0,
    })
}

/// Validates the coordinator's list of which thread must run each kind of checkpoint. Fails if the list names
/// a checkpoint kind or a thread role that this release does not know.
fn check_roles(plan: &[v1::RolePlan]) -> Result<()> {
    for entry in plan {
        CheckpointKind::by_name(&entry.checkpoint).with_context(|| {
            format!("the coordinator sent the unknown checkpoint kind {} with this task", entry.checkpoint)
        })?;
        ensure!(
            ["vcpu", "iothread"].contains(&entry.role.as_str()),
            "the coordinator sent the unknown thread role {} with this task; expected vcpu or iothread",
            entry.role
        );
    }
    Ok(())
}
