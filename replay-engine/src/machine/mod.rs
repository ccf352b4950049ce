//! The built-in machine: RV64GC harts with Zba, Zbb, Zbc and Zbs, and the memory map of QEMU's `virt` board.
//!
//! [`Machine::run`] executes guest code up to a given instruction count (icount) and never past it. External
//! input either goes through the `HostInterface` trait or is delivered between runs. This module does not
//! read clocks or files and does not depend on thread timing, so execution is deterministic.
//!
//! In these modules, *guest state* means the data that snapshots store and digests cover. Caches and
//! host-side buffers are not guest state.

mod board;
mod cpu;
pub mod debug_hook;
mod devices;
mod hex_format;
mod interpreter;
mod memory_view;
mod race_hints;
mod trap_loop;
mod version;
mod wake;

use board::{disk, rom};
pub use board::{fdt, loader, ram, symbols};
pub(crate) use cpu::{chaos, scheduler};
use cpu::{fast_tlb, mode, page_table};
pub use cpu::{float, hart, pmp};
use devices::{
    clint, htif, output_checksum, plic, rtc, semihosting, uart, virtio, virtio_block, virtio_console,
    virtio_net, virtio_rng, virtio_slots, virtqueue,
};
use interpreter::{bitmanip, code_cache, op, operations, pairs, run, threaded};
pub use interpreter::{decode, disasm};

pub use disk::{BaseImage, Disk, ReadImage, SECTOR};
pub use memory_view::MemoryView;
pub(crate) use race_hints::Communication;
pub use trap_loop::TrapLoop;
pub use version::MachineVersion;
pub use virtio_net::FRAME_BYTES_MAX;
pub(crate) use virtio_slots::VirtioDevice;
pub(crate) use wake::WakeSources;

use crate::stored::stored;
use crate::timer::Timers;
use clint::Clint;
use code_cache::CodeCache;
use debug_hook::DebugHook;
use fast_tlb::FastTlb;
use hart::Hart;
use heddle_proto::ClockKind;
use htif::Htif;
use page_table::NO_PAGE;
use plic::Plic;
use pmp::Regions;
use ram::Ram;
use rom::Rom;
use rtc::Rtc;
use run::Bounds;
use scheduler::Scheduler;
use semihosting::Semihosting;
use serde::Serialize;
use uart::Uart;
use virtio_block::VirtioBlock;

/// The guest-physical address at which RAM starts.
pub const RAM_BASE: u64 = 0x8000_0000;

/// The host services that the machine calls while it executes guest code.
pub trait HostInterface {
    /// Returns the value of a recorded clock for the instruction at `icount`. `now` is the current virtual
    /// time in nanoseconds.
    fn read_clock(&mut self, clock: ClockKind, now: i64, icount: u64, hart: &Hart) -> i64;
    /// Returns whether the host wants the run to stop. The machine polls this method every 131,072
    /// instructions, at the next basic block boundary.
    fn must_stop(&mut self) -> bool;

    /// Tells the host that the guest has looked for console input and found none, after printing `printed_bytes`
    /// in total. Returns whether the run must end with [`Exit::Work`], so that the host can send input.
    fn note_console_poll(&mut self, _printed_bytes: u64) -> bool {
        false
    }
}

/// A stub host for testing the machine in isolation. Its clocks return the icount, and it never stops a run.
#[derive(Clone, Copy, Debug)]
pub struct NullHost;

impl HostInterface for NullHost {
    fn read_clock(&mut self, _: ClockKind, _: i64, icount: u64, _: &Hart) -> i64 {
        icount as i64
    }

    fn must_stop(&mut self) -> bool {
        false
    }
}

/// The reason why [`Machine::run`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The machine reached the requested icount.
    Budget,
    /// All harts are waiting in WFI.
    Idle,
    /// The caller has new work to handle, such as a changed timer deadline or a scheduled bottom half.
    Work,
    /// The guest powered off the machine.
    Shutdown,
    /// The host asked the run to stop, or a debugger stopped it.
    Stopped,
}

