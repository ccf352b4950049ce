//! `heddle bench soak`: records and replays many varied Linux boots on a loaded host, and counts the
//! verdicts.

mod checks;
mod driver;
mod load;
mod variant;

use crate::boot::{ARM_VIRT, Board, NVME, PC, Q35, SHARED_FOLDER};
use crate::{Rows, cluster_config};
use anyhow::{Context, Result};
use driver::{Driver, INCONCLUSIVE, MATCH};
use heddle_cli::args::{BenchSoak, Format};
use heddle_cli::exit::{DIVERGED, OK};
use heddle_cli::local::{LocalCluster, LocalConfig};
use load::BusyLoops;
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinSet;
use variant::Variant;

/// The outcome of a boot that could not be recorded, or whose replay ended without a conclusion.
const FAILED: &str = "failed";

/// Runs the soak benchmark. Returns [`DIVERGED`] if a result misses its target.
pub async fn soak(command: BenchSoak, format: Format) -> Result<u8> {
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
    let _load = BusyLoops::start(command.load);
    let mut rows = Rows::default();
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("boots") {
        boots(&driver, &command, &mut rows).await?;
    }
    if is_wanted("checks") {
        checks::known_verdicts(&driver, dir.path(), &mut rows).await;
    }
    checks::exported_recordings(&driver, &expected, &mut rows).await;
    let code = if rows.has_missed_target() { DIVERGED } else { OK };
    rows.print("soak", format)?;
    Ok(code)
}

/// Records and replays the boots, `--jobs` at a time, and adds a row for each possible outcome.
async fn boots(driver: &Arc<Driver>, command: &BenchSoak, rows: &mut Rows) -> Result<()> {
    let mut boards: Vec<&'static Board> = vec![&PC, &Q35];
    for board in [&ARM_VIRT, &SHARED_FOLDER, &NVME] {
        match board.check(&command.guests) {
            Ok(()) => boards.push(board),
            Err(error) => eprintln!("leaving out the board {}: {error:#}", board.name),
        }
    }
    let seed = command.seed.unwrap_or_else(|| rand::random::<u32>().into());
    eprintln!("seed {seed}, boots: {}, busy loops: {}", command.boots, command.load);
    let mut running = JoinSet::new();
    let mut outcomes = vec![];
    for number in 0..command.boots {
        if running.len() >= command.jobs as usize {
            outcomes.extend(running.join_next().await.transpose()?);
        }
        let variant = Variant::from_seed(seed.wrapping_add(number.into()), &boards);
        running.spawn(boot(driver.clone(), command.clone(), variant));
    }
    outcomes.extend(running.join_all().await);
    for (outcome, target) in [
        (MATCH, ">= 0.96"),
        ("diverged", "<= 0"),
        ("unreplayable", "for information"),
        (INCONCLUSIVE, "<= 0"),
        (FAILED, "<= 0"),
    ] {
        let count = outcomes.iter().filter(|found| *found == outcome).count() as f64;
        rows.row(outcome, count, "all boots", command.boots.into(), "boots", target);
    }
    Ok(())
}

/// Records and replays one boot, and returns the replay's conclusion or [`FAILED`].
async fn boot(driver: Arc<Driver>, command: BenchSoak, variant: Variant) -> String {
    let name = format!("soak-{}", variant.seed);
    let started_at = Instant::now();
    let replayed = async {
        driver.record_boot(&name, &variant).await?;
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
            "    to repeat this boot: heddle bench soak --part boots --boots 1 --seed {} --load {} --guests {}",
            variant.seed,
            command.load,
            command.guests.display()
        );
    }
    outcome
}
