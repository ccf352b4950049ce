//! Typed views of a cluster's objects. Tables, JSON and YAML output are all made from these structs.
//!
//! The serialized keys, including which are `null` and which are omitted, are a released interface. Constructors do no
//! I/O and read no clock, so that the command line and the coordinator can share them.

mod archive;
mod batch;
mod job;
mod node;
mod policy;
mod replica;
mod trash;

pub use crate::recording_view::{ArchivedView, RecordingDetails, RecordingView, SnapshotView, Snapshots};
pub use crate::selectable::View;
pub use archive::{
    ArchiveView, BackupView, CompactionView, KeptView, RestoreView, RetentionPlanView, SweepView,
    UnreferencedView,
};
pub use batch::BatchView;
pub use job::{JobDetails, JobView};
pub use node::NodeView;
pub use policy::{PolicyDetails, PolicyOverlapView, PolicyPlanView, PolicyView};
pub use replica::{ReplicaView, ScrubView, ShardView};
pub use trash::TrashedView;
