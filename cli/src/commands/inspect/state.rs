//! `heddle state`: prints the backtrace, registers, memory, values, tasks and devices of a guest at one icount.

mod tasks;

use crate::args::{Format, MEMORY_RANGE_MAX, State};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::output::divergence::location;
use crate::output::source::{Source, backtrace_lines};
use crate::output::values::{ValuesView, values_text};
use crate::work::local_replay;
use anyhow::Result;
use heddle_inspect::cached::cached;
use heddle_inspect::location::resolve_within;
use heddle_inspect::paused::{HartSummary, Leaf, MemoryRequest, Register};
use heddle_inspect::programs::{self, Viewpoint};
use heddle_inspect::state::views::{MachineState, QemuState, View};
use heddle_inspect::state::{self, MemoryDump, StateRequest};
use heddle_inspect::{Execution, symbols, task_list};
use heddle_node::control::Control;
use heddle_proto::query::task_list::TaskList;
use heddle_proto::query::tasks::Task;
use heddle_proto::query::values::NamedValue;
use heddle_proto::query::{Frame, MemoryBase, MemoryRef};
use heddle_proto::verdict::on_hart;
use serde::Serialize;
use std::collections::BTreeMap;
use tasks::TasksView;

const BYTES_PER_LINE: usize = 16;
const REGISTERS_PER_LINE: usize = 4;

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct StateView<'a, T> {
    recording: &'a str,
    #[serde(flatten)]
    state: &'a T,
    #[serde(flatten)]
    source: Source,
    #[serde(flatten)]
    values: ValuesView,
    #[serde(flatten)]
    tasks: Option<TasksView<'a>>,
}

/// The answers to `--print` and `--tasks`.
struct Extras {
    values: Vec<NamedValue>,
    tasks: Option<TaskList>,
}

/// Replays up to `--at` and prints the machine's state there.
pub async fn run(cluster: &Cluster, command: State, format: Format) -> Result<u8> {
    let name = &command.recording;
    let recording = find_or_import(cluster, name, command.emulator.is_trusted).await?;
    let is_qemu = recording.manifest.qemu().is_some();
    if is_qemu && command.show_devices {
        return Err(coded(USAGE, "--devices applies only to recordings of the built-in machine"));
    }
    if !is_qemu {
        recordings::reject_qemu_option(&command.qemu, name)?;
    }
    let recording = local_replay::open_with_symbols(cluster, &recording, &command.qemu, &command.symbols)
        .await?
        .inspect(Control::default());
    let notes = async { Ok(symbols::load(&recording).await?.notes.clone()) };
    for note in cached(&recording, "notes on the symbols", notes).await? {
        output::eprint_line(format_args!("heddle: note: {}", output::plain(&note)));
    }
    let icount = resolve_within(&recording, &(&command.at).into()).await?;
    let memory = match &command.memory {
        Some(memory) => Some(memory_request(&recording, memory, icount, &command).await?),
        None => None,
    };
    let request = StateRequest { hart: command.hart, memory, print: command.print.clone() };
    let mut state = state::at(&recording, icount, request).await?;
    let tasks = if command.tasks { Some(task_list::at(&recording, icount).await?) } else { None };
    for note in state.evaluated.notes.iter().chain(tasks.iter().flat_map(|list| &list.notes)) {
        output::eprint_line(format_args!("heddle: note: {}", output::plain(note)));
    }
    let extras = Extras { values: std::mem::take(&mut state.evaluated.values), tasks };
    if !matches!(format, Format::Json | Format::Yaml)
        && (command.tasks || !command.print.is_empty())
        && !command.show_devices
    {
        output::line(brief_text(name, &state, &extras).trim_end().into())?;
        return Ok(OK);
    }
    let extras_text = extras.text(state.cpus > 1);
    match state.into() {
        View::Qemu(state) => {
            print(name, &state, &state.backtrace, &extras, format, || qemu_text(name, &state))
        }
        View::Builtin(state) => print(name, &state, &state.backtrace, &extras, format, || {
            state_text(name, &state, command.show_devices) + &extras_text
        }),
    }
}

/// Resolves `--memory`. The address of a variable is always virtual.
async fn memory_request(
    recording: &Execution,
    memory: &MemoryRef,
    icount: u64,
    command: &State,
) -> Result<MemoryRequest> {
    if let MemoryRef { base: MemoryBase::Address(address), offset, bytes: Some(bytes) } = *memory {
        return Ok(MemoryRequest {
            address: address.wrapping_add(offset),
            bytes,
            is_virtual: command.r#virtual,
        });
    }
    let at = Viewpoint { icount, cpu: command.hart.map(|hart| hart as u32) };
    let resolve = async {
        let symbols = symbols::load(recording).await?;

        Ok((programs::resolve(recording, symbols.clone(), memory, at).await?, symbols.note_on(memory)))
    };
    let ((address, bytes), note) = cached(recording, (memory, icount, at.cpu), resolve).await?;
    if let Some(note) = note {
        output::eprint_line(format_args!("heddle: note: {}", output::plain(&note)));
    }
    // Linux's own symbol table has no sizes.
    Ok(MemoryRequest { address, bytes: bytes.unwrap_or(8).min(MEMORY_RANGE_MAX), is_virtual: true })
}

