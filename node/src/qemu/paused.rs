//! Reads the registers, the memory and the stack of a paused QEMU replay.

mod machine;

use crate::files::blocks::BlockCache;
use crate::qemu::debug;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::registers::{parse_pc, parse_registers};
use crate::qemu::snapshot::Root;
use crate::qemu::snapshot::difference::fields;
use crate::qemu::span::{Overlay, QemuSpan};
use crate::qemu::stepper::{Reached, Stepper};
use crate::qemu::stopped::Target;
use anyhow::{Result, anyhow, bail};
use heddle_inspect::error::QueryError;
use heddle_inspect::{PausedMachine, stack};
use heddle_proto::QemuSpec;
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_replay_engine::page_tree::{BlockSource, PageTree};
use heddle_symbols::{Architecture, Backtrace, CortexM, Cpu, Kallsyms, PhysicalMemory, Symbols};
use std::collections::HashMap;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

const PAGE: usize = 4096;
/// The size of the pieces in which a backtrace reads memory. Some CPUs have pages of 1 KiB.
const PIECE: u64 = 1024;

/// A replay that is paused at a chosen icount.
pub(crate) struct Paused {
    pub(crate) stepper: Stepper,
    /// The registers, as QEMU's monitor prints them.
    registers: String,
    target: String,
    /// The facts about the CPU, if Heddle can read all of its registers.
    readable: Option<Target>,
    /// The numbers of each CPU's named registers in the gdb server, once they have been needed.
    register_numbers: HashMap<u32, HashMap<String, u64>>,
    blocks: BlockCache,
    /// The last icount that the replay can reach.
    end: u64,
}

impl Paused {
    /// Replays `span` up to `icount`, or up to its end if that comes first. This call blocks.
    pub(crate) fn at(
        span: &QemuSpan,
        build: &QemuBuild,
        icount: u64,
        cancel: Arc<AtomicBool>,
    ) -> Result<Paused> {
        span.ensure_restorable(build)?;
        let mut stepper = Stepper::start(span, build, false)?;
        stepper.started().process.set_cancel_flag(cancel);
        let reason = match stepper.advance_past_traps(icount.min(span.to.icount))? {
            Reached::Stuck(at) if stepper.has_stalled => format!("the replay is stuck at icount {at}"),
            Reached::Exited(output) => format!("QEMU ended before icount {icount}: {output}"),
            Reached::Target | Reached::Stuck(_) => {
                let target = build.arch.clone();
                let blocks = span.blocks().clone();
                return Ok(Paused {
                    registers: stepper.registers()?,
                    stepper,
                    target,
                    blocks,
                    end: span.to.icount,
                    readable: Target::of(&span.manifest),
                    register_numbers: HashMap::new(),
                });
            }
        };
        Err(if span.start.is_some() {
            span.blame_snapshot(anyhow!(reason))
        } else {
            QueryError::Diverged(reason).into()
        })
    }

    /// Returns the name and value of each register that is one hexadecimal number of at most 64 bits.
    fn register_values(&self) -> Vec<(String, u64)> {
        let number = |(name, value): (String, String)| {
            let value = u64::from_str_radix(value.split(' ').next()?, 16).ok()?;
            Some((name.rsplit('/').next()?.to_lowercase(), value)).filter(|(name, _)| !name.is_empty())
        };
        parse_registers(&self.registers).into_iter().filter_map(number).collect()
    }

    /// Returns the value of the stack pointer, if the CPU's conventions are known.
    fn stack_pointer(&self) -> Option<u64> {
        let values: HashMap<String, u64> = self.register_values().into_iter().collect();
        let numbered = match self.target.as_str() {
            "arm" | "aarch64" => Some("r13"),
            "s390x" => Some("r15"),
            _ => None,
        };
        ["sp", "rsp", "esp"].into_iter().chain(numbered).find_map(|name| values.get(name).copied())
    }

    /// Returns the size of the CPU's words in bytes.
    fn word_bytes(&self) -> u8 {
        if self.target.contains("64") || ["s390x", "alpha"].contains(&self.target.as_str()) { 8 } else { 4 }
    }

    fn is_big_endian(&self) -> bool {
        debug::is_big_endian(&self.target, &self.registers)
    }

