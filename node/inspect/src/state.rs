//! Reads the registers, the stack, some memory and the devices of a machine at a location in a recording.

mod values;
pub mod views;

pub use values::Evaluated;

use crate::cached::cached;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::location::{Location, resolve_within};
use crate::paused::{Internals, MemoryRequest, PausedMachine, Registers, check_hart};
use crate::{backtrace, programs, symbols, tasks};
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::tasks::Task;
use heddle_proto::query::{Frame, Hex};
use heddle_proto::question::{Position, Variables};
use serde::{Deserialize, Serialize};
use values::Wanted;

/// The optional parts of a state query.
#[derive(Clone, Debug, Default)]
pub struct StateRequest {
    /// The hart whose registers and address space to read. The default is the running hart.
    pub hart: Option<usize>,
    /// The memory to read.
    pub memory: Option<MemoryRequest>,
    /// Lists of expressions to evaluate, separated by commas.
    pub print: Vec<String>,
}

/// The state of one CPU and its machine before an instruction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU that the state describes.
    pub cpu: u32,
    /// The CPU that executes the next instruction.
    pub running_cpu: u32,
    /// The number of CPUs.
    pub cpus: u32,
    /// The CPU's registers.
    pub registers: Registers,
    /// The disassembled instruction at the program counter, if it is known.
    pub instruction: String,
    /// The task that the CPU runs, if it is known.
    pub task: Option<Task>,
    /// The stack, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The requested memory.
    pub memory: Option<MemoryDump>,
    /// The values of the requested expressions.
    pub evaluated: Evaluated,
    /// The guest's clock, if the emulator shows it.
    pub clock_ns: Option<i64>,
    /// The devices and the other CPUs, if the emulator shows them.
    pub internals: Option<Internals>,
}

/// The contents of a range of guest memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemoryDump {
    /// The address of the first byte.
    pub address: Hex,
    /// Whether the address is virtual rather than physical.
    #[serde(rename = "virtual")]
    pub is_virtual: bool,
    /// The contents, which are serialized as one hexadecimal string.
    #[serde(with = "hex_bytes")]
    pub bytes: Vec<u8>,
}

/// Replays a recording up to `icount`, which must lie within it, and returns the state there.
#[boxed]
pub async fn at(execution: &Execution, icount: u64, request: StateRequest) -> Result<State> {
    request.hart.map(|hart| check_hart(hart, execution.manifest.cpus() as usize)).transpose()?;
    cached(execution, ("state", icount, &request), replay_to(execution, icount, request.clone())).await
}

#[boxed]
async fn replay_to(execution: &Execution, icount: u64, request: StateRequest) -> Result<State> {
    let symbols = symbols::load(execution).await?;
    let cpus = execution.manifest.cpus();
    let shared = symbols.clone();
    let print = request.print.clone();
    let read = move |machine: &mut dyn PausedMachine| {
        let running_cpu = machine.running_cpu();
        let cpu = machine.select(request.hart.map(|hart| hart as u32))?;
        let registers = machine.registers();
        let evaluated = values::evaluate(machine, &shared, Wanted::Lists(&request.print), 0, None)?;
        let memory = request.memory.map(|range| {
            let bytes = machine.read(range, &shared.table)?;
            anyhow::Ok(MemoryDump { address: Hex(range.address), is_virtual: range.is_virtual, bytes })
        });
        let memory = memory.transpose()?;
        let instruction = machine.instruction();
        let inner = (!shared.table.is_empty()).then(|| machine.unwind(&shared.table));
        let state = State {
            icount: machine.icount(),
            cpu,
            running_cpu,
            cpus,
            registers,
            instruction,
            task: tasks::running(machine, cpu, &shared),
            backtrace: vec![],
            memory,
            evaluated: Evaluated::default(),
            clock_ns: machine.clock_ns(),
            internals: machine.internals(),
        };
        Ok((state, inner, evaluated))
    };
    let (mut state, inner, evaluated) = execution.pause(icount, read).await?;
    state.evaluated = match evaluated {
        Some(evaluated) => evaluated,
        None => evaluate_with_loads(execution, Position { icount, cpu: Some(state.cpu) }, 0, print).await?,
    };
    if let Some(inner) = inner {
        state.backtrace = backtrace::complete(execution, state.icount, state.cpu, inner, symbols).await;
    }
    Ok(state)
}

/// Returns the local variables of a frame and the values of the expressions in `print`, with notes on them.
#[boxed]
pub async fn variables(
    execution: &Execution,
    at: Position,
    frame: usize,
    print: &str,
) -> Result<(Variables, Vec<String>)> {
    at.cpu.map(|cpu| check_hart(cpu as usize, execution.manifest.cpus() as usize)).transpose()?;
    let icount = resolve_within(execution, &Location::Icount(at.icount)).await?;
    let symbols = symbols::load(execution).await?;
    let lists = Vec::from_iter((!print.trim().is_empty()).then(|| print.to_string()));
    let wanted = lists.clone();
    let read = move |machine: &mut dyn PausedMachine| {
        machine.select(at.cpu)?;
        let locals =
            values::evaluate(machine, &symbols, Wanted::Locals, frame, Some(&[]))?.unwrap_or_default();
        Ok((locals, values::evaluate(machine, &symbols, Wanted::Lists(&wanted), frame, None)))
    };
    let (locals, printed) = execution.pause(icount, read).await?;
    let (printed, error) = match printed {
        Ok(Some(printed)) => (printed, None),
        Ok(None) => (evaluate_with_loads(execution, at, frame, lists).await?, None),
        Err(error) if error.is::<QueryError>() => (Evaluated::default(), Some(error.to_string())),
        Err(error) => return Err(error),
    };
    let variables = Variables { locals: locals.values, printed: printed.values, error };
    Ok((variables, [locals.notes, printed.notes].concat()))
}

/// Evaluates expressions that use the variables of another program than the running code belongs to.
async fn evaluate_with_loads(
    execution: &Execution,
    at: Position,
    frame: usize,
    lists: Vec<String>,
) -> Result<Evaluated> {
    let symbols = symbols::load(execution).await?;
    let loads = programs::loads(execution, &symbols).await?;
    let evaluate = move |machine: &mut dyn PausedMachine| {
        machine.select(at.cpu)?;
        values::evaluate(machine, &symbols, Wanted::Lists(&lists), frame, Some(&loads))
    };
    Ok(execution.pause(at.icount, evaluate).await?.unwrap_or_default())
}

mod hex_bytes {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        hex::decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
