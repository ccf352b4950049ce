//! Loads, stores and instruction fetches: address translation and PMP checks, then RAM or device access.
//!
//! For S-mode and U-mode, the TLB caches the combined page-table and PMP permissions of a whole page, even if
//! translation is off. A page that contains a PMP region boundary is never cached, so every access to it is
//! checked.

use crate::machine::cpu::page_table::{Access, AccessRules, Leaf, NO_PAGE, pte};
use crate::machine::cpu::privilege::Privilege;
use crate::machine::hart::{Hart, TLB_ENTRIES, TlbEntry, Trap, envcfg, status};
use crate::machine::pmp::Regions;
use crate::machine::ram::PAGE;
use crate::machine::{HostInterface, Machine, RAM_BASE};
use heddle_jit::MmuIndex;

impl Machine {
    /// Recomputes how data accesses are translated. Call this after `mstatus`, `satp` or the privilege mode
    /// changes.
    pub(in crate::machine) fn update_paging(&mut self) {
        if let Some(footprint) = &mut self.footprint {
            footprint.note_satp(self.hart.satp);
        }
        let mode = self.hart.data_mode();
        let is_unchecked = mode == Privilege::Machine && !self.exec.regions.can_deny_machine();
        self.exec.data_paging = (!is_unchecked).then_some(mode);
        let data_index = match self.mmu_index(mode) {
            MmuIndex::Bare => MmuIndex::Bare,
            _ if self.hart.mstatus & status::MXR != 0 => MmuIndex::Uncached,
            MmuIndex::Supervisor if self.hart.mstatus & status::SUM != 0 => MmuIndex::SupervisorSum,
            index => index,
        };
        self.exec.fast_tlb.select(data_index, self.mmu_index(self.hart.mode));
        if self.hart.fetch_page.is_none() {
            self.exec.code_vpn = NO_PAGE;
        }
        self.exec.check_requested = true;
    }

    /// Returns the set of the fast TLB for accesses with the privileges of `mode`.
    fn mmu_index(&self, mode: Privilege) -> MmuIndex {
        match mode {
            Privilege::User => MmuIndex::User,
            Privilege::Supervisor => MmuIndex::Supervisor,
            // The architectural TLB has no M-mode entries to copy, so PMP must check every access.
            Privilege::Machine if self.exec.regions.can_deny_machine() => MmuIndex::Uncached,
            Privilege::Machine => MmuIndex::Bare,
        }
    }

    /// Rebuilds the PMP regions after a PMP register changes, and flushes the TLB because it caches PMP
    /// permissions.
    pub(in crate::machine) fn update_pmp(&mut self) {
        self.exec.regions = Regions::new(&self.hart.pmp);
        self.flush_translations();
        self.update_paging();
    }

    /// Returns the physical address for a data access of `len` bytes, which must be within one page.
    #[inline(always)]
    pub(in crate::machine) fn translate(&mut self, va: u64, access: Access, len: u64) -> Result<u64, Trap> {
        match self.exec.data_paging {
            None => Ok(va),
            Some(Privilege::Machine) => self.walk(va, access, len, Privilege::Machine),
            Some(mode) => self.translate_paged(va, access, len, mode),
        }
    }

    /// Returns the physical address for fetching two instruction bytes at `va`.
    fn translate_fetch(&mut self, va: u64) -> Result<u64, Trap> {
        match self.hart.mode {
            Privilege::Machine if !self.exec.regions.can_deny_machine() => Ok(va),
            Privilege::Machine => self.walk(va, Access::Fetch, 2, Privilege::Machine),
            mode => self.translate_paged(va, Access::Fetch, 2, mode),
        }
    }

    #[inline]
    fn translate_paged(&mut self, va: u64, access: Access, len: u64, mode: Privilege) -> Result<u64, Trap> {
        let vpn = va >> 12;
        let entry = self.hart.tlb[vpn as usize % TLB_ENTRIES];
        if entry.vpn == vpn && self.hart.allows(u64::from(entry.permissions), access, mode) {
            return Ok(entry.ppn << 12 | va & 0xfff);
        }
        self.walk(va, access, len, mode)
    }

