//! Compares the CPU time of the user's bare-metal programs on the built-in machine, on QEMU and on the host.

use super::peer::{self, Launch};
use super::program::Program;
use super::{NO_QEMU, NO_TARGET};
use crate::Rows;
use crate::cost::{median, timed};
use crate::peers::installed;
use anyhow::{Context, Result};
use heddle_cli::args::BenchMachine;
use heddle_cli::exit::{USAGE, coded};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A round repeats a short program for this long. Linux reports the CPU time of a child process in steps of
/// 10 ms, and QEMU's startup time varies, but both errors average out.
const ROUND_MIN: Duration = Duration::from_secs(1);
/// The shortest CPU time on QEMU, in seconds, that can be told apart from its startup.
const SECONDS_MIN: f64 = 0.01;
const TOO_SHORT: &str = "too short to measure: increase the program's iterations";

/// A configuration of QEMU, and the targets for Heddle's CPU time against it.
struct Baseline {
    name: &'static str,
    icount: Option<&'static str>,
    target: &'static str,
    mean_target: &'static str,
}

const BASELINES: [Baseline; 2] = [
    Baseline { name: peer::PLAIN, icount: None, target: "<= 0.8", mean_target: NO_TARGET },
    Baseline { name: peer::WITH_ICOUNT, icount: Some(peer::ICOUNT), target: "<= 0.5", mean_target: "<= 0.6" },
];

/// The CPU seconds of Heddle and of one baseline, in each round of one program.
type Pairs = Vec<(f64, f64)>;

/// A program that has exited with 0 on the built-in machine.
pub struct Checked {
    /// The program.
    pub program: Program,
    uses_htif: bool,
    instructions: u64,
    native_instructions: u64,
}

/// Loads all files and then runs each one once, so that a mistake is reported before the measurements start.
pub fn check(files: &[&Path], command: &BenchMachine) -> Result<Vec<Checked>> {
    if !command.native.is_empty() && command.native.len() != files.len() {
        return Err(coded(USAGE, "--native needs one program for each ELF file in --guest"));
    }
    let programs: Vec<Program> =
        files.iter().map(|file| Program::load(file, command.memory)).collect::<Result<_>>()?;
    let mut checked = vec![];
    for program in programs {
        let run = program.check(timeout(command))?;
        let machine = run.guest.machine();
        checked.push(Checked {
            program,
            uses_htif: machine.has_exited_through_htif(),
            instructions: machine.icount(),
            native_instructions: machine.native_instructions(),
        });
    }
    Ok(checked)
}

/// Adds the rows of each program and, if there are several, their geometric means.
pub fn compare(rows: &mut Rows, programs: &[Checked], command: &BenchMachine, dir: &Path) -> Result<()> {
    let has_qemu = installed(peer::PROGRAM);
    if has_qemu {
        eprintln!("  QEMU's startup time, measured with a guest that exits at once, is subtracted");
    }
    let mut measured: [Vec<Pairs>; 2] = Default::default();
    for checked in programs {
        let name = format!("{}, CPU without startup", checked.program.name);
        let pairs = if has_qemu { measure(checked, command, dir)? } else { Default::default() };
        for ((baseline, pairs), measured) in BASELINES.iter().zip(pairs).zip(&mut measured) {
            if !has_qemu {
                rows.skipped(&name, baseline.name, baseline.target, NO_QEMU);
            } else if pairs.iter().any(|(_, theirs)| *theirs < SECONDS_MIN) {
                rows.skipped(&name, baseline.name, baseline.target, TOO_SHORT);
            } else {
                rows.pairs(&name, &pairs, baseline.name, "CPU s", baseline.target);
                measured.push(pairs);
            }
        }
        let name = format!("{}, instructions in native code", checked.program.name);
        let native = checked.native_instructions as f64 / 1e6;
        let all = checked.instructions as f64 / 1e6;
        rows.row(&name, native, "all instructions", all, "million", NO_TARGET);
    }
    for (checked, native) in programs.iter().zip(&command.native) {
        let pairs = (0..command.runs).map(|_| measure_native(&checked.program, native));
        let name = format!("{}, CPU", checked.program.name);
        rows.pairs(&name, &pairs.collect::<Result<Pairs>>()?, "the host's build", "CPU s", NO_TARGET);
    }
    if programs.len() > 1 {
        for (baseline, measured) in BASELINES.iter().zip(&measured) {
            add_mean(rows, baseline, measured);
        }
    }
    Ok(())
}

