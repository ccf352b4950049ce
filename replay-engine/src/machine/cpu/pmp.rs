//! Physical memory protection (PMP), with 16 entries and a granularity of 4 bytes as in QEMU.
//!
//! The lowest-numbered entry that overlaps an access determines whether it is allowed. If that entry covers
//! only part of the access, the access fails, even in M-mode and even if the entry is unlocked. A misaligned
//! access that crosses a page boundary is checked byte by byte. If no entry matches, the access is allowed in
//! M-mode and denied in S-mode and U-mode. The `mseccfg` register is not implemented.

use crate::machine::cpu::privilege::Privilege;
use crate::stored::stored;
use serde::Serialize;

/// The number of PMP entries.
pub const ENTRIES: usize = 16;
/// The writable bits of a `pmpaddr` register, which holds bits 55..2 of a physical address.
const ADDRESS: u64 = (1 << 54) - 1;

/// The bits of an entry's configuration byte in `pmpcfg`.
mod config {
    pub(in crate::machine) const R: u8 = 1;
    pub(in crate::machine) const W: u8 = 2;
    pub(in crate::machine) const RWX: u8 = 7;
    pub(in crate::machine) const MATCH: u8 = 3 << 3;
    pub(in crate::machine) const TOR: u8 = 1 << 3;
    pub(in crate::machine) const NA4: u8 = 2 << 3;
    pub(in crate::machine) const NAPOT: u8 = 3 << 3;
    pub(in crate::machine) const LOCKED: u8 = 1 << 7;
    pub(in crate::machine) const ALL: u8 = RWX | MATCH | LOCKED;
}

/// The PMP registers of a hart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pmp {
    configs: [u8; ENTRIES],
    addresses: [u64; ENTRIES],
}

stored!(Pmp { configs, addresses });

impl Pmp {
    /// Returns the configuration bytes of the eight entries starting at `first`, as in `pmpcfg0` or
    /// `pmpcfg2`.
    pub fn configs(&self, first: usize) -> u64 {
        (0..8).fold(0, |all, n| all | u64::from(self.configs[first + n]) << (8 * n))
    }

    /// Writes the configuration bytes of the eight entries starting at `first`. Locked entries are not
    /// changed, and the W bit is cleared unless the R bit is also set.
    pub fn set_configs(&mut self, first: usize, value: u64) {
        for (old, new) in self.configs[first..first + 8].iter_mut().zip(value.to_le_bytes()) {
            let unwritable = if new & config::R == 0 { config::W } else { 0 };
            if *old & config::LOCKED == 0 {
                *old = new & config::ALL & !unwritable;
            }
        }
    }

    /// Returns the `pmpaddr` register of an entry.
    pub fn address(&self, entry: usize) -> u64 {
        self.addresses[entry]
    }

    /// Writes the `pmpaddr` register of an entry. The write is ignored if the entry is locked, or if the next
    /// entry is a locked top-of-range (TOR) entry that uses this address as its base.
    pub fn set_address(&mut self, entry: usize, value: u64) {
        let locked_top = config::LOCKED | config::TOR;
        let is_base = self
            .configs
            .get(entry + 1)
            .is_some_and(|next| next & (config::LOCKED | config::MATCH) == locked_top);
        if self.configs[entry] & config::LOCKED == 0 && !is_base {
            self.addresses[entry] = value & ADDRESS;
        }
    }

    fn region(&self, entry: usize) -> Option<Region> {
        let config = self.configs[entry];
        let address = self.addresses[entry] & ADDRESS;
        let (first, last) = match config & config::MATCH {
            config::TOR => {
                let base = if entry == 0 { 0 } else { self.addresses[entry - 1] & ADDRESS };
                (base << 2, (address << 2).checked_sub(1)?)
            }
            config::NA4 => (address << 2, address << 2 | 3),
            config::NAPOT => {
                // The region has 8 bytes if `address` ends in a zero bit. Each trailing 1 bit of `address`
                // doubles the size.
                let ones = address.trailing_ones();
                let first = (address & !((1u64 << ones) - 1)) << 2;
                (first, first + ((8u64 << ones) - 1))
            }
            _ => return None,
        };
        // Shift R, W and X to the positions that they have in a page-table entry.
        let permissions = (config & config::RWX) << 1;
        (first <= last).then_some(Region {
            first,
            last,
            permissions,
            is_locked: config & config::LOCKED != 0,
        })
    }
}

/// The address range `first..=last` and the permissions of one PMP entry.
#[derive(Clone, Copy, Debug)]
struct Region {
    first: u64,
    last: u64,
    permissions: u8,
    is_locked: bool,
}

impl Region {
    fn is_aligned_to(&self, bytes: u64) -> bool {
        self.first % bytes == 0 && (self.last + 1) % bytes == 0
    }
}

/// Read, write and execute permission, in the bit positions of a page-table entry.
const ALL_PERMISSIONS: u8 = 0b1110;

/// The active PMP regions in priority order. They are derived from [`Pmp`] and are not stored in snapshots.
#[derive(Debug)]
pub(in crate::machine) struct Regions {
    list: Vec<Region>,
    splits_pages: bool,
    can_deny_machine: bool,
}

impl Regions {
    pub(in crate::machine) fn new(pmp: &Pmp) -> Regions {
        let list: Vec<Region> = (0..ENTRIES).filter_map(|entry| pmp.region(entry)).collect();
        let splits_pages = list.iter().any(|region| !region.is_aligned_to(4096));
        let denies = |region: &Region| region.is_locked && region.permissions != ALL_PERMISSIONS;
        Regions { splits_pages, can_deny_machine: splits_pages || list.iter().any(denies), list }
    }

