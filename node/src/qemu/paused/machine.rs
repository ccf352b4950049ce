//! Makes a paused QEMU a [`PausedMachine`]. Its gdb server shows any register, and its monitor all of the memory.

use super::Paused;
use crate::qemu::registers::parse_pc;
use crate::qemu::stepper::Reached;
use crate::qemu::stopped::Stopped;
use crate::qemu::{disassembly, gdb_registers};
use anyhow::{Context, Result, ensure};
use heddle_inspect::paused::{MemoryRequest, Moment, PausedMachine, Register, Registers};
use heddle_observe::hits::Kind;
use heddle_observe::probe_messages::{Command, PIECE_BYTES, Reply};
use heddle_proto::query::Hex;
use heddle_symbols::{Architecture, Backtrace, Guest, Symbols};
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// The number of bytes that one monitor command saves.
const SAVED_BYTES_MAX: usize = 16 << 20;
/// The number of bytes that one monitor command prints.
const PRINTED_BYTES_MAX: usize = 16 << 10;
/// The maximum total size of RAM and ROM.
const MEMORY_BYTES_MAX: u64 = 256 << 30;

impl PausedMachine for Paused {
    fn icount(&self) -> u64 {
        self.stepper.icount
    }

    fn running_cpu(&self) -> u32 {
        self.stepper.turns.at(self.stepper.icount)
    }

    fn select(&mut self, cpu: Option<u32>) -> Result<u32> {
        self.stepper.selected = cpu;
        self.registers = self.stepper.registers()?;
        Ok(self.stepper.cpu())
    }

    fn move_to(&mut self, moment: Moment) -> Result<u32> {
        // Only a step stops before the traps at its icount.
        let steps = matches!(moment, Moment::BeforeTrap(_));
        let icount = moment.icount().saturating_sub(steps.into()).min(self.end);
        let reached = self.stepper.advance_past_traps(icount)?;
        ensure!(
            reached == Reached::Target || icount == self.end,
            "the replay does not reach icount {icount}"
        );
        let cpu = moment.cpu();
        // The instruction of another CPU makes no difference.
        let running = self.stepper.turns.at(icount);
        if steps && self.stepper.icount < moment.icount() && cpu == Some(running) {
            self.stepper.connect_gdb_server()?;
            self.stepper.step(running)?;
        }
        let selected = self.select(cpu)?;
        if let Moment::BeforeTrap(trap) = moment {
            let pc = parse_pc(&self.registers);
            let is_before = if trap.kind == Kind::Exception { pc == trap.pc } else { pc != trap.related };
            ensure!(is_before, "QEMU cannot pause before the trap at icount {}", trap.icount);
        }
        Ok(selected)
    }

    fn architecture(&self) -> Option<Architecture> {
        self.general_registers().map(|(architecture, _)| architecture).filter(|_| !self.is_big_endian())
    }

    fn registers(&self) -> Registers {
        let register = |(name, value)| Register { name, value: Hex(value) };
        Registers {
            pc: parse_pc(&self.registers),
            sp: self.stack_pointer(),
            word_bytes: self.word_bytes(),
            is_big_endian: self.is_big_endian(),
            general: self.register_values().into_iter().map(register).collect(),
            text: Some(self.registers.replace('\r', "")),
            ..Registers::default()
        }
    }

    fn instruction(&mut self) -> String {
        self.stepper.instruction(&self.registers)
    }

    fn disassemble(&mut self, start: Option<u64>, count: usize) -> Vec<(u64, String)> {
        let start = start.map_or("$pc".into(), |start| format!("{start:#x}"));
        disassembly::lines(|command| self.stepper.hmp(command), &start, count).unwrap_or_default()
    }

    fn read(&mut self, range: MemoryRequest, symbols: &Symbols) -> Result<Vec<u8>> {
        match range.is_virtual {
            true => self.read_virtual(range.address, range.bytes, symbols),
            false => self.read_directly(range.address, range.bytes, false),
        }
    }