fn timeout(command: &BenchMachine) -> Duration {
    Duration::from_secs(command.timeout.into())
}

/// Runs a program alternately on the built-in machine and on each baseline.
fn measure(checked: &Checked, command: &BenchMachine, dir: &Path) -> Result<[Pairs; 2]> {
    let program = &checked.program;
    let launch = Launch::new(program, checked.uses_htif, dir, timeout(command))?;
    let mut pairs: [Pairs; 2] = Default::default();
    for _ in 0..command.runs {
        let mut ours = 0.0;
        let mut theirs = [0.0; 2];
        let mut count = 0.0;
        let started_at = Instant::now();
        loop {
            ours += program.run(|_| {})?.cpu;
            for (baseline, sum) in BASELINES.iter().zip(&mut theirs) {
                *sum += launch
                    .cpu_without_startup(baseline.icount)
                    .with_context(|| format!("{} failed on {}", program.name, baseline.name))?;
            }
            count += 1.0;
            if started_at.elapsed() >= ROUND_MIN {
                break;
            }
        }
        for (pairs, theirs) in pairs.iter_mut().zip(theirs) {
            pairs.push((ours / count, theirs / count));
        }
    }
    Ok(pairs)
}

/// Runs a program alternately with its build for the host, for one round. Returns the mean CPU seconds of both.
fn measure_native(program: &Program, native: &Path) -> Result<(f64, f64)> {
    // A bare name would be looked up in `PATH`.
    let path = Path::new(".").join(native);
    let mut ours = 0.0;
    let mut theirs = 0.0;
    let mut count = 0.0;
    let started_at = Instant::now();
    while started_at.elapsed() < ROUND_MIN {
        ours += program.run(|_| {})?.cpu;
        theirs += timed(&mut Command::new(&path))
            .with_context(|| format!("cannot run {}", native.display()))?
            .0
            .cpu;
        count += 1.0;
    }
    Ok((ours / count, theirs / count))
}

/// Adds a row with the geometric means of the values in the programs' rows.
fn add_mean(rows: &mut Rows, baseline: &Baseline, programs: &[Pairs]) {
    if programs.len() < 2 {
        let reason = "fewer than two programs were measured";
        rows.skipped("geometric mean", baseline.name, baseline.mean_target, reason);
        return;
    }
    let mean = |select: fn(&(f64, f64)) -> f64| {
        let logarithms = programs.iter().map(|pairs| median(pairs.iter().map(select).collect()).ln());
        (logarithms.sum::<f64>() / programs.len() as f64).exp()
    };
    let values = (mean(|pair| pair.0), mean(|pair| pair.1));
    let ratio = mean(|pair| pair.0 / pair.1);
    let name = format!("geometric mean of {} programs", programs.len());
    rows.push_row(&name, values, ratio, baseline.name, "CPU s", baseline.mean_target);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_is_geometric_over_the_median_ratios() {
        let mut rows = Rows::default();
        add_mean(&mut rows, &BASELINES[1], &[vec![(1.0, 8.0), (1.0, 8.0), (9.0, 1.0)], vec![(4.0, 2.0)]]);
        let row = &rows.0[0];
        for (found, expected) in [(row.ours, 2.0), (row.peer_value, 4.0), (row.ratio, 0.5)] {
            assert!((found.unwrap() - expected).abs() < 1e-9, "{found:?} is not {expected}");
        }
        assert_eq!((row.name.as_str(), row.holds), ("geometric mean of 2 programs", Some(true)));
    }
}
