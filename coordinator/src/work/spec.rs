//! Describes the work that a client asked for. A single job and a batch use the same description.

use heddle_proto::finding::{InvalidShare, Share};
use heddle_proto::v1;
use heddle_proto::verdict::{Overrides, UnknownComparison, Waivers};
use heddle_proto::wire::{JobKind, UnknownWord};
use prost::bytes::Bytes;

/// The maximum size of a hunt's overrides, as JSON.
const OVERRIDES_BYTES_MAX: usize = 64 << 10;
/// The maximum number of snapshots that a single index job creates.
const SINGLE_SNAPSHOTS_MAX: u32 = 1024;
/// The maximum number of snapshots that a batch creates in each recording.
const BATCH_SNAPSHOTS_MAX: u32 = 512;

/// The operation to perform on a recording, with its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobSpec {
    /// Replays the recording and checks it against its log.
    Replay {
        /// The number of spans to split the recording into. `None` lets the planner choose.
        spans: Option<u32>,
    },
    /// Finds the first instruction at which a replay diverges.
    Hunt {
        /// The files, disks or log that the candidate run uses instead of the recorded ones: an [`Overrides`]
        /// as JSON, or empty.
        overrides: Vec<u8>,
        /// Whether `overrides` replaces a file or a disk.
        replaces_files: bool,
        /// The instruction count at which the hunt starts.
        from_icount: u64,
        /// The icount of a snapshot or of the end, if the hunt must replay up to there as one span, and no further.
        until: Option<u64>,
        /// The number of instructions after each of which QEMU's registers may be compared. 0 selects the default.
        /// The top bit asks the node for a reproducer.
        budget: u32,
    },
    /// Adds snapshots to the recording.
    Index {
        /// The number of snapshots to create.
        snapshots: u32,
    },
    /// Runs the recording's guest again and records that run.
    Record {
        /// A `GuestPlan` as JSON, which the node interprets.
        guest: Bytes,
    },
    /// Copies the recording to or from the archive, or verifies it there.
    Archive {
        /// An `ArchiveStep` as JSON, which the node interprets.
        step: Bytes,
    },
}

/// A [`JobSpec`] with the settings that decide when its tasks are leased, and what counts as a match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The operation.
    pub spec: JobSpec,
    /// The id of the batch that the jobs belong to. For a hunt, this is the batch that found the divergence.
    /// Empty if there is no batch.
    pub batch: String,
    /// The submitter. Users get equal shares of the nodes.
    pub user: String,
    /// Work with a higher priority is leased first.
    pub priority: i32,
    /// The comparisons that a candidate emulator may lack and still match, if they are impossible.
    pub waived: Waivers,
    /// The share of a recording that a replay on a candidate emulator must compare.
    pub min_compared: Share,
}

