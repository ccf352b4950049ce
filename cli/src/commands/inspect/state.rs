//! `heddle state`: prints the registers, memory and device state of the built-in machine at one icount.

use crate::args::{Format, MemoryRange, State};
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::{local_replay, output, recordings};
use anyhow::Result;
use heddle_node::query::state::{
    HartSummary, Leaf, MachineState, MemoryRequest, Register, StateRequest, state_at,
};
use heddle_proto::verdict::on_hart;
use serde::Serialize;
use std::collections::BTreeMap;

const BYTES_PER_LINE: usize = 16;
const REGISTERS_PER_LINE: usize = 4;

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct StateView<'a> {
    recording: &'a str,
    #[serde(flatten)]
    state: &'a MachineState,
}

/// Replays up to `--at` and prints the machine's state there.
pub async fn run(cluster: &Cluster, command: State, format: Format) -> Result<u8> {
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    let recording = local_replay::open_locally(cluster, &recording, &[]);
    let is_virtual = command.r#virtual;
    let memory =
        command.memory.map(|MemoryRange { address, bytes }| MemoryRequest { address, bytes, is_virtual });
    let request = StateRequest { hart: command.hart, memory };
    let state = state_at(&recording, &(&command.at).into(), request).await?;
    match format {
        Format::Json | Format::Yaml => {
            let view = StateView { recording: &command.recording, state: &state };
            output::value(format, &view)?;
        }
        _ => output::line(state_text(&command.recording, &state, command.show_devices))?,
    }
    Ok(OK)
}

fn state_text(name: &str, state: &MachineState, with_leaf_values: bool) -> String {
    let mut text = format!(
        "{name} at icount {}, event {}, {} mode{}\n  pc {:#x}  {}\n  virtual clock {} ns\n",
        output::grouped(state.icount),
        output::grouped(state.event),
        state.mode,
        on_hart(state.smp.as_ref().map(|smp| smp.selected)),
        state.pc,
        state.instruction,
        output::grouped(state.virtual_ns.try_into().unwrap_or(0)),
    );
    if let Some(smp) = &state.smp {
        for HartSummary { hart, mode, pc, is_waiting } in &smp.harts {
            let current = if *hart == smp.running { ", current" } else { "" };
            let waiting = if *is_waiting { ", waiting for an interrupt" } else { "" };
            text += &format!("  hart {hart}  pc {pc:#x}, {mode} mode{current}{waiting}\n");
        }
    }
    for (title, registers) in
        [("registers", &state.registers), ("csrs", &state.csrs), ("floats", &state.floats)]
    {
        text += &format!("{title}\n{}", register_lines(registers));
    }
    text += &format!("digest {}\n{}", state.digest, leaf_lines(&state.leaves, with_leaf_values));
    if let Some(memory) = &state.memory {
        let kind = if memory.is_virtual { "virtual" } else { "physical" };
        text += &format!("memory, {kind}\n{}", hex_dump(memory.address, &memory.bytes));
    }
    text.trim_end().to_string()
}

fn register_lines(registers: &[Register]) -> String {
    let line = |registers: &[Register]| {
        let cells: Vec<String> =
            registers.iter().map(|Register { name, value }| format!("{name:<12} {value:<#18x}")).collect();
        format!("  {}\n", cells.join("  ").trim_end())
    };
    registers.chunks(REGISTERS_PER_LINE).map(line).collect()
}

/// Formats the hash of each leaf of the state digest (one component of the machine state). The leaves' values
/// would fill the screen, so they are included only on request.
fn leaf_lines(leaves: &BTreeMap<String, Leaf>, with_values: bool) -> String {
    let mut text = String::new();
    for (name, leaf) in leaves {
        text += &format!("  {name:<18} {}\n", leaf.hash);
        // The value of a hart's leaf is its registers, which are printed separately.
        if let Some(value) = leaf.value.as_ref().filter(|_| with_values && !name.starts_with("hart")) {
            text += &format!("    {value}\n");
        }
    }
    text
}

/// Formats memory as lines with an address, the bytes in hexadecimal, and the bytes as ASCII.
fn hex_dump(start: u64, bytes: &[u8]) -> String {
    let line = |(index, bytes): (usize, &[u8])| {
        let hex: Vec<String> = bytes.chunks(1).map(hex::encode).collect();
        let printable = |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '.' };
        let ascii: String = bytes.iter().map(printable).collect();
        let address = start.wrapping_add((index * BYTES_PER_LINE) as u64);
        format!("  {address:016x}  {:<47}  {ascii}\n", hex.join(" "))
    };
    bytes.chunks(BYTES_PER_LINE).enumerate().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::Hash;
    use serde_json::json;

    #[test]
    fn hex_dump_has_sixteen_bytes_per_line() {
        let dump = hex_dump(0x8000_0ff8, &Vec::from_iter(0x30..0x44));
        let expected = [
            "  0000000080000ff8  30 31 32 33 34 35 36 37 38 39 3a 3b 3c 3d 3e 3f  0123456789:;<=>?",
            "  0000000080001008  40 41 42 43                                      @ABC",
        ];
        assert_eq!(dump.lines().collect::<Vec<&str>>(), expected);
    }

    #[test]
    fn leaf_values_are_shown_on_request_except_for_harts() {
        let leaf = |name: &str, value: Option<&str>| {
            (name.to_string(), Leaf { hash: Hash::ZERO, value: value.map(|value| json!({ "is": value })) })
        };
        let leaves = [leaf("clint", Some("device")), leaf("hart-1", Some("hart")), leaf("ram", None)].into();
        let (short, long) = (leaf_lines(&leaves, false), leaf_lines(&leaves, true));
        assert!(!short.contains("device") && long.contains("\n    {\"is\":\"device\"}\n"), "{long}");
        assert!(!long.contains("\"hart\"") && long.contains("\n  ram                00"), "{long}");
    }

    #[test]
    fn parses_memory_range() {
        assert_eq!(
            "0x80000000:16".parse::<MemoryRange>(),
            Ok(MemoryRange { address: 0x8000_0000, bytes: 16 })
        );
        assert_eq!("4096:0x10".parse::<MemoryRange>(), Ok(MemoryRange { address: 4096, bytes: 16 }));
        for invalid in ["", "1", "1:", "x:1", "1:0", "1:0x100001"] {
            assert!(invalid.parse::<MemoryRange>().is_err(), "{invalid}");
        }
    }
}
