//! RISC-V semihosting, which lets bare-metal programs print and exit. It is used by the `semihost` libraries
//! of picolibc and newlib, and by Rust, Zephyr and MicroPython examples. A call consists of three
//! instructions:
//!
//! ```text
//! slli x0, x0, 0x1f
//! ebreak              a0: operation, a1: argument or address of an argument block; result in a0
//! srai x0, x0, 7
//! ```
//! The console, clock and exit operations are supported. The guest cannot open host files.
//!
//! Semihosting has no guest state of its own. A console read blocks by executing the `ebreak` again until
//! input arrives.

use crate::machine::hart::Privilege;
use crate::machine::{HostInterface, Machine, RAM_BASE};
use heddle_proto::ClockKind;

const ENTRY_NOP: u32 = 0x01f0_1013;
const EBREAK: u32 = 0x0010_0073;
const EXIT_NOP: u32 = 0x4070_5013;

const SYS_OPEN: u64 = 0x01;
const SYS_CLOSE: u64 = 0x02;
const SYS_WRITEC: u64 = 0x03;
const SYS_WRITE0: u64 = 0x04;
const SYS_WRITE: u64 = 0x05;
const SYS_READ: u64 = 0x06;
const SYS_READC: u64 = 0x07;
const SYS_ISERROR: u64 = 0x08;
const SYS_ISTTY: u64 = 0x09;
const SYS_CLOCK: u64 = 0x10;
const SYS_TIME: u64 = 0x11;
const SYS_ERRNO: u64 = 0x13;
const SYS_GET_CMDLINE: u64 = 0x15;
const SYS_HEAPINFO: u64 = 0x16;
const SYS_EXIT: u64 = 0x18;
const SYS_EXIT_EXTENDED: u64 = 0x20;
const SYS_ELAPSED: u64 = 0x30;
const SYS_TICKFREQ: u64 = 0x31;

/// The special file name that opens the console.
const CONSOLE: &[u8] = b":tt";
/// The console's file handles: 1 if opened for reading, 2 for writing and 3 for appending.
const HANDLES: std::ops::RangeInclusive<u64> = 1..=3;
const ENOENT: u64 = 2;
/// `ADP_Stopped_ApplicationExit`, the reason code for a normal exit. Any other reason is treated as a
/// failure.
const APPLICATION_EXIT: u64 = 0x2_0026;
const FAILED: u64 = -1i64 as u64;
const SECOND_NS: u64 = 1_000_000_000;
/// The number of bytes read from guest memory at a time.
const CHUNK_BYTES: usize = 256;
/// The maximum number of bytes that one call prints.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// The guest's command line and exit code, which semihosting calls read and set.
#[derive(Clone, Debug, Default)]
pub(in crate::machine) struct Semihosting {
    command_line: String,
    /// The guest's exit code, not truncated to 16 bits.
    exit: Option<u64>,
}

impl Machine {
    /// Enables semihosting. The guest can read `command_line` with `SYS_GET_CMDLINE`.
    pub fn enable_semihosting(&mut self, command_line: &str) {
        self.semihosting = Some(Semihosting { command_line: command_line.into(), exit: None });
    }

    pub(in crate::machine) fn semihosting_exit_code(&self) -> Option<u64> {
        self.semihosting.as_ref()?.exit
    }

    /// Returns whether the `ebreak` at `pc` is a semihosting call. In U-mode it never is, because the guest's
    /// kernel handles the trap.
    pub(in crate::machine) fn is_semihosting_call(&self, pc: u64) -> bool {
        let has_instruction = |at: u64, bits: u32| self.view().instruction_bits(at) == Some(bits);
        self.semihosting.is_some()
            && self.hart.mode != Privilege::User
            && has_instruction(pc, EBREAK)
            && has_instruction(pc.wrapping_sub(4), ENTRY_NOP)
            && has_instruction(pc.wrapping_add(4), EXIT_NOP)
    }

    /// Handles a semihosting call and returns the new pc. The pc is unchanged if the call is waiting for
    /// input.
    pub(in crate::machine) fn handle_semihosting_call(&mut self, host: &mut dyn HostInterface) -> u64 {
        let pc = self.hart.pc;
        let operation = self.x(10);
        let argument = self.x(11);
        self.exec.check_requested = true;
        match self.run_semihosting_operation(operation, argument, host) {
            Some(result) => {
                self.set_x(10, result);
                pc.wrapping_add(4)
            }
            None => {
                self.report_console_poll(host);
                pc
            }
        }
    }

