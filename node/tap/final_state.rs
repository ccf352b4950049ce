//! Reports the guest's RAM and registers when QEMU closes its log.
//!
//! Semihosting, and the exit devices of older versions, call `exit` on the vCPU thread, so the node gets no chance to save a
//! snapshot. `node/src/qemu/replay/final_state.rs` compares the text.

use super::exported::symbol;
use super::internals::{CPU_STATE_WORDS, DUMP_ALL_REGISTERS, Opaque};
use super::output::{self, Kind, mix};
use super::runtime::SetOnce;
use super::{File, actions, header, is_recording, overlays, syscall};
use core::ffi::{c_char, c_int, c_long, c_void};
use core::ptr::null_mut;
use core::slice::from_raw_parts;
use core::sync::atomic::{AtomicUsize, Ordering};

unsafe extern "C" {
    fn open_memstream(text: *mut *mut u8, bytes: *mut usize) -> *mut File;
    fn fprintf(file: *mut File, format: *const c_char, ...) -> c_int;
    fn fflush(file: *mut File) -> c_int;
    fn rewind(file: *mut File);
    fn msync(start: *mut c_void, bytes: usize, flags: c_int) -> c_int;
}

/// The longest text. The node accepts records of up to 2 MiB.
const TEXT_BYTES_MAX: usize = 1 << 20;
const PAGE_WORDS: usize = 512;
/// The most blocks of RAM that are reported for a QEMU without symbols. With more, none is.
const MAPPINGS_MAX: usize = 256;
const SYS_MADVISE: c_long = if cfg!(target_arch = "x86_64") { 28 } else { 233 };
const MADV_DONTFORK: c_int = 10;
const MS_ASYNC: c_int = 1;

/// QEMU's accessors for a `RAMBlock`.
struct Blocks {
    name: extern "C" fn(Opaque) -> *const c_char,
    start: extern "C" fn(Opaque) -> *const u64,
    bytes: extern "C" fn(Opaque) -> usize,
    is_migratable: extern "C" fn(Opaque) -> bool,
}

static BLOCKS: SetOnce<Blocks> = SetOnce::new();

/// The start and size of each block of RAM, for a QEMU without symbols.
static MAPPINGS: [[AtomicUsize; 2]; MAPPINGS_MAX] =
    [const { [const { AtomicUsize::new(0) }; 2] }; MAPPINGS_MAX];
static MAPPING_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Notes each block of RAM, which QEMU keeps from its child processes. An allocator may call this, so it must not use `dlsym`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn madvise(start: *mut c_void, bytes: usize, advice: c_int) -> c_int {
    if advice == MADV_DONTFORK
        && let Some(mapping) = MAPPINGS.get(MAPPING_COUNT.fetch_add(1, Ordering::Relaxed))
    {
        mapping[0].store(start as usize, Ordering::Relaxed);
        mapping[1].store(bytes, Ordering::Relaxed);
    }
    // SAFETY: the caller meets the requirements of this system call.
    unsafe { syscall(SYS_MADVISE, start, bytes, c_long::from(advice)) as c_int }
}

/// Reports as much of the state as this QEMU has symbols for. The caller holds the replay lock, and QEMU is exiting.
pub fn report() {
    // The stream stays open, so the C library may write to these until the process ends.
    static mut TEXT: *mut u8 = null_mut();
    static mut BYTES: usize = 0;
    // SAFETY: only one thread closes the log, and flushing makes the two variables describe the text.
    unsafe {
        let file = open_memstream(&raw mut TEXT, &raw mut BYTES);
        let Some(header) = header().filter(|_| !file.is_null()) else { return };
        // No replay reaches a state that follows unlogged events.
        if header.has_unlogged_events.load(Ordering::Relaxed) == 0 && overlays::finish_requests().is_some() {
            actions::deliver_reads();
            // The first read of RISC-V's `mideleg` changes it, and the user's monitor may have made that read.
            write_registers(file);
            rewind(file);
            if header.skips_final_ram.load(Ordering::Relaxed) == 0 {
                write_ram(file);
            }
            write_registers(file);
        } else if !is_recording() && header.skips_final_ram.load(Ordering::Relaxed) == 0 && lacks_symbols() {
            write_mappings(file);
        }
        if fflush(file) == 0 && BYTES <= TEXT_BYTES_MAX {
            output::report(Kind::FinalState as u8, &[from_raw_parts(TEXT, BYTES)]);
        }
    }
}

