//! Gives QEMU 7.2 the access to registers that later versions offer to plugins. This relies on the layout of a few of its
//! structures, which is checked before use.

use super::{Array, Named, Reader, numbered};
use crate::api::{Handle, symbol};
use alloc::ffi::CString;
use alloc::string::String;
use alloc::vec::Vec;
use core::ffi::{CStr, c_char, c_int, c_uint, c_void};
use core::slice::from_raw_parts;
use heddle_observe::instructions::InstructionSet;

/// The number of words of a `CPUState` among which `env_ptr` lies.
const STATE_WORDS: usize = 128;
const HELPER_NAME: &[u8] = b"plugin_vcpu_udata_cb\0";
/// `TCG_CALL_NO_READ_GLOBALS` and `TCG_CALL_NO_WRITE_GLOBALS`.
const IGNORES_REGISTERS: c_uint = 1;
const READS_REGISTERS: c_uint = 2;
const PT_LOAD: u32 = 1;
const PT_GNU_RELRO: u32 = 0x6474_e552;
const READ_WRITE: c_int = 3;

/// The names of the core registers in gdb's order. `r8-15` stands for a series, and `x:25` gives the number of a name.
const X86_64: &str = "rax rbx rcx rdx rsi rdi rbp rsp r8-15 rip eflags cs ss ds es fs gs fs_base gs_base k_gs_base cr0 cr2 \
    cr3 cr4 cr8 efer st0-7 fctrl fstat ftag fiseg fioff foseg fooff fop xmm0-15 mxcsr";
const I386: &str = "eax ecx edx ebx esp ebp esi edi eip eflags cs ss ds es fs gs fs_base gs_base k_gs_base cr0 cr2 cr3 cr4 \
    cr8 efer st0-7 fctrl fstat ftag fiseg fioff foseg fooff fop xmm0-7 mxcsr";
const AARCH64: &str = "x0-30 sp pc cpsr";
const ARM: &str = "r0-12 sp lr pc cpsr:25";
const CORTEX_M: &str = "r0-12 sp lr pc xpsr:25";
const RISCV: &str = "zero ra sp gp tp t0-2 fp s1 a0-7 s2-11 t3-6 pc";
/// The end of the file name and the registers of each further group.
const GROUPS: [(&str, &str); 9] = [
    ("aarch64-fpu.xml", "v0-31 fpsr fpcr"),
    ("sve-registers.xml", "z0-31 fpsr fpcr p0-15 ffr"),
    ("arm-neon.xml", "d0-31 fpscr:48"),
    ("arm-vfp3.xml", "d0-31 fpscr"),
    ("arm-vfp.xml", "d0-15 fpscr"),
    ("bit-fpu.xml", "ft0-7 fs0-1 fa0-7 fs2-11 ft8-11"),
    ("riscv-vector.xml", "v0-31"),
    ("-virtual.xml", "priv"),
    (
        "riscv-csr.xml",
        "fflags:1 frm vstart:8 vxsat vxrm stvec:261 sscratch:320 sepc scause stval satp:384 mstatus:768 medeleg:770 mie:772 \
         mtvec mscratch:832 mepc mcause mtval vl:3104 vtype",
    ),
];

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
        let first = |file| first_of_group(cpu, file);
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

/// Lists the registers of a CPU whose first register has `word_bytes` bytes.
pub fn list(
    cpu: Handle,
    set: InstructionSet,
    is_cortex_m: bool,
    word_bytes: usize,
    arm_system: &str,
) -> Vec<Named> {
    let core = match (set, word_bytes) {
        (InstructionSet::X86, 8) => X86_64,
        (InstructionSet::X86, _) => I386,
        (InstructionSet::Arm, 8) => AARCH64,
        (InstructionSet::Arm, _) if is_cortex_m => CORTEX_M,
        (InstructionSet::Arm, _) => ARM,
        (InstructionSet::Riscv32 | InstructionSet::Riscv64, _) => RISCV,
        (InstructionSet::Other, _) => return Vec::new(),
    };
    let mut all = expand(core, 0);
    for (file, names) in GROUPS {
        all.extend(first_of_group(cpu, file).into_iter().flat_map(|first| expand(names, first as u64)));
    }
    let system =
        |name: &str| Some(Named { number: find(cpu, &CString::new(name).ok()?)? as u64, name: name.into() });
    all.extend(arm_system.split_ascii_whitespace().filter(|_| set == InstructionSet::Arm).filter_map(system));
    all
}

fn expand(names: &str, first: u64) -> Vec<Named> {
    let mut all = Vec::new();
    let mut next = 0;
    for word in names.split_ascii_whitespace() {
        let (word, number) = word.split_once(':').unwrap_or((word, ""));
        next = number.parse().unwrap_or(next);
        let series = word.split_once('-').and_then(|(start, last)| {
            let (letters, start) = start.split_at(start.find(|character: char| character.is_ascii_digit())?);
            Some(Vec::from_iter(
                (start.parse::<u8>().ok()?..=last.parse().ok()?).map(|index| numbered(letters, index)),
            ))
        });
        for name in series.unwrap_or_else(|| Vec::from([String::from(word)])) {
            all.push(Named { number: first + next, name });
            next += 1;
        }
    }
    all
}

/// Returns the number of the first register of the group whose file name ends in `file`.
fn first_of_group(cpu: Handle, file: &str) -> Option<c_int> {
    // SAFETY: the name is NUL-terminated.
    let is_wanted =
        |group: &Group| unsafe { CStr::from_ptr(group.description) }.to_bytes().ends_with(file.as_bytes());
    find_group(cpu, is_wanted).map(|(_, group)| group.first)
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