    /// Executes a semihosting operation and returns its result, or `None` if it must wait for console input.
    fn run_semihosting_operation(
        &mut self,
        operation: u64,
        argument: u64,
        host: &mut dyn HostInterface,
    ) -> Option<u64> {
        let word = |machine: &Machine, n: u64| machine.read_guest_word(argument.wrapping_add(8 * n));
        let [first, second, third] = [0, 1, 2].map(|n| word(self, n));
        Some(match operation {
            SYS_OPEN => self.open(first, second, third),
            SYS_CLOSE => 0,
            SYS_WRITEC => {
                let text = self.read_guest_bytes(argument, 1, false);
                self.print(&text);
                0
            }
            SYS_WRITE0 => {
                let text = self.read_guest_bytes(argument, TEXT_BYTES_MAX, true);
                let end = text.iter().position(|byte| *byte == 0).unwrap_or(text.len());
                self.print(&text[..end]);
                0
            }
            // `SYS_WRITE` and `SYS_READ` return the number of bytes that were not transferred.
            SYS_WRITE if HANDLES.contains(&first) => {
                let text = self.read_guest_bytes(second, (third as usize).min(TEXT_BYTES_MAX), false);
                self.print(&text);
                third - text.len() as u64
            }
            SYS_READ if HANDLES.contains(&first) && third > 0 => {
                let mut read = 0;
                while read < third
                    && let Some(byte) = self.uart.take_input()
                {
                    self.write_guest_bytes(second.wrapping_add(read), &[byte]);
                    read += 1;
                }
                if read == 0 {
                    return None;
                }
                third - read
            }
            SYS_READ if HANDLES.contains(&first) => 0,
            SYS_READC => u64::from(self.uart.take_input()?),
            SYS_ISERROR => u64::from((first as i64) < 0),
            SYS_ISTTY => u64::from(HANDLES.contains(&first)),
            SYS_CLOCK => self.instruction_time() as u64 / (SECOND_NS / 100),
            SYS_TIME => {
                let now = host.read_clock(ClockKind::Host, self.instruction_time(), self.icount, &self.hart);
                // Stop executing after this instruction. In a replay, this clock read may not match the log,
                // and the replay must then end here.
                self.request_work_exit();
                now as u64 / SECOND_NS
            }
            SYS_ERRNO => ENOENT,
            SYS_GET_CMDLINE => {
                let mut line = self.semihosting.as_ref()?.command_line.clone().into_bytes();
                line.push(0);
                if line.len() as u64 > second {
                    return Some(FAILED);
                }
                self.write_guest_bytes(first, &line);
                self.write_guest_bytes(argument.wrapping_add(8), &(line.len() as u64 - 1).to_le_bytes());
                0
            }
            // Return zeros, which tell the program to use the heap and stack addresses from its linker
            // script.
            SYS_HEAPINFO => {
                self.write_guest_bytes(first, &[0; 32]);
                0
            }
            SYS_EXIT | SYS_EXIT_EXTENDED => {
                let code = if first == APPLICATION_EXIT { second } else { 1 };
                self.shutdown = Some(u16::try_from(code).unwrap_or(u16::MAX));
                if let Some(calls) = &mut self.semihosting {
                    calls.exit = Some(code);
                }
                0
            }
            SYS_ELAPSED => {
                let now = self.instruction_time() as u64;
                self.write_guest_bytes(argument, &now.to_le_bytes());
                0
            }
            SYS_TICKFREQ => SECOND_NS,
            _ => FAILED,
        })
    }

    /// Implements `SYS_OPEN`. Only the console can be opened.
    fn open(&self, name: u64, mode: u64, bytes: u64) -> u64 {
        let is_console =
            bytes == CONSOLE.len() as u64 && self.read_guest_bytes(name, CONSOLE.len(), false) == CONSOLE;
        match mode {
            0..=3 if is_console => 1,
            4..=7 if is_console => 2,
            8..=11 if is_console => 3,
            _ => FAILED,
        }
    }

    fn read_guest_word(&self, va: u64) -> u64 {
        let mut bytes = [0; 8];
        self.peek(va, &mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Reads up to `bytes` bytes of guest memory, stopping at the first unreadable address. If `stop_at_nul`
    /// is set, also stops after the first chunk that contains a NUL byte.
    fn read_guest_bytes(&self, va: u64, bytes: usize, stop_at_nul: bool) -> Vec<u8> {
        let mut text = vec![];
        let mut chunk = [0; CHUNK_BYTES];
        while text.len() < bytes {
            let wanted = CHUNK_BYTES.min(bytes - text.len());
            let read = self.peek(va.wrapping_add(text.len() as u64), &mut chunk[..wanted]);
            text.extend_from_slice(&chunk[..read]);
            if read < wanted || stop_at_nul && chunk[..read].contains(&0) {
                break;
            }
        }
        text
    }

    /// Writes bytes at a guest virtual address. Bytes that do not map to RAM are skipped.
    fn write_guest_bytes(&mut self, va: u64, bytes: &[u8]) {
        for (n, byte) in (0..).zip(bytes) {
            if let Some(at) = self.view().translate(va.wrapping_add(n)) {
                let _ = self.ram.write(at.wrapping_sub(RAM_BASE), &[*byte]);
            }
        }
    }
}