    /// Reads guest memory. Reading the registers of a device may change that device.
    fn read_directly(&mut self, address: u64, bytes: u64, is_virtual: bool) -> Result<Vec<u8>> {
        let unmapped = || QueryError::Invalid(format!("no memory or device answers at {address:#x}:{bytes}"));
        if !is_virtual {
            // `pmemsave` returns zeros for a failed read, and misses the devices that only the CPU sees.
            let dump = self.stepper.hmp(&format!("xp /{bytes}xb {address:#x}"))?;
            let digits = dump.split_whitespace().filter_map(|word| word.strip_prefix("0x"));
            let read = Vec::from_iter(digits.filter_map(|digits| u8::from_str_radix(digits, 16).ok()));
            return if read.len() as u64 == bytes { Ok(read) } else { bail!(unmapped()) };
        }
        let error = self.stepper.hmp(&format!("memsave {address:#x} {bytes} \"memory\""))?;
        if !error.is_empty() {
            self.stepper.has_failed |= !error.contains("Invalid addr");
            bail!(unmapped());
        }
        self.saved_memory(bytes as usize)
    }

    /// Reads virtual memory, including that which Linux hides from its programs or from itself.
    fn read_virtual(&mut self, address: u64, bytes: u64, symbols: &Symbols) -> Result<Vec<u8>> {
        let direct = self.read_directly(address, bytes, true);
        if direct.is_ok() || !symbols.has_running_linux() {
            return direct;
        }
        let mut contents = vec![0; bytes as usize];
        let guest = self.guest(symbols.isolated_address()).ok();
        guest.and_then(|mut guest| guest.read(address, &mut contents)).map_or(direct, |()| Ok(contents))
    }

    /// Reads the file that `memsave` or `pmemsave` has written.
    fn saved_memory(&mut self, bytes: usize) -> Result<Vec<u8>> {
        let path = self.stepper.started().scratch.path().join("memory");
        let mut read = vec![0; bytes];
        let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
        std::fs::File::from(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?)
            .read_exact(&mut read)?;
        Ok(read)
    }

    /// Unwinds the stack. For an architecture without an unwinder, returns only the innermost function.
    fn backtrace(&mut self, symbols: &Symbols) -> Backtrace {
        let Some(cpu) = self.cpu() else {
            let frames = symbols.frames(parse_pc(&self.registers));
            return Backtrace { frames, is_complete: true, ..Backtrace::default() };
        };
        let mut pieces: HashMap<u64, Option<Vec<u8>>> = HashMap::new();
        stack::backtrace(symbols, cpu, |address, out| {
            out.iter_mut().zip(0..).try_for_each(|(byte, offset)| {
                let at = address.wrapping_add(offset);
                let piece = pieces
                    .entry(at / PIECE)
                    .or_insert_with(|| self.read_virtual(at / PIECE * PIECE, PIECE, symbols).ok());
                *byte = piece.as_ref()?[(at % PIECE) as usize];
                Some(())
            })
        })
    }

    /// Returns the stack pointer that a Cortex-M is not using. Only a saved state shows it in every version of QEMU.
    fn other_stack_pointer(&mut self) -> Option<u64> {
        let captured = self.stepper.capture_for_comparison().ok()??;
        let mut source =
            Overlay { blocks: captured.blocks.into_iter().collect(), below: self.blocks.clone() };
        let fields = fields(&captured.root, &mut source).ok()?;
        let (_, bytes) = fields
            .iter()
            .filter(|(path, _)| path.ends_with("v7m.other_sp"))
            .nth(self.stepper.cpu() as usize)?;
        Some(heddle_observe::hits::number(bytes, true))
    }