/// The guest's virtual clock. Its value is `(icount << shift) + bias` nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct VirtualClock {
    /// Each instruction advances the clock by 2^`shift` nanoseconds.
    pub shift: u32,
    /// The offset added to the clock, in nanoseconds. It consists mainly of the time during which the guest
    /// was idle.
    pub bias: i64,
}

stored!(VirtualClock { shift, bias });

impl VirtualClock {
    /// Returns the virtual time at `icount`, in nanoseconds.
    pub fn now(&self, icount: u64) -> i64 {
        ((icount << self.shift) as i64).wrapping_add(self.bias)
    }

    /// Returns the first icount at which the clock is at least `ns`. Rounds up, as QEMU does.
    pub fn icount_at(&self, ns: i64) -> u64 {
        let ns = ns.saturating_sub(self.bias).max(0) as u64;
        ns.div_ceil(1 << self.shift)
    }
}

/// A bottom half (QEMU's term for deferred work), which processes one queue of a virtio device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct BottomHalf {
    /// The sequence number of this bottom half, starting at zero.
    pub id: u64,
    /// The virtio-mmio slot of the device.
    pub slot: usize,
    /// The index of the virtqueue to process.
    pub queue: u16,
}

stored!(BottomHalf { id, slot, queue });

/// A disk and its virtio-blk controller.
#[derive(Clone, Debug)]
pub(crate) struct Drive {
    pub(crate) controller: VirtioBlock,
    pub(crate) disk: Disk,
}

/// A complete RISC-V machine: harts, RAM and devices.
///
/// The fields that the interpreter's inner loop uses come first so that they share cache lines.
///
/// The struct is page-aligned to keep performance repeatable. A host CPU can stall a load that follows a
/// store if their addresses have the same low 12 bits (4K aliasing). The alignment fixes those bits for every
/// field, so the stalls do not depend on where the machine is allocated.
#[repr(C, align(4096))]
pub struct Machine {
    /// The total number of instructions executed by all harts.
    pub(crate) icount: u64,
    /// The virtual page number of the code cache's current page, or `NO_PAGE` if it is unknown.
    code_vpn: u64,
    /// The instruction budget that was left when the inner loop last returned.
    remaining: u64,
    /// A lower limit for the remaining instruction budget. Once the budget has fallen to this value, the
    /// inner loop returns to the outer loop instead of starting another block.
    chain_limit: u64,
    fast_tlb: FastTlb,
    pub(crate) ram: Ram,
    /// Whether the run loop must check for interrupts and exit conditions before the next instruction.
    check_requested: bool,
    /// Whether the run loop must return [`Exit::Work`] when it next checks its exit conditions.
    work_pending: bool,
    /// The currently scheduled hart. The other harts are stored in `scheduler`.
    pub(crate) hart: Hart,
    scheduler: Scheduler,
    rom: Rom,
    pub(crate) clint: Clint,
    pub(crate) plic: Plic,
    pub(crate) uart: Uart,
    pub(crate) rtc: Rtc,
    pub(crate) drives: Vec<Drive>,
    pub(crate) virtio_devices: Vec<VirtioDevice>,
    pub(crate) timers: Timers,
    pub(crate) clock: VirtualClock,
    pub(crate) bottom_halves: Vec<BottomHalf>,
    pub(crate) next_bottom_half: u64,
    pub(crate) next_request: u64,
    pub(crate) shutdown: Option<u16>,
    /// The ids of block requests submitted since the host last took this list. Not stored in snapshots.
    pub(crate) submitted: Vec<u64>,
    /// Output of the UART and the virtio console that the host has not taken yet, in order. Not stored in
    /// snapshots.
    pub(crate) console: Vec<u8>,
    /// The icount of each console byte, if the host has enabled tracking. Not stored in snapshots.
    console_icounts: Option<Vec<u64>>,
    /// The console bytes that an input script has not seen yet, each with its icount, if the recording has a
    /// script. Not stored in snapshots.
    printed: Option<Vec<(u64, u8)>>,
    /// Network frames that the guest has sent and the host has not taken yet. Not stored in snapshots.
    pub(crate) frames: Vec<Vec<u8>>,
    /// If tracing is enabled, a running checksum to which the machine adds the registers before every
    /// instruction. It reveals a register that differs from the recording only briefly, between two state
    /// checks in the log. Not stored in snapshots.
    pub(crate) trace: Option<u64>,
    /// The breakpoints and watchpoints of an attached debugger. Not stored in snapshots.
    pub(crate) debug_hook: Option<Box<DebugHook>>,
    /// The HTIF device, if the guest's ELF file defines `tohost`. Its registers are stored in guest RAM.
    htif: Option<Htif>,
    /// Semihosting support, which is enabled only for guests without firmware. Not stored in snapshots.
    semihosting: Option<Semihosting>,
    /// The first trap of the current hart's latest chain of traps, used to diagnose trap loops. Not stored in
    /// snapshots.
    first_trap: Option<trap_loop::FirstTrap>,
    /// Whether the guest shut down by requesting a reset. Not stored in snapshots.
    wants_reset: bool,
    /// The number of instructions that have faulted since this `Machine` was created. Not stored in
    /// snapshots.
    faults: u64,
    code_cache: CodeCache,
    /// The address ranges decoded from the current hart's PMP registers.
    regions: Regions,
    /// The privilege mode with which data accesses are translated and checked, or `None` if they need
    /// neither.
    data_paging: Option<hart::Mode>,
    /// The machine version being emulated.
    version: MachineVersion,
    /// The state of chaos scheduling, if it is on. Stored in snapshots, but not covered by digests.
    chaos: Option<Box<chaos::Chaos>>,
    /// The code that has run, if a recorder with chaos scheduling tracks it. Not stored in snapshots.
    seen_code: Option<Box<race_hints::SeenCode>>,
}

