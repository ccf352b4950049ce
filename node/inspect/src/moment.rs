//! Reads the registers, the code, the stack and some memory at one icount.

use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::location::{Location, resolve_within};
use crate::paused::{MemoryRequest, PausedMachine, Register, Registers, check_hart};
use crate::programs::{self, Viewpoint};
use crate::{backtrace, symbols, tasks};
use anyhow::Result;
use heddle_link::boxed;
use heddle_observe::instructions::InstructionSet;
use heddle_proto::query::Hex;
use heddle_proto::query::moment::{
    Instruction, MEMORY_BYTES, MEMORY_BYTES_MAX, MachineMoment, Memory, MomentRequest,
};
use heddle_symbols::{Backtrace, Symbols};

/// The number of instructions that a listing shows on each side of the program counter.
const CONTEXT_INSTRUCTIONS: usize = 4;
/// The maximum distance from the start of a function at which a listing shows earlier instructions.
const FUNCTION_BYTES_MAX: u64 = 32 << 10;
/// The number of instructions that are disassembled at once.
const BATCH_INSTRUCTIONS: usize = 64;
/// The smallest page of any CPU.
const PAGE_BYTES: u64 = 1024;

/// The parts of a request that the paused machine needs.
#[derive(Clone, Copy)]
struct Wanted {
    cpu: Option<u32>,
    memory: Option<MemoryRequest>,
    unwinds: bool,
    reads_task: bool,
}

/// Replays up to `icount`. Returns the state there, and notes on it.
#[boxed]
pub(crate) async fn at(
    execution: &Execution,
    icount: u64,
    request: &MomentRequest,
) -> Result<(MachineMoment, Vec<String>)> {
    let cpus = execution.manifest.cpus();
    request.cpu.map(|cpu| check_hart(cpu as usize, cpus as usize)).transpose()?;
    let icount = resolve_within(execution, &Location::Icount(icount)).await?;
    let symbols = symbols::load(execution).await?;
    let mut notes = symbols.notes.clone();
    let resolve = async {
        let Some(text) = &request.memory else { return Ok(None) };
        let memory = text.parse()?;
        notes.extend(symbols.note_on(&memory));
        let at = Viewpoint { icount, cpu: request.cpu };
        let resolved = programs::resolve(execution, symbols.clone(), &memory, at).await;
        resolved.map(Some).inspect_err(|_| execution.mark_incomplete())
    };
    let resolved: Result<_> = resolve.await;
    let range = |(address, bytes): (u64, Option<u64>)| MemoryRequest {
        address,
        bytes: bytes.unwrap_or(MEMORY_BYTES).min(MEMORY_BYTES_MAX),
        is_virtual: true,
    };
    let unwinds = !request.only_code && !symbols.table.is_empty();
    let wanted = Wanted {
        cpu: request.cpu,
        memory: resolved.as_ref().ok().copied().flatten().map(range),
        unwinds,
        // QEMU may have to save a snapshot before it shows the necessary registers.
        reads_task: unwinds || !execution.board.is_qemu,
    };
    let shared = symbols.clone();
    let instruction_set = execution.board.instruction_set;
    let visit = move |machine: &mut dyn PausedMachine| read(machine, instruction_set, wanted, &shared);
    let (mut moment, inner) = execution.pause(icount, visit).await?;
    moment.cpus = cpus;
    if let Err(error) = resolved {
        moment.memory = None;
        moment.memory_error = Some(error.to_string());
    }
    if let Some(inner) = inner {
        moment.backtrace = backtrace::complete(execution, moment.icount, moment.cpu, inner, symbols).await;
    }
    Ok((moment, notes))
}

