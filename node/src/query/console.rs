//! Adds the console output of replays to the coordinator's index.

use crate::backend::Recording;
use crate::control::{Control, Replayed};
use crate::error::QueryError;
use anyhow::{Result, bail};
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::query::console::{ConsolePiece, TEXT_BYTES_MAX};
use heddle_proto::v1::queries_client::QueriesClient;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Verdict, v1};
use heddle_qemu::command::has_several_ports;
use std::time::Duration;

/// How long a replay waits for the coordinator to take its console output.
const INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the output of a replay with the recorded inputs to the index, if the replay has matched. `is_last` says
/// whether the replay has reached the end of the recording. A failure only makes a later search replay the recording.
#[boxed]
pub(crate) async fn index(
    coordinator: &QueriesClient<Channel>,
    recording: &Recording,
    replayed: &Replayed,
    is_last: bool,
) {
    let TaskResult::Replay(verdict) = &replayed.result else { return };
    let is_whole = is_last && verdict.from.icount == recording.first_icount();
    // Which port counts as the console depends on the output of the whole recording.
    let is_ambiguous =
        !is_whole && recording.manifest.qemu().is_some_and(|spec| has_several_ports(&spec.arguments));
    if verdict.is_match() && !is_ambiguous && replayed.console.len() <= TEXT_BYTES_MAX {
        send(coordinator, recording, &piece(recording, replayed, verdict, is_last).await).await;
    }
}

/// Replays a whole recording, and returns its console output.
pub(super) async fn replay(recording: &Recording, control: Control) -> Result<ConsolePiece> {
    let replayed = recording.replay(None, Control { collect_console_icounts: true, ..control }).await?;
    let TaskResult::Replay(verdict) = &replayed.result else { bail!("the replay gave no verdict") };
    if let Some(divergence) = verdict.divergence() {
        bail!(QueryError::Diverged(format!("the replay diverged: {divergence}")));
    }
    if replayed.console.len() as u64 >= crate::qemu::replay::CONSOLE_BYTES_MAX {
        bail!(QueryError::Invalid(
            "the console output has 64 MiB or more, which is too much to search".into()
        ));
    }
    let piece = piece(recording, &replayed, verdict, true).await;
    if let Ok(channel) = heddle_link::channel::connect(&recording.context.coordinator_address) {
        send(&QueriesClient::new(channel), recording, &piece).await;
    }
    Ok(piece)
}

async fn piece(recording: &Recording, replayed: &Replayed, verdict: &Verdict, is_last: bool) -> ConsolePiece {
    let text = replayed.console.clone();
    let mut icounts = replayed.console_icounts.clone();
    // A QEMU that has followed a growing log has not kept its events.
    if icounts.len() != text.len() && is_last && verdict.from.icount == recording.first_icount() {
        icounts = recording.backend().console_icounts(recording, replayed).await.unwrap_or_default();
    }
    let is_approximate = icounts.len() != text.len();
    if is_approximate {
        icounts = vec![verdict.to.icount; text.len()];
    }
    let from = verdict.from.icount;
    let to = verdict.to.icount;
    let end = recording.row.committed_icount;
    ConsolePiece { from, to, end, is_last, is_approximate, text, icounts }
}

async fn send(coordinator: &QueriesClient<Channel>, recording: &Recording, piece: &ConsolePiece) {
    let Some(stored) = piece.encode() else { return };
    let recording = recording.manifest.id.to_vec().into();
    let from_icount = piece.from;
    let to_icount = piece.to;
    let request = v1::IndexConsoleRequest { recording, from_icount, to_icount, piece: stored.into() };
    let sent = tokio::time::timeout(INDEX_TIMEOUT, coordinator.clone().index_console(request)).await;
    if !matches!(sent, Ok(Ok(_))) {
        tracing::debug!("cannot index the console: {sent:?}");
    }
}