    /// Returns whether PMP can deny any M-mode access, either through a locked entry or because a region
    /// boundary falls inside a page. If it cannot, M-mode accesses skip the PMP check.
    pub(in crate::machine) fn can_deny_machine(&self) -> bool {
        self.can_deny_machine
    }

    /// Returns the permissions that `mode` has for `first..=last`, or `None` if the matching region covers
    /// only part of that range.
    pub(in crate::machine) fn permissions(&self, first: u64, last: u64, mode: Privilege) -> Option<u8> {
        let is_machine = mode == Privilege::Machine;
        let touched = self.list.iter().find(|region| region.first <= last && first <= region.last);
        match touched {
            None => Some(if is_machine { ALL_PERMISSIONS } else { 0 }),
            Some(region) if first < region.first || region.last < last => None,
            Some(region) if is_machine && !region.is_locked => Some(ALL_PERMISSIONS),
            Some(region) => Some(region.permissions),
        }
    }

    /// Returns whether the same PMP permissions apply to every address in the physical page.
    pub(in crate::machine) fn is_uniform_page(&self, page: u64, mode: Privilege) -> bool {
        !self.splits_pages || self.permissions(page << 12, page << 12 | 0xfff, mode).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pmp(entries: &[(u8, u64)]) -> Pmp {
        let mut pmp = Pmp::default();
        for (n, (config, address)) in entries.iter().enumerate() {
            pmp.set_address(n, *address);
            pmp.set_configs(0, pmp.configs(0) | u64::from(*config) << (8 * n));
        }
        pmp
    }

    #[test]
    fn decodes_entries_into_address_ranges() {
        let ones = u64::MAX;
        let cases: [(&[(u8, u64)], Option<(u64, u64)>); 9] = [
            (&[(0x00, 5)], None),
            (&[(0x10, 5)], Some((20, 23))),
            (&[(0x18, 0b100)], Some((16, 23))),
            (&[(0x18, 0b101)], Some((16, 31))),
            (&[(0x18, ones)], Some((0, (1 << 57) - 1))),
            (&[(0x08, 4)], Some((0, 15))),
            (&[(0x08, 0)], None),
            (&[(0x00, 4), (0x08, 6)], Some((16, 23))),
            (&[(0x00, 6), (0x08, 4)], None),
        ];
        for (entries, expected) in cases {
            let regions = Regions::new(&pmp(entries));
            let found = regions.list.first().map(|region| (region.first, region.last));
            assert_eq!(found, expected, "{entries:x?}");
        }
    }

    #[test]
    fn first_overlapping_entry_determines_permissions() {
        // In priority order: no access to 0x1000..=0x1fff, read-only access to 0x1000..=0x2fff, and a locked
        // execute-only entry for all addresses.
        let napot = |from: u64, bytes: u64| from >> 2 | (bytes / 8 - 1);
        let regions =
            Regions::new(&pmp(&[(0x18, napot(0x1000, 0x1000)), (0, 0x400), (0x09, 0xc00), (0x9c, u64::MAX)]));
        let cases = [
            (0x1000, 8, Some(0), Some(ALL_PERMISSIONS)),
            (0x2000, 8, Some(2), Some(ALL_PERMISSIONS)),
            (0x2fff, 1, Some(2), Some(ALL_PERMISSIONS)),
            (0x3000, 8, Some(8), Some(8)),
            (0x0fff, 1, Some(8), Some(8)),
            (0x0ffc, 8, None, None),
            (0x2ffc, 8, None, None),
        ];
        for (at, bytes, supervisor, machine) in cases {
            assert_eq!(
                regions.permissions(at, at + bytes - 1, Privilege::Supervisor),
                supervisor,
                "S at {at:#x}"
            );
            assert_eq!(regions.permissions(at, at + bytes - 1, Privilege::Machine), machine, "M at {at:#x}");
        }
        assert!(regions.can_deny_machine() && regions.is_uniform_page(1, Privilege::User));
    }

    #[test]
    fn machine_mode_is_checked_only_if_an_entry_can_deny_it() {
        let page = 0x1ff;
        let cases = [
            (0x18, page, false),
            (0x9f, page, false),
            (0x98, page, true),
            (0x18, 0, true),
            (0x1f, page >> 1, true),
            (0x17, page, true),
        ];
        for (config, address, denies) in cases {
            let regions = Regions::new(&pmp(&[(config, address)]));
            assert_eq!(regions.can_deny_machine(), denies, "{config:#x} at {address:#x}");
        }
        assert!(!Regions::new(&Pmp::default()).can_deny_machine());
    }

    #[test]
    fn ignores_writes_to_locked_entries_and_write_only_permissions() {
        let mut pmp = pmp(&[(0, 1), (0x8f, 2), (0x1f, 3)]);
        for entry in 0..3 {
            pmp.set_address(entry, u64::MAX);
        }
        pmp.set_configs(0, 0xff_ff_7f);
        assert_eq!([0, 1, 2].map(|entry| pmp.address(entry)), [1, 2, (1 << 54) - 1]);
        assert_eq!(pmp.configs(0), 0x9f_8f_1f);
        let mut pmp = Pmp::default();
        pmp.set_configs(8, 0x1a_1b << 48);
        assert_eq!(pmp.configs(8), 0x18_1b << 48);
        assert_eq!(pmp.configs(0), 0);
    }
}
