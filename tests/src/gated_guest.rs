//! A RISC-V guest that runs until the test releases it, however fast or slow the host is.

use crate::assembler::Assembler;
use crate::{Child, CommandOutput};
use rustix::process::Signal;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};

/// Each round executes about a million instructions and then sleeps. A sleep of 5 ms leaves the host's cores to other
/// tests, and limits the guest to 200M instructions per second, which also limits the rate of its snapshots.
const CODE: &str = "
    li s0, 0x10000000           # UART
    li s1, 0x101000             # RTC
    li s2, 0x200bff8            # mtime
    li s3, 0x2004000            # mtimecmp
    li s4, 6364136223846793005
    li t0, 0x80                 # The timer ends WFI. It does not trap, because mstatus.MIE is clear.
    csrw mie, t0
round:
    lwu t0, 0(s1)               # Read the RTC, and fill 16 pages with random data that depends on it.
    add s5, s5, t0
    li t0, 0x80100000
    li t1, 0x80110000
1:  mul s5, s5, s4
    addi s5, s5, 1
    sd s5, 0(t0)
    addi t0, t0, 8
    bne t0, t1, 1b
    li t0, 480000
2:  addi t0, t0, -1
    bnez t0, 2b
    li t0, 10                   # Print a newline.
    sb t0, 0(s0)
    ld t0, 0(s2)                # Sleep.
    li t1, SLEEP_MS * 10000
    add t0, t0, t1
    sd t0, 0(s3)
    wfi
    lbu t0, 5(s0)               # Repeat until the UART has received a byte.
    andi t0, t0, 1
    beqz t0, round
    li t0, 0x100000             # Power off.
    li t1, 0x5555
    sw t1, 0(t0)
3:  j 3b
";

/// A guest that dirties pages, reads the RTC and prints in a loop. It powers off when it receives a console byte.
pub struct GatedGuest {
    elf: PathBuf,
    _assembler: Assembler,
}

impl GatedGuest {
    /// Builds the guest. If the cross compiler is not installed, reports the test as skipped and returns `None`.
    pub fn new() -> Option<GatedGuest> {
        GatedGuest::with_sleep(5)
    }

    /// Like [`GatedGuest::new`], with this many milliseconds of sleep in each round.
    pub fn with_sleep(milliseconds: u32) -> Option<GatedGuest> {
        let code = CODE.replace("SLEEP_MS", &milliseconds.to_string());
        let assembler = Assembler::new()?;
        Some(GatedGuest { elf: assembler.elf("gated", 0x8000_0000, &code), _assembler: assembler })
    }

    /// Adds this guest to a `heddle record builtin` command, and starts the command.
    pub fn record(&self, mut command: Command) -> GatedRecorder {
        GatedRecorder::start(command.args(["--memory", "4M", "--bios"]).arg(&self.elf))
    }

    /// Adds a QEMU command line for this guest to `heddle exec`, and starts the command.
    pub fn run_on_qemu(&self, mut command: Command, options: &[&str]) -> GatedRecorder {
        let line =
            "-- qemu-system-riscv64 -M virt -m 16M -display none -serial mon:stdio -icount shift=6 -bios";
        GatedRecorder::start(command.args(line.split(' ')).arg(&self.elf).args(options))
    }
}

/// A process that is recording a [`GatedGuest`]. Dropping it kills the process.
pub struct GatedRecorder(Child);

impl GatedRecorder {
    fn start(command: &mut Command) -> GatedRecorder {
        GatedRecorder(Child::spawn(
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()),
        ))
    }

    /// Sends a signal to the recorder.
    pub fn signal(&self, signal: Signal) {
        self.0.signal(signal);
    }

    /// Panics with the recorder's messages if it has exited.
    pub fn assert_running(&mut self) {
        let status = self.exit_status();
        assert!(status.is_none(), "{status:?}: {:?}", std::io::read_to_string(self.0.stderr()));
    }

    /// Lets the guest power off, and waits for the recorder to exit.
    pub async fn release(mut self) -> CommandOutput {
        // The write fails if the recorder has already exited. Its output then shows why.
        let _ = self.0.write_input(b"x");
        self.0.ended().await;
        CommandOutput::new(self.0.wait_with_output())
    }

    /// Ends QEMU with Ctrl-A X, after which the recorder saves a final snapshot. Waits for the recorder to exit.
    pub async fn quit(mut self) -> CommandOutput {
        let _ = self.0.write_input(b"\x01");
        self.release().await
    }

    /// Kills the recorder with SIGKILL, and waits for it to exit.
    pub fn kill(mut self) {
        self.0.kill();
    }

    /// Returns the recorder's exit status if it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait()
    }
}
