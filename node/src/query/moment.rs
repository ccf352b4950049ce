//! Reads the registers, the code, the stack and some memory at one icount, on either emulator.

use super::location::{Location, resolve_within};
use super::programs::{self, Viewpoint};
use super::state::mode_name;
use super::{backtrace, symbols, tasks};
use crate::backend::{Recording, with_paused_qemu};
use crate::builtin::debug::RecordingOrigin;
use crate::builtin::paused;
use crate::control::Control;
use crate::guest_symbols::GuestSymbols;
use crate::paused::check_hart;
use crate::qemu::disassembly;
use crate::qemu::paused::Paused;
use crate::qemu::registers::parse_pc;
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::query::Hex;
use heddle_proto::query::moment::{
    Instruction, MEMORY_BYTES, MEMORY_BYTES_MAX, MachineMoment, Memory, MomentRequest,
};
use heddle_replay_engine::debugger::{Session, registers};
use heddle_symbols::{Backtrace, Symbols};

/// The number of instructions that a listing shows on each side of the program counter.
const CONTEXT_INSTRUCTIONS: usize = 4;
/// The maximum distance from the start of a function at which a listing shows earlier instructions.
const FUNCTION_BYTES_MAX: u64 = 32 << 10;
/// The number of instructions that are disassembled at once.
const BATCH_INSTRUCTIONS: usize = 64;
/// The smallest page of any CPU.
const PAGE_BYTES: u64 = 1024;

/// A range of the guest's virtual memory.
#[derive(Clone, Copy)]
struct MemoryRange {
    address: u64,
    bytes: u64,
}

/// The parts of a request that the paused machine needs.
#[derive(Clone, Copy)]
struct Wanted {
    cpu: Option<u32>,
    memory: Option<MemoryRange>,
    unwinds: bool,
}

/// Replays up to `icount`. Returns the state there, and notes on it.
#[boxed]
pub(super) async fn at(
    recording: &Recording,
    icount: u64,
    request: &MomentRequest,
    control: Control,
) -> Result<(MachineMoment, Vec<String>)> {
    let cpus = recording.manifest.cpus();
    request.cpu.map(|cpu| check_hart(cpu as usize, cpus as usize)).transpose()?;
    let icount = resolve_within(recording, &Location::Icount(icount)).await?;
    let symbols = symbols::load(recording, &control).await?;
    let mut notes = symbols.notes.clone();
    let resolve = async {
        let Some(text) = &request.memory else { return Ok(None) };
        let memory = text.parse()?;
        notes.extend(symbols.note_on(&memory));
        let at = Viewpoint { icount, cpu: request.cpu };
        let resolved = programs::resolve(recording, symbols.clone(), &memory, at, &control).await;
        resolved.map(Some).inspect_err(|_| control.mark_incomplete())
    };
    let resolved: Result<_> = resolve.await;
    let range = |(address, bytes): (u64, Option<u64>)| MemoryRange {
        address,
        bytes: bytes.unwrap_or(MEMORY_BYTES).min(MEMORY_BYTES_MAX),
    };
    let wanted = Wanted {
        cpu: request.cpu,
        memory: resolved.as_ref().ok().copied().flatten().map(range),
        unwinds: !request.only_code && !symbols.table.is_empty(),
    };
    let shared = symbols.clone();
    let own_control = control.clone();
    let (mut moment, inner) = if recording.manifest.qemu().is_some() {
        let read = move |paused: &mut Paused| read_qemu(paused, wanted, &shared);
        with_paused_qemu(recording, icount, own_control, read).await?
    } else {
        let context = &recording.context;
        let origin = RecordingOrigin::fetch(&context.store, &context.blocks, recording.manifest.id).await?;
        let _slot = control.acquire_slot().await;
        let read = move |origin: RecordingOrigin| {
            read_builtin(&origin.session_exactly_at(icount, &own_control)?, wanted, &shared)
        };
        origin.inspect(read).await?
    };
    moment.cpus = cpus;
    if let Err(error) = resolved {
        moment.memory = None;
        moment.memory_error = Some(error.to_string());
    }
    if let Some(inner) = inner {
        moment.backtrace =
            backtrace::complete(recording, moment.icount, moment.cpu, inner, symbols, control).await;
    }
    Ok((moment, notes))
}

