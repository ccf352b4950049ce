//! `heddle run`: runs a bare-metal ELF file on the built-in machine, without recording it.

mod input;
mod signature;

use crate::args::Run;
use crate::exit::{OK, TIMEOUT, UNEXPECTED, USAGE, coded, from_guest_code};
use crate::output::file::write_output_file;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_node::builtin::execution::build_machine;
use heddle_node::builtin::record::BadRequest;
use heddle_node::files::input_file;
use heddle_proto::manifest::{MachineSpec, Sleep};
use heddle_proto::verdict::on_hart;
use heddle_replay_engine::machine::loader::{self, Images, LoadError};
use heddle_replay_engine::machine::{Machine, MachineVersion};
use heddle_replay_engine::standalone::{Standalone, StopReason};
use input::Input;
use std::io::{ErrorKind, Write};
use std::ops::Range;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Each instruction takes 2^SHIFT nanoseconds of guest time. Recordings use the same default.
const SHIFT: u32 = 3;
/// The number of instructions between two polls of the console. Executing them takes a few milliseconds.
const SLICE: u64 = 1_000_000;

/// Runs the guest and returns its exit code.
pub async fn run(command: Run) -> Result<u8> {
    tokio::task::spawn_blocking(move || run_blocking(&command)).await.context("cannot run the guest")?
}

fn run_blocking(command: &Run) -> Result<u8> {
    let elf = read(&command.elf)?;
    let results = match &command.signature {
        Some(file) => Some((file, signature_range(&command.elf, &elf)?)),
        None => None,
    };
    let machine = load(command, elf)?;
    let epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut guest = Standalone::new(machine, epoch.as_nanos() as i64);
    let mut input = Input::new(command.console);
    let limit = command.max_instructions.unwrap_or(u64::MAX);
    loop {
        let until = guest.machine().icount().saturating_add(SLICE).min(limit);
        let pause = run_with_input(&mut guest, &mut input, until)?;
        print(&guest.machine_mut().take_console())?;
        match pause {
            StopReason::PoweredOff => {
                if let Some((file, range)) = &results {
                    let lines = signature::lines(guest.machine(), range, command.signature_granularity);
                    let lines = lines.context("the signature is not entirely in RAM")?;
                    write_output_file(file, lines)?;
                }
                return guest_exit_code(guest.machine_mut());
            }
            StopReason::IcountReached => {
                if let Some(error) = stop_reason(guest.machine(), limit) {
                    guest.machine_mut().flush_htif_request();
                    print(&guest.machine_mut().take_console())?;
                    if guest.machine().shutdown().is_none() {
                        return Err(error);
                    }
                }
                // A guest that is busy until an interrupt arrives does not visibly wait for input.
                while (guest.awaits_input_interrupt() || (command.console && guest.accepts_input()))
                    && let Some(line) = input.read_line()
                {
                    guest.send_input(line);
                }
            }
            // All harts are waiting and no timer is set, so only console input can wake the guest.
            StopReason::Stuck => {
                let can_wake = guest.awaits_input_interrupt();
                match can_wake.then(|| input.wait_for_line()).flatten() {
                    Some(line) => guest.send_input(line),
                    None => return Err(stuck_error(guest.machine(), can_wake && !input.has_ended())),
                }
            }
        }
    }
}

/// Runs the guest up to icount `until`, and sends it a line of input whenever it waits for one.
fn run_with_input(guest: &mut Standalone, input: &mut Input, until: u64) -> Result<StopReason> {
    while !input.has_ended() {
        if let Some(stop) = guest.run_until_input_wait(until) {
            return Ok(stop);
        }
        // Print the guest's prompt first, because the sender may be waiting for it.
        print(&guest.machine_mut().take_console())?;
        let Some(line) = input.read_line() else { break };
        guest.send_input(line);
    }
    Ok(guest.run(until))
}

