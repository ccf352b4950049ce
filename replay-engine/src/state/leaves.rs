//! The named leaves of the state tree: the harts, the devices and the machine's scalar fields.
//!
//! One function lists all leaves. It produces both their encoded bytes, for digests and snapshots, and their
//! JSON values, for display.

use super::ControlState;
use crate::machine::cpu::scheduler::TimeSlice;
use crate::machine::hart::{Hart, TLB_ENTRIES};
use crate::machine::{BottomHalf, Machine, MachineVersion, VirtioDevice};
use crate::stored::{Stored, decode, encode, stored};
use serde::Serialize;
use serde_json::Value;

/// The fields of the machine that do not belong to any device.
#[derive(Serialize)]
struct Scalars {
    icount: u64,
    shutdown: Option<u16>,
    bottom_halves: Vec<BottomHalf>,
    next_bottom_half: u64,
    next_request: u64,
}

stored!(Scalars { icount, shutdown, bottom_halves, next_bottom_half, next_request });

/// Returns the name under which hart `number` is stored, in a machine with `count` harts. The name has no
/// number if there is only one hart.
pub(super) fn hart_leaf_name(count: usize, number: usize) -> String {
    if count == 1 { "hart".into() } else { format!("hart-{number}") }
}

/// Converts a leaf (the state of one hart or device) to an output representation.
trait LeafFormat {
    type Output;

    fn leaf<T: Serialize + Stored>(&self, leaf: &T) -> Self::Output;
    fn hart(&self, hart: &Hart) -> Self::Output;
    fn card(&self, card: &VirtioDevice) -> Self::Output;
}

/// Converts the state of harts and devices to the stored encoding of a machine version.
struct Encoded(MachineVersion);

impl LeafFormat for Encoded {
    type Output = Vec<u8>;

    fn leaf<T: Serialize + Stored>(&self, leaf: &T) -> Vec<u8> {
        encode(leaf, self.0)
    }

    fn hart(&self, hart: &Hart) -> Vec<u8> {
        encode(hart, self.0)
    }

    fn card(&self, card: &VirtioDevice) -> Vec<u8> {
        encode(card, self.0)
    }
}

/// Converts the state of harts and devices to JSON values for display.
struct Json;

impl LeafFormat for Json {
    type Output = Value;

    fn leaf<T: Serialize + Stored>(&self, leaf: &T) -> Value {
        serde_json::to_value(leaf).expect("cannot convert the machine's state to JSON")
    }

    /// Formats all numbers as hexadecimal strings, because they are register values.
    fn hart(&self, hart: &Hart) -> Value {
        let mut value = self.leaf(hart);
        numbers_to_hex(&mut value);
        value
    }

    /// Converts a virtio device without its kind, which is already part of the name that the device is listed
    /// under.
    fn card(&self, card: &VirtioDevice) -> Value {
        match card {
            VirtioDevice::Net(net) => self.leaf(net),
            VirtioDevice::Rng(rng) => self.leaf(rng),
            VirtioDevice::Console(console) => self.leaf(console),
        }
    }
}

