//! Measures a suite of small Cortex-M tests under `heddle exec`, and a batch that replays its recordings.

use super::ARM_QEMU;
use crate::Rows;
use crate::cost::timed;
use anyhow::{Context, Result};
use std::num::NonZero;
use std::path::Path;
use std::process::Command;

/// QEMU's options for a [`firmware`], without the file's name.
pub const MACHINE: &str = "-M mps2-an385 -display none -serial stdio -semihosting -kernel";
const TESTS: u32 = 40;
const INSTRUCTIONS: u32 = 1_000_000;
const RUNS_MAX: u32 = 5;
/// The two instructions that a [`firmware`] can repeat.
pub const WFI: u16 = 0xbf30;
const NOP: u16 = 0xbf00;

/// Returns a firmware for `mps2-an385` that starts a 100 Hz tick, runs `instruction` in a loop, and exits through semihosting.
pub fn firmware(instruction: u16, rounds: u32) -> Vec<u8> {
    let mut vectors = [0u32; 16];
    vectors[0] = 0x2000_1000;
    vectors[1] = 0x41;
    vectors[15] = 0x69;
    // ldr r0,=SYST_CSR; ldr r1,=reload; str r1,[r0,#4]; movs r1,#7; str r1,[r0]; ldr r2,=rounds
    // 1: instruction; subs r2,#1; bne 1b; movs r0,#SYS_EXIT; ldr r1,=reason; bkpt 0xab
    let code =
        [0x4805, 0x4906, 0x6041, 0x2107, 0x6001, 0x4a05, instruction, 0x3a01, 0xd1fc, 0x2018, 0x4903, 0xbeab];
    // The four constants, and the tick's handler: bx lr
    let rest: [u32; 5] = [0xe000_e010, 249_999, rounds, 0x2_0026, 0x4770];
    [
        vectors.map(u32::to_le_bytes).concat(),
        code.map(u16::to_le_bytes).concat(),
        rest.map(u32::to_le_bytes).concat(),
    ]
    .concat()
}

/// Adds the rows. Each run has an embedded cluster of its own in `dir`, and the start of that cluster counts.
pub fn measure(rows: &mut Rows, dir: &Path, runs: u32) -> Result<()> {
    for test in 1..=TESTS {
        std::fs::write(dir.join(format!("test-{test}.bin")), firmware(NOP, INSTRUCTIONS / 3 + test))
            .context("cannot write a guest")?;
    }
    let suite = |jobs: usize| format!("seq {TESTS} | xargs -P {jobs} -I N {ARM_QEMU} {MACHINE} test-N.bin");
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let plain =
        |jobs| anyhow::Ok(timed(Command::new("sh").args(["-c", &suite(jobs)]).current_dir(dir))?.0.wall);
    let mut recordings = vec![];
    let mut replays = vec![];
    for run in 0..runs.min(RUNS_MAX) {
        let heddle = |arguments: &[&str]| {
            let mut command = Command::new(crate::heddle());
            command
                .env("XDG_DATA_HOME", dir.join(format!("suite-{run}")))
                .env("XDG_CACHE_HOME", dir.join("cache"));
            anyhow::Ok(timed(command.env_remove("HEDDLE_CLUSTER").args(arguments).current_dir(dir))?.0.wall)
        };
        recordings.push((
            heddle(&["exec", "--strict", "--label", "suite=bench", "--", "sh", "-c", &suite(1)])?,
            plain(1)?,
        ));
        replays.push((heddle(&["replay", "-l", "suite=bench"])?, plain(cores)?));
    }
    rows.pairs("40 Cortex-M tests", &recordings, "QEMU", "s", "<= 1.6");
    rows.pairs("a batch that replays them", &replays, "QEMU on all cores", "s", "<= 1.3");
    Ok(())
}