unsafe fn write_ram(file: *mut File) -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        BLOCKS.set(Blocks {
            name: symbol(c"qemu_ram_get_idstr")?,
            start: symbol(c"qemu_ram_get_host_addr")?,
            bytes: symbol(c"qemu_ram_get_used_length")?,
            is_migratable: symbol(c"qemu_ram_is_migratable")?,
        });
        let for_each: extern "C" fn(unsafe extern "C" fn(Opaque, *mut File) -> c_int, *mut File) -> c_int =
            symbol(c"qemu_ram_foreach_block")?;
        for_each(write_block, file);
    }
    Some(())
}

fn lacks_symbols() -> bool {
    // SAFETY: the address is not used.
    unsafe { symbol::<Opaque>(c"qemu_ram_foreach_block").is_none() }
}

/// Writes the hashes of the blocks without their names. That is enough to compare a replay with a recording that has the names.
unsafe fn write_mappings(file: *mut File) {
    for mapping in MAPPINGS.get(..MAPPING_COUNT.load(Ordering::Relaxed)).unwrap_or_default() {
        let [start, bytes] = mapping.each_ref().map(|word| word.load(Ordering::Relaxed));
        // SAFETY: `msync` fails for a block that QEMU has freed. Any other consists of whole pages.
        unsafe {
            if msync(start as *mut c_void, bytes, MS_ASYNC) == 0 {
                fprintf(
                    file,
                    c"MAPPING %016lx\n".as_ptr(),
                    hash(from_raw_parts(start as *const u64, bytes / 8)),
                );
            }
        }
    }
}

/// Writes the line for a block, if a snapshot would hold that block.
unsafe extern "C" fn write_block(block: Opaque, file: *mut File) -> c_int {
    let Some(qemu) = BLOCKS.get().filter(|qemu| (qemu.is_migratable)(block)) else { return 0 };
    // SAFETY: a block consists of whole pages, which nothing writes any more.
    unsafe {
        let words = from_raw_parts((qemu.start)(block), (qemu.bytes)(block) / 8);
        fprintf(file, c"RAM %016lx %s\n".as_ptr(), hash(words), (qemu.name)(block));
    }
    0
}

/// Hashes the pages that are not zero, together with their numbers.
fn hash(words: &[u64]) -> u64 {
    let is_used = |page: &[u64]| page.iter().fold(0, |bits, word| bits | word) != 0;
    let used = (0..).zip(words.chunks(PAGE_WORDS)).filter(|(_, page)| is_used(page));
    used.fold(0, |hash, (number, page)| {
        // The host's CPU computes the lanes in parallel.
        let mut lanes = [number; 4];
        for row in page.chunks_exact(lanes.len()) {
            lanes.iter_mut().zip(row).for_each(|(lane, word)| *lane = mix(*lane, *word));
        }
        lanes.into_iter().fold(mix(hash, number), mix)
    })
}

unsafe fn write_registers(file: *mut File) -> Option<()> {
    // SAFETY: these are the types that QEMU declares, and no CPU is running.
    unsafe {
        let get_cpu: extern "C" fn(c_int) -> Opaque = symbol(c"qemu_get_cpu")?;
        let dump: extern "C" fn(Opaque, *mut File, c_int) = symbol(c"cpu_dump_state")?;
        let riscv_flags: Option<extern "C" fn(usize) -> u32> = symbol(c"riscv_cpu_get_fflags");
        for (number, cpu) in
            (0..).map(|number| (number, get_cpu(number))).take_while(|(_, cpu)| !cpu.is_null())
        {
            fprintf(file, c"CPU#%d\n".as_ptr(), number);
            dump(cpu, file, DUMP_ALL_REGISTERS);
            // Only the dump of later versions has `fcsr`.
            if let Some((flags, state)) = riscv_flags.zip(architectural_state(cpu)) {
                fprintf(file, c" fflags %02x\n".as_ptr(), flags(state));
            }
        }
    }
    Some(())
}

/// Returns a CPU's `env_ptr`, which QEMU has before version 8.2. It and the next field are the only neighbours that point to
/// almost the same place behind the `CPUState`.
unsafe fn architectural_state(cpu: Opaque) -> Option<usize> {
    // SAFETY: a CPU is larger than that.
    let words = unsafe { from_raw_parts(cpu.cast::<usize>(), CPU_STATE_WORDS) };
    let is_state = |fields: &&[usize]| {
        (8 * CPU_STATE_WORDS..1 << 20).contains(&fields[0].wrapping_sub(cpu as usize))
            && (1..=16).contains(&fields[0].wrapping_sub(fields[1]))
    };
    words.windows(2).find(is_state).map(|fields| fields[0])
}