fn print(
    recording: &str,
    state: &impl Serialize,
    backtrace: &[Frame],
    extras: &Extras,
    format: Format,
    text: impl FnOnce() -> String,
) -> Result<u8> {
    match format {
        Format::Json | Format::Yaml => {
            let view = StateView {
                recording,
                state,
                source: Source::new(backtrace.first().cloned(), vec![]),
                values: ValuesView::new(&extras.values),
                tasks: extras.tasks.as_ref().map(TasksView::new),
            };
            output::value(format, &view)?;
        }
        _ => output::line(text().trim_end().into())?,
    }
    Ok(OK)
}

impl Extras {
    fn text(&self, has_several_cpus: bool) -> String {
        let values = self.values.chunks(1).map(|value| format!("  {}\n", values_text(value)));
        let title = if self.values.is_empty() { "" } else { "values\n" };
        let tasks = self.tasks.as_ref().map(|list| tasks::text(list, has_several_cpus));
        format!("{title}{}{}", String::from_iter(values), tasks.unwrap_or_default())
    }
}

/// Formats a state without its registers, which would hide the values or the tasks.
fn brief_text(name: &str, state: &state::State, extras: &Extras) -> String {
    let has_several_cpus = state.cpus > 1;
    format!(
        "{name} at icount {}{}\n  pc {}\n{}{}{}",
        output::grouped(state.icount),
        on_hart(has_several_cpus.then_some(state.cpu)),
        pc_text(state.registers.pc, &state.backtrace, &state.instruction),
        task_text(state.task.as_ref()),
        memory_text(state.memory.as_ref()),
        extras.text(has_several_cpus),
    )
}

fn qemu_text(name: &str, state: &QemuState) -> String {
    let registers: String =
        state.register_dump.lines().map(|line| format!("  {}\n", line.trim_end())).collect();
    let running = state.running_hart.filter(|running| Some(*running) != state.hart);
    format!(
        "{name} at icount {}{}{}\n  pc {}\n{}registers\n{registers}{}",
        output::grouped(state.icount),
        on_hart(state.hart),
        running.map_or_else(String::new, |running| format!(", while hart {running} runs")),
        pc_text(state.pc.0, &state.backtrace, &state.instruction),
        task_text(state.task.as_ref()) + &backtrace_text(&state.backtrace),
        memory_text(state.memory.as_ref()),
    )
}

fn pc_text(pc: u64, backtrace: &[Frame], instruction: &str) -> String {
    location(pc, None, backtrace.first().and_then(Frame::source).as_deref(), instruction)
}

fn task_text(task: Option<&Task>) -> String {
    task.map_or_else(String::new, |task| format!("  {task}\n"))
}

fn backtrace_text(backtrace: &[Frame]) -> String {
    let lines: String = backtrace_lines(backtrace).iter().map(|line| format!("  {line}\n")).collect();
    if lines.is_empty() { lines } else { format!("backtrace\n{lines}") }
}

fn memory_text(memory: Option<&MemoryDump>) -> String {
    let Some(MemoryDump { address, is_virtual, bytes }) = memory else { return String::new() };
    format!("memory, {}\n{}", if *is_virtual { "virtual" } else { "physical" }, hex_dump(address.0, bytes))
}

fn state_text(name: &str, state: &MachineState, with_leaf_values: bool) -> String {
    let mut text = format!(
        "{name} at icount {}, event {}, {} mode{}\n  pc {}\n  virtual clock {} ns\n",
        output::grouped(state.icount),
        output::grouped(state.event),
        state.mode,
        on_hart(state.smp.as_ref().map(|smp| smp.selected)),
        pc_text(state.pc.0, &state.backtrace, &state.instruction),
        output::grouped(state.virtual_ns.try_into().unwrap_or(0)),
    );
    text += &task_text(state.task.as_ref());
    if let Some(smp) = &state.smp {
        for HartSummary { hart, mode, pc, is_waiting } in &smp.harts {
            let current = if *hart == smp.running { ", current" } else { "" };
            let waiting = if *is_waiting { ", waiting for an interrupt" } else { "" };
            text += &format!("  hart {hart}  pc {:#x}, {mode} mode{current}{waiting}\n", pc.0);
        }
    }
    text += &backtrace_text(&state.backtrace);
    for (title, registers) in
        [("registers", &state.registers), ("csrs", &state.csrs), ("floats", &state.floats)]
    {
        text += &format!("{title}\n{}", register_lines(registers));
    }
    text += &format!("digest {}\n{}", state.digest, leaf_lines(&state.leaves, with_leaf_values));
    text + &memory_text(state.memory.as_ref())
}

fn register_lines(registers: &[Register]) -> String {
    let line = |registers: &[Register]| {
        let cells: Vec<String> = registers
            .iter()
            .map(|Register { name, value }| format!("{name:<12} {:<#18x}", value.0))
            .collect();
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
        let short = leaf_lines(&leaves, false);
        let long = leaf_lines(&leaves, true);
        assert!(!short.contains("device") && long.contains("\n    {\"is\":\"device\"}\n"), "{long}");
        assert!(!long.contains("\"hart\"") && long.contains("\n  ram                00"), "{long}");
    }
}