    /// After a successful access at RAM offset `at`, adds its page to the fast TLB if the same kind of access
    /// would succeed anywhere in that page. That is the case if the access needs no permission check, or if
    /// the page's entry in the architectural TLB allows the access.
    pub(in crate::machine) fn fill_fast_tlb(&mut self, va: u64, at: u64, access: Access) {
        let vpn = va >> 12;
        let page = at as usize / PAGE;
        let ppn = (RAM_BASE + at) >> 12;
        let paging = if access == Access::Fetch { Some(self.hart.mode) } else { self.exec.data_paging };
        let allows = |access: Access| match paging {
            // If PMP must check M-mode, the selected set is `Uncached`, and `insert` does nothing.
            None | Some(Privilege::Machine) => vpn == ppn,
            Some(mode) => {
                let entry = &self.hart.tlb[vpn as usize % TLB_ENTRIES];
                (entry.vpn, entry.ppn) == (vpn, ppn)
                    && self.hart.allows(entry.permissions.into(), access, mode)
            }
        };
        // Native code also loads through an entry for stores.
        let can_store = || self.ram.allows_fast_stores(page) && allows(Access::Load);
        if allows(access) && (access != Access::Store || can_store()) {
            let is_watched = self.interest().watches_page(va, RAM_BASE + at, access);
            self.exec.fast_tlb.insert(va, page, access, is_watched);
        }
    }

    /// Flushes the translations of the page that contains `va` from both the architectural TLB and the fast TLB.
    pub(in crate::machine) fn flush_page(&mut self, va: u64) {
        self.hart.flush_page(va, |vpn| self.exec.fast_tlb.flush_entry(vpn));
    }

    /// Flushes both the architectural TLB and the fast TLB.
    pub(in crate::machine) fn flush_translations(&mut self) {
        self.hart.flush_tlb();
        self.exec.fast_tlb.flush();
    }

    /// Handles a TLB miss: walks the page table, checks PMP, and fills the TLB if the permissions apply to
    /// the whole page.
    #[cold]
    fn walk(&mut self, va: u64, access: Access, len: u64, mode: Privilege) -> Result<u64, Trap> {
        let mut entry =
            if self.hart.is_bare(mode) { bare_page(va, mode) } else { self.walk_table(va, access, mode)? };
        let pa = entry.ppn << 12 | va & 0xfff;
        let page_permissions = self.exec.regions.permissions(entry.ppn << 12, entry.ppn << 12 | 0xfff, mode);
        let permissions =
            page_permissions.or_else(|| self.exec.regions.permissions(pa, pa + (len - 1), mode)).unwrap_or(0);
        if u64::from(permissions) & access.permission() == 0 {
            return Err(access.access_fault(va));
        }
        // Do not add a page to the TLB if PMP makes it execute-only. With `mstatus.MXR` set, a TLB hit would
        // let the guest read the page, although PMP forbids that.
        let is_unreadable = u64::from(permissions) & (pte::R | pte::X) == pte::X;
        if page_permissions.is_some() && mode != Privilege::Machine && !is_unreadable {
            entry.permissions &= permissions | pte::U as u8;
            self.hart.tlb[entry.vpn as usize % TLB_ENTRIES] = entry;
            self.exec.fast_tlb.flush_entry(entry.vpn);
        }
        Ok(pa)
    }

    /// Walks the page table and sets the A and D bits, or raises a page fault if software manages those bits.
    fn walk_table(&mut self, va: u64, access: Access, mode: Privilege) -> Result<TlbEntry, Trap> {
        let leaf = self.view().find_leaf(va, access, mode)?;
        let Leaf { at, entry, level, .. } = leaf;
        let mut updated = entry | pte::A;
        if access == Access::Store {
            updated |= pte::D;
        }
        if updated != entry {
            if self.hart.menvcfg & envcfg::ADUE == 0 {
                return Err(access.page_fault(va));
            }
            self.view().check_pte_access(at, Access::Store).ok_or(access.access_fault(va))?;
            self.ram.store::<8>(at, updated).ok_or(access.access_fault(va))?;
            self.report_device_writes();
            self.exec.check_requested |= self.ram.has_stale_code();
        }
        let vpn = va >> 12;
        let ppn = leaf.address(va) >> 12;
        let mut permissions = (updated & (pte::R | pte::X | pte::U)) as u8;
        if updated & pte::D != 0 {
            permissions |= (updated & pte::W) as u8;
        }
        Ok(TlbEntry { vpn, ppn, permissions, level })
    }

