//! Finds the accesses of the built-in machine to a range of memory.

use super::hits::{Hits, hit_at};
use heddle_observe::hits::{AccessFilter, Kind, RawHit, number};
use heddle_observe::job::Job;
use heddle_observe::shadow::{Comparison, Ram, SHADOW_BYTES_MAX, Shadow};
use heddle_replay_engine::machine::hart::Trap;
use heddle_replay_engine::machine::observe::{AccessKind, Interest, MemoryAccess, Observer, Watch};
use heddle_replay_engine::machine::{Machine, RAM_BASE, ram::PAGE};
use std::ops::Range;
use std::sync::Arc;

/// The number of instructions between two comparisons of the memory with its copy, for each watched page.
const COMPARISON_INSTRUCTIONS: u64 = 100_000;

/// An observer that lists accesses. For writes, it also watches the RAM behind a virtual range, and compares the range
/// with a copy in case that RAM has changed before it was watched.
pub(super) struct AccessFinder {
    filter: AccessFilter,
    job: Arc<Job>,
    pub(super) hits: Hits,
    shadow: Shadow,
    compared_at: u64,
    /// The physical ranges to which a watched virtual range is mapped.
    aliases: Vec<Watch>,
}

/// The machine's RAM, whose locations are physical addresses.
struct MachineRam<'a> {
    machine: &'a Machine,
    is_physical: bool,
}

impl Ram for MachineRam<'_> {
    fn locate(&self, address: u64, bytes: usize) -> Option<u64> {
        let physical =
            if self.is_physical { address } else { self.machine.view().translate_as_supervisor(address)? };
        self.machine.ram().slice(physical.checked_sub(RAM_BASE)?, bytes).map(|_| physical)
    }

    fn contents(&self, location: u64, bytes: usize) -> &[u8] {
        self.machine.ram().slice(location - RAM_BASE, bytes).expect("`locate` has checked the range")
    }
}

impl AccessFinder {
    pub(super) fn new(filter: AccessFilter, job: Arc<Job>, machine: &Machine, hits: Hits) -> AccessFinder {
        let shadow = Shadow::new(filter, false);
        AccessFinder { filter, job, hits, shadow, compared_at: machine.icount(), aliases: vec![] }
    }

    /// Lists the changes that no hit explains. Returns the icount at which to call this again.
    pub(super) fn compare(&mut self, machine: &Machine) -> u64 {
        let ram = self.ram(machine);
        let icount = machine.icount();
        let since = std::mem::replace(&mut self.compared_at, icount);
        self.shadow.remap(&ram, since);
        let comparison = Comparison { icount, since, cause: None, includes_unmapped: false };
        self.shadow.compare(&ram, comparison, self.job.window, |hit| _ = self.hits.push(machine, hit));

        self.aliases.clear();
        for (_, address, bytes, _) in self.shadow.parts().filter(|_| !self.filter.is_physical) {
            match self.aliases.last_mut() {
                Some(last) if last.address + last.bytes == address => last.bytes += bytes,
                _ => self.aliases.push(Watch { address, bytes, is_physical: true, kind: AccessKind::Write }),
            }
        }
        let pages = self.filter.bytes.min(SHADOW_BYTES_MAX).div_ceil(PAGE as u64);
        let doubt = self.job.doubts.get(self.job.doubts.partition_point(|[from, _]| *from <= icount));
        let limits =
            [doubt.map(|[from, _]| *from), Some(self.job.window.before).filter(|before| *before > icount)];
        limits.into_iter().flatten().fold(icount + COMPARISON_INSTRUCTIONS * pages, u64::min)
    }

    fn ram<'a>(&self, machine: &'a Machine) -> MachineRam<'a> {
        MachineRam { machine, is_physical: self.filter.is_physical }
    }

    /// Reports the part of a write to physical memory that the watched addresses refer to.
    fn report_physical(&mut self, machine: &Machine, hit: RawHit, written: Range<u64>) {
        let overlap = |physical: u64, bytes: u64| {
            written.start.max(physical)..written.end.min(physical.saturating_add(bytes))
        };
        let ram = self.ram(machine);
        self.shadow.remap(&ram, self.compared_at);
        if self.filter.is_physical {
            return self.report(machine, hit, 0, overlap(self.filter.address, self.filter.bytes));
        }
        let doubt = self.job.doubts.get(self.job.doubts.partition_point(|[_, to]| *to <= hit.icount));
        let is_in_doubt = doubt.is_some_and(|[from, _]| *from <= hit.icount);
        let parts = self.shadow.parts().filter(|(.., is_mapped)| *is_mapped || is_in_doubt);
        let parts = parts
            .map(|(address, physical, bytes, _)| (address.wrapping_sub(physical), overlap(physical, bytes)));
        let parts = Vec::from_iter(parts.filter(|(_, overlap)| !overlap.is_empty()));
        parts.into_iter().for_each(|(distance, overlap)| self.report(machine, hit, distance, overlap));
    }

    /// Reports a write to RAM whose watched address is `distance` above its physical one.
    fn report(&mut self, machine: &Machine, hit: RawHit, distance: u64, written: Range<u64>) {
        let access = (written.start.wrapping_add(distance), written.end - written.start);
        self.shadow.accept(&self.ram(machine), access, hit.icount);
        let read =
            |_, bytes: usize| Some(number(machine.ram().slice(written.start - RAM_BASE, bytes)?, false));
        let selected = AccessFilter { clips: true, ..self.filter }.select(hit, access, read);
        selected.into_iter().for_each(|hit| _ = self.hits.push(machine, hit));
    }
}

impl Observer for AccessFinder {
    fn interest(&self) -> Interest {
        let AccessFilter { address, bytes, is_physical, is_write, .. } = self.filter;
        let kind = if is_write { AccessKind::Write } else { AccessKind::Read };
        Interest {
            watches: [&address]
                .into_iter()
                .chain(&self.job.copies)
                .map(|&address| Watch { address, bytes, is_physical, kind })
                .chain(self.aliases.clone())
                .collect(),
            device_writes: !is_physical && !self.shadow.is_empty(),
            ..Interest::default()
        }
    }

    fn access(&mut self, machine: &Machine, access: &MemoryAccess) {
        let &MemoryAccess { is_store, virtual_address, physical_address, value, .. } = access;
        let address = if self.filter.is_physical { physical_address } else { virtual_address };
        let hit = hit_at(machine, if is_store { Kind::Write } else { Kind::Read });
        let bytes = access.bytes as u64;
        let filter = self.filter.nearest(&self.job.copies, address);
        if !filter.overlaps(address, bytes) {
            let hit = RawHit { related: virtual_address, ..hit };
            return self.report_physical(machine, hit, physical_address..physical_address + bytes);
        }
        self.shadow.accept(&self.ram(machine), (address, bytes), hit.icount);
        let selected = filter.select(hit, (address, bytes), |skipped, _| Some(value >> (8 * skipped)));
        selected.into_iter().for_each(|hit| _ = self.hits.push(machine, hit));
    }

    fn device_write(&mut self, machine: &Machine, written: Range<u64>) {
        self.report_physical(machine, hit_at(machine, Kind::DeviceWrite), written);
    }

    /// Notices a mapping that lasts only briefly, such as that of a process between two system calls.
    fn trap(&mut self, machine: &Machine, _: Trap) {
        if self.filter.bytes <= PAGE as u64 {
            self.shadow.remap(&self.ram(machine), self.compared_at);
        }
    }
}
