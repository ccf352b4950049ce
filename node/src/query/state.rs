//! Reads the registers, memory and device state of the built-in machine at a location in a recording.

use super::cached::cached;
use super::location::{Location, resolve_within};
use super::{backtrace, symbols, tasks};
use crate::backend::Recording;
use crate::builtin::debug::RecordingOrigin;
use crate::builtin::paused;
use crate::control::Control;
use crate::error::QueryError;
use crate::paused::check_hart;
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::Hash;
use heddle_proto::query::Frame;
use heddle_proto::query::tasks::Task;
use heddle_replay_engine::debugger::{Session, registers};
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::{Machine, MemoryView, RAM_BASE};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The optional parts of a state query.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateRequest {
    /// The hart whose registers and address space to read. The default is the running hart.
    pub hart: Option<usize>,
    /// The memory to read.
    pub memory: Option<MemoryRequest>,
}

/// A range of guest memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryRequest {
    /// The address of the first byte.
    pub address: u64,
    /// The length in bytes. The caller must limit it, because that many bytes are allocated.
    pub bytes: u64,
    /// Whether the address is virtual rather than physical.
    pub is_virtual: bool,
}

/// The state of the machine at one icount.
///
/// Registers and addresses are serialized as hexadecimal strings, because JSON numbers cannot hold 64 bits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineState {
    /// The number of instructions executed.
    pub icount: u64,
    /// The number of events replayed.
    pub event: u64,
    /// The guest's clock in nanoseconds.
    pub virtual_ns: i64,
    /// The privilege mode of the selected hart.
    pub mode: String,
    /// The program counter of the selected hart.
    #[serde(with = "hex_number")]
    pub pc: u64,
    /// The disassembled instruction at the program counter.
    pub instruction: String,
    /// The task that the selected CPU runs, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<Task>,
    /// The integer registers.
    pub registers: Vec<Register>,
    /// The control and status registers.
    pub csrs: Vec<Register>,
    /// The floating-point registers.
    pub floats: Vec<Register>,
    /// The digest of the whole state.
    pub digest: Hash,
    /// The parts of the state from which the digest is computed, by name.
    pub leaves: BTreeMap<String, Leaf>,
    /// The requested memory.
    pub memory: Option<MemoryDump>,
    /// The stack of the selected hart, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The overview of all harts, if the machine has more than one.
    #[serde(flatten)]
    pub smp: Option<Harts>,
}

/// The name and value of a register.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Register {
    /// The register's name.
    pub name: String,
    /// The register's value.
    #[serde(with = "hex_number")]
    pub value: u64,
}

/// One part of the state that the digest covers, such as a hart, a device or RAM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Leaf {
    /// The hash of this part.
    pub hash: Hash,
    /// The fields of this part. They are omitted for memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

/// The contents of a range of guest memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemoryDump {
    /// The address of the first byte.
    #[serde(with = "hex_number")]
    pub address: u64,
    /// Whether the address is virtual rather than physical.
    #[serde(rename = "virtual")]
    pub is_virtual: bool,
    /// The contents, which are serialized as one hexadecimal string.
    #[serde(with = "hex_bytes")]
    pub bytes: Vec<u8>,
}

/// The overview of a machine with several harts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Harts {
    /// The hart whose registers the state contains.
    #[serde(rename = "hart")]
    pub selected: u32,
    /// The hart that has the current time slice.
    #[serde(rename = "turn")]
    pub running: u32,
    /// All harts, in order.
    pub harts: Vec<HartSummary>,
}

/// A summary of one hart's state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HartSummary {
    /// The hart's number.
    pub hart: u32,
    /// The privilege mode.
    pub mode: String,
    /// The program counter.
    #[serde(with = "hex_number")]
    pub pc: u64,
    /// Whether the hart is waiting for an interrupt.
    #[serde(rename = "waits")]
    pub is_waiting: bool,
}