    /// Loads an `N`-byte value, zero-extended, through the fast TLB. Returns `None` on a miss.
    #[inline(always)]
    pub(in crate::machine) fn load_fast<const N: usize>(&self, va: u64) -> Option<u64> {
        self.ram.load::<N>(self.exec.fast_tlb.find::<N>(va, Access::Load)?)
    }

    /// Stores an `N`-byte value through the fast TLB. Returns `false` on a miss.
    #[inline(always)]
    pub(in crate::machine) fn store_fast<const N: usize>(&mut self, va: u64, value: u64) -> bool {
        let at = self.exec.fast_tlb.find::<N>(va, Access::Store);
        at.and_then(|at| self.ram.store_untracked::<N>(at, value)).is_some()
    }

    /// Loads an `N`-byte value, zero-extended, from virtual address `va`.
    pub(in crate::machine) fn load<const N: usize>(
        &mut self,
        va: u64,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        if let Some(value) = self.load_fast::<N>(va) {
            return Ok(value);
        }
        self.load_slow::<N>(va, host)
    }

    #[inline(never)]
    fn load_slow<const N: usize>(&mut self, va: u64, host: &mut dyn HostInterface) -> Result<u64, Trap> {
        if va as usize & (N - 1) != 0 && (va as usize & 0xfff) + N > 4096 {
            return self.load_across_pages(va, N);
        }
        let pa = self.translate(va, Access::Load, N as u64)?;
        let at = pa.wrapping_sub(RAM_BASE);
        let value = match self.ram.load::<N>(at) {
            Some(value) => {
                self.fill_fast_tlb(va, at, Access::Load);
                value
            }
            None => self.load_device(va, pa, N, host)?,
        };
        self.report_access(Access::Load, va, pa, N, value);
        Ok(value)
    }

    /// Stores the low `N` bytes of `value` at virtual address `va`.
    pub(in crate::machine) fn store<const N: usize>(
        &mut self,
        va: u64,
        value: u64,
        host: &mut dyn HostInterface,
    ) -> Result<(), Trap> {
        if self.store_fast::<N>(va, value) {
            return Ok(());
        }
        self.store_slow::<N>(va, value, host)
    }

    #[inline(never)]
    fn store_slow<const N: usize>(
        &mut self,
        va: u64,
        value: u64,
        host: &mut dyn HostInterface,
    ) -> Result<(), Trap> {
        if va as usize & (N - 1) != 0 && (va as usize & 0xfff) + N > 4096 {
            return self.store_across_pages(va, value, N);
        }
        let pa = self.translate(va, Access::Store, N as u64)?;
        let at = pa.wrapping_sub(RAM_BASE);
        match self.ram.store_by_hart::<N>(at, value) {
            Some(()) => {
                self.fill_fast_tlb(va, at, Access::Store);
                // HTIF may answer by overwriting the stored value, so the store must be reported first.
                self.report_access(Access::Store, va, pa, N, value);
                if self.ram.has_stale_code() {
                    self.handle_tracked_store(pa, N);
                }
            }
            None => {
                self.store_device(va, pa, N, value, host)?;
                self.report_access(Access::Store, va, pa, N, value);
            }
        }
        Ok(())
    }

    /// Performs a load that crosses a page boundary. Both pages are translated before any byte is read. On a
    /// fault, the trap value is the address of the first inaccessible byte.
    #[cold]
    fn load_across_pages(&mut self, va: u64, len: usize) -> Result<u64, Trap> {
        let addresses = self.translate_bytes(va, len, Access::Load)?;
        let mut value = 0;
        for (i, pa) in addresses.into_iter().take(len).enumerate() {
            let byte = self.ram.load::<1>(pa.wrapping_sub(RAM_BASE));
            value |= byte.ok_or(Access::Load.access_fault(va.wrapping_add(i as u64)))? << (8 * i);
        }
        self.report_split_access(Access::Load, va, &addresses[..len], value);
        Ok(value)
    }

    #[cold]
    fn store_across_pages(&mut self, va: u64, value: u64, len: usize) -> Result<(), Trap> {
        let addresses = self.translate_bytes(va, len, Access::Store)?;
        let end = self.ram.len() as u64;
        let first_outside_ram = addresses.iter().take(len).position(|pa| pa.wrapping_sub(RAM_BASE) >= end);
        if let Some(i) = first_outside_ram {
            return Err(Access::Store.access_fault(va.wrapping_add(i as u64)));
        }
        for (i, pa) in addresses.into_iter().take(len).enumerate() {
            let stored = self.ram.store_by_hart::<1>(pa.wrapping_sub(RAM_BASE), value >> (8 * i));
            stored.expect("the store failed although its address is in RAM");
            if self.ram.has_stale_code() {
                self.handle_tracked_store(pa, 1);
            }
        }
        self.report_split_access(Access::Store, va, &addresses[..len], value);
        Ok(())
    }

