//! The host-target interface (HTIF), which bare-metal programs such as the RISC-V test suites use to print
//! and to exit. A program makes a request by writing to the 64-bit word at its ELF symbol `tohost`.
//!
//! ```text
//!  63    56 55     48 47                 0
//! |  device | command |      payload      |
//! ```
//!
//! | request | meaning |
//! |---|---|
//! | bit 0 set, device other than 1 | exit; the exit code is the whole word shifted right by one |
//! | device 1, command 1 | print the low byte of the payload |
//! | device 0, command 0 | system call; the payload is the address of its number and arguments |
//!
//! The machine treats a request as complete after an 8-byte store, or after a 4-byte store to the upper half
//! that follows one to the lower half. It handles such a request at the icount of that store. Any other store
//! may have written only a part of the request, so the machine reads `tohost` after a delay, as if the host
//! were polling it.
//!
//! HTIF has no guest state of its own: `tohost` is in RAM, and the delay is an ordinary timer.

use crate::machine::cpu::chaos;
use crate::machine::cpu::scheduler::QUANTUM;
use crate::machine::ram::PAGE;
use crate::machine::{Machine, RAM_BASE};
use crate::timer::{TimerClock, TimerId};

/// The HTIF device number of the console.
const CONSOLE: u64 = 1;
const CONSOLE_GET: u64 = 0;
const CONSOLE_PUT: u64 = 1;
/// The number of the `write` system call in the RISC-V proxy kernel.
const WRITE: u64 = 64;
const EXIT: u64 = 93;
const WORD: usize = 8;

/// The RAM offsets of `tohost` and `fromhost`, and the outcome of the guest's last request.
#[derive(Clone, Debug)]
pub(in crate::machine) struct Htif {
    tohost: u64,
    fromhost: Option<u64>,
    /// The guest's exit code, not truncated to 16 bits.
    exit: Option<u64>,
    /// The error message if an invalid request powered off the machine.
    error: Option<String>,
}

impl Machine {
    /// Enables HTIF with `tohost` and `fromhost` at the given physical addresses. An address is ignored if
    /// its word is outside RAM or crosses a page boundary.
    pub fn watch_tohost(&mut self, tohost: u64, fromhost: Option<u64>) {
        let is_word = |at: &u64| *at as usize % PAGE <= PAGE - WORD && self.ram.load::<WORD>(*at).is_some();
        let tohost = Some(tohost.wrapping_sub(RAM_BASE)).filter(is_word);
        let fromhost = fromhost.map(|at| at.wrapping_sub(RAM_BASE)).filter(is_word);
        self.htif = tohost.map(|tohost| Htif { tohost, fromhost, exit: None, error: None });
        self.register_tohost_watch();
    }

    /// Makes RAM report writes to `tohost`. Call this again whenever the machine's RAM is replaced.
    pub(in crate::machine) fn register_tohost_watch(&mut self) {
        if let Some(htif) = &self.htif {
            self.ram.watch(htif.tohost, WORD);
            self.fast_tlbs().for_each(|tlb| tlb.flush_table(heddle_jit::Access::Store));
        }
    }

    /// Returns the guest's exit code, or `None` if the guest has not powered off. Unlike
    /// [`Machine::shutdown`], this does not limit HTIF and semihosting exit codes to 16 bits.
    pub fn exit_code(&self) -> Option<u64> {
        let full_code = self.htif.as_ref().and_then(|htif| htif.exit).or(self.semihosting_exit_code());
        self.shutdown.map(|code| full_code.unwrap_or(code.into()))
    }

    /// Returns whether the guest has reported an exit code. The test finisher's code 0 does not count, because an operating
    /// system powers off with it.
    pub fn has_reported_exit(&self) -> bool {
        self.has_exited_through_htif()
            || self.semihosting_exit_code().is_some()
            || self.shutdown.is_some_and(|code| code != 0)
    }

    /// Returns whether the guest has powered off with an HTIF request.
    pub fn has_exited_through_htif(&self) -> bool {
        self.htif.as_ref().is_some_and(|htif| htif.exit.is_some())
    }

    /// Returns and clears the error message if an invalid HTIF request powered off the machine.
    pub fn take_htif_error(&mut self) -> Option<String> {
        self.htif.as_mut()?.error.take()
    }

    /// Handles a store of `len` bytes at physical address `pa` that overwrote decoded code or `tohost`.
    #[cold]
    pub(in crate::machine) fn handle_tracked_store(&mut self, pa: u64, len: usize) {
        self.exec.check_requested = true;
        let Some(htif) = &self.htif else { return };
        let request = self.ram.load::<WORD>(htif.tohost).unwrap_or(0);
        let offset = pa.wrapping_sub(RAM_BASE).wrapping_sub(htif.tohost);
        let has_lower_half = request as u32 != 0;
        match (offset, len) {
            (0, WORD) => self.handle_htif_request(request),
            (4, 4) if has_lower_half => self.handle_htif_request(request),
            _ if request == 0 => self.handle_htif_request(0),
            _ if offset < WORD as u64 || offset.wrapping_neg() < len as u64 => self.schedule_htif_poll(),
            _ => {}
        }
    }

