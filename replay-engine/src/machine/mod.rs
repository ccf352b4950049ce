//! The built-in machine: RV64GC harts with Zba, Zbb, Zbc and Zbs, and the memory map of QEMU's `virt` board.
//!
//! [`Machine::run`] executes guest code up to a given instruction count (icount) and never past it. External
//! input either goes through the `HostInterface` trait or is delivered between runs. This module does not
//! read clocks or files and does not depend on thread timing, so execution is deterministic.
//!
//! In these modules, *guest state* means the data that snapshots store and digests cover. Caches and
//! host-side buffers are not guest state.

mod board;
pub(crate) mod cpu;
pub mod debug_hook;
mod devices;
mod exec;
pub mod footprint;
mod hex_format;
pub(crate) mod inputs;
pub mod isa;
mod memory_view;
pub mod observe;
mod outputs;
mod race_hints;
pub mod ram;
mod trap_loop;
mod wake;

pub use board::{fdt, loader};
pub use cpu::{float, hart, pmp};

pub use crate::machine_version::MachineVersion;
pub use devices::disk::{BaseImage, Disk, ReadImage, SECTOR};
pub use devices::virtio_net::FRAME_BYTES_MAX;
pub(crate) use devices::virtio_slots::VirtioDevice;
pub use exec::native::Execution;
pub use memory_view::MemoryView;
pub(crate) use race_hints::Communication;
pub use trap_loop::TrapLoop;
pub(crate) use wake::WakeSources;

use crate::stored::stored;
use crate::timer::Timers;
use board::rom::Rom;
use cpu::scheduler::Scheduler;
use devices::clint::Clint;
use devices::htif::Htif;
use devices::plic::Plic;
use devices::rtc::Rtc;
use devices::semihosting::Semihosting;
use devices::uart::Uart;
use devices::virtio_block::VirtioBlock;
use exec::Exec;
use hart::Hart;
use heddle_jit::{Access, RegisterHash};
use heddle_proto::ClockKind;
use observe::Observers;
use outputs::Outputs;
use ram::Ram;
use serde::Serialize;

/// The guest-physical address at which RAM starts.
pub const RAM_BASE: u64 = heddle_jit::RAM_BASE;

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
    exec: Exec,

    // Guest state.
    /// The total number of instructions executed by all harts.
    pub(crate) icount: u64,
    pub(crate) ram: Ram,
    /// The currently scheduled hart. The other harts are stored in `scheduler`.
    pub(crate) hart: Hart,
    scheduler: Scheduler,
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
    /// The state of chaos scheduling, if it is on. Stored in snapshots, but not covered by digests.
    chaos: Option<Box<cpu::chaos::Chaos>>,

    // The configuration, which follows from the manifest.
    version: MachineVersion,
    rom: Rom,
    /// The HTIF device, if the guest's ELF file defines `tohost`. Its registers are stored in guest RAM.
    htif: Option<Htif>,
    /// Semihosting support, which is enabled only for guests without firmware.
    semihosting: Option<Semihosting>,

    // Information for the host, which the guest cannot observe.
    outputs: Outputs,
    observers: Observers,
    register_hash: Option<RegisterHash>,
    footprint: Option<Box<footprint::Footprint>>,
    /// The first trap of the current hart's latest chain of traps, used to diagnose trap loops.
    first_trap: Option<cpu::trap_chain::FirstTrap>,
    /// Whether the guest shut down by requesting a reset.
    wants_reset: bool,
    /// The number of instructions that have faulted since this `Machine` was created.
    faults: u64,
    /// The code that has run, if a recorder with chaos scheduling tracks it.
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
        let mut machine = Machine {
            exec: Exec::new(&ram, &hart, Execution::default()),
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
            outputs: Outputs::default(),
            observers: Observers::default(),
            register_hash: None,
            footprint: None,
            htif: None,
            semihosting: None,
            first_trap: None,
            wants_reset: false,
            faults: 0,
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
        let Exec { native_instructions, work_pending, .. } = self.exec;
        self.exec =
            Exec { native_instructions, work_pending, ..Exec::new(&self.ram, &self.hart, self.execution()) };
        self.register_tohost_watch();
        self.rebuild_parked_harts();
        self.apply_interest();
        self.update_paging();
    }

    /// Returns the guest's RAM.
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Returns the RAM pages written since the last call, and marks them clean.
    pub(crate) fn take_dirty(&mut self) -> Vec<u32> {
        self.fast_tlbs().for_each(|tlb| tlb.flush_table(Access::Store));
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
}