/// Returns the moment without its backtrace, and the part of that which the stack shows.
fn read(
    machine: &mut dyn PausedMachine,
    instruction_set: InstructionSet,
    wanted: Wanted,
    symbols: &GuestSymbols,
) -> Result<(MachineMoment, Option<Backtrace>)> {
    let cpu = machine.select(wanted.cpu)?;
    let registers = machine.registers();
    // On x86, the address includes the base of the code segment.
    let next = machine.disassemble(None, 1).first().map_or(registers.pc, |(address, _)| *address);
    let mut moment = MachineMoment {
        icount: machine.icount(),
        cpu,
        pc: Hex(registers.pc),
        mode: registers.mode.clone(),
        clock_ns: machine.clock_ns(),
        registers: named_registers(&registers, instruction_set),
        code: listing(next, &symbols.table, |start| machine.disassemble(Some(start), BATCH_INSTRUCTIONS)),
        ..MachineMoment::default()
    };
    // Unwind first, because reading a device's register may change the machine.
    let inner = wanted.unwinds.then(|| machine.unwind(&symbols.table));
    add_memory(&mut moment, wanted.memory, &registers, |range| machine.read(range, &symbols.table).ok());
    moment.task = wanted.reads_task.then(|| tasks::running(machine, cpu, symbols)).flatten();
    Ok((moment, inner))
}

/// Lists all registers under their usual names.
fn named_registers(registers: &Registers, instruction_set: InstructionSet) -> Vec<(String, Hex)> {
    let named = |Register { name, value }: &Register| {
        let usual = match (instruction_set, name.as_str()) {
            // x86 has a `dpl` for each segment.
            (_, "dpl") => return None,
            (InstructionSet::Arm, "r13") => "sp",
            (InstructionSet::Arm, "r14") => "lr",
            (InstructionSet::Arm, "r15") => "pc",
            (_, name) => name,
        };
        Some((usual.into(), *value))
    };
    [&registers.general, &registers.csrs, &registers.floats].into_iter().flatten().filter_map(named).collect()
}

/// Reads the wanted memory or the stack. If that fails, reads up to the end of the first page.
fn add_memory(
    moment: &mut MachineMoment,
    wanted: Option<MemoryRequest>,
    registers: &Registers,
    mut read: impl FnMut(MemoryRequest) -> Option<Vec<u8>>,
) {
    let Registers { sp, word_bytes, is_big_endian, .. } = *registers;
    let stack = sp.map(|address| MemoryRequest { address, bytes: MEMORY_BYTES, is_virtual: true });
    let Some(range @ MemoryRequest { address, bytes, .. }) = wanted.or(stack) else {
        moment.memory_error = Some("enter a variable or an address".into());
        return;
    };
    let contents = read(range)
        .or_else(|| read(MemoryRequest { bytes: bytes.min(PAGE_BYTES - address % PAGE_BYTES), ..range }));
    let hint = if wanted.is_none() {
        ", where the stack pointer points; enter a variable or an address"
    } else {
        ""
    };
    moment.memory_error = contents.is_none().then(|| format!("no memory is mapped at {address:#x}{hint}"));
    moment.memory = contents.map(|bytes| Memory {
        address: Hex(address),
        bytes: hex::encode(bytes),
        word_bytes,
        is_big_endian,
    });
}

/// Lists the instructions around `pc` within its function. `disassemble` returns some instructions from an address on.
///
/// Instructions differ in length, so earlier ones are known only if decoding from the function's start leads to `pc`.
fn listing(
    pc: u64,
    symbols: &Symbols,
    mut disassemble: impl FnMut(u64) -> Vec<(u64, String)>,
) -> Vec<Instruction> {
    let function = symbols.function_at(pc);
    let mut start = function.map_or(pc, |function| function.address);
    let mut earlier = vec![];
    while start < pc && pc - start <= FUNCTION_BYTES_MAX {
        let mut batch = disassemble(start);
        let end =
            batch.iter().position(|(address, _)| *address >= pc).unwrap_or(batch.len().saturating_sub(1));
        let Some(&(next, _)) = batch.get(end).filter(|(next, _)| *next > start) else { break };
        earlier.extend(batch.drain(..end));
        start = next;
    }
    let earlier = earlier.split_off(if start == pc {
        earlier.len().saturating_sub(CONTEXT_INSTRUCTIONS)
    } else {
        earlier.len()
    });
    let is_inside = |(address, _): &(u64, String)| {
        *address == pc
            || function.is_none_or(|function| address.wrapping_sub(function.address) < function.bytes)
    };
    let later = disassemble(pc).into_iter().take(CONTEXT_INSTRUCTIONS + 1).take_while(is_inside);
    let instruction = |(address, text)| Instruction { address: Hex(address), text, is_next: address == pc };
    earlier.into_iter().chain(later).map(instruction).collect()
}
