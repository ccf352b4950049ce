//! Observers, through which debuggers, queries and profiles watch an execution.
//!
//! An observer declares its [`Interest`], and the machine slows down only as far as that requires. An observer cannot
//! change the machine, is not part of its state, and sees the same events with and without the JIT.

use super::cpu::page_table::Access;
use super::hart::Trap;
pub use super::isa::op::AccessKind;
use super::ram::PAGE;
use super::{Machine, RAM_BASE};
use heddle_jit::Instrumentation;
pub use heddle_jit::{BlockExit, ExecutedBlock};
use std::any::Any;
use std::collections::BTreeSet;
use std::ops::Range;

/// Watches a machine. The machine calls an observer for everything that any of its observers is interested in.
///
/// During a call, the machine shows its guest state, but not its observers or its code cache.
#[allow(unused_variables)]
pub trait Observer: Any + Send {
    /// Returns what the observer needs besides traps and console output. The result may change only in
    /// [`Machine::update_observer`].
    fn interest(&self) -> Interest {
        Interest::default()
    }

    /// Returns whether the run must return [`Exit::Stopped`](super::Exit::Stopped) before the next instruction. Any
    /// pending interrupt has been taken.
    fn stops_before_instruction(&mut self, machine: &Machine) -> bool {
        false
    }

    /// Called before each instruction, unless an observer has stopped the run there.
    fn instruction(&mut self, machine: &Machine) {}

    /// Called before an instruction that has a breakpoint. Any pending interrupt has been taken. Returns the addresses of
    /// further breakpoints, which last until any observer's interest changes.
    fn breakpoint(&mut self, machine: &Machine) -> Vec<u64> {
        vec![]
    }

    /// Called after the current hart has executed `blocks`, starting at `icount`. Together the blocks cover each
    /// instruction once, even one that traps. A block ends at a jump or a trap, and may end anywhere else.
    fn blocks(&mut self, machine: &Machine, icount: u64, blocks: &[ExecutedBlock]) {}

    /// Called when the instruction at the machine's pc and icount has accessed watched memory.
    fn access(&mut self, machine: &Machine, access: &MemoryAccess) {}

    /// Called when a device or a page-table walk has written to these physical addresses. The call for a write between
    /// two runs comes at the start of the next run, or when detaching.
    fn device_write(&mut self, machine: &Machine, addresses: Range<u64>) {}

    /// Called before the current hart takes an exception or an interrupt.
    fn trap(&mut self, machine: &Machine, trap: Trap) {}

    /// Called when the guest prints.
    fn console(&mut self, machine: &Machine, bytes: &[u8]) {}
}

/// The events that an observer needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    /// Whether the observer needs each instruction. The machine then interprets one instruction at a time.
    pub instructions: bool,
    /// Whether to call [`Observer::blocks`]. Native code then lists its blocks.
    pub blocks: bool,
    /// The virtual addresses at which to call [`Observer::breakpoint`]. The blocks that contain one are interpreted.
    pub breakpoints: BTreeSet<u64>,
    /// The offsets at which every page in the lower half of the virtual addresses has a breakpoint.
    pub page_breakpoints: BTreeSet<u16>,
    /// The memory for which to call [`Observer::access`]. Only accesses to its pages become slower.
    pub watches: Vec<Watch>,
    /// Whether to call [`Observer::device_write`] for all addresses, and not only for watched physical memory.
    pub device_writes: bool,
}

/// The accesses to a range of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watch {
    /// The address of the first byte.
    pub address: u64,
    /// The length of the range.
    pub bytes: u64,
    /// Whether `address` is physical instead of virtual.
    pub is_physical: bool,
    /// The accesses to report.
    pub kind: AccessKind,
}

/// A load or store that has succeeded. An atomic operation is a load followed by a store. An access that
/// crosses a page boundary counts as one access to each page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryAccess {
    /// Whether the access is a store.
    pub is_store: bool,
    /// The virtual address of the first byte.
    pub virtual_address: u64,
    /// The physical address of the first byte.
    pub physical_address: u64,
    /// The size in bytes.
    pub bytes: usize,
    /// The value that was loaded or stored, zero-extended.
    pub value: u64,
}

/// The observers of a machine, and the union of their interests.
#[derive(Default)]
pub(super) struct Observers {
    list: Vec<Box<dyn Observer>>,
    interest: Interest,
}

impl Watch {
    #[inline]
    fn overlaps(&self, first: u64, bytes: u64) -> bool {
        first.wrapping_sub(self.address) < self.bytes
            || (self.bytes > 0 && self.address.wrapping_sub(first) < bytes)
    }
}

impl Interest {
    pub(super) fn has_breakpoints(&self) -> bool {
        !self.breakpoints.is_empty() || !self.page_breakpoints.is_empty()
    }

