//! Replays recordings whose correct verdict is known, to check that the load does not change it.

use super::driver::{Driver, INCONCLUSIVE, MATCH, succeed};
use super::variant::{Ending, Snapshots, Variant};
use crate::Rows;
use crate::boot::PC;
use crate::cost::{children, process_cpu_seconds};
use anyhow::{Context, Result, bail};
use heddle_cli::exit::{USAGE, coded};
use heddle_replay_engine::guest::TICK_ELF;
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::sleep;

const CONCLUSIONS: [&str; 4] = [MATCH, "diverged", "unreplayable", INCONCLUSIVE];
/// A fault that changes the result of the bundled guest.
const FAULT: &str = "+flip:100000007:x10:5";
const PAUSE: Duration = Duration::from_secs(20);
/// The CPU time after which a QEMU is past its startup and in the middle of a boot.
const PAUSE_AFTER_CPU_SECONDS: f64 = 1.0;

/// An exported recording, and the conclusion that its replay must reach.
pub struct Expected {
    conclusion: String,
    file: PathBuf,
}

/// Parses the values of `--expect`.
pub fn parse_expected(values: &[String]) -> Result<Vec<Expected>> {
    let parse = |value: &String| match value.split_once('=') {
        Some((conclusion, file)) if CONCLUSIONS.contains(&conclusion) && Path::new(file).is_file() => {
            Ok(Expected { conclusion: conclusion.into(), file: file.into() })
        }
        _ => {
            let words = CONCLUSIONS.join(", ");
            Err(coded(
                USAGE,
                format!("invalid --expect {value}: give one of {words}, then = and an existing file"),
            ))
        }
    };
    values.iter().map(parse).collect()
}

/// Checks an injected fault, a log that cannot be replayed, and a paused replay. Writes files to `dir`.
pub async fn known_verdicts(driver: &Driver, dir: &Path, rows: &mut Rows) {
    report(rows, "injected fault", "diverged", injected_fault(driver).await);
    report(rows, "log with the wrong shift", "unreplayable", wrong_shift(driver, dir).await);
    report(rows, "replay paused with SIGSTOP", MATCH, paused_replay(driver).await);
}

/// Imports and replays the recordings of `--expect`.
pub async fn exported_recordings(driver: &Driver, expected: &[Expected], rows: &mut Rows) {
    for Expected { conclusion, file } in expected {
        let replayed = async {
            let list = || driver.heddle(&["get", "recordings", "-o", "name"]);
            let before = succeed(&mut list()).await?;
            succeed(driver.heddle(&["import"]).arg(file)).await?;
            let after = succeed(&mut list()).await?;
            let name = after.lines().find(|name| !before.lines().any(|known| known == *name));
            driver.replay(name.context("another recording already has this recording's name")?, &[]).await
        };
        report(rows, &file.display().to_string(), conclusion, replayed.await);
    }
}

/// Adds a row whose value is 1 if the replay reached the conclusion `expected`, and 0 otherwise.
fn report(rows: &mut Rows, name: &str, expected: &str, found: Result<String>) {
    let found = found.unwrap_or_else(|error| format!("{error:#}"));
    if found != expected {
        eprintln!("  {name}: expected {expected}, but got: {found}");
    }
    rows.row(
        &format!("{name} is {expected}"),
        f64::from(found == expected),
        "replays",
        1.0,
        "replays",
        ">= 1",
    );
}

async fn injected_fault(driver: &Driver) -> Result<String> {
    succeed(&mut driver.heddle(&["record", "builtin", "--name", "fault"])).await?;
    driver.replay("fault", &["--against", FAULT]).await
}

/// Records a small guest with plain QEMU, and imports the log with another shift. The guest's timers are then
/// due at other instructions than in the log, so no QEMU can replay the recording.
async fn wrong_shift(driver: &Driver, dir: &Path) -> Result<String> {
    const QEMU: &str = "qemu-system-x86_64";
    std::fs::write(dir.join("tick.elf"), TICK_ELF).context("cannot write the guest")?;
    let options = |shift: u32| -> Vec<String> {
        let icount = format!("shift={shift},rr=record,rrfile=tick.log");
        let line = format!("-M pc -m 16 -nographic -no-reboot -nic none -kernel tick.elf -icount {icount}");
        line.split(' ').map(String::from).collect()
    };
    succeed(Command::new(QEMU).args(options(5)).current_dir(dir)).await?;
    let mut import = driver.heddle(&["import", "--qemu-log", "tick.log", "--name", "shifted", "--", QEMU]);
    succeed(import.args(options(4)).current_dir(dir)).await?;
    driver.replay("shifted", &[]).await
}

async fn paused_replay(driver: &Driver) -> Result<String> {
    let variant = Variant {
        cpus: 1,
        seed: 0,
        board: &PC,
        shift: "5",
        snapshots: Snapshots::Last,
        ending: Ending::PowerOff,
        signal_delay: Duration::ZERO,
    };
    driver.record_boot("paused", &variant).await?;
    let earlier = replaying_qemus();
    let mut replay = std::pin::pin!(driver.replay("paused", &[]));
    let qemu = tokio::select! {
        ended = &mut replay => bail!("the replay ended before it could be paused: {}", ended?),
        qemu = wait_for_busy_qemu(&earlier) => qemu,
    };
    kill_process(qemu, Signal::STOP).context("cannot pause QEMU")?;
    sleep(PAUSE).await;
    kill_process(qemu, Signal::CONT).context("QEMU did not survive the pause")?;
    replay.await
}

/// Waits until a replaying QEMU that is not among `earlier` is in the middle of its guest's boot.
async fn wait_for_busy_qemu(earlier: &[String]) -> Pid {
    let is_busy =
        |id: &String| !earlier.contains(id) && process_cpu_seconds(id, false) >= PAUSE_AFTER_CPU_SECONDS;
    loop {
        if let Some(pid) =
            replaying_qemus().into_iter().find(is_busy).and_then(|id| Pid::from_raw(id.parse().ok()?))
        {
            return pid;
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the process ids of the QEMUs that the node of this benchmark has started for replays.
fn replaying_qemus() -> Vec<String> {
    let is_replaying = |id: &String| {
        let line = std::fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains("rr=replay")
    };
    let components = children(&std::process::id().to_string());
    components.iter().flat_map(|component| children(component)).filter(is_replaying).collect()
}