impl Machine {
    /// Creates a machine of the newest version in its power-on state, with the given RAM and one hart.
    pub fn new(ram: Ram, hart: Hart, shift: u32, disks: Vec<Disk>) -> Machine {
        Machine::with_version(MachineVersion::NEWEST, ram, hart, shift, disks)
    }

    /// Creates a machine like [`Machine::new`], but of the given version.
    pub fn with_version(
        version: MachineVersion,
        ram: Ram,
        hart: Hart,
        shift: u32,
        disks: Vec<Disk>,
    ) -> Machine {
        let pages = ram.len() / ram::PAGE;
        let regions = Regions::new(&hart.pmp);
        let mut machine = Machine {
            hart,
            scheduler: Scheduler::single_hart(),
            ram,
            rom: Rom::default(),
            clint: Clint::new(),
            plic: Plic::new(),
            uart: Uart::new(),
            rtc: Rtc::default(),
            drives: disks.into_iter().map(|disk| Drive { controller: VirtioBlock::new(), disk }).collect(),
            virtio_devices: vec![],
            timers: Timers::default(),
            clock: VirtualClock { shift, bias: 0 },
            bottom_halves: vec![],
            next_bottom_half: 0,
            next_request: 0,
            icount: 0,
            shutdown: None,
            submitted: vec![],
            console: vec![],
            console_icounts: None,
            printed: None,
            frames: vec![],
            trace: None,
            debug_hook: None,
            htif: None,
            semihosting: None,
            first_trap: None,
            wants_reset: false,
            faults: 0,
            code_cache: CodeCache::new(pages),
            code_vpn: NO_PAGE,
            remaining: 0,
            chain_limit: 0,
            fast_tlb: FastTlb::new(),
            check_requested: true,
            work_pending: false,
            regions,
            data_paging: None,
            version,
            chaos: None,
            seen_code: None,
        };
        machine.update_lines();
        machine.update_paging();
        machine
    }

    /// Makes the host allocate all guest RAM now, so that host page faults do not count towards the guest's
    /// run time.
    pub fn preallocate(&self) {
        self.ram.preallocate();
    }

