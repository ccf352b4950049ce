//! Measures the cost of recording, snapshots, replay and seeking, for the CPU-bound guest and for Linux.

use super::engine::Guest;
use super::one::{ChildMode, SNAPSHOT_EVERY};
use super::together::{ChildReport, together};
use super::{Bench, NO_LINUX, NO_QEMU, peer};
use crate::cost::{median, timed};
use crate::peers::installed;
use anyhow::{Context, Result, bail, ensure};
use heddle_proto::manifest::Sleep;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::Path;
use std::process::Command;

/// The number of seeks to random positions.
const SEEKS: usize = 5;
/// The baseline for recording a Linux boot.
const QEMU_RECORDS: &str = "QEMU -icount shift=0,sleep=on,rr=record";
/// The maximum ratio of the time to record a Linux boot to QEMU's time.
const BOOT_TARGET: &str = "<= 0.6";
/// The maximum ratio of the cost of a recording or a replay to that of the unrecorded guest.
const OVERHEAD_TARGET: &str = "<= 1.03";
const RECORDED: &str = "Linux boot, recorded";
const SEEK_ROW: &str = "Linux boot, state at a random icount";

/// Records Linux from boot to power-off, on the built-in machine and on QEMU. Both use the same guest time
/// per instruction and take no snapshots.
pub(super) async fn boot(bench: &mut Bench<'_>) -> Result<()> {
    let Some(guest) = bench.linux.clone() else {
        bench.rows.skipped(RECORDED, QEMU_RECORDS, BOOT_TARGET, NO_LINUX);
        return Ok(());
    };
    let guest = Guest { shift: 0, ..guest };
    let log = bench.dir.join("rr.log");
    let icount = format!("shift=0,sleep=on,rr=record,rrfile={}", log.display());
    let mut ours = vec![];
    let mut wholes = vec![];
    let mut theirs = vec![];
    for _ in 0..bench.command.runs {
        let made = bench.recorder.record(&guest, "boot", Sleep::On, 0).await?;
        bench.recorder.delete(made.id).await?;
        ours.push(made.guest.wall);
        wholes.push(made.whole.wall);
        if installed(peer::PROGRAM) {
            let (cost, console) = peer::run(&guest, &bench.dir, Some(&icount))?;
            ensure!(console.contains("heddle: ready"), "Linux did not boot on QEMU:\n{console}");
            theirs.push(cost.wall);
        }
    }
    if theirs.is_empty() {
        bench.rows.skipped(RECORDED, QEMU_RECORDS, BOOT_TARGET, NO_QEMU);
        return Ok(());
    }
    let theirs = median(theirs);
    bench.rows.row(RECORDED, median(ours), QEMU_RECORDS, theirs, "s", BOOT_TARGET);
    let name = format!("{RECORDED}, its files stored");
    bench.rows.row(&name, median(wholes), QEMU_RECORDS, theirs, "s", "for information");
    Ok(())
}

/// Measures both guests unrecorded, recorded, recorded with snapshots, and replayed.
pub(super) async fn cost(bench: &mut Bench<'_>, cluster: &Path) -> Result<()> {
    let compute = Guest::compute(bench.command.iterations);
    measure_guest(bench, cluster, &compute).await?;
    match bench.linux.clone() {
        Some(linux) => measure_guest(bench, cluster, &linux).await?,
        None => bench.rows.skipped(RECORDED, "without recording", OVERHEAD_TARGET, NO_LINUX),
    }
    Ok(())
}

/// One repetition of all measurements of a guest. The two runs of each pair execute concurrently.
struct Repetition {
    recorded: Pair,
    with_snapshots: Pair,
    replayed: Pair,
    replayed_against_bare: Pair,
    /// The CPU seconds that the store used while the guest was recorded with no other guest running.
    store_cpu: f64,
}

struct Pair {
    peer: ChildReport,
    ours: ChildReport,
}

async fn measure_guest(bench: &mut Bench<'_>, cluster: &Path, guest: &Guest) -> Result<()> {
    let mut repetitions = vec![];
    for _ in 0..bench.command.runs {
        let alone = bench.recorder.record(guest, guest.name, Sleep::Off, 0).await?;
        let recorded = pair(bench, cluster, guest, [ChildMode::Bare, ChildMode::Recorded]).await?;
        let with_snapshots =
            pair(bench, cluster, guest, [ChildMode::Recorded, ChildMode::WithSnapshots]).await?;
        let replayed =
            pair(bench, cluster, guest, [ChildMode::Recorded, ChildMode::Replayed(alone.id)]).await?;
        let replayed_against_bare =
            pair(bench, cluster, guest, [ChildMode::Bare, ChildMode::Replayed(alone.id)]).await?;
        bench.recorder.delete(alone.id).await?;
        repetitions.push(Repetition {
            recorded,
            with_snapshots,
            replayed,
            replayed_against_bare,
            store_cpu: alone.store_cpu,
        });
    }
    add_rows(bench, guest, &repetitions);
    Ok(())
}