/// Replays a recording of the built-in machine up to `location` and returns the machine's state there.
#[boxed]
pub async fn state_at(
    recording: &Recording,
    location: &Location,
    request: StateRequest,
) -> Result<MachineState> {
    let (machine, _) = recording.manifest.builtin().context("the recording was made with QEMU")?;
    if let Some(hart) = request.hart {
        check_hart(hart, machine.harts as usize)?;
    }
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
) -> Result<MachineState> {
    let context = &recording.context;
    let origin = RecordingOrigin::fetch(&context.store, &context.blocks, recording.manifest.id).await?;
    let symbols = symbols::load(recording, control).await?;
    let shared = symbols.clone();
    let read = move |origin: RecordingOrigin| {
        let mut session = origin.session_exactly_at(icount, &Control::default())?;
        let hart = request.hart.unwrap_or(session.machine().current_hart());
        let view = session.machine().hart_view(hart).filter(|_| !shared.table.is_empty());
        let inner = view.map(|view| paused::backtrace(view, &shared.table));
        let task = tasks::running(&mut session.machine(), hart as u32, &shared);
        anyhow::Ok((MachineState { task, ..read_state(&mut session, request)? }, hart as u32, inner))
    };
    let (mut state, hart, inner) = origin.inspect(read).await?;
    if let Some(inner) = inner {
        state.backtrace = backtrace::complete(recording, icount, hart, inner, symbols, control.clone()).await;
    }
    Ok(state)
}

fn read_state(session: &mut Session, request: StateRequest) -> Result<MachineState> {
    let digest = session.digest();
    let leaves = read_leaves(session);
    let machine = session.machine();
    let number = request.hart.unwrap_or(machine.current_hart());
    let view = machine.hart_view(number).with_context(|| format!("the machine has no hart {number}"))?;
    let hart = view.hart();
    let list = |registers: Vec<(&'static str, u64)>| {
        registers.into_iter().map(|(name, value)| Register { name: name.into(), value }).collect()
    };
    let summary = |(number, hart): (u32, &Hart)| HartSummary {
        hart: number,
        mode: mode_name(hart),
        pc: hart.pc,
        is_waiting: hart.is_waiting(),
    };
    Ok(MachineState {
        icount: session.icount(),
        event: session.position().event,
        virtual_ns: machine.virtual_now(),
        mode: mode_name(hart),
        pc: hart.pc,
        instruction: view.instruction(hart.pc),
        registers: list(registers::integers(hart)),
        csrs: list(registers::csrs(hart, machine.icount(), number == machine.current_hart())),
        floats: list(registers::floats(hart)),
        digest,
        leaves,
        memory: request.memory.map(|range| read_memory(machine, view, range)).transpose()?,
        backtrace: vec![],
        task: None,
        smp: machine.hart_for_report().map(|running| Harts {
            selected: number as u32,
            running,
            harts: (0..).zip(machine.all_harts()).map(summary).collect(),
        }),
    })
}

fn read_leaves(session: &mut Session) -> BTreeMap<String, Leaf> {
    let hashes = session.leaves();
    let mut values: BTreeMap<String, Value> = session.leaf_values().into_iter().collect();
    let leaf = |(name, hash): (String, Hash)| {
        let value = values.remove(&name);
        (name, Leaf { hash, value })
    };
    hashes.into_iter().map(leaf).collect()
}

fn read_memory(
    machine: &Machine,
    view: MemoryView<'_>,
    request: MemoryRequest,
) -> Result<MemoryDump, QueryError> {
    let MemoryRequest { address, bytes: length, is_virtual } = request;
    let invalid = |reason: String| QueryError::Invalid(format!("--memory {address:#x}:{length}: {reason}"));
    let bytes = if is_virtual {
        let mut bytes = vec![0; length as usize];
        let read = view.read(address, &mut bytes);
        if read < bytes.len() {
            return Err(invalid(format!("no RAM is mapped at {:#x}", address.wrapping_add(read as u64))));
        }
        bytes
    } else {
        let slice = machine.ram().slice(address.wrapping_sub(RAM_BASE), length as usize);
        let end = RAM_BASE + machine.ram().len() as u64;
        let outside = || {
            invalid(format!(
                "the range is not entirely in RAM, which is {RAM_BASE:#x}..{end:#x}; use --virtual for a virtual address"
            ))
        };
        slice.ok_or_else(outside)?.to_vec()
    };
    Ok(MemoryDump { address, is_virtual, bytes })
}

pub(super) fn mode_name(hart: &Hart) -> String {
    format!("{:?}", hart.mode).to_lowercase()
}

mod hex_number {
    use heddle_proto::query::Hex;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        Hex(*number).serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u64, D::Error> {
        Hex::deserialize(deserializer).map(|number| number.0)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_hart_error_lists_the_valid_harts() {
        assert!(check_hart(0, 1).is_ok() && check_hart(7, 8).is_ok());
        let error = |hart, count| check_hart(hart, count).map_err(|error| error.to_string());
        assert_eq!(error(1, 1), Err("--hart 1: the recording's machine has one hart, number 0".into()));
        assert_eq!(error(3, 3), Err("--hart 3: the recording's machine has 3 harts, numbers 0 to 2".into()));
    }
}