/// The reason why a request does not describe valid work.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum InvalidSpec {
    /// The kind is unknown, perhaps because the client is newer than this coordinator.
    #[error(transparent)]
    Kind(#[from] UnknownWord),
    /// The kind is only available in a batch.
    #[error("a job of kind {0} must be submitted as a batch")]
    NeedsBatch(JobKind),
    /// A job other than a hunt has overrides.
    #[error("a job of kind {0} cannot have `side_b`; only a hunt can")]
    UnexpectedOverrides(JobKind),
    /// The overrides are too large.
    #[error("`side_b` has {0} bytes, but the limit is {OVERRIDES_BYTES_MAX}")]
    OverridesTooLong(usize),
    /// The overrides are not valid JSON of the expected form.
    #[error("cannot parse `side_b`: {0}")]
    MalformedOverrides(String),
    /// An index job specifies an emulator build, although it must use the build that made the recording.
    #[error("an index job cannot have `against`, because it uses the build that made the recording")]
    IndexAgainst,
    /// A waived comparison is unknown, perhaps because the client is newer than this coordinator.
    #[error(transparent)]
    Comparison(#[from] UnknownComparison),
    /// The share to compare exceeds 100%.
    #[error("`min_compared_ppm` is invalid: {0}")]
    MinCompared(#[from] InvalidShare),
    /// A job waives a comparison, but tests no candidate emulator.
    #[error("`waived` needs `against`, because it applies only to a candidate emulator")]
    WaiverWithoutCandidate,
    /// A hunt replaces a file in a recording that does not start at power-on.
    #[error("cannot replace a file or disk: the recording has only the last part of the guest's run")]
    NoPowerOn,
}

impl JobSpec {
    /// Returns whether the job replaces some of the recording's inputs.
    pub fn has_overrides(&self) -> bool {
        matches!(self, JobSpec::Hunt { overrides, .. } if !overrides.is_empty())
    }

    /// Returns a hunt without overrides that starts at `from_icount`.
    pub fn hunt_from(from_icount: u64, until: Option<u64>) -> JobSpec {
        JobSpec::Hunt { overrides: vec![], replaces_files: false, from_icount, until, budget: 0 }
    }

    /// Returns the kind's name in gRPC messages and stored rows.
    pub fn kind(&self) -> JobKind {
        match self {
            JobSpec::Replay { .. } => JobKind::Replay,
            JobSpec::Hunt { .. } => JobKind::Hunt,
            JobSpec::Index { .. } => JobKind::Index,
            JobSpec::Record { .. } => JobKind::Record,
            JobSpec::Archive { .. } => JobKind::Archive,
        }
    }

    /// Returns the value of `Task.guest` for this job's tasks.
    pub fn task_payload(&self) -> Bytes {
        match self {
            JobSpec::Record { guest: payload } | JobSpec::Archive { step: payload } => payload.clone(),
            JobSpec::Replay { .. } | JobSpec::Hunt { .. } | JobSpec::Index { .. } => Bytes::new(),
        }
    }
}

impl Submission {
    /// Converts the request for a single job.
    pub fn from_request(request: &v1::SubmitRequest) -> Result<Submission, InvalidSpec> {
        let spec = match request.kind.parse()? {
            JobKind::Hunt => JobSpec::Hunt {
                replaces_files: replaces_files(&request.side_b)?,
                overrides: request.side_b.to_vec(),
                from_icount: request.from_icount,
                until: None,
                budget: request.snapshots,
            },
            kind if !request.side_b.is_empty() => return Err(InvalidSpec::UnexpectedOverrides(kind)),
            JobKind::Replay => JobSpec::Replay { spans: Some(request.spans.max(1)) },
            JobKind::Index if !request.against.is_empty() => return Err(InvalidSpec::IndexAgainst),
            JobKind::Index => JobSpec::Index { snapshots: request.snapshots.min(SINGLE_SNAPSHOTS_MAX) },
            kind @ (JobKind::Record | JobKind::Archive) => return Err(InvalidSpec::NeedsBatch(kind)),
        };
        if !request.waived.is_empty() && request.against.is_empty() {
            return Err(InvalidSpec::WaiverWithoutCandidate);
        }
        Ok(Submission {
            spec,
            batch: request.batch.clone(),
            user: request.user.clone(),
            priority: request.priority,
            waived: Waivers::from_wire(&request.waived)?,
            min_compared: Share::from_wire(request.min_compared_ppm)?,
        })
    }

    /// Converts the plan of a batch. Fails if the plan's kind or a waived comparison is unknown.
    pub fn from_plan(plan: &v1::BatchPlan) -> Result<Submission, InvalidSpec> {
        let spec = match plan.kind.parse()? {
            JobKind::Replay => JobSpec::Replay { spans: (plan.spans > 0).then_some(plan.spans) },
            JobKind::Hunt => JobSpec::Hunt {
                overrides: vec![],
                replaces_files: false,
                from_icount: 0,
                until: None,
                budget: plan.snapshots,
            },
            JobKind::Index => JobSpec::Index { snapshots: plan.snapshots.min(BATCH_SNAPSHOTS_MAX) },
            JobKind::Record => JobSpec::Record { guest: plan.guest.clone() },
            JobKind::Archive => JobSpec::Archive { step: plan.guest.clone() },
        };
        Ok(Submission {
            spec,
            batch: plan.id.clone(),
            user: plan.user.clone(),
            priority: plan.priority,
            waived: Waivers::from_wire(&plan.waived)?,
            min_compared: Share::from_wire(plan.min_compared_ppm)?,
        })
    }
}

/// Validates a hunt's overrides, and returns whether they replace a file or a disk.
fn replaces_files(overrides: &[u8]) -> Result<bool, InvalidSpec> {
    if overrides.is_empty() {
        return Ok(false);
    }
    if overrides.len() > OVERRIDES_BYTES_MAX {
        return Err(InvalidSpec::OverridesTooLong(overrides.len()));
    }
    let side: Overrides = serde_json::from_slice(overrides)
        .map_err(|error| InvalidSpec::MalformedOverrides(error.to_string()))?;
    Ok(!side.files.is_empty() || !side.disks.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(kind: &str) -> v1::SubmitRequest {
        v1::SubmitRequest { kind: kind.into(), ..Default::default() }
    }

    #[test]
    fn single_job_and_batch_give_the_same_submission() {
        for kind in ["replay", "hunt", "index"] {
            let user = String::from("ann");
            let priority = 7;
            let spans = 3;
            let snapshots = 5;
            let single = v1::SubmitRequest {
                batch: "b".into(),
                user: user.clone(),
                priority,
                spans,
                snapshots,
                ..request(kind)
            };
            let plan = v1::BatchPlan {
                id: "b".into(),
                kind: kind.into(),
                user,
                priority,
                spans,
                snapshots,
                ..Default::default()
            };
            let single = Submission::from_request(&single).unwrap();
            assert_eq!(
                (single.spec.kind().as_str(), single.user.as_str(), single.priority),
                (kind, "ann", 7)
            );
            assert_eq!(single, Submission::from_plan(&plan).unwrap());
        }
    }

    #[test]
    fn rejects_options_of_another_kind() {
        let error = |request: v1::SubmitRequest| Submission::from_request(&request).unwrap_err();
        let with_overrides = |kind, json: Vec<u8>| v1::SubmitRequest { side_b: json.into(), ..request(kind) };
        assert_eq!(error(request("record")), InvalidSpec::NeedsBatch(JobKind::Record));
        assert_eq!(
            error(v1::SubmitRequest { against: "b".into(), ..request("index") }),
            InvalidSpec::IndexAgainst
        );
        assert_eq!(
            error(with_overrides("replay", b"{}".into())),
            InvalidSpec::UnexpectedOverrides(JobKind::Replay)
        );
        assert_eq!(error(with_overrides("hunt", vec![b' '; 70_000])), InvalidSpec::OverridesTooLong(70_000));
        assert!(matches!(error(with_overrides("hunt", b"{".into())), InvalidSpec::MalformedOverrides(_)));
        assert!(matches!(error(request("dance")), InvalidSpec::Kind(_)));
    }

    #[test]
    fn waivers_need_a_candidate_and_known_comparisons() {
        let waived = |against: &str, waived| {
            let request = v1::SubmitRequest { against: against.into(), waived, ..request("replay") };
            Submission::from_request(&request).map(|submission| submission.waived)
        };
        let all = Waivers::from_iter(heddle_proto::verdict::Comparison::ALL);
        assert_eq!(waived("b", all.to_wire()), Ok(all.clone()));
        assert_eq!(waived("", all.to_wire()), Err(InvalidSpec::WaiverWithoutCandidate));
        for unknown in [0, 99] {
            assert_eq!(waived("b", vec![1, unknown]), Err(UnknownComparison(unknown).into()));
        }
    }
}