    #[inline]
    pub(super) fn is_breakpoint(&self, pc: u64) -> bool {
        self.breakpoints.contains(&pc)
            || (pc >> 63 == 0 && self.page_breakpoints.contains(&(pc as u16 & 0xfff)))
    }

    /// Returns the offsets of the breakpoints in the page of `pc`.
    pub(super) fn breakpoints_in_page(&self, pc: u64) -> impl Iterator<Item = u16> {
        let own = self.breakpoints.range(pc & !0xfff..=pc | 0xfff).map(|address| *address as u16 & 0xfff);
        own.chain(self.page_breakpoints.iter().copied().take_while(move |_| pc >> 63 == 0))
    }

    /// Returns whether the fast TLB's table for `access` must mark a page as watched. Native code also loads through
    /// the table for stores, so every watch counts for that one.
    #[inline]
    pub(super) fn watches_page(&self, va: u64, pa: u64, access: Access) -> bool {
        let kind = match access {
            Access::Load => AccessKind::Read,
            Access::Store => AccessKind::Any,
            Access::Fetch => return false,
        };
        self.covers(va >> 12 << 12, pa >> 12 << 12, PAGE as u64, kind)
    }

    #[inline]
    fn covers(&self, va: u64, pa: u64, bytes: u64, kind: AccessKind) -> bool {
        let overlaps = |watch: &Watch| watch.overlaps(if watch.is_physical { pa } else { va }, bytes);
        self.watches.iter().any(|watch| overlaps(watch) && watch.kind.overlaps(kind))
    }

    /// Returns the smallest range that contains the offset of every watched byte in its page. Returns `None` if
    /// nothing is watched, or if a watch extends past the end of a page.
    fn watched_offsets(&self) -> Option<Range<u16>> {
        let start = |watch: &Watch| watch.address % PAGE as u64;
        let first = self.watches.iter().map(start).min()?;
        let end = self.watches.iter().map(|watch| start(watch).saturating_add(watch.bytes)).max()?;
        (end <= PAGE as u64).then_some(first as u16..end as u16)
    }
}

impl Machine {
    /// Attaches an observer, which replaces any other of its type.
    pub fn attach<T: Observer>(&mut self, observer: T) {
        self.detach::<T>();
        self.observers.list.push(Box::new(observer));
        self.apply_interest();
    }

    /// Returns the attached observer of type `T`.
    pub fn observer<T: Observer>(&self) -> Option<&T> {
        self.observers.list.iter().find_map(|observer| (&**observer as &dyn Any).downcast_ref())
    }

    /// Calls `update` for the observer of type `T`, which may change its interest.
    pub fn update_observer<T: Observer, R>(
        &mut self,
        update: impl FnOnce(&mut T, &Machine) -> R,
    ) -> Option<R> {
        self.report_device_writes();
        let mut list = std::mem::take(&mut self.observers.list);
        let observer =
            list.iter_mut().find_map(|observer| (&mut **observer as &mut dyn Any).downcast_mut::<T>());
        let updated = observer.map(|observer| {
            let before = observer.interest();
            (update(observer, self), observer.interest() != before)
        });
        self.observers.list = list;
        let (result, has_changed) = updated?;
        if has_changed {
            self.apply_interest();
        }
        Some(result)
    }

    /// Detaches and returns the observer of type `T`.
    pub fn detach<T: Observer>(&mut self) -> Option<T> {
        self.report_device_writes();
        let at = self.observers.list.iter().position(|observer| (&**observer as &dyn Any).is::<T>())?;
        let observer: Box<dyn Any> = self.observers.list.remove(at);
        self.apply_interest();
        observer.downcast().ok().map(|observer| *observer)
    }

    #[inline(always)]
    pub(super) fn interest(&self) -> &Interest {
        &self.observers.interest
    }

    /// Prepares the caches for the interests of the current observers.
    pub(super) fn apply_interest(&mut self) {
        let mut all = Interest::default();
        for interest in self.observers.list.iter().map(|observer| observer.interest()) {
            all.instructions |= interest.instructions;
            all.blocks |= interest.blocks;
            all.device_writes |= interest.device_writes;
            all.breakpoints.extend(interest.breakpoints);
            all.page_breakpoints.extend(interest.page_breakpoints);
            all.watches.extend(interest.watches);
        }
        let instrumentation = Instrumentation {
            lists_blocks: all.blocks,
            watched_offsets: all.watched_offsets(),
            hashes_registers: self.register_hash.is_some(),
            marks_stores: self.ram.written.is_some(),
        };
        self.exec.code_cache.native.instrument(instrumentation);
        if !all.watches.is_empty() || self.footprint.is_some() {
            self.exec.code_cache.native.require_tlb();
        }
        self.ram.device_writes =
            (all.device_writes || all.watches.iter().any(|watch| watch.is_physical)).then(Vec::new);
        if !all.watches.is_empty() || all.has_breakpoints() {
            self.fast_tlbs().for_each(|tlb| tlb.flush());
        }
        self.observers.interest = all;
    }

