//! Measures how long it takes to replay a guest's idle time.

use super::engine::Guest;
use super::{Bench, NO_TARGET};
use crate::cost::median;
use anyhow::Result;
use heddle_proto::manifest::Sleep;

/// The number of seconds that the guest sleeps when it is recorded with `--sleep off`, which skips idle time.
const SKIPPED_SECONDS: u64 = 60;
/// The maximum ratio of the replay time to the time that the guest slept.
const TARGET: &str = "<= 0.05";

/// Records a sleeping guest with `--sleep off` and with `--sleep on`, and times the replays.
pub(super) async fn idle(bench: &mut Bench<'_>) -> Result<()> {
    let real = bench.command.idle_seconds;
    for (sleep, seconds, mode) in [(Sleep::Off, SKIPPED_SECONDS, "off"), (Sleep::On, real, "on")] {
        let guest = Guest::idle(seconds);
        let made = bench.recorder.record(&guest, "idle", sleep, 0).await?;
        let mut replays = vec![];
        for _ in 0..bench.command.runs {
            replays.push(bench.recorder.replay(made.id, |_| {}).await?.engine.wall);
        }
        bench.recorder.delete(made.id).await?;
        let replayed = median(replays);
        let idle = seconds as f64;
        let name = format!("idle guest, --sleep {mode}");
        let mut row = |metric: &str, ours: f64, peer: &str, theirs: f64, unit: &str, target: &str| {
            bench.rows.row(&format!("{name}, {metric}"), ours, peer, theirs, unit, target);
        };
        row("recorded", made.guest.wall, "idle time", idle, "s", NO_TARGET);
        row("replayed", replayed * 1e3, "idle time", idle * 1e3, "ms", TARGET);
        row("replay of an idle second", replayed / idle * 1e3, "one second", 1e3, "ms", NO_TARGET);
        row("idle time replayed a second", idle / replayed.max(1e-9), "real time", 1.0, "s", NO_TARGET);
    }
    Ok(())
}
