//! Gives QEMU 7.2 the access to registers that later versions offer to plugins. This relies on the layout of a few of its
//! structures, which is checked before use.

use super::{Array, Reader};
use crate::api::{Handle, symbol};
use core::ffi::{CStr, c_char, c_int, c_uint, c_void};
use core::slice::from_raw_parts;

/// The number of words of a `CPUState` among which `env_ptr` lies.
const STATE_WORDS: usize = 128;
const HELPER_NAME: &[u8] = b"plugin_vcpu_udata_cb\0";
/// `TCG_CALL_NO_READ_GLOBALS` and `TCG_CALL_NO_WRITE_GLOBALS`.
const IGNORES_REGISTERS: c_uint = 1;
const READS_REGISTERS: c_uint = 2;
const PT_LOAD: u32 = 1;
const PT_GNU_RELRO: u32 = 0x6474_e552;
const READ_WRITE: c_int = 3;

/// `GDBRegisterState`: a group of registers besides the core ones.
#[repr(C)]
struct Group {
    first: c_int,
    count: c_int,
    read: Reader,
    write: usize,
    description: *const c_char,
    next: Option<&'static Group>,
}

/// The start of `dl_phdr_info`.
#[repr(C)]
struct Object {
    base: usize,
    name: *const c_char,
    segments: *const Segment,
    count: u16,
}

/// `Elf64_Phdr`.
#[repr(C)]
struct Segment {
    kind: u32,
    flags: u32,
    offset: usize,
    address: usize,
    physical_address: usize,
    file_bytes: usize,
    bytes: usize,
    alignment: usize,
}

unsafe extern "C" {
    fn dl_iterate_phdr(
        visit: extern "C" fn(&Object, usize, *mut c_void) -> c_int,
        data: *mut c_void,
    ) -> c_int;
    fn mprotect(start: usize, bytes: usize, protection: c_int) -> c_int;
    safe fn getpagesize() -> c_int;
}

/// Makes translated code store the guest's registers before it calls the plugin. Returns whether that has worked.
///
/// QEMU 7.2 ignores a callback's flags, and takes them from a constant `TCGHelperInfo` instead. This gives that constant
/// the flag that later versions use for `QEMU_PLUGIN_CB_R_REGS`.
pub fn store_registers_for_callbacks() -> bool {
    // SAFETY: the callback has the right type. Its first call, which is for the program, ends the iteration.
    unsafe { dl_iterate_phdr(change_helper, core::ptr::null_mut()) == 1 }
}

extern "C" fn change_helper(program: &Object, _: usize, _: *mut c_void) -> c_int {
    // SAFETY: only addresses within the program's segments are read, and no other thread uses the helper yet.
    unsafe {
        let ranges = |kind: u32| {
            let segments = from_raw_parts(program.segments, program.count.into()).iter();
            segments
                .filter(move |one| one.kind == kind)
                .map(|one| program.base + one.address..program.base + one.address + one.bytes)
        };
        let is_name = |at: usize| {
            ranges(PT_LOAD).any(|range| range.contains(&at) && at + HELPER_NAME.len() <= range.end)
                && from_raw_parts(at as *const u8, HELPER_NAME.len()) == HELPER_NAME
        };
        // The flags follow the pointer to the name.
        let mut words = ranges(PT_GNU_RELRO)
            .flat_map(|range| (range.start.next_multiple_of(8) + 8..range.end).step_by(8));
        let found = words
            .find(|at| *(*at as *const c_uint) == IGNORES_REGISTERS && is_name(*((at - 8) as *const usize)));
        let page = getpagesize() as usize;
        let Some(flags) = found.filter(|at| mprotect(at / page * page, page, READ_WRITE) == 0) else {
            return -1;
        };
        *(flags as *mut c_uint) = READS_REGISTERS;
        1
    }
}

/// Appends a register that is not a core one to `buffer`, if the CPU has it.
pub unsafe fn read(cpu: Handle, buffer: *mut Array<u8>, number: c_int) {
    if let Some((state, group)) =
        find_group(cpu, |group| (group.first..group.first + group.count).contains(&number))
    {
        // SAFETY: QEMU's gdb server makes the same call.
        unsafe { (group.read)(state, buffer, number - group.first) };
    }
}

/// Returns the number of a system register of Arm or RISC-V.
pub fn find(cpu: Handle, name: &CStr) -> Option<c_int> {
    // SAFETY: this is the function's type, and all strings are NUL-terminated.
    unsafe {
        let first = |file: &str| {
            let is_wanted =
                |group: &Group| CStr::from_ptr(group.description).to_bytes().ends_with(file.as_bytes());
            find_group(cpu, is_wanted).map(|(_, group)| group.first)
        };
        match name.to_str().ok()? {
            "priv" => first("-virtual.xml"),
            "sscratch" => Some(first("riscv-csr.xml")? + 0x140),
            "satp" => Some(first("riscv-csr.xml")? + 0x180),
            name => {
                let describe: extern "C" fn(Handle, *const c_char) -> *const c_char =
                    symbol(c"arm_gdb_get_dynamic_xml").ok()?;
                let xml = CStr::from_ptr(describe(cpu, c"system-registers.xml".as_ptr()).as_ref()?)
                    .to_str()
                    .ok()?;
                // Each register looks like this: <reg name="SP_EL0" bitsize="64" regnum="120" group="cp_regs"/>
                xml.split('"').skip_while(|word| *word != name).nth(4)?.parse().ok()
            }
        }
    }
}

/// Returns the CPU's architectural state, and the first wanted group.
fn find_group(cpu: Handle, is_wanted: impl Fn(&Group) -> bool) -> Option<(Handle, &'static Group)> {
    // SAFETY: a CPU is larger than that. `env_ptr` and `icount_decr_ptr` are its only neighbouring fields that point to
    // almost the same place behind the `CPUState`, and `gdb_regs` is the second field after them.
    unsafe {
        let words = from_raw_parts(cpu.cast::<usize>(), STATE_WORDS);
        let is_state = |fields: &&[usize]| {
            (8 * STATE_WORDS..1 << 20).contains(&fields[0].wrapping_sub(cpu as usize))
                && (1..=64).contains(&fields[0].wrapping_sub(fields[1]))
        };
        let fields = words.windows(4).find(is_state)?;
        let mut groups = core::iter::successors((fields[3] as *const Group).as_ref(), |group| group.next);
        Some((fields[0] as Handle, groups.find(|group| is_wanted(group))?))
    }
}
