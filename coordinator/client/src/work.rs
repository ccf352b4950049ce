//! Describes work for the cluster and converts it to gRPC requests. This module does no I/O.

use crate::Recording;
use bytes::Bytes;
use heddle_proto::archive::{ARCHIVER, ArchiveStep, MAINTAINER, Maintenance};
use heddle_proto::finding::{ReplayOptions, Share};
use heddle_proto::run::{RunPlan, files_key};
use heddle_proto::verdict::{Overrides, Waivers};
use heddle_proto::wire::{JobKind, RecordingState};
use heddle_proto::{RecordingId, v1};

/// The operation that a job performs on its recording.
#[derive(Clone, Debug)]
pub enum JobSpec {
    /// Replays the recording and verifies that the replay matches.
    Replay {
        /// The number of spans to replay in parallel. With 0, a single recording is replayed as one span, and the
        /// coordinator decides how to split the recordings of a batch.
        spans: u32,
    },
    /// Finds the first instruction at which a replay diverges.
    Hunt {
        /// The files or log that replace the recorded ones. Batches do not support overrides.
        overrides: Overrides,
    },
    /// Replays the recording to add snapshots to it.
    Index {
        /// The number of snapshots to take.
        snapshots: u32,
    },
    /// Runs the recording's guest on a node and records the new run.
    Record(Box<RunPlan>),
    /// Copies the recording to or from the archive, or verifies its archived copy.
    Archive(ArchiveStep),
    /// Performs a task of a policy. The coordinator accepts this work only from its own policies.
    Maintenance(Maintenance),
}

impl JobSpec {
    /// Returns the kind of job, as the gRPC API names it.
    pub fn kind(&self) -> JobKind {
        match self {
            JobSpec::Replay { .. } => JobKind::Replay,
            JobSpec::Hunt { .. } => JobKind::Hunt,
            JobSpec::Index { .. } => JobKind::Index,
            JobSpec::Record(_) => JobKind::Record,
            JobSpec::Archive(_) | JobSpec::Maintenance(_) => JobKind::Archive,
        }
    }
}

/// An operation and its scheduling options, for one recording or for a batch.
#[derive(Clone, Debug)]
pub struct Work {
    /// The operation to perform on each recording.
    pub spec: JobSpec,
    /// The name of the submitting user. The scheduler shares the nodes evenly between users.
    pub user: String,
    /// The scheduling priority. Work with a higher priority starts first.
    pub priority: i32,
    /// The maximum number of tasks that a batch runs at once, or 0 for no limit.
    pub slots: u32,
    /// The number of failed or diverged jobs after which a batch is cancelled, or 0 for no limit.
    pub max_failures: u32,
    /// For a replay or hunt, the comparisons that a candidate emulator may lack and still match, if they are impossible.
    pub waived: Waivers,
    /// For a replay on a candidate emulator, the share of each recording's instructions that must be compared.
    pub min_compared: Share,
}

impl Work {
    /// Creates work with no user, the default priority, no limits and no waivers.
    pub fn new(spec: JobSpec) -> Work {
        Work {
            spec,
            user: String::new(),
            priority: 0,
            slots: 0,
            max_failures: 0,
            waived: Waivers::default(),
            min_compared: Share::ALL,
        }
    }

    /// Returns a request to perform the work on one recording.
    ///
    /// `against` selects another build than the recorded one; see [`Recording::resolve_build`].
    pub fn for_recording(&self, recording: &Recording, against: Option<&str>) -> Request {
        let kind = self.spec.kind();
        let mut job = v1::SubmitRequest {
            id: new_job_id(&kind.to_string()),
            kind: kind.into(),
            recording: recording.id().to_vec().into(),
            against: recording.resolve_build(against).unwrap_or_default(),
            user: self.user.clone(),
            priority: self.priority,
            waived: self.waived.to_wire(),
            min_compared_ppm: self.min_compared.to_wire(),
            ..Default::default()
        };
        let batch_of_one =
            |entry| Request::Batch(self.batch_plan(recording.manifest.name.clone()), vec![entry]);
        // Only a batch can limit the number of its tasks that run at once. The coordinator does not check that the
        // recordings of a batch can be replayed, so a recording that cannot is submitted as a single job and refused.
        let is_limited = self.slots > 0
            && recording.row.state != RecordingState::Recording
            && recording.row.committed_events > 0;
        match &self.spec {
            JobSpec::Replay { spans } if is_limited && *spans > self.slots => {
                let mut plan = self.batch_plan(recording.manifest.name.clone());
                ReplayOptions { hunts: 0, restarts: 0 }.write_to(&mut plan);
                return Request::Batch(plan, vec![Entry::new(recording, against)]);
            }
            JobSpec::Hunt { overrides } if is_limited && overrides.is_empty() => {
                return batch_of_one(Entry::new(recording, against));
            }
            JobSpec::Replay { spans } => job.spans = *spans,
            JobSpec::Hunt { overrides } if overrides.is_empty() => {}
            JobSpec::Hunt { overrides } => job.side_b = json_bytes(serde_json::to_vec(overrides)),
            JobSpec::Index { snapshots } => job.snapshots = *snapshots,
            // The coordinator accepts these kinds of job only in a batch.
            JobSpec::Record(_) => return batch_of_one(Entry::new(recording, against)),
            JobSpec::Archive(_) => return batch_of_one(Entry::for_archive(recording)),
            JobSpec::Maintenance(_) => return batch_of_one(Entry::for_maintenance(recording.id())),
        }
        Request::Job(job)
    }

