//! Adds the console output of replays to the coordinator's index.

use crate::backend::{Recording, send_console};
use crate::control::Replayed;
use heddle_inspect::console;
use heddle_inspect::replayer::Printed;
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::query::console::TEXT_BYTES_MAX;
use heddle_proto::v1::queries_client::QueriesClient;
use heddle_proto::verdict::TaskResult;
use heddle_qemu::command::has_several_ports;

/// Sends the output of a replay with the recorded inputs to the index, if the replay has matched. `is_last` says
/// whether the replay has reached the end of the recording. A failure only makes a later search replay the recording.
#[boxed]
pub(super) async fn add(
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
    if !verdict.is_match() || is_ambiguous || replayed.console.len() > TEXT_BYTES_MAX {
        return;
    }
    let icounts = match is_whole {
        true => recording.printed_at(replayed).await,
        false => Ok(replayed.console_icounts.clone()),
    };
    let printed =
        Printed { verdict: verdict.clone(), text: replayed.console.clone(), is_truncated: false, icounts };
    let piece = console::piece(printed, recording.row.committed_icount, is_last);
    send_console(coordinator, recording.manifest.id, &piece).await;
}