fn read_builtin(
    session: &Session,
    wanted: Wanted,
    symbols: &GuestSymbols,
) -> Result<(MachineMoment, Option<Backtrace>)> {
    let machine = session.machine();
    let cpu = wanted.cpu.map_or(machine.current_hart(), |cpu| cpu as usize);
    let view = machine.hart_view(cpu).context("the machine has no such hart")?;
    let hart = view.hart();
    let csrs = registers::csrs(hart, machine.icount(), cpu == machine.current_hart());
    let registers = [registers::integers(hart), csrs, registers::floats(hart)].concat();
    let read = |address: u64, bytes: u64| {
        let mut out = vec![0; bytes as usize];
        (view.read(address, &mut out) == out.len()).then_some(out)
    };
    let disassemble = |start: u64| {
        let next =
            |address: &u64| Some(address.wrapping_add(if read(*address, 1)?[0] & 3 == 3 { 4 } else { 2 }));
        let addresses = std::iter::successors(Some(start), next).take(BATCH_INSTRUCTIONS);
        addresses.map(|address| (address, view.instruction(address))).collect()
    };
    let mut moment = MachineMoment {
        icount: session.icount(),
        cpu: cpu as u32,
        pc: Hex(hart.pc),
        mode: Some(mode_name(hart)),
        clock_ns: Some(machine.virtual_now()),
        registers: registers.into_iter().map(|(name, value)| (name.into(), Hex(value))).collect(),
        code: listing(hart.pc, &symbols.table, disassemble),
        task: tasks::running(&mut session.machine(), cpu as u32, symbols),
        ..MachineMoment::default()
    };
    add_memory(&mut moment, wanted.memory, Some(hart.x[2]), 8, false, read);
    Ok((moment, wanted.unwinds.then(|| paused::backtrace(view, &symbols.table))))
}

fn read_qemu(
    paused: &mut Paused,
    wanted: Wanted,
    symbols: &GuestSymbols,
) -> Result<(MachineMoment, Option<Backtrace>)> {
    paused.select(wanted.cpu)?;
    let pc = parse_pc(&paused.registers);
    // x86 prints a `dpl` for each segment.
    let values = paused.register_values().into_iter().filter(|(name, _)| name != "dpl");
    let is_arm = paused.registers.contains("R15=") && paused.registers.contains("PSR=");
    let usual_name = |name: String| match name.as_str() {
        "r13" if is_arm => "sp".into(),
        "r14" if is_arm => "lr".into(),
        "r15" if is_arm => "pc".into(),
        _ => name,
    };
    let registers = values.map(|(name, value)| (usual_name(name), Hex(value))).collect();
    let mut disassemble = |start: &str| {
        disassembly::lines(|command| paused.stepper.hmp(command), start, BATCH_INSTRUCTIONS)
            .unwrap_or_default()
    };
    // On x86, `$pc` includes the base of the code segment.
    let next = disassemble("$pc").first().map_or(pc, |(address, _)| *address);
    let code = listing(next, &symbols.table, |start| disassemble(&format!("{start:#x}")));
    let mut moment = MachineMoment {
        icount: paused.stepper.icount,
        cpu: paused.stepper.cpu(),
        pc: Hex(pc),
        registers,
        code,
        ..Default::default()
    };
    // Unwind first, because reading a device's register may change the machine.
    let inner = wanted.unwinds.then(|| paused.backtrace(&symbols.table));
    let word_bytes = paused.word_bytes();
    let is_big_endian = paused.is_big_endian();
    add_memory(
        &mut moment,
        wanted.memory,
        paused.stack_pointer(),
        word_bytes,
        is_big_endian,
        |address, bytes| paused.read_virtual(address, bytes, &symbols.table).ok(),
    );
    moment.task = wanted.unwinds.then(|| tasks::running(paused, moment.cpu, symbols)).flatten();
    Ok((moment, inner))
}

/// Reads the wanted memory or the stack. If that fails, reads up to the end of the first page.
fn add_memory(
    moment: &mut MachineMoment,
    wanted: Option<MemoryRange>,
    stack_pointer: Option<u64>,
    word_bytes: u8,
    is_big_endian: bool,
    mut read: impl FnMut(u64, u64) -> Option<Vec<u8>>,
) {
    let stack = stack_pointer.map(|address| MemoryRange { address, bytes: MEMORY_BYTES });
    let Some(MemoryRange { address, bytes }) = wanted.or(stack) else {
        moment.memory_error = Some("enter a variable or an address".into());
        return;
    };
    let contents =
        read(address, bytes).or_else(|| read(address, bytes.min(PAGE_BYTES - address % PAGE_BYTES)));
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
