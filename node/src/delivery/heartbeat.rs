//! Signs of life of who writes a recording: the coordinator cuts one whose writer is silent.

use heddle_link::channel::{Channel, is_certificate_error, is_denied};
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{RecordingId, v1};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Signs in the time after which the coordinator takes a writer for dead.
const SIGNS: u64 = 5;
/// Between two signs at least and at most, and after one that was not answered.
const PAUSE_MS_MIN: u64 = 20;
const PAUSE_MS_MAX: u64 = 2000;
const RETRY: Duration = Duration::from_millis(100);

/// Tells the coordinator that a recording's writer lives, for as long as this does.
pub struct SignsOfLife(JoinHandle<()>);

impl SignsOfLife {
    /// Of the writer of `id` that has this epoch. `fenced` is called when it was replaced.
    pub fn show(
        coordinator: &CoordinatorClient<Channel>,
        id: RecordingId,
        epoch: u64,
        fenced: impl Fn() + Send + 'static,
    ) -> SignsOfLife {
        let mut client = coordinator.clone();
        SignsOfLife(tokio::spawn(async move {
            let mut has_warned = false;
            loop {
                let request = v1::RecordingRequest { recording: id.to_vec().into(), epoch, ended: false };
                let mut pause = RETRY;
                let reply = client.recording(request).await;
                if let Err(status) = &reply
                    && (is_denied(status) || is_certificate_error(status))
                    && !std::mem::replace(&mut has_warned, true)
                {
                    let why = status.message();
                    tracing::warn!(recording = %id, "heartbeats are refused, so the recording may be cut: {why}");
                }
                if let Ok(reply) = reply {
                    let reply = reply.into_inner();
                    if reply.fenced {
                        fenced();
                    }
                    // An older coordinator does not say.
                    if reply.silence_ms > 0 {
                        let pause_ms = (reply.silence_ms / SIGNS).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
                        pause = Duration::from_millis(pause_ms);
                    }
                }
                tokio::time::sleep(pause).await;
            }
        }))
    }
}

impl Drop for SignsOfLife {
    fn drop(&mut self) {
        self.0.abort();
    }
}
