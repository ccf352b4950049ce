//! Loads a bare-metal program, and runs it to its end on the built-in machine.

use super::engine::{EPOCH_NS, Guest};
use crate::cost::Meter;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_cli::exit::{TIMEOUT, USAGE, coded};
use heddle_node::files::input_file;
use heddle_proto::manifest::MachineSpec;
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::{Machine, MachineVersion};
use heddle_replay_engine::standalone::{Standalone, StopReason};
use std::path::Path;
use std::time::{Duration, Instant};

/// The number of instructions between two checks of whether the program can still end.
const SLICE: u64 = 10_000_000;
/// The number of bytes of a program's last output that an error message shows.
const OUTPUT_TAIL_BYTES: usize = 1000;

/// A bare-metal program and the machine that it runs on.
pub struct Program {
    /// The program's name in the results.
    pub name: String,
    /// The contents of the program's file.
    pub file: Bytes,
    /// The settings of the machine.
    pub spec: MachineSpec,
    images: Images,
}

/// A run that ended with exit code 0.
pub struct FinishedProgram {
    /// The CPU seconds from power-on to power-off, including the JIT's compilations.
    pub cpu: f64,
    /// The guest in its final state.
    pub guest: Standalone,
}

impl Program {
    /// Reads an ELF file, and checks that the machine can load it.
    pub fn load(path: &Path, memory_bytes: u64) -> Result<Program> {
        let name = path.display().to_string();
        let file = Bytes::from(input_file::read(path)?);
        if !file.starts_with(b"\x7fELF") {
            let message =
                format!("{name} is not an ELF file; pass a bare-metal program for 64-bit RISC-V to --guest");
            return Err(coded(USAGE, message));
        }
        // With the same shift as QEMU's `-icount`, a program that reads the clock does the same work on both.
        let spec = MachineSpec { memory_bytes, shift: 0, ..Guest::compute(0).spec() };
        let images = Images { kernel: Some(file.clone()), ..Images::default() };
        let program = Program { name, file, spec, images };
        program.start()?;
        Ok(program)
    }

    /// Returns the program of [`Guest::compute`].
    pub fn compute(iterations: u64) -> Program {
        let guest = Guest::compute(iterations);
        let spec = guest.spec();
        let file = guest.bios.1;
        let images = Images { bios: Some(file.clone()), ..Images::default() };
        Program { name: guest.name.into(), file, spec, images }
    }

    /// Returns the guest in its power-on state.
    pub fn start(&self) -> Result<Standalone> {
        let machine = loader::build(MachineVersion::NEWEST, &self.spec, &self.images)
            .map_err(|error| coded(USAGE, format!("cannot load {}: {error}", self.name)))?;
        Ok(Standalone::new(machine, EPOCH_NS))
    }

    /// Runs the program for the first time, and fails unless it exits with 0 within `timeout`.
    pub fn check(&self, timeout: Duration) -> Result<FinishedProgram> {
        self.finish(self.start()?, timeout)
    }

    /// Runs the program on a machine that `prepare` has configured. No timeout is needed, because every run
    /// executes the same instructions as the one in [`Program::check`].
    pub fn run(&self, prepare: impl FnOnce(&mut Machine)) -> Result<FinishedProgram> {
        let mut guest = self.start()?;
        prepare(guest.machine_mut());
        self.finish(guest, Duration::MAX)
    }

    fn finish(&self, mut guest: Standalone, timeout: Duration) -> Result<FinishedProgram> {
        let mut output = vec![];
        let meter = Meter::start();
        let result = run_to_end(&mut guest, timeout, &mut output);
        let cpu = meter.cost().cpu;
        if result.is_err() && !output.is_empty() {
            eprintln!("  the last output of {}:\n{}", self.name, printable(&output));
        }
        result.with_context(|| format!("{} failed on the built-in machine", self.name))?;
        Ok(FinishedProgram { cpu, guest })
    }
}

/// Runs a guest until it exits, and fails unless the exit code is 0. Keeps its last output in `output`.
fn run_to_end(guest: &mut Standalone, timeout: Duration, output: &mut Vec<u8>) -> Result<()> {
    const HOW_TO_EXIT: &str = "it must exit through the test device, HTIF or semihosting";
    let started_at = Instant::now();
    loop {
        let stop = guest.run(guest.machine().icount().saturating_add(SLICE));
        let machine = guest.machine_mut();
        let trap_loop = machine.trap_loop();
        let is_spinning = machine.is_spinning();
        if trap_loop.is_some() || is_spinning {
            // The guest may have asked to exit with a store to a part of `tohost`.
            machine.flush_htif_request();
        }
        output.extend(machine.take_console());
        output.drain(..output.len().saturating_sub(OUTPUT_TAIL_BYTES));
        if let Some(code) = machine.exit_code() {
            if let Some(error) = machine.take_htif_error() {
                bail!(error);
            }
            ensure!(code == 0, "it exited with code {code}");
            return Ok(());
        }
        if let Some(trap_loop) = trap_loop {
            bail!("it is stuck in a trap loop: {trap_loop}");
        }
        let pc = machine.hart().pc;
        ensure!(!is_spinning, "it never ends, because it jumps to itself at pc {pc:#x}; {HOW_TO_EXIT}");
        ensure!(
            stop != StopReason::Stuck,
            "it never ends, because it waits at pc {pc:#x} with no timer set; {HOW_TO_EXIT}"
        );
        if started_at.elapsed() > timeout {
            let message = format!(
                "it did not end within {} s, and was at pc {pc:#x}; increase --timeout if it needs longer",
                timeout.as_secs()
            );
            return Err(coded(TIMEOUT, message));
        }
    }
}

/// Returns a guest's output without the characters that could control a terminal.
pub fn printable(output: &[u8]) -> String {
    let tail = &output[output.len().saturating_sub(OUTPUT_TAIL_BYTES)..];
    String::from_utf8_lossy(tail).trim().replace(|c: char| c.is_control() && c != '\n', "")
}
