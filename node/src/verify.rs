//! Verifies a recording while its guest is still running.
//!
//! One emulator replays the committed log from power-on and waits whenever it has caught up, so the verdict for
//! the whole recording is ready shortly after the seal.

mod builtin;
mod live_log;
mod qemu;
pub mod range;

use crate::backend::Recording;
use crate::control::{Control, Replayed};
use crate::verify::live_log::LiveLog;
use anyhow::Result;
use heddle_proto::EmulatorSpec;
use heddle_proto::qemu::RoleSource;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::spawn_blocking;

/// Replays a recording on its own emulator, and waits for more events until the recording is sealed or truncated.
/// Returns a divergence as soon as it is certain, and fails if the recording is deleted.
///
/// The replay holds one of the node's slots only while it has events to replay. It is never handed off to another
/// node. Dropping the future sets `control.cancel`.
pub async fn follow(recording: &Recording, control: Control) -> Result<Replayed> {
    let mut guard = CancelOnDrop(Some(control.cancel.clone()));
    let replayed = replay(recording, Control { handoff: Arc::default(), ..control }).await;
    guard.0 = None;
    replayed
}

async fn replay(recording: &Recording, control: Control) -> Result<Replayed> {
    let mut log = LiveLog::open(recording, &control).await?;
    // A `--keep-last` recording starts at a snapshot that is stored late. Only an ordinary replay collects data.
    let needs_end = recording.manifest.is_tail || control.collect_console_icounts;
    if !log.has_ended() && !needs_end {
        match &recording.manifest.emulator {
            EmulatorSpec::Builtin { .. } => return builtin::follow(recording, log, control).await,
            EmulatorSpec::Qemu(spec) if spec.roles == RoleSource::Tap => {
                return qemu::follow(recording, log, control).await;
            }
            // Without the tap, QEMU exits at the end of its log file.
            EmulatorSpec::Qemu(_) => {}
        }
    }
    let row = spawn_blocking(move || log.wait_for_end().map(|()| log.row().clone())).await??;
    Ok(Recording { row, ..recording.clone() }.replay(None, control).await?)
}

/// Cancels a replay whose caller has stopped waiting. Its thread would otherwise run for as long as the guest.
struct CancelOnDrop(Option<Arc<AtomicBool>>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(cancel) = &self.0 {
            cancel.store(true, Ordering::Relaxed);
        }
    }
}
