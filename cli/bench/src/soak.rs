//! `heddle bench soak`: records and replays many varied guests on a loaded host, and counts the
//! verdicts.

mod census;
mod checks;
mod driver;
mod load;
mod variant;

use crate::boot::{ARM_VIRT, Board, NVME, PC, Q35, SHARED_FOLDER, SMP_ARM_VIRT, SMP_PC};
use crate::{Rows, cluster_config};
use anyhow::{Context, Result, ensure};
use driver::{Driver, INCONCLUSIVE, MATCH, for_each_seed};
use heddle_cli::args::{BenchSoak, Format};
use heddle_cli::exit::{DIVERGED, OK};
use heddle_cli::local::{LocalCluster, LocalConfig};
use load::BusyLoops;
use std::sync::Arc;
use std::time::Instant;
use variant::{Ending, Variant};

/// The outcome of a boot that could not be recorded, or whose replay ended without a conclusion.
const FAILED: &str = "failed";

/// Runs the soak benchmark. Returns [`DIVERGED`] if a result misses its target.
pub async fn soak(command: BenchSoak, format: Format) -> Result<u8> {
    let _load = BusyLoops::start(command.load);
    let mut rows = Rows::default();
    if command.part != ["census"] || !command.expect.is_empty() {
        on_cluster(&command, &mut rows).await?;
    }
    if command.part.iter().any(|part| part == "census") {
        census::run(&command, &mut rows).await?;
    }
    let code = if rows.has_missed_target() { DIVERGED } else { OK };
    rows.print("soak", format)?;
    Ok(code)
}

/// Runs the parts that need Linux guests and a cluster.
async fn on_cluster(command: &BenchSoak, rows: &mut Rows) -> Result<()> {
    PC.check(&command.guests)?;
    let expected = checks::parse_expected(&command.expect)?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let config = LocalConfig {
        slots: command.jobs,
        allows_fault_injection: true,
        ..cluster_config(&dir.path().join("cluster"), 1)
    };
    let cluster = LocalCluster::start(config).await?;
    let driver = Arc::new(Driver { cluster: cluster.dir().into(), guests: command.guests.clone() });
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("boots") {
        let boards = available_boards(command);
        boots(&driver, command, rows, |seed| Variant::from_seed(seed, &boards)).await?;
    }
    if command.part.iter().any(|part| part == "smp") {
        [SMP_PC, SMP_ARM_VIRT].iter().try_for_each(|board| board.check(&command.guests))?;
        boots(&driver, command, rows, Variant::with_several_cpus).await?;
    }
    if is_wanted("checks") {
        checks::known_verdicts(&driver, dir.path(), rows).await;
    }
    checks::exported_recordings(&driver, &expected, rows).await;
    Ok(())
}

fn available_boards(command: &BenchSoak) -> Vec<&'static Board> {
    let mut boards: Vec<&'static Board> = vec![&PC, &Q35];
    for board in [&ARM_VIRT, &SHARED_FOLDER, &NVME] {
        match board.check(&command.guests) {
            Ok(()) => boards.push(board),
            Err(error) => eprintln!("leaving out the board {}: {error:#}", board.name),
        }
    }
    boards
}

/// Records and replays the boots, `--jobs` at a time, and adds a row for each possible outcome. `choose` gets a seed.
async fn boots(
    driver: &Arc<Driver>,
    command: &BenchSoak,
    rows: &mut Rows,
    choose: impl Fn(u64) -> Variant,
) -> Result<()> {
    let outcomes = for_each_seed(command, |seed| boot(driver.clone(), command.clone(), choose(seed))).await?;
    let has_several_cpus = choose(0).cpus > 1;
    let peer = if has_several_cpus { "all boots with several CPUs" } else { "all boots" };
    for (outcome, target) in [
        (MATCH, if has_several_cpus { ">= 0.95" } else { ">= 0.96" }),
        ("diverged", "<= 0"),
        ("unreplayable", "for information"),
        (INCONCLUSIVE, "<= 0"),
        (FAILED, "<= 0"),
    ] {
        let count = outcomes.iter().filter(|found| *found == outcome).count() as f64;
        rows.row(outcome, count, peer, command.boots.into(), "boots", target);
    }
    Ok(())
}

/// Records and replays one boot, and returns the replay's conclusion or [`FAILED`].
async fn boot(driver: Arc<Driver>, command: BenchSoak, variant: Variant) -> String {
    let part = if variant.cpus > 1 { "smp" } else { "boots" };
    let name = format!("soak-{}{}", if variant.cpus > 1 { "smp-" } else { "" }, variant.seed);
    let started_at = Instant::now();
    let replayed = async {
        let is_rejected = driver.record_boot(&name, &variant).await?;
        if variant.cpus > 1 {
            let whole = driver.replay(&name, &[]).await?;
            // After a signal, the exit code reports the signal instead of the verdict.
            let is_told = matches!(variant.ending, Ending::PowerOff | Ending::Until);
            ensure!(
                !is_told || is_rejected == (whole != MATCH),
                "--verify disagrees with the verdict {whole}"
            );
            if whole != MATCH {
                return Ok(whole);
            }
        }
        driver.replay(&name, variant.snapshots.replay_options()).await
    };
    let outcome = replayed.await.unwrap_or_else(|error| {
        eprintln!("  {name}: {error:#}");
        FAILED.into()
    });
    eprintln!("  {name} ({variant}): {outcome} after {:.1} s", started_at.elapsed().as_secs_f64());
    if outcome != MATCH {
        match driver.export(&name, &command.failures).await {
            Ok(()) => eprintln!("    exported {name} to {}", command.failures.display()),
            Err(error) => eprintln!("    cannot export {name}: {error:#}"),
        }
        eprintln!(
            "    to repeat this boot: heddle bench soak --part {part} --boots 1 --seed {} --load {} --guests {}",
            variant.seed,
            command.load,
            command.guests.display()
        );
    }
    outcome
}
