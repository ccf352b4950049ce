//! Delivers a recording to the store: [`writer`] > [`chunker`] > [`outbox`] > `upload`. Snapshots go from
//! the writer to [`snapshots`].
//!
//! [`live`] sets up this pipeline for either emulator. [`series`] rotates recordings for `--keep-last`.
//! [`import`] stores an existing recording, and [`rewrite`] compacts the chunks of a sealed recording.
//! [`leftover`] and [`change`] deliver what a crash or an outage has left on disk.

pub mod change;
pub mod chunker;
mod destination;
mod end_file;
pub mod heartbeat;
pub mod import;
pub mod leftover;
pub mod live;
pub mod outbox;
pub mod rewrite;
pub mod series;
pub mod snapshots;
mod upload;
pub mod writer;

pub use destination::{QUICK_TIMEOUT, is_outage, is_reachable};

use crate::control::console::{Cutoff, GuestEnd};
use crate::delivery::writer::Truncation;
use crate::files::blocks::ListBlocks;
use anyhow::{Context, Result};
use heddle_proto::{Hash, Manifest, Position, RecordingId};
use heddle_store::{StoreClient, StoreError};

/// What a recorder does while the store is unreachable. The guest always runs until the outbox is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutagePolicy {
    /// Pause the guest at a full outbox. When the guest has ended, wait for the store.
    #[default]
    Wait,
    /// Pause the guest at a full outbox. When the guest has ended, leave the rest of the recording on disk.
    Pause,
    /// Like `Pause`, but truncate the recording at a full outbox. No error of the store stops the guest.
    RunOn,
}

/// The settings for delivering a guest's recordings.
#[derive(Clone)]
pub struct DeliveryOptions {
    /// The directory of the outboxes.
    pub outbox_dir: std::path::PathBuf,
    /// The maximum size of each outbox.
    pub outbox_bytes: u64,
    /// What to do during an outage.
    pub on_outage: OutagePolicy,
    /// The address of the coordinator, which gets the heartbeats.
    pub coordinator: Option<String>,
    /// Lists the blocks of the emulator's snapshots.
    pub list_blocks: ListBlocks,
}

/// The summary of a finished recording.
#[derive(Clone, Debug)]
pub struct Recorded {
    /// The recording's id.
    pub id: RecordingId,
    /// The writer's token, which authorizes deleting the recording.
    pub token: [u8; 16],
    /// The recording's name.
    pub name: String,
    /// The first position. It is power-on unless `--keep-last` discarded the start.
    pub from: Position,
    /// The last position.
    pub end: Position,
    /// The digest of the final state, or `None` if QEMU ended without saving that state.
    pub digest: Option<Hash>,
    /// The exit code of the built-in machine's guest, or of QEMU (128 plus the signal number if a signal ended it).
    pub exit_code: u16,
    /// The way in which the guest ended.
    pub guest_end: GuestEnd,
    /// Whether a kernel panic, a triple fault or a watchdog reset the machine, at the end or earlier. Only a few guests do
    /// that on purpose.
    pub has_crashed: bool,
    /// The reason why the recorder ended the guest, if it did. The exit code is then 1.
    pub cutoff: Option<Cutoff>,
    /// Whether the emulator did not end cleanly, so that the recording was sealed as truncated.
    pub is_truncated: bool,
    /// The reason why the guest ran on unrecorded, if it did.
    pub truncation: Option<Truncation>,
    /// Whether a part of the recording is still on disk, because the store is unreachable.
    pub is_pending: bool,
    /// The number of snapshots that QEMU took. Always 0 for the built-in machine, which does not count them.
    pub snapshots: u64,
    /// The user and system CPU time of the QEMU process. Always 0 for the built-in machine.
    pub qemu_cpu_seconds: f64,
    /// The end of QEMU's standard error, unless the caller received it. Always empty for the built-in machine.
    pub stderr: String,
    /// The guest's disk writes that are not in the images. Always empty for the built-in machine.
    pub disk_writes: DiskWrites,
}

/// The guest's disk writes that are not in the user's images.
#[derive(Clone, Debug, Default)]
pub struct DiskWrites {
    /// The images that the guest wrote to in a run without write-back.
    pub unapplied: Vec<std::path::PathBuf>,
    /// A message for each image that was updated, but may lack the guest's last writes.
    pub warnings: Vec<String>,
    /// A message for each image that could not be updated. It says how to apply the writes by hand.
    pub failures: Vec<String>,
}

impl DiskWrites {
    /// Adds the failures to the error of a recording, so that the user still learns where the writes are.
    pub(crate) fn add_to(&self, error: anyhow::Error) -> anyhow::Error {
        self.failures.iter().cloned().fold(error, anyhow::Error::context)
    }
}

/// Stores and seals a recording without events, such as a guest template or an uploaded emulator.
pub(crate) async fn store_empty(store: &StoreClient, manifest: &Manifest) -> Result<()> {
    let token: [u8; 16] = rand::random();
    let opened =
        store.open_new(manifest, &token).await.map_err(suggest_labels).context("cannot store the guest")?;
    store.seal(manifest.id, opened.epoch, 0, Hash::ZERO, false).await.context("cannot store the guest")
}

/// Adds the missing options to the store's refusal of a new recording that is outside the caller's label scope.
fn suggest_labels(error: StoreError) -> StoreError {
    if let StoreError::Denied(message) = &error
        && let Some(scope) = message.strip_prefix("the caller is limited to recordings with ")
    {
        return StoreError::Denied(format!("{message}; pass --label {}", scope.replace(',', " --label ")));
    }
    error
}
