//! Measures the cost of a snapshot by the number of pages written since the previous one. No store is
//! involved.

use super::engine::Guest;
use crate::Rows;
use crate::cost::lowest_quarter_mean;
use anyhow::{Result, bail, ensure};
use heddle_cli::commands::record::builtin::positions;
use heddle_proto::manifest::Sleep;
use heddle_replay_engine::machine::{Exit, Machine, NullHost};
use heddle_replay_engine::{AsyncQueue, Emulator};
use std::time::Instant;

/// The numbers of dirty pages for which the benchmark measures a snapshot.
///
/// The first entry is the baseline for the others. Its 4096 pages do not fit in a core's private cache,
/// whereas 256 pages do and therefore cost less per page. The guest writes to every third page of RAM, so the
/// largest entry needs 192 MiB of the guest's 256 MiB.
const PAGES: [u64; 4] = [4096, 16, 256, 16_384];
/// The approximate number of pages that all snapshots for one entry of [`PAGES`] save together. The benchmark
/// therefore takes fewer snapshots when each snapshot is large.
const PAGES_IN_ALL: u64 = 1 << 16;
/// An instruction count at which the guest has finished its startup code and entered its loop.
const LOOP_START: u64 = 100;

/// Measures snapshots of a machine with 256 MiB of RAM, for each number of dirty pages.
pub fn snapshots(rows: &mut Rows) -> Result<()> {
    let fixed = seconds(0)?;
    let mut compared = 0.0;
    for pages in PAGES {
        let seconds = seconds(pages)?;
        let each = (seconds - fixed) / pages as f64 * 1e6;
        if pages == PAGES[0] {
            compared = each;
            let peer = format!("of {pages} dirty pages");
            let target = "for information";
            rows.row("snapshot of no dirty page", fixed * 1e6, &peer, seconds * 1e6, "us", target);
        }
        let target = if pages > PAGES[0] { "<= 1.5" } else { "for information" };
        let name = format!("snapshot of {pages} dirty pages, each");
        let peer = format!("of {} dirty pages", PAGES[0]);
        rows.row(&name, each, &peer, compared, "us", target);
    }
    Ok(())
}

/// Returns the seconds that a snapshot of `pages` dirty pages takes, averaged over the fastest quarter of the
/// runs.
fn seconds(pages: u64) -> Result<f64> {
    let machine = Guest::writing(pages).machine()?;
    let mut emulator = Emulator::record(machine, positions(0), Sleep::Off, AsyncQueue::default());
    // Discard the first snapshot, because it also contains the pages that the startup code wrote.
    run_to(emulator.machine_mut(), LOOP_START)?;
    write_all(emulator.machine_mut(), pages)?;
    emulator.snapshot();
    let count = (PAGES_IN_ALL / pages.max(1)).clamp(12, 101);
    let mut times = vec![];
    for _ in 0..count {
        write_all(emulator.machine_mut(), pages)?;
        let started_at = Instant::now();
        let snapshot = emulator.snapshot();
        times.push(started_at.elapsed().as_secs_f64());
        ensure!(
            snapshot.blocks.len() as u64 > pages,
            "the snapshot of {pages} pages has only {} blocks",
            snapshot.blocks.len()
        );
    }
    Ok(lowest_quarter_mean(times))
}

/// Runs the guest for the length of one iteration of its loop, so that it writes once to each page. An
/// iteration has `5 * pages + 3` instructions. It does not matter at which point in the loop the guest
/// starts.
fn write_all(machine: &mut Machine, pages: u64) -> Result<()> {
    if pages == 0 {
        return Ok(());
    }
    let until = machine.icount() + 5 * pages + 3;
    run_to(machine, until)
}

fn run_to(machine: &mut Machine, until: u64) -> Result<()> {
    loop {
        match machine.run(until, &mut NullHost) {
            Exit::Budget => return Ok(()),
            Exit::Work => {}
            other => bail!("the writing guest stopped unexpectedly: {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::manifest::Positions;

    #[test]
    fn one_iteration_dirties_each_page() {
        for pages in [1, 16, 4096] {
            let machine = Guest::writing(pages).machine().unwrap();
            let positions =
                Positions { check_every: 1000, digest_every: 1000, snapshot_every: 0, snapshots_at: vec![] };
            let mut emulator = Emulator::record(machine, positions, Sleep::Off, AsyncQueue::default());
            run_to(emulator.machine_mut(), LOOP_START).unwrap();
            write_all(emulator.machine_mut(), pages).unwrap();
            emulator.snapshot();
            for _ in 0..3 {
                write_all(emulator.machine_mut(), pages).unwrap();
                assert_eq!(emulator.machine().ram().dirty().len() as u64, pages);
                assert!(emulator.snapshot().blocks.len() as u64 > pages);
            }
        }
    }
}
