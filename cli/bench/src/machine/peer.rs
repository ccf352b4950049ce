//! Runs the benchmark guests and the user's programs on the baseline, QEMU for riscv64.

use super::engine::Guest;
use super::program::{Program, printable};
use crate::cost::{Cost, process_cpu_seconds, timed};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_cli::exit::{TIMEOUT, coded};
use heddle_node::builtin::record::NamedFile;
use heddle_replay_engine::machine::RAM_BASE;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The name of the QEMU program.
pub const PROGRAM: &str = "qemu-system-riscv64";
/// The name of the baseline that runs without `-icount`.
pub const PLAIN: &str = "QEMU without icount";
/// The name of the baseline that runs with [`ICOUNT`].
pub const WITH_ICOUNT: &str = "QEMU -icount shift=0,sleep=off";
/// The `-icount` setting with which QEMU is deterministic, as the built-in machine is.
pub const ICOUNT: &str = "shift=0,sleep=off";

/// A guest that exits at once. It uses semihosting, which works on both boards.
const EMPTY_GUEST: [u32; 10] = [
    0x0000_0597, // auipc a1, 0
    0x0185_8593, // addi a1, a1, 24
    0x0180_0513, // li a0, SYS_EXIT
    0x01f0_1013, // slli x0, x0, 0x1f
    0x0010_0073, // ebreak
    0x4070_5013, // srai x0, x0, 7
    0x0002_0026, // .dword ADP_Stopped_ApplicationExit, 0
    0,
    0,
    0,
];
/// The offset of the entry point in the header of a 64-bit ELF file.
const ELF_ENTRY_AT: usize = 24;
/// The time between two checks of whether QEMU has exited.
const POLL: Duration = Duration::from_millis(10);

/// The files and settings with which QEMU runs a bare-metal program.
pub struct Launch<'a> {
    dir: &'a Path,
    board: &'static str,
    memory_bytes: u64,
    program: PathBuf,
    /// The program's entry point, unless it is the start of RAM, to which QEMU's reset vector jumps.
    entry: Option<u64>,
    empty_guest: PathBuf,
    timeout: Duration,
}

impl<'a> Launch<'a> {
    /// Writes the files for QEMU to `dir`. A program that uses HTIF runs on the `spike` board, because `virt`
    /// has no such device.
    pub fn new(program: &Program, uses_htif: bool, dir: &'a Path, timeout: Duration) -> Result<Launch<'a>> {
        let memory_bytes = program.spec.memory_bytes;
        let entry = program.file.get(ELF_ENTRY_AT..).and_then(|rest| rest.first_chunk::<8>());
        let entry = entry.map(|bytes| u64::from_le_bytes(*bytes));
        let empty_guest = Bytes::from(EMPTY_GUEST.map(u32::to_le_bytes).concat());
        Ok(Launch {
            dir,
            board: if uses_htif { "spike" } else { "virt" },
            memory_bytes,
            program: write(dir, &("program.elf".into(), program.file.clone()))?,
            entry: entry.filter(|entry| (RAM_BASE + 1..RAM_BASE + memory_bytes).contains(entry)),
            empty_guest: write(dir, &("empty.bin".into(), empty_guest))?,
            timeout,
        })
    }

    /// Returns the CPU seconds that QEMU takes for the program, minus those for a guest that exits at once.
    /// Noise can make the result negative for a very short program.
    pub fn cpu_without_startup(&self, icount: Option<&str>) -> Result<f64> {
        let startup = self.cpu(&self.empty_guest, None, icount).context("cannot measure QEMU's startup")?;
        Ok(self.cpu(&self.program, self.entry, icount)? - startup)
    }

    fn cpu(&self, file: &Path, entry: Option<u64>, icount: Option<&str>) -> Result<f64> {
        let mut command = Command::new(PROGRAM);
        command.args(["-M", self.board, "-m", &format!("{}M", self.memory_bytes >> 20)]);
        command.args("-display none -serial null -monitor none -nic none -no-reboot".split(' '));
        command.args(["-semihosting-config", "enable=on,target=native", "-bios"]).arg(file);
        if let Some(entry) = entry {
            command.args(["-device", &format!("loader,addr={entry:#x},cpu-num=0")]);
        }
        if let Some(icount) = icount {
            command.args(["-icount", icount]);
        }
        let log = self.dir.join("qemu.log");
        let errors = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        command.current_dir(self.dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let before = process_cpu_seconds("self", true);
        let started_at = Instant::now();
        let mut qemu = command.spawn().with_context(|| format!("cannot start {PROGRAM}"))?;
        let status = loop {
            if let Some(status) = qemu.try_wait().context("cannot wait for QEMU")? {
                break status;
            }
            if started_at.elapsed() > self.timeout {
                qemu.kill().and_then(|()| qemu.wait()).context("cannot stop QEMU")?;
                let message = format!(
                    "it did not end within {} s; check that it runs on QEMU's {} board, or increase --timeout",
                    self.timeout.as_secs(),
                    self.board
                );
                return Err(coded(TIMEOUT, message));
            }
            std::thread::sleep(POLL);
        };
        ensure!(
            status.success(),
            "QEMU ended with {status} on its {} board\n{}",
            self.board,
            printable(&std::fs::read(&log).unwrap_or_default())
        );
        Ok(process_cpu_seconds("self", true) - before)
    }
}

/// Runs a guest on QEMU, with an optional `-icount` setting. Returns the cost of the process, including its
/// startup, and the guest's console output.
pub fn run(guest: &Guest, dir: &Path, icount: Option<&str>) -> Result<(Cost, String)> {
    let mut command = Command::new(PROGRAM);
    command.args(["-M", "virt", "-nographic", "-nic", "none", "-m"]);
    command.arg(format!("{}M", guest.memory_bytes >> 20));
    if let Some(icount) = icount {
        command.args(["-icount", icount]);
    }
    command.arg("-bios").arg(write(dir, &guest.bios)?);
    if let Some(kernel) = &guest.kernel {
        command.arg("-kernel").arg(write(dir, kernel)?);
        command.args(["-append", guest.append.as_str()]);
    }
    if let Some(initrd) = &guest.initrd {
        command.arg("-initrd").arg(write(dir, initrd)?);
    }
    let (cost, out) =
        timed(&mut command).with_context(|| format!("cannot run the {} on QEMU", guest.name))?;
    Ok((cost, String::from_utf8_lossy(&out).into_owned()))
}

/// Writes one of the guest's files to `dir` for QEMU to read, and returns its path.
fn write(dir: &Path, (name, bytes): &NamedFile) -> Result<PathBuf> {
    let path = dir.join(name);
    std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