    /// Returns the current instruction set, and its general registers by their DWARF numbers.
    fn general_registers(&self) -> Option<(Architecture, Vec<Option<u64>>)> {
        let values: HashMap<String, u64> = self.register_values().into_iter().collect();
        let words = |names: &str| names.split(' ').map(String::from).collect();
        let numbered =
            |prefix: &str, count: u32| Vec::from_iter((0..count).map(|n| format!("{prefix}{n:02}")));
        let riscv = "zero ra sp gp tp t0 t1 t2 s0 s1 a0 a1 a2 a3 a4 a5 a6 a7 s2 s3 s4 s5 s6 s7 s8 s9 s10 s11 t3 t4 t5 t6";
        let (architecture, names): (_, Vec<String>) = match self.target.as_str() {
            "x86_64" if values.contains_key("rip") => {
                (Architecture::X86_64, words("rax rdx rcx rbx rsi rdi rbp rsp r8 r9 r10 r11 r12 r13 r14 r15"))
            }
            "x86_64" | "i386" => (Architecture::X86, words("eax ecx edx ebx esp ebp esi edi")),
            "aarch64" if values.contains_key("x00") => {
                (Architecture::Aarch64, [numbered("x", 31), words("sp")].concat())
            }
            "aarch64" | "arm" => (Architecture::Arm, numbered("r", 15)),
            "riscv32" => (Architecture::Riscv32, words(riscv)),
            "riscv64" => (Architecture::Riscv64, words(riscv)),
            _ => return None,
        };
        Some((architecture, names.iter().map(|name| values.get(name).copied()).collect()))
    }

    fn cpu(&mut self) -> Option<Cpu> {
        let (architecture, registers) = self.general_registers()?;
        let cortex_m =
            self.register_values().into_iter().find(|(name, _)| name == "xpsr").map(|(_, xpsr)| {
                let is_in_handler = xpsr & 0x1ff != 0;
                CortexM {
                    is_in_handler,
                    process_sp: is_in_handler.then(|| self.other_stack_pointer()).flatten(),
                }
            });
        Some(Cpu { cortex_m, ..Cpu::new(architecture, parse_pc(&self.registers), registers) })
    }
}

/// Returns the architecture of the Linux kernels whose symbols can be found on a QEMU target, and the address of RAM on
/// its usual board.
pub(crate) fn linux_layout(target: &str) -> Option<(Architecture, u64)> {
    match target {
        "x86_64" => Some((Architecture::X86_64, 0)),
        "aarch64" => Some((Architecture::Aarch64, 0x4000_0000)),
        "riscv64" => Some((Architecture::Riscv64, 0x8000_0000)),
        _ => None,
    }
}

/// Searches the RAM of a snapshot for the symbols of a running Linux. This call blocks.
pub(crate) fn kernel_symbols(
    root: &Root,
    source: &mut dyn BlockSource,
    spec: &QemuSpec,
    (architecture, base): (Architecture, u64),
) -> Result<Option<Kallsyms>> {
    let is_main = |(_, bytes, _): &&(String, u64, _)| *bytes == spec.memory_bytes;
    let largest = || root.ram.iter().max_by_key(|(_, bytes, _)| *bytes);
    let main = root.ram.iter().filter(is_main).find(|(name, ..)| name.ends_with("ram")).or_else(largest);
    let Some((_, bytes, tree)) = main else { return Ok(None) };
    let mut ram = vec![0; (*bytes as usize).next_multiple_of(PAGE)];
    let store = |page: u32, bytes: &bytes::Bytes| {
        let to = ram.as_chunks_mut::<PAGE>().0.get_mut(page as usize).filter(|_| bytes.len() == PAGE);
        to.map(|to| to.copy_from_slice(bytes))
            .ok_or_else(|| "the snapshot has an invalid RAM page".to_string())
    };
    PageTree::restore((*bytes as usize).div_ceil(PAGE), *tree, source, store)
        .map_err(|error| anyhow!(error))?;
    let is_q35 = Capabilities::new(&spec.version, "x86_64").on_board(&spec.machine_type).has(Quirk::Q35);
    // A PC with much RAM leaves a hole for devices below 4 GiB.
    let low_bytes = match (architecture, is_q35) {
        (Architecture::X86_64, true) if ram.len() >= 0xb000_0000 => 2 << 30,
        (Architecture::X86_64, false) if ram.len() >= 0xe000_0000 => 3 << 30,
        _ => ram.len(),
    };
    let (low, high) = ram.split_at(low_bytes);
    Ok(Kallsyms::find(&PhysicalMemory { architecture, regions: vec![(base, low), (4 << 30, high)] }))
}