    /// Calls `call` for each observer.
    #[inline]
    pub(super) fn for_each_observer(&mut self, mut call: impl FnMut(&mut dyn Observer, &Machine)) {
        if !self.observers.list.is_empty() {
            let mut list = std::mem::take(&mut self.observers.list);
            list.iter_mut().for_each(|observer| call(&mut **observer, self));
            self.observers.list = list;
        }
    }

    /// Reports the next instruction. Returns `false` instead if an observer stops the run.
    pub(super) fn report_instruction(&mut self) -> bool {
        let mut stops = false;
        self.for_each_observer(|observer, machine| stops |= observer.stops_before_instruction(machine));
        if !stops {
            self.for_each_observer(|observer, machine| observer.instruction(machine));
        }
        !stops
    }

    /// Reports a breakpoint at the next instruction.
    pub(super) fn report_breakpoint(&mut self) {
        let mut added = vec![];
        self.for_each_observer(|observer, machine| added.extend(observer.breakpoint(machine)));
        for address in added {
            // Native code enters another page only through the fast TLB, so the run loop sees that page first.
            if self.observers.interest.breakpoints.insert(address) {
                self.fast_tlbs().for_each(|tlb| tlb.flush());
            }
        }
    }

    pub(super) fn report_block(&mut self, icount: u64, block: ExecutedBlock) {
        if self.interest().blocks {
            self.report_blocks(icount, &[block]);
        }
    }

    pub(super) fn report_blocks(&mut self, icount: u64, blocks: &[ExecutedBlock]) {
        self.for_each_observer(|observer, machine| observer.blocks(machine, icount, blocks));
    }

    /// Notes an access within one page that has taken the slow path, and reports it if it is watched.
    #[inline]
    pub(super) fn report_access(&mut self, access: Access, va: u64, pa: u64, bytes: usize, value: u64) {
        let is_store = access == Access::Store;
        let value = value & u64::MAX >> (64 - 8 * bytes);
        let access = MemoryAccess { is_store, virtual_address: va, physical_address: pa, bytes, value };
        if self.footprint.is_some() {
            self.add_to_footprint(access);
        }
        let kind = if is_store { AccessKind::Write } else { AccessKind::Read };
        if self.interest().covers(va, pa, bytes as u64, kind) {
            self.for_each_observer(|observer, machine| observer.access(machine, &access));
        }
    }

    /// Reports both parts of an access that crosses a page boundary. `addresses` has the physical address of each byte.
    pub(super) fn report_split_access(&mut self, access: Access, va: u64, addresses: &[u64], value: u64) {
        let first = 4096 - (va % 4096) as usize;
        self.report_access(access, va, addresses[0], first, value);
        let rest = addresses.len() - first;
        self.report_access(
            access,
            va.wrapping_add(first as u64),
            addresses[first],
            rest,
            value >> (8 * first),
        );
    }

    #[inline]
    pub(super) fn report_device_writes(&mut self) {
        let Some(writes) = self.ram.device_writes.as_mut().map(std::mem::take) else { return };
        for offsets in writes {
            let addresses = RAM_BASE + offsets.start..RAM_BASE + offsets.end;
            let is_hit = |watch: &Watch| {
                watch.is_physical
                    && watch.kind != AccessKind::Read
                    && watch.overlaps(addresses.start, offsets.end - offsets.start)
            };
            if self.interest().device_writes || self.interest().watches.iter().any(is_hit) {
                self.for_each_observer(|observer, machine| observer.device_write(machine, addresses.clone()));
            }
        }
    }
}

/// A running checksum of the registers before every instruction. It reveals a register that differs between two
/// executions only briefly. It is far slower than [`Machine::hash_registers`], but works on every host, and ignores a
/// write that changes nothing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RegisterTrace(u64);

impl Observer for RegisterTrace {
    fn interest(&self) -> Interest {
        Interest { instructions: true, ..Interest::default() }
    }

    fn instruction(&mut self, machine: &Machine) {
        self.0 =
            (self.0.rotate_left(1) ^ machine.hart().trace_checksum()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// Collects, for each console byte, the icount after the instruction that printed it.
#[derive(Debug, Default)]
pub struct ConsoleIcounts {
    /// The icounts so far.
    pub icounts: Vec<u64>,
    bytes_max: usize,
}

impl ConsoleIcounts {
    /// Creates an observer that ignores all but the first `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> ConsoleIcounts {
        ConsoleIcounts { icounts: vec![], bytes_max }
    }
}

impl Observer for ConsoleIcounts {
    fn console(&mut self, machine: &Machine, bytes: &[u8]) {
        let count = bytes.len().min(self.bytes_max - self.icounts.len());
        self.icounts.extend(std::iter::repeat_n(machine.icount() + 1, count));
    }
}
