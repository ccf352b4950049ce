//! Unwinds the stack at a hit, and explains the frames of a Linux process that have no names.

use crate::observe::hits::{Kind, RawHit, overlap};
use heddle_proto::query::Frame;
use heddle_symbols::code_pages::{PAGE, is_user_address};
use heddle_symbols::{Architecture, Area, Backtrace, CortexM, Cpu, Guest, Register, Symbols, Tasks};

/// The maximum size of a frame whose saved return address is searched for.
const FRAME_BYTES_MAX: u64 = 64 << 10;
/// The bits of a return address that neither pointer authentication nor the jump changes.
const ADDRESS_BITS: u64 = 0xffff_ffff_fffe;

/// The stack at a hit.
#[derive(Clone, Default)]
pub(super) struct Unwound {
    pub frames: Vec<Frame>,
    /// The reasons why frames have no names, with the next step.
    pub notes: Vec<String>,
}

/// A guest that waits at a hit.
pub(super) struct AtHit<'a> {
    pub hit: &'a RawHit,
    pub architecture: Architecture,
    pub symbols: &'a Symbols,
    pub tasks: Option<&'a Tasks>,
    pub guest: &'a mut dyn Guest,
}

impl AtHit<'_> {
    pub fn unwind(mut self) -> Unwound {
        let cpu = self.cpu();
        let mut found =
            crate::observe::backtrace(self.symbols, cpu, |address, out| self.guest.read(address, out));
        found.frames.truncate(found.handler.unwrap_or(usize::MAX));
        let mut notes = vec![];
        if self.symbols.has_running_linux() {
            notes.extend(self.name_files(&mut found.frames));
            notes.extend(self.explain_bad_return(&found));
        }
        Unwound { frames: found.frames, notes }
    }

    fn cpu(&mut self) -> Cpu {
        let architecture = self.architecture;
        let mut read = |register| self.guest.register(architecture, register);
        let cortex_m = read(Register::System("xpsr")).map(|xpsr| CortexM {
            is_in_handler: xpsr & 0x1ff != 0,
            process_sp: read(Register::System("psp")),
        });
        let registers = (0..architecture.general_registers()).map(|number| read(Register::Dwarf(number)));
        Cpu { cortex_m, ..Cpu::new(architecture, self.hit.pc, registers) }
    }

    /// Adds its file to each unnamed frame of the process. Returns a note if no symbol file describes the program.
    fn name_files(&mut self, frames: &mut [Frame]) -> Option<String> {
        let is_own = |frame: &Frame| is_user_address(frame.pc.0);
        let has_names = frames.iter().any(|frame| is_own(frame) && frame.function.is_some());
        let mut lacks_symbols = false;
        for frame in frames.iter_mut().filter(|frame| is_own(frame) && frame.function.is_none()) {
            let area = self.area(frame.pc.0);
            let is_needed =
                matches!(area, Some(Area::Program(_))) || (!has_names && area != Some(Area::NoCode));
            lacks_symbols |= is_needed && self.is_unmatched(frame.pc.0);
            if let Some(Area::Program(name) | Area::Library(name)) = area {
                frame.module = Some(name);
            }
        }
        lacks_symbols.then(|| {
            let name = self.tasks.and_then(|tasks| tasks.running(self.guest).ok()?.process);
            format!(
                "no symbol file matches the frames of {}; pass the build that the guest ran with --symbols",
                name.as_deref().unwrap_or("the process")
            )
        })
    }

    fn area(&mut self, address: u64) -> Option<Area> {
        self.tasks?.area(address, self.guest).ok()
    }

    /// Returns whether there are symbol files of programs, and the code at `pc` is loaded but in none of them.
    fn is_unmatched(&mut self, pc: u64) -> bool {
        let pages = &self.symbols.programs.pages;
        let contents = &mut [0; PAGE as usize];
        !pages.is_empty()
            && self.guest.read(pc / PAGE * PAGE, contents).is_some()
            && !pages.contains(pc.wrapping_add(pages.shift(pc, Some(contents))))
    }

    /// Returns the query that finds the writer, if the process's frames end at a return address that leads to no code.
    fn explain_bad_return(&mut self, found: &Backtrace) -> Option<String> {
        let last = found.frames.iter().rposition(|frame| !frame.guessed)?;
        let pc = Some(&found.frames[last]).filter(|frame| frame.function.is_none())?.pc.0;
        let sp = found.stack_pointers[last].filter(|sp| is_user_address(*sp))?;
        self.area(pc).map_or(!is_user_address(pc), |area| area == Area::NoCode).then_some(())?;
        let slot = self.return_slot(pc, sp, found.interrupted.as_ref().filter(|cpu| cpu.pc == pc))?;
        let RawHit { kind, address, bytes, icount, .. } = *self.hit;
        if kind == Kind::Write && overlap((address, bytes.into()), (slot, 8)) {
            return None;
        }
        let pid = self.tasks.and_then(|tasks| tasks.running(self.guest).ok()?.pid);
        let process = pid.map_or_else(String::new, |pid| format!(" --process {pid}"));
        Some(format!(
            "a return address seems to be overwritten; to find the writer, query \
             `writes {slot:#x}:8 --last --before {icount}{process} --backtrace`"
        ))
    }

    /// Returns the place of the return address `pc` in the frame below `sp`. `jumped` has the registers if the CPU has
    /// already jumped there.
    fn return_slot(&mut self, pc: u64, sp: u64, jumped: Option<&Cpu>) -> Option<u64> {
        let is_same = |address: u64| (address ^ pc) & ADDRESS_BITS == 0;
        let (link_register, frame_bytes) = match self.architecture {
            Architecture::X86_64 => (None, 8),
            // The registers are saved below the frame's variables, among which zeros are common.
            Architecture::Aarch64 if pc != 0 => (Some(30), FRAME_BYTES_MAX),
            Architecture::Riscv64 => (Some(1), FRAME_BYTES_MAX),
            _ => return None,
        };
        jumped
            .zip(link_register)
            .is_none_or(|(cpu, link)| cpu.registers[link].is_some_and(is_same))
            .then_some(())?;
        (8..=frame_bytes).step_by(16).map(|distance| sp.wrapping_sub(distance)).find(|slot| {
            let mut word = [0; 8];
            self.guest.read(*slot, &mut word).is_some() && is_same(u64::from_le_bytes(word))
        })
    }
}