    /// Returns the machine version being emulated.
    pub fn version(&self) -> MachineVersion {
        self.version
    }

    /// Returns the number of instructions executed so far.
    pub fn icount(&self) -> u64 {
        self.icount
    }

    /// Returns the number of instructions that have faulted since this `Machine` was created. They consume no
    /// virtual time, and QEMU's icount does not include them.
    pub fn faults(&self) -> u64 {
        self.faults
    }

    /// Returns the currently scheduled hart.
    pub fn hart(&self) -> &Hart {
        &self.hart
    }

    /// Returns the currently scheduled hart for modification, for example to inject a fault.
    pub fn hart_mut(&mut self) -> &mut Hart {
        &mut self.hart
    }

    /// Rebuilds the caches and other derived data after guest state has been restored.
    pub(crate) fn rebuild_derived_state(&mut self) {
        self.code_cache = CodeCache::new(self.ram.len() / ram::PAGE);
        self.code_vpn = NO_PAGE;
        self.register_tohost_watch();
        self.regions = Regions::new(&self.hart.pmp);
        self.fast_tlb.flush();
        self.rebuild_parked_harts();
        self.update_paging();
    }

    /// Returns the guest's RAM.
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Returns the RAM pages written since the last call, and marks them clean.
    pub(crate) fn take_dirty(&mut self) -> Vec<u32> {
        self.fast_tlb.flush_stores();
        self.ram.take_dirty()
    }

    /// Returns the current virtual time in nanoseconds.
    pub fn virtual_now(&self) -> i64 {
        self.clock.now(self.icount)
    }

    /// Returns the guest's exit code, or `None` if the guest has not powered off.
    pub fn shutdown(&self) -> Option<u16> {
        self.shutdown
    }

    /// Returns whether the guest shut down by requesting a reset.
    pub fn wants_reset(&self) -> bool {
        self.wants_reset
    }

    /// Returns whether the machine is powered on and all harts are waiting in WFI with no wakeup pending.
    pub fn is_idle(&self) -> bool {
        self.shutdown.is_none() && self.all_harts().all(Hart::is_waiting)
    }

    /// Returns whether any block request or bottom half is still pending.
    pub fn has_outstanding_io(&self) -> bool {
        !self.bottom_halves.is_empty()
            || self.drives.iter().any(|drive| !drive.controller.in_flight.is_empty())
    }

    /// Executes guest code until the icount reaches `until` or another [`Exit`] condition occurs.
    ///
    /// The caller must first handle any pending kick with [`Machine::take_kick`].
    pub fn run(&mut self, until: u64, host: &mut dyn HostInterface) -> Exit {
        self.run_within(Bounds { until, target: until }, host)
    }

    /// Runs like [`Machine::run`], but stops at the first end of a basic block at or after icount `target`.
    /// This is cheaper than stopping in the middle of a block. The run never goes past icount `until`.
    pub(crate) fn run_approximately(
        &mut self,
        target: u64,
        until: u64,
        host: &mut dyn HostInterface,
    ) -> Exit {
        self.run_within(Bounds { until, target: target.min(until) }, host)
    }

    fn run_within(&mut self, bounds: Bounds, host: &mut dyn HostInterface) -> Exit {
        assert!(
            !self.hart.kick_pending,
            "cannot run guest code before take_kick() has handled the iothread's kick"
        );
        if self.icount >= bounds.target {
            return Exit::Budget;
        }
        self.check_requested = true;
        match (&self.trace, &self.debug_hook) {
            (None, None) => self.run_loop::<false>(bounds, host),
            _ => self.run_loop::<true>(bounds, host),
        }
    }

    /// Passes the next instruction to the debug hook. Returns whether to stop before that instruction.
    fn call_debug_hook(&mut self) -> bool {
        let Some(hook) = &self.debug_hook else { return false };
        let bits =
            if hook.needs_instruction_bits() { self.view().instruction_bits(self.hart.pc) } else { None };
        let (icount, number, hart) = (self.icount, self.current_hart(), &self.hart);
        self.debug_hook.as_mut().is_some_and(|hook| hook.before_instruction(icount, number, hart, bits))
    }

