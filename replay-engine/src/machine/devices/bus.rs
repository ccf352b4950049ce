//! Dispatches memory-mapped I/O, routes interrupt lines, and handles timers and async events.
//!
//! The memory map is that of QEMU's `virt` board.

use crate::machine::cpu::page_table::{Access, AccessRules};
use crate::machine::devices::clint::{ClintWrite, TICK_NS};
use crate::machine::devices::rtc::{AlarmTimer, Rtc};
use crate::machine::devices::virtio_block;
use crate::machine::hart::{Hart, Trap, irq};
use crate::machine::{HostInterface, Machine};
use crate::role;
use crate::timer::{TimerClock, TimerId};
use heddle_proto::{AsyncEvent, ClockKind, Role};

/// The physical addresses, sizes and interrupt numbers of the devices.
#[allow(missing_docs)]
pub mod map {
    pub const TEST: u64 = 0x10_0000;
    pub const RTC: u64 = 0x10_1000;
    pub const CLINT: u64 = 0x200_0000;
    pub const CLINT_BYTES: u64 = 0x1_0000;
    pub const PLIC: u64 = 0xc00_0000;
    pub const PLIC_BYTES: u64 = 0x60_0000;
    pub const UART: u64 = 0x1000_0000;
    pub const VIRTIO: u64 = 0x1000_1000;
    pub const VIRTIO_BYTES: u64 = 0x1000;
    pub const VIRTIO_SLOTS: u64 = heddle_proto::manifest::VIRTIO_SLOTS as u64;
    pub const UART_IRQ: u32 = 10;
    pub const RTC_IRQ: u32 = 11;
    pub const VIRTIO_IRQ: u32 = 1;
}

/// The exit code of a guest that requests a reset. A reset ends the run, as with QEMU's `-no-reboot`.
pub const RESET_CODE: u16 = 0;

/// Deadlines later than this (about 146 years of virtual time) are ignored, so that adding two times cannot
/// overflow.
const NEVER: i64 = i64::MAX / 2;

impl Machine {
    pub(in crate::machine) fn load_device(
        &mut self,
        va: u64,
        pa: u64,
        size: usize,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        let value = match pa {
            map::CLINT..=0x200_ffff => self.clint.load(pa - map::CLINT, size, self.mtime()),
            map::PLIC..=0xc5f_ffff if size == 4 && pa % 4 == 0 => {
                let value = self.plic.load(pa - map::PLIC);
                self.update_lines();
                Some(u64::from(value))
            }
            // An aligned access of any size reads only the one-byte register at its address.
            map::UART..=0x1000_00ff if pa % size as u64 == 0 => {
                if self.uart.is_empty_poll(pa - map::UART) {
                    self.report_console_poll(host);
                }
                let value = self.uart.load(pa - map::UART, self.version);
                self.update_lines();
                Some(u64::from(value))
            }
            map::RTC..=0x10_1fff if size == 4 => {
                let offset = pa - map::RTC;
                let now = if Rtc::load_reads_clock(offset) { self.read_host_clock(host) } else { 0 };
                Some(u64::from(self.rtc.load(offset, now)))
            }
            _ if self.rom.contains(pa) => self.rom.load(pa, size),
            map::TEST..=0x10_0fff => Some(0),
            map::VIRTIO..=0x1000_8fff => self.load_virtio(pa - map::VIRTIO, size),
            _ => None,
        };
        value.ok_or(Access::Load.access_fault(va))
    }

    pub(in crate::machine) fn store_device(
        &mut self,
        va: u64,
        pa: u64,
        size: usize,
        value: u64,
        host: &mut dyn HostInterface,
    ) -> Result<(), Trap> {
        let done = match pa {
            map::CLINT..=0x200_ffff => self.store_clint(pa - map::CLINT, size, value),
            map::PLIC..=0xc5f_ffff if size == 4 && pa % 4 == 0 => {
                self.plic.store(pa - map::PLIC, value as u32);
                self.update_lines();
                Some(())
            }
            map::UART..=0x1000_00ff if pa % size as u64 == 0 => {
                if let Some(byte) = self.uart.store(pa - map::UART, value as u8, self.version) {
                    self.write_console(&[byte]);
                }
                self.update_lines();
                Some(())
            }
            map::RTC..=0x10_1fff if size == 4 => {
                self.store_rtc(pa - map::RTC, value as u32, host);
                Some(())
            }
            map::TEST => {
                self.shutdown = match value & 0xffff {
                    0x5555 => Some(0),
                    0x3333 => Some((value >> 16) as u16),
                    0x7777 => {
                        self.wants_reset = true;
                        Some(RESET_CODE)
                    }
                    _ => None,
                };
                self.exec.check_requested = true;
                Some(())
            }
            map::VIRTIO..=0x1000_8fff if size == 4 => {
                self.store_virtio(pa - map::VIRTIO, value as u32);
                Some(())
            }
            // As in QEMU, writes to the ROM and to the rest of the test device are silently ignored.
            _ if (map::TEST..=0x10_0fff).contains(&pa) || self.rom.contains(pa) => Some(()),
            _ => None,
        };
        done.ok_or(Access::Store.access_fault(va))
    }