fn numbers_to_hex(value: &mut Value) {
    match value {
        Value::Number(number) => {
            if let Some(bits) = number.as_u64() {
                *value = Value::String(format!("{bits:#x}"));
            }
        }
        Value::Array(list) => list.iter_mut().for_each(numbers_to_hex),
        Value::Object(fields) => fields.values_mut().for_each(numbers_to_hex),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

/// Returns the name and encoded bytes of every leaf of the state tree, such as a hart or a device.
pub(super) fn encoded(machine: &Machine, control: &ControlState) -> Vec<(String, Vec<u8>)> {
    all_leaves(&Encoded(machine.version()), machine, control)
}

/// Returns the state of chaos scheduling, if it is on. Snapshots store this leaf, but digests omit it.
pub(super) fn chaos(machine: &Machine) -> Option<(String, Vec<u8>)> {
    machine.chaos().map(|chaos| ("chaos".into(), encode(chaos, machine.version())))
}

/// Returns the name and JSON value of every leaf of the state tree, such as a hart or a device.
pub fn leaf_values(machine: &Machine, control: &ControlState) -> Vec<(String, Value)> {
    all_leaves(&Json, machine, control)
}

fn all_leaves<F: LeafFormat>(
    format: &F,
    machine: &Machine,
    control: &ControlState,
) -> Vec<(String, F::Output)> {
    let scalars = Scalars {
        icount: machine.icount,
        shutdown: machine.shutdown,
        bottom_halves: machine.bottom_halves.clone(),
        next_bottom_half: machine.next_bottom_half,
        next_request: machine.next_request,
    };
    let mut leaves = vec![];
    for (number, hart) in machine.all_harts().enumerate() {
        leaves.push((hart_leaf_name(machine.hart_count(), number), format.hart(hart)));
    }
    if let Some(turn) = machine.time_slice() {
        leaves.push(("turn".into(), format.leaf(&turn)));
    }
    let others = [
        ("clint", format.leaf(&machine.clint)),
        ("plic", format.leaf(&machine.plic)),
        ("uart", format.leaf(&machine.uart)),
        ("rtc", format.leaf(&machine.rtc)),
        ("clock", format.leaf(&machine.clock)),
        ("timers", format.leaf(&machine.timers)),
        ("machine", format.leaf(&scalars)),
        ("rest", format.leaf(control)),
    ];
    leaves.extend(others.map(|(name, output)| (name.to_string(), output)));
    for (i, drive) in machine.drives.iter().enumerate() {
        leaves.push((format!("virtio-block-{i}"), format.leaf(&drive.controller)));
    }
    leaves.extend(machine.virtio_devices.iter().map(|card| (card.name().to_string(), format.card(card))));
    leaves
}

/// Decodes `leaves` into `machine`, and returns the emulator state that does not belong to the machine.
pub(super) fn restore(machine: &mut Machine, leaves: &[(String, Vec<u8>)]) -> Result<ControlState, String> {
    let mut control = None;
    let mut turn = None;
    let version = machine.version();
    let mut chaos = None;
    let count = machine.hart_count();
    let harts: Vec<String> = (0..count).map(|number| hart_leaf_name(count, number)).collect();
    for (name, bytes) in leaves {
        if let Some(number) = harts.iter().position(|hart| hart == name) {
            restore_hart(machine, number, name, bytes)?;
            continue;
        }
        match name.as_str() {
            "turn" if count > 1 => turn = Some(decode::<TimeSlice>(name, version, bytes)?),
            "chaos" => chaos = Some(decode(name, version, bytes)?),
            "clint" => machine.clint = decode(name, version, bytes)?,
            "plic" => machine.plic = decode(name, version, bytes)?,
            "uart" => machine.uart = decode(name, version, bytes)?,
            "rtc" => machine.rtc = decode(name, version, bytes)?,
            "clock" => machine.clock = decode(name, version, bytes)?,
            "timers" => machine.timers = decode(name, version, bytes)?,
            "machine" => {
                let scalars: Scalars = decode(name, version, bytes)?;
                machine.icount = scalars.icount;
                machine.shutdown = scalars.shutdown;
                machine.bottom_halves = scalars.bottom_halves;
                machine.next_bottom_half = scalars.next_bottom_half;
                machine.next_request = scalars.next_request;
            }
            "rest" => control = Some(decode(name, version, bytes)?),
            _ => restore_virtio_leaf(machine, name, bytes)?,
        }
    }
    if count > 1 {
        // Restore the time slice last, because validating it requires the restored icount and harts.
        machine
            .restore_time_slice(turn.ok_or("the snapshot lacks the time slice (entry \"turn\")")?)
            .map_err(|error| error.to_string())?;
    }
    if let Some(chaos) = chaos {
        machine.restore_chaos(chaos).map_err(|error| error.to_string())?;
    }
    control.ok_or_else(|| "the snapshot lacks the emulator's own state (entry \"rest\")".into())
}

fn restore_hart(machine: &mut Machine, number: usize, name: &str, bytes: &[u8]) -> Result<(), String> {
    let hart: Hart = decode(name, machine.version(), bytes)?;
    if hart.tlb.len() != TLB_ENTRIES {
        return Err(format!("{name} has a TLB of size {}, expected {TLB_ENTRIES}", hart.tlb.len()));
    }
    for (register, address) in [("pc", hart.pc), ("mepc", hart.mepc), ("sepc", hart.sepc)] {
        if address % 2 != 0 {
            return Err(format!("the snapshot has a misaligned {register} for {name}: {address:#x}"));
        }
    }
    *machine
        .hart_at_mut(number)
        .ok_or_else(|| format!("the snapshot has {name}, but the machine does not"))? = hart;
    Ok(())
}

fn restore_virtio_leaf(machine: &mut Machine, name: &str, bytes: &[u8]) -> Result<(), String> {
    let version = machine.version();
    let is_valid = if let Some(card) = machine.virtio_devices.iter_mut().find(|card| card.name() == name) {
        let restored: VirtioDevice = decode(name, version, bytes)?;
        let is_valid = restored.is_compatible_with(card);
        *card = restored;
        is_valid
    } else {
        let slot = name.strip_prefix("virtio-block-").and_then(|n| n.parse::<usize>().ok());
        let drive = slot.and_then(|slot| machine.drives.get_mut(slot));
        let drive = drive.ok_or_else(|| format!("the snapshot has state for an unknown device, {name}"))?;
        drive.controller = decode(name, version, bytes)?;
        drive.controller.is_valid()
    };
    is_valid
        .then_some(())
        .ok_or_else(|| format!("the snapshot's state for {name} does not match the machine's device"))
}