/// Runs a guest in two concurrent processes: one in the baseline mode and one in the mode to measure.
///
/// The processes share one CPU, so with more than two of them each run would last longer. The recorder would
/// then do its periodic work more often per run, which would inflate its measured cost.
async fn pair(bench: &Bench<'_>, cluster: &Path, guest: &Guest, modes: [ChildMode; 2]) -> Result<Pair> {
    let workloads = modes.map(|mode| format!("{}:{mode}", guest.name));
    let outcomes = together(bench.command, cluster, &workloads)?;
    let recordings = outcomes.iter().filter_map(|outcome| outcome.recording.as_deref());
    for id in recordings.map(str::parse) {
        bench.recorder.delete(id.context("a child process reported an invalid recording id")?).await?;
    }
    let Ok([peer, ours]) = <[ChildReport; 2]>::try_from(outcomes) else {
        bail!("expected results from two child processes");
    };
    Ok(Pair { peer, ours })
}

fn add_rows(bench: &mut Bench<'_>, guest: &Guest, repetitions: &[Repetition]) {
    let mut row =
        |metric: &str, peer: &str, unit: &str, target: &str, select: fn(&Repetition) -> (f64, f64)| {
            let pairs: Vec<(f64, f64)> = repetitions.iter().map(select).collect();
            bench.rows.pairs(&format!("{}, {metric}", guest.name), &pairs, peer, unit, target);
        };
    let peer = "without recording";
    let info = "for information";
    row("recorded, CPU", peer, "CPU s", OVERHEAD_TARGET, |r| {
        (r.recorded.ours.guest.cpu, r.recorded.peer.guest.cpu)
    });
    row("recorded, CPU and the wait at its end", peer, "s", OVERHEAD_TARGET, |r| {
        (r.recorded.ours.guest.wall, r.recorded.peer.guest.wall)
    });
    row("recorded, CPU, the store's and its files", peer, "CPU s", info, |r| {
        (r.recorded.ours.whole.cpu + r.store_cpu, r.recorded.peer.guest.cpu)
    });
    row("recorded, its files stored", peer, "s", info, |r| {
        (r.recorded.ours.whole.wall, r.recorded.peer.guest.wall)
    });
    row("instructions", peer, "million", info, |r| {
        (r.recorded.ours.icount as f64 / 1e6, r.recorded.peer.icount as f64 / 1e6)
    });
    let peer = "recorded without snapshots";
    row("a snapshot every 100 M, CPU", peer, "CPU s", "<= 1.03", |r| {
        (r.with_snapshots.ours.guest.cpu, r.with_snapshots.peer.guest.cpu)
    });
    row("a snapshot every 100 M, CPU and the wait at its end", peer, "s", info, |r| {
        (r.with_snapshots.ours.guest.wall, r.with_snapshots.peer.guest.wall)
    });
    // Compare CPU time, because the wall-clock time of a recording includes a final wait that a replay does
    // not have.
    row("replayed, CPU", "recorded", "CPU s", info, |r| {
        (r.replayed.ours.guest.cpu, r.replayed.peer.guest.cpu)
    });
    row("replayed, CPU", "without recording", "CPU s", OVERHEAD_TARGET, |r| {
        (r.replayed_against_bare.ours.guest.cpu, r.replayed_against_bare.peer.guest.cpu)
    });
    row("replayed, fetched from the store", "recorded", "s", info, |r| {
        (r.replayed.ours.whole.wall, r.replayed.peer.guest.wall)
    });
}

/// Times `heddle state` at random positions in a Linux boot with snapshots. Each seek starts a new process,
/// as it would for a user.
pub(super) async fn seek(bench: &mut Bench<'_>, cluster: &Path) -> Result<()> {
    let Some(guest) = bench.linux.clone() else {
        bench.rows.skipped(SEEK_ROW, "the whole replay", "for information", NO_LINUX);
        return Ok(());
    };
    let made = bench.recorder.record(&guest, "sought", Sleep::Off, SNAPSHOT_EVERY).await?;
    let replayed = bench.recorder.replay(made.id, |_| {}).await?;
    let mut random = StdRng::seed_from_u64(0);
    let mut times = vec![];
    for _ in 0..SEEKS {
        let at = random.random_range(1..made.icount).to_string();
        let mut command = Command::new(crate::heddle());
        command.arg("--cluster").arg(cluster).args(["-o", "json", "state", "sought", "--at", &at]);
        times.push(timed(&mut command)?.0.wall);
    }
    let peer = "the whole replay";
    bench.rows.row(SEEK_ROW, median(times), peer, replayed.whole.wall, "s", "for information");
    Ok(())
}