/// Returns the error for an idle guest without a timer. `may_get_input` is true if later input could wake it.
fn stuck_error(machine: &Machine, may_get_input: bool) -> anyhow::Error {
    let reason = match may_get_input {
        true => "standard input is silent; pass --console to keep waiting for input",
        false => "nothing else can wake it",
    };
    let text = format!("the guest is waiting forever at {}: no timer is set and {reason}", location(machine));
    coded(UNEXPECTED, text)
}

/// Returns an error if the guest is stuck in a trap loop or has reached the instruction limit.
fn stop_reason(machine: &Machine, limit: u64) -> Option<anyhow::Error> {
    if let Some(trap_loop) = machine.trap_loop() {
        return Some(coded(UNEXPECTED, format!("the guest is stuck in a trap loop: {trap_loop}")));
    }
    let is_at_limit = machine.icount() >= limit;
    is_at_limit.then(|| {
        coded(
            TIMEOUT,
            format!(
                "the guest did not finish within {limit} instructions; it stopped at {}",
                location(machine)
            ),
        )
    })
}

fn invalid_file(path: &Path, reason: &str) -> anyhow::Error {
    coded(USAGE, format!("{}: {reason}", path.display()))
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let bytes = input_file::read(path)?;
    if !bytes.starts_with(b"\x7fELF") {
        let head: Vec<String> = bytes.chunks(1).take(4).map(hex::encode).collect();
        let found: String =
            if head.is_empty() { "it is empty".into() } else { format!("it begins with {}", head.join(" ")) };
        return Err(invalid_file(
            path,
            &format!("not an ELF file: expected 7f 45 4c 46 at offset 0, but {found}"),
        ));
    }
    Ok(bytes)
}

/// Returns the address range in which the guest will write its test signature.
fn signature_range(path: &Path, elf: &[u8]) -> Result<Range<u64>> {
    let range = loader::signature(elf);
    range.ok_or_else(|| {
        invalid_file(
            path,
            "no signature found: the symbols begin_signature and end_signature must mark its start and end",
        )
    })
}

fn load(command: &Run, elf: Vec<u8>) -> Result<Machine> {
    let spec = MachineSpec {
        harts: command.harts,
        memory_bytes: command.memory,
        shift: SHIFT,
        sleep: Sleep::Off,
        bios: None,
        kernel: None,
        initrd: None,
        dtb: None,
        seed: command.seed,
        append: String::new(),
        drives: vec![],
        devices: vec![],
    };
    let images = Images { kernel: Some(Bytes::from(elf)), ..Images::default() };
    build_machine(MachineVersion::NEWEST, &spec, &images).map_err(|error| match error {
        LoadError::OutOfMemory(_) => BadRequest::from(error).into(),
        _ => invalid_file(&command.elf, &error.to_string()),
    })
}

/// Prints console output. If standard output was closed, ends the run with exit code 0.
fn print(bytes: &[u8]) -> Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(coded(OK, "")),
        done => done.context("cannot print the guest's console output"),
    }
}

/// Returns the exit code for a guest that has powered off. Prints a note if the guest requested a reset or
/// its exit code does not fit.
fn guest_exit_code(machine: &mut Machine) -> Result<u8> {
    if let Some(complaint) = machine.take_htif_error() {
        return Err(coded(UNEXPECTED, format!("{complaint}; ended at {}", location(machine))));
    }
    if machine.wants_reset() {
        eprintln!("heddle: the guest requested a reset, which ends the run");
    }
    let code = machine.exit_code().unwrap_or(0);
    let process_code = from_guest_code(machine.shutdown().unwrap_or(0));
    if code != u64::from(process_code) {
        eprintln!(
            "heddle: the guest's exit code is {code}, which does not fit in a process exit code; \
             exiting with {process_code}"
        );
    }
    Ok(process_code)
}

/// Describes the guest's current instruction for an error message.
fn location(machine: &Machine) -> String {
    let pc = machine.hart().pc;
    format!("pc {pc:#x}{} ({})", on_hart(machine.hart_for_report()), machine.instruction_at(pc))
}