    /// Returns the plan of a new batch that performs the work. `selected_by` describes for users how the
    /// recordings were chosen, and is usually the text of the label selector.
    pub fn batch_plan(&self, selected_by: String) -> v1::BatchPlan {
        let mut plan = v1::BatchPlan {
            id: new_job_id("batch"),
            kind: self.spec.kind().into(),
            selected_by,
            user: self.user.clone(),
            priority: self.priority,
            slots: self.slots,
            failures: self.max_failures,
            waived: self.waived.to_wire(),
            min_compared_ppm: self.min_compared.to_wire(),
            ..Default::default()
        };
        match &self.spec {
            JobSpec::Replay { spans } => plan.spans = *spans,
            JobSpec::Hunt { overrides } => assert!(
                overrides.is_empty(),
                "a batch of hunts was given overrides, which only a single hunt supports"
            ),
            JobSpec::Index { snapshots } => plan.snapshots = *snapshots,
            JobSpec::Record(guest) => plan.guest = json_bytes(serde_json::to_vec(guest)),
            JobSpec::Archive(step) => plan.guest = json_bytes(serde_json::to_vec(step)),
            JobSpec::Maintenance(task) => plan.guest = json_bytes(serde_json::to_vec(task)),
        }
        plan
    }
}

fn json_bytes(json: serde_json::Result<Vec<u8>>) -> Bytes {
    json.expect("cannot encode the job's parameters as JSON").into()
}

/// Work that is ready for [`submit`](crate::submit()). Its id is fixed, so submitting it twice runs it only once.
#[derive(Clone, Debug)]
pub enum Request {
    /// A single job. It uses the RPCs `Submit` and `Watch`, which coordinators of every release support.
    Job(v1::SubmitRequest),
    /// A batch with one job for each entry. It uses the RPCs `SubmitBatch` and `Results`.
    Batch(v1::BatchPlan, Vec<Entry>),
}

impl Request {
    /// Returns the id of the job or batch.
    pub fn id(&self) -> &str {
        match self {
            Request::Job(job) => &job.id,
            Request::Batch(plan, _) => &plan.id,
        }
    }

    /// Returns the name of the kind of job, such as `replay`.
    pub fn kind(&self) -> &str {
        match self {
            Request::Job(job) => &job.kind,
            Request::Batch(plan, _) => &plan.kind,
        }
    }
}

/// One recording of a batch, with the facts that the coordinator needs to schedule its job.
#[derive(Clone, Debug)]
pub struct Entry {
    pub(crate) recording: RecordingId,
    /// The build that made the recording.
    pub(crate) build: String,
    /// The build that runs the job.
    pub(crate) against: String,
    pub(crate) instructions: u64,
    /// Whether the recording has snapshots at which a replay can be split into spans.
    pub(crate) can_split: bool,
    /// A hash of the guest's files. The scheduler prefers nodes that have already fetched the same files.
    pub(crate) files: u64,
}

impl Entry {
    /// Creates an entry that runs on the build `against`, or on the recorded build if `against` is `None`.
    pub fn new(recording: &Recording, against: Option<&str>) -> Entry {
        let build = recording.manifest.build.clone();
        Entry {
            recording: recording.id(),
            against: recording.resolve_build(against).unwrap_or_else(|| build.clone()),
            build,
            instructions: recording.row.committed_icount,
            can_split: !recording.row.snapshots.is_empty(),
            files: files_key(&recording.manifest),
        }
    }

    /// Creates an entry for an archive job, which needs a node with access to the archive but no emulator.
    pub fn for_archive(recording: &Recording) -> Entry {
        Entry::for_archive_by_id(recording.id())
    }

    /// Like [`Entry::for_archive`], for a caller that has only the recording's id.
    pub fn for_archive_by_id(recording: RecordingId) -> Entry {
        Entry::without_emulator(recording, ARCHIVER)
    }

    /// Creates an entry for a maintenance job. A job that concerns no single recording uses the default id.
    pub fn for_maintenance(recording: RecordingId) -> Entry {
        Entry::without_emulator(recording, MAINTAINER)
    }

    fn without_emulator(recording: RecordingId, pseudo_build: &str) -> Entry {
        let build = pseudo_build.into();
        let against = pseudo_build.into();
        Entry { recording, build, against, instructions: 0, can_split: false, files: 0 }
    }
}

/// Returns a random id such as `batch-3f2a9c01d4`. The client chooses ids so that a retried submission is idempotent.
pub fn new_job_id(prefix: &str) -> String {
    format!("{prefix}-{:010x}", rand::random::<u64>() >> 24)
}