    fn guest(&mut self, isolated: Option<u64>) -> Result<Box<dyn Guest + '_>> {
        let cpu = self.stepper.cpu();
        let mut target = self.readable.context("cannot read the registers of this CPU")?;
        // The emulator for aarch64 also has 32-bit CPUs. A 64-bit CPU keeps its description while it runs 32-bit code.
        let may_be_narrow = target.architecture == Architecture::Aarch64 && !target.is_cortex_m;
        if may_be_narrow
            && self.architecture() == Some(Architecture::Arm)
            && self.connect()?.contains_key("r0")
        {
            target.architecture = Architecture::Arm;
        }
        let memory = self.visible_memory()?;
        let ask = move |command| match command {
            Command::Read { address, is_virtual } => {
                let physical =
                    if is_virtual { self.translate(address).ok_or(Reply::Untranslated)? } else { address };
                // The monitor would also read the registers of a device.
                if !memory.iter().any(|range| range.contains(&physical)) {
                    return Err(Reply::Absent);
                }
                self.read_directly(address, PIECE_BYTES as u64, is_virtual).or(Err(Reply::Untranslated))
            }
            _ => self.register(command).ok_or(Reply::Absent),
        };
        Ok(Box::new(Stopped::new(Box::new(ask), target, cpu as u8, isolated)))
    }

    fn unwind(&mut self, symbols: &Symbols) -> Backtrace {
        self.backtrace(symbols)
    }

    fn has_failed(&self) -> bool {
        self.stepper.has_failed
    }

    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>> {
        let tree = self.stepper.hmp("info mtree -f")?;
        // Some boards, such as the micro:bit, attach their memory only to the CPU.
        let is_private = memory_ranges(&tree, "memory").is_empty();
        let ranges = memory_ranges(&tree, if is_private { "cpu-memory-0" } else { "memory" });
        let part_bytes = if is_private { PRINTED_BYTES_MAX } else { SAVED_BYTES_MAX };
        let total =
            ranges.iter().fold(0, |total: u64, range| total.saturating_add(range.end() - range.start()));
        ensure!(
            (1..MEMORY_BYTES_MAX).contains(&total),
            "QEMU lists {total} bytes of memory; the limit is 256 GiB"
        );
        let mut regions = vec![];
        for range in ranges {
            let mut contents = vec![0; (range.end() - range.start()) as usize + 1];
            for (part, address) in contents.chunks_mut(part_bytes).zip(range.clone().step_by(part_bytes)) {
                let saved = if is_private {
                    self.read_directly(address, part.len() as u64, false)?
                } else {
                    self.save(address, part.len())?
                };
                // The host allocates only the pages that are written.
                for (to, from) in
                    part.chunks_mut(4096).zip(saved.chunks(4096)).filter(|(to, from)| to != from)
                {
                    to.copy_from_slice(from);
                }
            }
            regions.push((*range.start(), contents));
        }
        Ok(regions)
    }
}

impl Paused {
    /// Returns the RAM and ROM in any address space of the selected CPU.
    fn visible_memory(&mut self) -> Result<Vec<RangeInclusive<u64>>> {
        // QEMU lists RAM that TrustZone's memory protection controller (MPC) guards as an I/O region.
        let tree = self.stepper.hmp("info mtree -f")?.replace("i/o): tz-mpc-upstream", "ram):");
        let cpu = self.stepper.cpu();
        let spaces = ["memory".into(), format!("cpu-memory-{cpu}"), format!("cpu-secure-memory-{cpu}")];
        Ok(spaces.iter().flat_map(|space| memory_ranges(&tree, space)).collect())
    }

    /// Returns the physical address for a virtual one, if the selected CPU can access it.
    fn translate(&mut self, address: u64) -> Option<u64> {
        let reply = self.stepper.hmp(&format!("gva2gpa {address:#x}")).ok()?;
        u64::from_str_radix(reply.trim().strip_prefix("gpa: ")?.trim_start_matches("0x"), 16).ok()
    }

    /// Reads the register that a command asks for.
    fn register(&mut self, command: Command) -> Option<Vec<u8>> {
        // Connecting makes QEMU save a snapshot, so it waits until a register is needed.
        let Ok(numbers) = self.connect() else {
            self.stepper.has_failed = true;
            self.readable = None;
            return None;
        };
        let number = match command {
            Command::Register(number) => number,
            Command::NamedRegister(name) => {
                *numbers.get(String::from_utf8_lossy(&name).trim_end_matches('\0'))?
            }
            _ => return None,
        };
        let digits = self.stepper.ask_gdb_server(format!("p{number:x}").as_bytes()).ok()?;
        hex::decode(digits).ok().filter(|bytes| !bytes.is_empty())
    }

    /// Makes the gdb server read the selected CPU, and returns the numbers of the named registers.
    fn connect(&mut self) -> Result<&HashMap<String, u64>> {
        ensure!(self.readable.is_some(), "QEMU's gdb server has failed before");
        self.stepper.connect_gdb_server()?;
        let cpu = self.stepper.cpu();
        self.stepper.select_thread('g', cpu)?;
        if !self.register_numbers.contains_key(&cpu) {
            let registers = gdb_registers::read(&mut self.stepper)?.into_iter();
            self.register_numbers
                .insert(cpu, registers.map(|(number, [name, _])| (name, number.into())).collect());
        }
        Ok(&self.register_numbers[&cpu])
    }

    /// Reads a large range of the system's address space.
    fn save(&mut self, address: u64, bytes: usize) -> Result<Vec<u8>> {
        let error = self.stepper.hmp(&format!("pmemsave {address:#x} {bytes} \"memory\""))?;
        ensure!(error.is_empty(), "QEMU cannot save the memory at {address:#x}: {error}");
        self.saved_memory(bytes)
    }
}

/// Returns the RAM and ROM of an address space, given the output of `info mtree -f`.
fn memory_ranges(tree: &str, space: &str) -> Vec<RangeInclusive<u64>> {
    let view =
        tree.split("FlatView").find(|view| view.contains(&format!("AS \"{space}\""))).unwrap_or_default();
    let is_memory = |line: &&str| ["ram):", "rom):", "romd):"].iter().any(|kind| line.contains(kind));
    let range = |line: &str| {
        let (first, last) = line.split_whitespace().next()?.split_once('-')?;
        Some(u64::from_str_radix(first, 16).ok()?..=u64::from_str_radix(last, 16).ok()?)
            .filter(|range| !range.is_empty())
    };
    view.lines().filter(is_memory).filter_map(range).collect()
}