    fn store_clint(&mut self, offset: u64, size: usize, value: u64) -> Option<()> {
        let now = self.mtime();
        match self.clint.store(offset, size, value, now)? {
            ClintWrite::Time => self.update_all_timers(),
            ClintWrite::Compare(hart) => {
                let has_expired = self.set_timer(TimerId::Clint(hart), Some(self.clint.compare(hart)));
                self.clint.set_timer_line(hart, has_expired);
            }
            ClintWrite::Software | ClintWrite::Ignored => {}
        }
        self.update_lines();
        Some(())
    }

    /// Rearms the supervisor timer after a write to `stimecmp` or `menvcfg.STCE`.
    pub(in crate::machine) fn update_supervisor_timer(&mut self) {
        let compare = self.hart.supervisor_compare();
        let id = TimerId::Supervisor(self.current_hart());
        self.hart.stimecmp_passed = self.set_timer(id, compare);
        self.update_lines();
    }

    /// Returns the virtual time that the executing instruction observes. As in QEMU, this time already
    /// includes the instruction itself.
    pub(in crate::machine) fn instruction_time(&self) -> i64 {
        self.clock.now(self.icount + 1)
    }

    /// Returns the value of the CLINT's `mtime` that the executing instruction observes.
    pub(in crate::machine) fn mtime(&self) -> u64 {
        self.clint.mtime((self.instruction_time() / TICK_NS) as u64)
    }

    /// Arms timer `id` for the `mtime` value `compare`, and returns whether that value has already been
    /// reached. Disarms the timer instead if `compare` is `None`, has been reached, or is too far in the
    /// future.
    ///
    /// As in QEMU, the deadline is a whole number of ticks from now, so the timer can fire up to one tick
    /// late.
    fn set_timer(&mut self, id: TimerId, compare: Option<u64>) -> bool {
        let ticks = compare.map(|compare| compare.saturating_sub(self.mtime()));
        let wait = ticks.map(|ticks| i64::try_from(ticks).unwrap_or(i64::MAX).saturating_mul(TICK_NS));
        let due = wait.map(|wait| self.instruction_time().saturating_add(wait)).filter(|due| *due <= NEVER);
        match due {
            Some(due) if ticks != Some(0) => self.timers.arm(TimerClock::Virtual, id, due),
            _ => self.timers.disarm(TimerClock::Virtual, id),
        }
        self.request_work_exit();
        ticks == Some(0)
    }

    /// Rearms the machine and supervisor timers of every hart after a write to `mtime`.
    fn update_all_timers(&mut self) {
        for number in 0..self.hart_count() {
            let has_expired = self.set_timer(TimerId::Clint(number), Some(self.clint.compare(number)));
            self.clint.set_timer_line(number, has_expired);
            let compare = self.hart_at(number).and_then(Hart::supervisor_compare);
            let has_expired = self.set_timer(TimerId::Supervisor(number), compare);
            if let Some(hart) = self.hart_at_mut(number) {
                hart.stimecmp_passed = has_expired;
            }
        }
    }

    fn store_rtc(&mut self, offset: u64, value: u32, host: &mut dyn HostInterface) {
        let now = if Rtc::store_reads_clock(offset) { self.read_host_clock(host) } else { 0 };
        let timer = self.rtc.store(offset, value, now);
        match timer {
            Some(AlarmTimer::Arm(at)) => self.timers.arm(TimerClock::Host, TimerId::RtcAlarm, at),
            Some(AlarmTimer::Disarm) => self.timers.disarm(TimerClock::Host, TimerId::RtcAlarm),
            None => {}
        }
        if timer.is_some() {
            self.request_work_exit();
        }
        self.update_lines();
    }

    fn read_host_clock(&mut self, host: &mut dyn HostInterface) -> i64 {
        // Stop executing after this instruction. In a replay, this clock read may not match the log, and the
        // replay must then end here.
        self.request_work_exit();
        host.read_clock(ClockKind::Host, self.instruction_time(), self.icount, &self.hart)
    }

    /// Tells the host that the guest has looked for console input and found none.
    pub(in crate::machine) fn report_console_poll(&mut self, host: &mut dyn HostInterface) {
        if host.note_console_poll(self.uart.output.bytes) {
            self.request_work_exit();
        }
    }

