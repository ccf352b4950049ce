//! The internal functions of QEMU that give the icount, the clock and the guest's RAM. A build with modules exports them,
//! and an unstripped one has them in its symbol table.

use crate::api::{Handle, PAGE, symbol};
use crate::cpus::running;
use core::ffi::{CStr, c_int, c_void};
use core::ptr::null_mut;

pub type RunStateCallback = extern "C" fn(*mut c_void, bool, c_int);

unsafe extern "C" {
    safe fn pthread_self() -> usize;
}

/// The function that walks the guest's page tables. QEMU 11.1 has only the second, and versions before 10.1 only the first.
enum Walker {
    Page(unsafe extern "C" fn(Handle, u64) -> u64),
    Address(unsafe extern "C" fn(u64, *mut u64) -> bool),
}

pub struct Internals {
    /// The distance from a thread's descriptor to its `current_cpu`, which is the same for all threads.
    current_cpu_offset: usize,
    cpu: extern "C" fn(c_int) -> Handle,
    read_virtual: unsafe extern "C" fn(Handle, u64, *mut u8, usize, bool) -> c_int,
    walker: Walker,
    find_ram: unsafe extern "C" fn(*mut Handle, u64, u64, Handle) -> *const u8,
    release_region: unsafe extern "C" fn(Handle),
    pub on_run_state: extern "C" fn(RunStateCallback, *mut c_void) -> Handle,
    update_icount: unsafe extern "C" fn(Handle),
    icount: unsafe extern "C" fn() -> u64,
    clock: unsafe extern "C" fn() -> u64,
    pub icount_to_ns: extern "C" fn(u64) -> u64,
}

impl Internals {
    /// Looks up the functions. Returns the name of the first that is missing.
    pub fn find() -> Result<Internals, &'static CStr> {
        // SAFETY: the fields have the types that QEMU declares.
        unsafe {
            let walker = symbol(c"cpu_get_phys_page_debug").map(Walker::Page);
            Ok(Internals {
                icount: symbol(c"icount_get_raw")?,
                current_cpu_offset: symbol::<usize>(c"current_cpu")?.wrapping_sub(pthread_self()),
                cpu: symbol(c"qemu_get_cpu")?,
                read_virtual: symbol(c"cpu_memory_rw_debug")?,
                walker: walker.or_else(|_| symbol(c"qemu_plugin_translate_vaddr").map(Walker::Address))?,
                find_ram: symbol(c"gpa2hva")?,
                release_region: symbol(c"memory_region_unref")?,
                on_run_state: symbol(c"qemu_add_vm_change_state_handler")?,
                update_icount: symbol(c"icount_update")?,
                clock: symbol(c"icount_get")?,
                icount_to_ns: symbol(c"icount_to_ns")?,
            })
        }
    }

    /// Returns the address of the calling thread's `current_cpu`.
    #[inline(always)]
    pub fn current_cpu(&self) -> *mut Handle {
        pthread_self().wrapping_add(self.current_cpu_offset) as *mut Handle
    }

    pub fn running_cpu(&self) -> Handle {
        (self.cpu)(running().into())
    }

    /// Returns the icount at the end of the block that is executing.
    pub fn icount_after_block(&self) -> u64 {
        self.read_counter(self.icount)
    }

    /// Returns the guest's clock at the end of the block that is executing.
    pub fn clock_after_block(&self) -> u64 {
        self.read_counter(self.clock)
    }

    /// Returns the guest's clock while the CPU is paused.
    pub fn paused_clock(&self) -> u64 {
        // SAFETY: the function may be called on any thread.
        unsafe { (self.clock)() }
    }

    /// Returns the icount while the CPU is paused.
    pub fn paused_icount(&self) -> u64 {
        // SAFETY: the function may be called on any thread.
        unsafe { (self.icount)() }
    }

    /// QEMU refuses to read its counters within a block, but only if the calling thread has a current CPU.
    fn read_counter(&self, read: unsafe extern "C" fn() -> u64) -> u64 {
        let current_cpu = self.current_cpu();
        // SAFETY: this is the vCPU thread, and the variable is restored before QEMU can read it again.
        unsafe {
            (self.update_icount)(*current_cpu);
            let cpu = current_cpu.replace(null_mut());
            let value = read();
            current_cpu.write(cpu);
            value
        }
    }

    /// Walks the guest's page tables, whose pages must have 4 KiB.
    pub fn translate(&self, address: u64) -> Option<u64> {
        // SAFETY: the CPU is paused or this is its thread, and `current_cpu` is restored before QEMU can read it again.
        unsafe {
            match self.walker {
                Walker::Page(physical_page) => {
                    let page = physical_page(self.running_cpu(), address / PAGE * PAGE);
                    (page != u64::MAX).then_some((page / PAGE * PAGE) | (address % PAGE))
                }
                Walker::Address(physical_address) => {
                    let mut physical = 0;
                    let previous = self.current_cpu().replace(self.running_cpu());
                    let is_mapped = physical_address(address, &mut physical);
                    self.current_cpu().write(previous);
                    is_mapped.then_some(physical)
                }
            }
        }
    }

    /// Returns the address in this process of a range of physical memory, if all of that is RAM or ROM.
    pub fn host_address(&self, physical: u64, bytes: usize) -> Option<u64> {
        let mut region = null_mut();
        // SAFETY: the function accepts a null pointer for its error, and returns a reference to the region on success.
        unsafe {
            let found = (self.find_ram)(&mut region, physical, bytes as u64, null_mut());
            (!found.is_null()).then(|| (self.release_region)(region)).map(|()| found as u64)
        }
    }

    /// Fills `out` from the running CPU's virtual memory, which may be a device.
    pub fn read(&self, address: u64, out: &mut [u8]) -> Option<()> {
        // SAFETY: the buffer has the given length.
        let status =
            unsafe { (self.read_virtual)(self.running_cpu(), address, out.as_mut_ptr(), out.len(), false) };
        (status == 0).then_some(())
    }
}
