//! Reads the registers, the stack and the memory of a QEMU guest at a location in a recording.

use super::cached::cached;
use super::location::{Location, resolve_within};
use super::state::{MemoryDump, MemoryRequest, Register, StateRequest};
use super::{backtrace, symbols, tasks};
use crate::backend::{Recording, with_paused_qemu};
use crate::control::Control;
use crate::paused::check_hart;
use crate::qemu::paused::Paused;
use crate::qemu::registers::parse_pc;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::tasks::Task;
use heddle_proto::query::{Frame, Hex};
use serde::{Deserialize, Serialize};

/// The state of a QEMU guest at one icount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QemuState {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU that the state describes, if the guest has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hart: Option<u32>,
    /// The CPU that executes the next instruction, if the guest has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_hart: Option<u32>,
    /// The program counter.
    pub pc: Hex,
    /// The disassembled instruction at the program counter, if QEMU can disassemble it.
    pub instruction: String,
    /// The task that the selected CPU runs, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<Task>,
    /// The registers that hold one number.
    pub registers: Vec<Register>,
    /// All registers, as QEMU's monitor prints them.
    pub register_dump: String,
    /// The stack, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The requested memory.
    pub memory: Option<MemoryDump>,
}

/// Replays a recording up to `location` and returns the guest's state there.
#[boxed]
pub async fn state_at(
    recording: &Recording,
    location: &Location,
    request: StateRequest,
) -> Result<QemuState> {
    request.hart.map(|hart| check_hart(hart, recording.manifest.cpus() as usize)).transpose()?;
    let icount = resolve_within(recording, location).await?;
    let control = &Control::default();
    cached(recording, ("state", icount, request), control, replay_to(recording, icount, request, control))
        .await
}

#[boxed]
async fn replay_to(
    recording: &Recording,
    icount: u64,
    request: StateRequest,
    control: &Control,
) -> Result<QemuState> {
    let symbols = symbols::load(recording, control).await?;
    let shared = symbols.clone();
    let read = move |paused: &mut Paused| {
        let running_hart = paused.stepper.cpu_for_report();
        paused.select(request.hart.map(|hart| hart as u32))?;
        let memory = request.memory.map(|MemoryRequest { address, bytes, is_virtual }| {
            let read = if is_virtual {
                paused.read_virtual(address, bytes, &shared.table)
            } else {
                paused.read(address, bytes, false)
            };
            read.map(|bytes| MemoryDump { address, is_virtual, bytes })
        });
        let state = QemuState {
            icount: paused.stepper.icount,
            hart: paused.stepper.cpu_for_report(),
            running_hart,
            pc: Hex(parse_pc(&paused.registers)),
            instruction: paused.stepper.instruction(&paused.registers),
            registers: paused
                .register_values()
                .into_iter()
                .map(|(name, value)| Register { name, value })
                .collect(),
            register_dump: paused.registers.replace('\r', ""),
            memory: memory.transpose()?,
            backtrace: vec![],
            task: None,
        };
        let inner = (!shared.table.is_empty()).then(|| paused.backtrace(&shared.table));
        Ok((QemuState { task: tasks::running(paused, state.hart.unwrap_or(0), &shared), ..state }, inner))
    };
    let (mut state, inner) = with_paused_qemu(recording, icount, control.clone(), read).await?;
    if let Some(inner) = inner {
        state.backtrace = backtrace::complete(
            recording,
            state.icount,
            state.hart.unwrap_or(0),
            inner,
            symbols,
            control.clone(),
        )
        .await;
    }
    Ok(state)
}
