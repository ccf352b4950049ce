//! Decodes a task's build name, which can also stand for a kind of work that a node offers.

use heddle_proto::archive::MAINTAINER;
use heddle_proto::v1;
use heddle_proto::verification::FOLLOWER;

/// The meaning of a task's build name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskBuild {
    /// The task's kind alone determines the work.
    Ordinary,
    /// The task verifies a recording while it grows.
    Follower,
    /// The task maintains the archive or a backup.
    Maintainer,
}

impl TaskBuild {
    pub(super) fn of(task: &v1::Task) -> TaskBuild {
        match task.build.as_str() {
            FOLLOWER => TaskBuild::Follower,
            MAINTAINER => TaskBuild::Maintainer,
            _ => TaskBuild::Ordinary,
        }
    }

    /// Returns whether the task runs beside the node's slots, because it may take hours.
    pub(super) fn takes_no_slot(self) -> bool {
        self != TaskBuild::Ordinary
    }
}
