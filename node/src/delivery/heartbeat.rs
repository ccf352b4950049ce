//! Sends heartbeats for an open recording. The coordinator seals a recording as truncated if its heartbeats
//! stop.

use heddle_link::backoff::Backoff;
use heddle_link::channel::{Channel, is_certificate_error, is_denied};
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{RecordingId, v1};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The number of heartbeats to send within the coordinator's timeout.
const HEARTBEATS_PER_TIMEOUT: u64 = 5;
/// The lower and upper bounds of the interval between heartbeats.
const INTERVAL_MS_MIN: u64 = 20;
const INTERVAL_MS_MAX: u64 = 2000;
/// The first delay before the next heartbeat if the previous one failed, or if the coordinator's reply did not
/// include its timeout.
const RETRY: Duration = Duration::from_millis(100);

/// A background task that sends heartbeats to the coordinator until this handle is dropped.
pub struct Heartbeat(JoinHandle<()>);

impl Heartbeat {
    /// Starts sending heartbeats for the writer of recording `id` with the given epoch.
    pub fn spawn(coordinator: &CoordinatorClient<Channel>, id: RecordingId, epoch: u64) -> Heartbeat {
        let mut client = coordinator.clone();
        Heartbeat(tokio::spawn(async move {
            let mut has_warned = false;
            let mut backoff = Backoff::new(RETRY, Duration::from_millis(INTERVAL_MS_MAX));
            loop {
                let request = v1::RecordingRequest { recording: id.to_vec().into(), epoch, ended: false };
                let reply = client.recording(request).await;
                if let Err(status) = &reply
                    && (is_denied(status) || is_certificate_error(status))
                    && !std::mem::replace(&mut has_warned, true)
                {
                    let reason = status.message();
                    tracing::warn!(recording = %id, "heartbeats are refused, so the recording may be truncated: {reason}");
                }
                let Ok(reply) = reply else {
                    backoff.wait().await;
                    continue;
                };
                let pause = match reply.get_ref().silence_ms {
                    // Older coordinators do not report their timeout.
                    0 => RETRY,
                    silence_ms => Duration::from_millis(
                        (silence_ms / HEARTBEATS_PER_TIMEOUT).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX),
                    ),
                };
                backoff = Backoff::new(RETRY, pause);
                tokio::time::sleep(pause).await;
            }
        }))
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.0.abort();
    }
}
