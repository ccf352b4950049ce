//! Unwinds the stack at a hit, and explains the frames of a Linux process that have no names.

use heddle_observe::code_pages::{PAGE, is_user_address};
use heddle_observe::hits::{Kind, RawHit, overlap};
use heddle_proto::query::Frame;
use heddle_proto::query::values::{HitValues, Overwritten};
use heddle_symbols::{Architecture, Area, Backtrace, CortexM, Cpu, Guest, Register, Symbols, Tasks};

/// The maximum size of a frame whose saved return address is searched for.
const FRAME_BYTES_MAX: u64 = 64 << 10;
/// The bits of a return address that neither pointer authentication nor the jump changes.
const ADDRESS_BITS: u64 = 0xffff_ffff_fffe;

/// A guest that waits at a hit.
pub(super) struct AtHit<'a> {
    pub hit: &'a RawHit,
    pub architecture: Architecture,
    pub symbols: &'a Symbols,
    pub tasks: Option<&'a Tasks>,
    pub guest: &'a mut dyn Guest,
}

impl AtHit<'_> {
    /// Returns the values that describe the stack.
    pub fn unwind(mut self) -> HitValues {
        let cpu = self.cpu();
        let mut found =
            crate::stack::backtrace(self.symbols, cpu, |address, out| self.guest.read(address, out));
        found.frames.truncate(found.handler.unwrap_or(usize::MAX));
        let mut values = HitValues::default();
        if self.symbols.has_running_linux() {
            let concerns_programs =
                !self.symbols.programs.pages.is_empty() || found.is_crash() || is_user_address(self.hit.pc);
            values.unmatched = self.name_files(&mut found.frames).filter(|_| concerns_programs);
            values.overwritten = self.find_overwritten(&found);
        }
        values.backtrace = found.frames;
        values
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

    /// Adds its file to each unnamed frame of the process. Returns the file that most needs symbols.
    fn name_files(&mut self, frames: &mut [Frame]) -> Option<String> {
        let is_own = |frame: &Frame| is_user_address(frame.pc.0);
        let has_names = frames.iter().any(|frame| is_own(frame) && frame.function.is_some());
        let expects_names = !has_names && !self.symbols.programs.pages.is_empty();
        let mut unmatched = None;
        for frame in frames.iter_mut().filter(|frame| is_own(frame) && frame.function.is_none()) {
            let area = self.area(frame.pc.0);
            let is_needed = expects_names || matches!(area, Some(Area::Program(_)));
            frame.module = match area {
                Some(Area::Program(name) | Area::Library(name)) => Some(name),
                Some(Area::NoCode | Area::AnonymousCode) => continue,
                None => None,
            };
            if is_needed && self.is_unmatched(frame.pc.0) {
                unmatched = frame.module.clone().or_else(|| Some("a process".into()));
            }
        }
        unmatched
    }

    fn area(&mut self, address: u64) -> Option<Area> {
        self.tasks?.area(address, self.guest).ok()
    }

    /// Returns whether the code at `pc` is loaded, but is in no symbol file.
    fn is_unmatched(&mut self, pc: u64) -> bool {
        let pages = &self.symbols.programs.pages;
        let contents = &mut [0; PAGE as usize];
        self.guest.read(pc / PAGE * PAGE, contents).is_some()
            && !pages.contains(pc.wrapping_add(pages.shift(pc, Some(contents))))
    }

    /// Checks whether the process's frames end at a return address that leads to no code.
    fn find_overwritten(&mut self, found: &Backtrace) -> Option<Overwritten> {
        let last = found.frames.iter().rposition(|frame| !frame.guessed)?;
        let frame = &found.frames[last];
        let pc = frame.pc.0;
        let sp = found.stack_pointers[last].filter(|sp| is_user_address(*sp))?;
        let RawHit { kind, address, bytes, .. } = *self.hit;
        let is_wild = frame.function.is_none()
            && self.area(pc).map_or(pc == 0 || !is_user_address(pc), |area| area == Area::NoCode);
        let slot = match found.return_slot {
            Some(slot) if is_wild => slot,
            // Some runtimes end a healthy stack with 0, so that value needs further evidence.
            Some(slot) => {
                let is_returning = kind == Kind::Read && slot.abs_diff(address) <= 8;
                let is_outside_main = found.has_any(&["main"]) && frame.function.as_deref() != Some("main");
                let is_smashed = found.has_any(&["__stack_chk_fail"]) && !is_outside_main;
                ((is_returning || is_smashed) && self.word(slot)? == 0).then_some(slot)?
            }
            None => {
                found.interrupted.as_ref().filter(|cpu| is_wild && cpu.pc == pc && may_have_returned(cpu))?;
                // On aarch64, the address lies below the frame's variables, among which zeros are common.
                if pc == 0 && self.architecture == Architecture::Aarch64 {
                    let memory = format!("{:#x}:{FRAME_BYTES_MAX}", sp.checked_sub(FRAME_BYTES_MAX)?);
                    return Some(Overwritten { is_write: false, memory, pid: None });
                }
                self.search_frame(pc, sp)?
            }
        };
        // With a repeated pattern, the earlier search of the frame finds a word above the slot.
        let is_writer =
            kind == Kind::Write && overlap((address, bytes.into()), (slot, sp.saturating_sub(slot).max(8)));
        let pid = self.tasks.and_then(|tasks| tasks.running(self.guest).ok()?.pid);
        (!is_writer).then(|| Overwritten { is_write: true, memory: format!("{slot:#x}:8"), pid })
    }

    /// Returns the highest place below `sp` from which a function can have loaded the return address `pc`.
    fn search_frame(&mut self, pc: u64, sp: u64) -> Option<u64> {
        let bytes = if self.architecture == Architecture::X86_64 { 8 } else { FRAME_BYTES_MAX };
        let mut slots = (8..=bytes).step_by(16).map(|distance| sp.wrapping_sub(distance));
        slots.find(|slot| self.word(*slot).is_some_and(|word| (word ^ pc) & ADDRESS_BITS == 0))
    }

    fn word(&mut self, address: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        self.guest.read(address, &mut bytes).map(|()| u64::from_le_bytes(bytes))
    }
}

/// Returns whether a CPU can have reached its pc by a return.
fn may_have_returned(cpu: &Cpu) -> bool {
    let link = match cpu.architecture {
        Architecture::X86_64 => return true,
        Architecture::Aarch64 => cpu.registers[30],
        Architecture::Riscv64 => cpu.registers[1],
        _ => None,
    };
    link.is_some_and(|link| (link ^ cpu.pc) & ADDRESS_BITS == 0)
}