    /// Arms a timer after the guest has written only a part of `tohost`. The machine reads the request when
    /// the timer expires. The delay is long enough for the hart to write the rest in its next time slice.
    /// Later stores do not extend the deadline.
    fn schedule_htif_poll(&mut self) {
        if !self.timers.is_armed(TimerClock::Virtual, TimerId::Htif) {
            let harts = self.hart_count() as u64;
            let instructions = match self.chaos {
                Some(_) if harts > 1 => u64::from(chaos::STARVATION_MAX) + ((2 * harts) << chaos::SCALE_MAX),
                _ => QUANTUM * harts,
            };
            let timeout_ns = instructions << self.clock.shift;
            let due = self.instruction_time().saturating_add(timeout_ns as i64);
            self.timers.arm(TimerClock::Virtual, TimerId::Htif, due);
            self.request_work_exit();
        }
    }

    /// Handles the current value of `tohost` as a complete request.
    ///
    /// The machine calls this when the timer from `schedule_htif_poll` expires. Other code calls it when that
    /// timer can never expire: either the guest will not run again, or it is in a trap loop, in which virtual
    /// time does not advance.
    pub fn flush_htif_request(&mut self) {
        let request = self.htif.as_ref().and_then(|htif| self.ram.load::<WORD>(htif.tohost));
        self.handle_htif_request(request.unwrap_or(0));
    }

    fn handle_htif_request(&mut self, request: u64) {
        self.timers.disarm(TimerClock::Virtual, TimerId::Htif);
        if request == 0 || self.shutdown.is_some() {
            return;
        }
        let device = request >> 56;
        let command = request >> 48 & 0xff;
        let payload = request & 0xffff_ffff_ffff;
        match (device, command) {
            (CONSOLE, CONSOLE_PUT) => {
                self.print(&[payload as u8]);
                // Echo the device and command in the reply, as QEMU does, because firmware checks them.
                self.htif_reply(request & !0xffff_ffff_ffff | 0x100 | payload & 0xff);
            }
            // HTIF console input is not supported, so clear the request without replying.
            (CONSOLE, CONSOLE_GET) => self.htif_reply(0),
            _ if device != CONSOLE && request & 1 != 0 => self.htif_exit(request >> 1),
            (0, 0) => self.htif_syscall(payload),
            _ => self.htif_fail(format!("no command {command} of device {device}: tohost is {request:#x}")),
        }
    }

    /// Executes the system call whose number and arguments are at address `block`. The result overwrites the
    /// call number.
    fn htif_syscall(&mut self, block: u64) {
        let at = block.wrapping_sub(RAM_BASE);
        let words = [0, 8, 16, 24].map(|n| self.ram.load::<8>(at.wrapping_add(n)));
        let [Some(number), Some(first), Some(address), Some(bytes)] = words else {
            return self.htif_fail(format!("a system call's arguments are not in RAM: {block:#x}"));
        };
        match number {
            EXIT => self.htif_exit(first),
            WRITE if first == 1 || first == 2 => {
                let text = self.ram.slice(address.wrapping_sub(RAM_BASE), bytes as usize).map(<[u8]>::to_vec);
                let Some(text) = text else {
                    return self.htif_fail(format!("{bytes} bytes to print at {address:#x} are not in RAM"));
                };
                self.print(&text);
                self.write_htif_word(Some(at), bytes);
                self.htif_reply(1);
            }
            _ => self.htif_fail(format!("no system call {number} with {first:#x}, {address:#x}, {bytes:#x}")),
        }
    }

    /// Writes text to the console, and adds it to the UART's output checksum.
    pub(in crate::machine) fn print(&mut self, text: &[u8]) {
        text.iter().for_each(|byte| self.uart.output.add_byte(*byte));
        self.write_console(text);
    }

    /// Completes a request by clearing `tohost` and writing a nonzero `value` to `fromhost`. Programs may
    /// poll either word.
    fn htif_reply(&mut self, value: u64) {
        let Some(htif) = &self.htif else { return };
        let tohost = htif.tohost;
        let fromhost = htif.fromhost;
        self.write_htif_word(Some(tohost), 0);
        if value != 0 {
            self.write_htif_word(fromhost, value);
        }
    }

    fn write_htif_word(&mut self, at: Option<u64>, value: u64) {
        if let Some(at) = at {
            // Callers have checked that the address is in RAM. Use `write` instead of `store`, because an
            // unaligned system call block may cross a page boundary.
            let _ = self.ram.write(at, &value.to_le_bytes());
        }
    }

    fn htif_exit(&mut self, code: u64) {
        self.shutdown = Some(u16::try_from(code).unwrap_or(u16::MAX));
        if let Some(htif) = &mut self.htif {
            htif.exit = Some(code);
        }
    }

    /// Powers off the machine after an invalid or unsupported request, because the guest would otherwise wait
    /// forever for a reply. The recorder appends `reason` to the recording's console output.
    fn htif_fail(&mut self, reason: String) {
        self.shutdown = Some(1);
        if let Some(htif) = &mut self.htif {
            htif.error = Some(format!("HTIF: {reason}"));
        }
    }
}
