//! Verifies a recording while its guest is still running.

use anyhow::Result;

use crate::backend::Recording;
use crate::control::{Control, Replayed};

/// Replays a recording on its own emulator, and waits for more events until the recording is sealed.
pub async fn follow(recording: &Recording, control: Control) -> Result<Replayed> {
    // TEMPORARY: this replays only the events that are committed now.
    recording.replay(None, control).await
}