    fn translate_bytes(&mut self, va: u64, len: usize, access: Access) -> Result<[u64; 8], Trap> {
        let mut addresses = [0; 8];
        for (i, address) in addresses.iter_mut().enumerate().take(len) {
            *address = self.translate(va.wrapping_add(i as u64), access, 1)?;
        }
        Ok(addresses)
    }

    /// Returns the physical page number for fetching the instruction at `pc`.
    ///
    /// The result is cached in `Hart::fetch_page`. Snapshots include that field, because the hart keeps using
    /// it even after the TLB evicts the translation. A page that contains a PMP region boundary is not
    /// cached.
    pub(in crate::machine) fn fetch_ppn(&mut self, pc: u64) -> Result<u64, Trap> {
        let vpn = pc >> 12;
        if let Some((page, ppn)) = self.hart.fetch_page
            && page == vpn
        {
            return Ok(ppn);
        }
        let ppn = self.translate_fetch(pc)? >> 12;
        self.hart.fetch_page = self.exec.regions.is_uniform_page(ppn, self.hart.mode).then_some((vpn, ppn));
        Ok(ppn)
    }

    /// Reads two instruction bytes from RAM or ROM.
    pub(in crate::machine) fn read_halfword(&self, pa: u64) -> Option<u32> {
        let bits = self.ram.load::<2>(pa.wrapping_sub(RAM_BASE)).or_else(|| self.rom.load(pa, 2));
        bits.map(|bits| bits as u32)
    }

    /// Fetches the encoding of the instruction at `pc`, whose upper half may be on the next page.
    pub(in crate::machine) fn fetch_bits(&mut self, pc: u64) -> Result<u32, Trap> {
        let fault = Access::Fetch.access_fault(pc);
        let pa = self.fetch_ppn(pc)? << 12 | pc & 0xfff;
        let low = self.read_halfword(pa).ok_or(fault)?;
        if low & 3 != 3 {
            return Ok(low);
        }
        let upper = pc.wrapping_add(2);
        let is_translated = upper & 0xfff != 0 && self.hart.fetch_page.is_some();
        let pa = if is_translated { pa + 2 } else { self.translate_fetch(upper)? };
        let fault = Access::Fetch.access_fault(upper);
        let high = self.read_halfword(pa).ok_or(fault)?;
        Ok(low | high << 16)
    }
}

impl Hart {
    /// Returns the effective privilege mode for loads and stores, taking `mstatus.MPRV` into account.
    pub(in crate::machine) fn data_mode(&self) -> Privilege {
        if self.mstatus & status::MPRV != 0 {
            Privilege::from_bits(self.mstatus >> status::MPP_SHIFT)
        } else {
            self.mode
        }
    }

    /// Returns whether address translation is off for `mode`.
    pub(in crate::machine) fn is_bare(&self, mode: Privilege) -> bool {
        mode == Privilege::Machine || self.satp >> 60 == 0
    }

    /// Returns whether the permission bits of a page-table entry allow an access in `mode`.
    #[inline(always)]
    pub(in crate::machine) fn allows(&self, bits: u64, access: Access, mode: Privilege) -> bool {
        let readable = if self.mstatus & status::MXR != 0 { pte::R | pte::X } else { pte::R };
        let required = if access == Access::Load { readable } else { access.permission() };
        let user_page = bits & pte::U != 0;
        let mode_allowed = match mode {
            Privilege::User => user_page,
            _ if access == Access::Fetch => !user_page,
            _ => !user_page || self.mstatus & status::SUM != 0,
        };
        bits & required != 0 && mode_allowed
    }
}

/// Returns an identity mapping for the page of `va` with all permissions. The caller still has to apply PMP.
fn bare_page(va: u64, mode: Privilege) -> TlbEntry {
    let user_bit = if mode == Privilege::User { pte::U } else { 0 };
    let permissions = (pte::R | pte::W | pte::X | user_bit) as u8;
    TlbEntry { vpn: va >> 12, ppn: va >> 12, permissions, level: 0 }
}
