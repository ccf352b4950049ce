//! Finding a place in a recording that a user has named otherwise than by its icount.

use super::log::Log;
use super::recordings::Recording;
use super::replay::replay_here;
use crate::args::{Place, Replay};
use crate::cluster::Cluster;
use crate::exit::{NOTHING, USAGE, coded};
use crate::output::grouped;
use anyhow::{Result, anyhow};
use heddle_node::blocks::BlockCache;
use heddle_node::builtin::debugger::Recorded;
use heddle_node::control::{Control, Replayed};
use heddle_proto::{Body, QemuEvent, QemuSpec};
use heddle_qemu::clock::GuestClock;
use heddle_replay_engine::debugger::Session;
use std::time::Duration;

/// The icount of a place.
pub async fn icount(cluster: &Cluster, recording: &Recording, place: &Place) -> Result<u64> {
    let found = named(cluster, recording, place).await?;
    let begin = recording.manifest.beginning(&recording.row.snapshots).map_or(0, |first| first.icount);
    if (1..begin).contains(&found) && !matches!(place, Place::Clock(_)) {
        let text = format!(
            "{place} is before the beginning: the recording has the guest from icount {} on",
            grouped(begin)
        );
        return Err(coded(USAGE, text));
    }
    Ok(found.max(begin))
}

async fn named(cluster: &Cluster, recording: &Recording, place: &Place) -> Result<u64> {
    let end = recording.row.committed_icount;
    match place {
        Place::Icount(icount) => Ok(*icount),
        Place::End(back) => end.checked_sub(*back).ok_or_else(|| {
            coded(
                USAGE,
                format!("{place} is before the beginning: the recording has {} instructions", grouped(end)),
            )
        }),
        Place::Clock(clock) => match recording.manifest.qemu() {
            Some(spec) => at_logged_clock(cluster, recording, spec, *clock).await,
            None => at_clock(cluster, recording, *clock).await,
        },
        Place::Text(text) => at_text(cluster, recording, text).await,
    }
}

/// A guest's clock shows no more than the most.
fn nanoseconds(clock: Duration) -> i64 {
    i64::try_from(clock.as_nanos()).unwrap_or(i64::MAX)
}

fn too_late(clock: Duration, end: u64) -> anyhow::Error {
    let text = format!(
        "the guest's clock never shows {} s; the recording ends at icount {end}",
        clock.as_secs_f64()
    );
    coded(NOTHING, text)
}

/// The first icount at which the built-in machine's clock shows as much.
async fn at_clock(cluster: &Cluster, recording: &Recording, clock: Duration) -> Result<u64> {
    let blocks = BlockCache::new(cluster.store.clone());
    let origin = Recorded::fetch(&cluster.store, &blocks, recording.id()).await?;
    let (end, wanted) = (recording.row.committed_icount, nanoseconds(clock));
    let found = tokio::task::spawn_blocking(move || {
        let mut session = Session::new(Box::new(origin))?;
        let (mut before, mut behind) = (0, end);
        session.goto(end)?;
        if session.machine().virtual_now() < wanted {
            return Ok(None);
        }
        while before < behind {
            let middle = before + (behind - before) / 2;
            session.goto(middle)?;
            match session.machine().virtual_now() < wanted {
                true => before = middle + 1,
                false => behind = middle,
            }
        }
        Ok::<_, String>(Some(before))
    });
    let found = found.await?.map_err(|error| anyhow!(error))?;
    found.ok_or_else(|| too_late(clock, end))
}

/// The same of QEMU, by its log.
async fn at_logged_clock(
    cluster: &Cluster,
    recording: &Recording,
    spec: &QemuSpec,
    clock: Duration,
) -> Result<u64> {
    let mut guest = GuestClock::new(&spec.icount);
    let is_tail =
        recording.manifest.beginning(&recording.row.snapshots).is_some_and(|first| first.icount > 0);
    if guest.is_counted() && (is_tail || spec.state.is_some()) {
        let why = "with a fixed -icount shift the guest's clock is counted from power-on, and this recording begins \
                   later: go by icounts or by text:";
        return Err(coded(NOTHING, why));
    }
    let mut log = Log::open(&cluster.store, recording.id()).await?;
    while let Some((_, events)) = log.next().await? {
        if let Some(icount) = events.iter().find_map(|event| guest.reaches(event, nanoseconds(clock))) {
            return Ok(icount);
        }
    }
    Err(too_late(clock, recording.row.committed_icount))
}

/// Where the console has just printed `text`, for the first time.
async fn at_text(cluster: &Cluster, recording: &Recording, text: &str) -> Result<u64> {
    let command = Replay::whole(&recording.manifest.name);
    let control = Control { notes_console: true, ..Control::default() };
    let replayed = replay_here(cluster, recording, &command, control).await?;
    let at = replayed.console.windows(text.len()).position(|window| window == text.as_bytes());
    let at = at.ok_or_else(|| coded(NOTHING, format!("the console never has {text:?}")))?;
    let printed = printed_at(cluster, recording, &replayed).await?;
    let found = printed.get(at + text.len() - 1).copied();
    found.ok_or_else(|| anyhow!("it is not known where the console printed {text:?}"))
}

/// At which icount each byte of a replay's console was printed.
pub async fn printed_at(cluster: &Cluster, recording: &Recording, replayed: &Replayed) -> Result<Vec<u64>> {
    let Some(spec) = recording.manifest.qemu() else { return Ok(replayed.console_at.clone()) };
    let lines = spec.arguments.iter().filter(|argument| *argument == "-serial").count();
    let mut log = Log::open(&cluster.store, recording.id()).await?;
    let mut printed = vec![];
    while let Some((_, events)) = log.next().await? {
        for event in events {
            if let Body::Qemu(QemuEvent::CharWrite { written, .. }) = event.body {
                let room = replayed.console.len().saturating_sub(printed.len());
                if lines > 1 && written as usize > room {
                    let why = "several serial lines have printed, and QEMU's log does not say which did when: go by icounts";
                    return Err(coded(NOTHING, why));
                }
                printed.extend(std::iter::repeat_n(event.icount, room.min(written as usize)));
            }
        }
    }
    Ok(printed)
}