    /// Returns whether the debug hook stopped the run before the instruction at pc.
    pub(crate) fn is_stopped_by_debugger(&self) -> bool {
        self.debug_hook.as_ref().is_some_and(|hook| hook.has_stopped())
    }

    /// Handles pending events between blocks: invalidates stale code, switches or wakes harts, and takes
    /// interrupts. Returns an [`Exit`] if the run must end. Polls the host for a stop request only if
    /// `poll_host` is set.
    #[cold]
    fn poll_events(
        &mut self,
        code: &mut CodeCache,
        host: &mut dyn HostInterface,
        poll_host: bool,
    ) -> Option<Exit> {
        self.check_requested = false;
        if self.ram.has_stale_code() {
            code.invalidate_pages(self.ram.take_stale_code());
            self.code_vpn = NO_PAGE;
        }
        if poll_host && host.must_stop() {
            return Some(Exit::Stopped);
        }
        if self.shutdown.is_some() {
            return Some(Exit::Shutdown);
        }
        if std::mem::take(&mut self.work_pending) {
            return Some(Exit::Work);
        }
        self.reschedule();
        if self.hart.is_idle {
            if !self.hart.has_wakeup() {
                return Some(Exit::Idle);
            }
            self.hart.is_idle = false;
        }
        if let Some(cause) = self.hart.pending_interrupt() {
            let cause = 1 << 63 | cause;
            self.record_trap(hart::Trap { cause, tval: 0 }, self.icount);
            self.hart.enter_trap(cause, 0);
            self.update_paging();
        }
        None
    }

    /// Handles a pending kick, which is the iothread's request to reread the interrupt lines. This updates
    /// the lines of all harts and clears the current hart's LR/SC reservation.
    pub fn take_kick(&mut self) {
        if !std::mem::take(&mut self.hart.kick_pending) {
            return;
        }
        self.hart.kicks = self.hart.kicks.wrapping_add(1);
        self.hart.reservation = None;
        self.sync_hart_lines();
    }

    /// Returns an id that is greater than the id of every bottom half and block request created so far.
    pub fn next_async_id(&self) -> u64 {
        self.next_bottom_half.max(self.next_request)
    }

    /// Starts tracking the icount at which each console byte is written.
    pub fn track_console_icounts(&mut self) {
        self.console_icounts = Some(vec![]);
    }

    /// Stops tracking console output. Returns, for each byte, the icount after the instruction that wrote it.
    pub fn take_console_icounts(&mut self) -> Vec<u64> {
        self.console_icounts.take().unwrap_or_default()
    }

    /// Appends guest output to the console buffer.
    fn write_console(&mut self, bytes: &[u8]) {
        self.console.extend_from_slice(bytes);
        if let Some(icounts) = &mut self.console_icounts {
            icounts.extend(bytes.iter().map(|_| self.icount + 1));
        }
        if let Some(printed) = &mut self.printed {
            printed.extend(bytes.iter().map(|byte| (self.icount + 1, *byte)));
            self.request_work_exit();
        }
    }

    /// Makes every run end after an instruction that prints, so that the host can react to the output before
    /// the next instruction. The guest cannot observe this.
    pub(crate) fn stop_after_printing(&mut self) {
        self.printed = Some(vec![]);
    }

    /// Returns the icount and value of each byte printed since the last call. Returns nothing unless
    /// [`Machine::stop_after_printing`] was called.
    pub(crate) fn take_printed(&mut self) -> Vec<(u64, u8)> {
        self.printed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the console output written since the last call.
    pub fn take_console(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.console)
    }

    /// Returns whether any block requests or network frames are waiting for the host to take them.
    pub(crate) fn has_pending_output(&self) -> bool {
        !self.submitted.is_empty() || !self.frames.is_empty()
    }

    /// Returns the ids of the block requests submitted since the last call.
    pub fn take_submitted(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.submitted)
    }
}