    /// Makes `Machine::run` return `Exit::Work` after the current instruction.
    pub(in crate::machine) fn request_work_exit(&mut self) {
        self.exec.work_pending = true;
        self.exec.check_requested = true;
    }

    /// Returns the `mip` bits that the devices are currently driving for a hart.
    fn device_lines(&self, number: usize, hart: &Hart) -> u64 {
        let supervisor = if hart.stimecmp_passed { irq::STI } else { 0 };
        self.clint.lines(number) | supervisor | self.plic.lines(number)
    }

    /// Copies the devices' current interrupt lines to every hart.
    pub(in crate::machine) fn sync_hart_lines(&mut self) {
        let harts = self.all_harts().enumerate();
        let lines: Vec<u64> = harts.map(|(number, hart)| self.device_lines(number, hart)).collect();
        for (number, lines) in lines.into_iter().enumerate() {
            let lines = self.delay_lines(number, lines);
            if let Some(hart) = self.hart_at_mut(number) {
                hart.lines = lines;
            }
        }
    }

    /// Updates the PLIC's inputs and propagates changed interrupt lines to the harts.
    ///
    /// The vCPU thread sets the harts' lines directly. The iothread instead kicks the running hart, and the
    /// vCPU thread updates the lines when it handles the kick.
    pub(in crate::machine) fn update_lines(&mut self) {
        self.plic.set_level(map::UART_IRQ, self.uart.has_input());
        if self.uart.take_transmit_interrupt() {
            self.plic.interrupt(map::UART_IRQ);
        }
        self.plic.set_level(map::RTC_IRQ, self.rtc.line());
        for (source, line) in (map::VIRTIO_IRQ..).zip(self.virtio_lines()) {
            self.plic.set_level(source, line);
        }
        let is_up_to_date = |(number, hart): (usize, &Hart)| {
            hart.lines | self.delayed_lines(number) == self.device_lines(number, hart)
        };
        if self.all_harts().enumerate().all(is_up_to_date) {
            return;
        }
        match role::current() {
            Role::Vcpu => {
                self.sync_hart_lines();
                self.exec.check_requested = true;
            }
            Role::Iothread => self.hart.kick_pending = true,
        }
    }

    /// Returns whether the machine can run an async event. An event for a bottom half or a block completion
    /// can run only if the bottom half or block request with its id is pending. Console input can always run.
    pub fn can_run_async(&self, event: &AsyncEvent) -> bool {
        match event {
            AsyncEvent::BottomHalf { id } => self.bottom_halves.iter().any(|half| half.id == *id),
            AsyncEvent::Block { id } => {
                self.drives.iter().any(|d| d.controller.in_flight.iter().any(|r| r.id == *id))
            }
            AsyncEvent::Char { .. } => true,
        }
    }

    /// Runs an async event on the calling thread. Returns `false` if the event's bottom half or block request
    /// is not pending.
    pub fn run_async(&mut self, event: &AsyncEvent) -> bool {
        match event {
            AsyncEvent::BottomHalf { id } => {
                let Some(at) = self.bottom_halves.iter().position(|half| half.id == *id) else {
                    return false;
                };
                let half = self.bottom_halves.remove(at);
                self.run_queue(half);
            }
            AsyncEvent::Block { id } => {
                let owner = self
                    .drives
                    .iter_mut()
                    .enumerate()
                    .find(|(_, drive)| drive.controller.in_flight.iter().any(|r| r.id == *id));
                let Some((number, drive)) = owner else { return false };
                let serial = virtio_block::serial(self.version, number);
                drive.controller.complete(*id, &mut self.ram, &mut drive.disk, &serial);
            }
            AsyncEvent::Char { data } => self.uart.receive(data, self.version),
        }
        self.update_lines();
        true
    }

    /// Describes the failure if the base image of a disk could not be read.
    pub(crate) fn disk_error(&self) -> Option<String> {
        self.drives.iter().enumerate().find_map(|(number, drive)| {
            Some(format!("cannot read the image of disk {number}: {}", drive.disk.error()?))
        })
    }

    /// Runs the expired timers of the virtual clock. Called on the vCPU thread.
    pub fn run_virtual_timers(&mut self) {
        let now = self.virtual_now();
        while let Some(id) = self.timers.take_expired(TimerClock::Virtual, now) {
            match id {
                TimerId::Clint(number) => self.clint.set_timer_line(number, true),
                TimerId::Supervisor(number) => {
                    if let Some(hart) = self.hart_at_mut(number) {
                        hart.stimecmp_passed = true;
                    }
                }
                TimerId::Htif => self.flush_htif_request(),
                TimerId::RtcAlarm | TimerId::Warp => {}
            }
        }
        self.update_lines();
    }

    /// Fires the RTC's alarm. Called on the iothread.
    pub fn expire_alarm(&mut self) {
        self.rtc.expire();
        self.update_lines();
    }
}
