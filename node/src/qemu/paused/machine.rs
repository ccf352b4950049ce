//! Reads any register of a paused QEMU through its gdb server, and all of its memory through its monitor.

use super::Paused;
use crate::observe::probe_messages::{Command, PIECE_BYTES, Reply};
use crate::paused::PausedMachine;
use crate::qemu::stepper::Stepper;
use crate::qemu::stopped::Stopped;
use anyhow::{Context, Result, ensure};
use heddle_symbols::{Architecture, Backtrace, Guest, Symbols};
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// The number of bytes that one monitor command saves.
const SAVED_BYTES_MAX: usize = 16 << 20;
/// The maximum total size of RAM and ROM.
const MEMORY_BYTES_MAX: u64 = 256 << 30;
/// The maximum size of one file of the registers' description.
const DESCRIPTION_BYTES_MAX: usize = 1 << 20;

impl PausedMachine for Paused {
    fn running_cpu(&self) -> u32 {
        self.stepper.turns.at(self.stepper.icount)
    }

    fn architecture(&self) -> Option<Architecture> {
        self.general_registers().map(|(architecture, _)| architecture).filter(|_| !self.is_big_endian())
    }

    fn guest(&mut self, cpu: u32, isolated: Option<u64>) -> Result<Box<dyn Guest + '_>> {
        self.select(Some(cpu))?;
        let target = self.readable.context("cannot read the registers of this CPU")?;
        // Connecting makes QEMU save a snapshot, so it waits until a register is needed.
        let mut numbers = None;
        let ask = move |command| {
            if let Command::Read { address, is_virtual } = command {
                return self.read(address, PIECE_BYTES as u64, is_virtual).or(Err(Reply::Untranslated));
            }
            let stepper = &mut self.stepper;
            let numbers = numbers.get_or_insert_with(|| register_numbers(stepper, cpu));
            stepper.has_failed |= numbers.is_err();
            let number = match (command, numbers) {
                (Command::Register(number), Ok(_)) => Some(number),
                (Command::NamedRegister(name), Ok(numbers)) => {
                    numbers.get(String::from_utf8_lossy(&name).trim_end_matches('\0')).copied()
                }
                _ => None,
            };
            let reply =
                number.and_then(|number| stepper.ask_gdb_server(format!("p{number:x}").as_bytes()).ok());
            reply
                .and_then(|digits| hex::decode(digits).ok())
                .filter(|bytes| !bytes.is_empty())
                .ok_or(Reply::Absent)
        };
        Ok(Box::new(Stopped::new(Box::new(ask), target, cpu as u8, isolated)))
    }

    fn unwind(&mut self, cpu: u32, symbols: &Symbols) -> Result<Backtrace> {
        self.select(Some(cpu)).map(|()| self.backtrace(symbols))
    }

    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>> {
        let ranges = memory_ranges(&self.stepper.hmp("info mtree -f")?);
        let total =
            ranges.iter().fold(0, |total: u64, range| total.saturating_add(range.end() - range.start()));
        ensure!(
            (1..MEMORY_BYTES_MAX).contains(&total),
            "QEMU lists {total} bytes of memory; the limit is 256 GiB"
        );
        let mut regions = vec![];
        for range in ranges {
            let mut contents = vec![0; (range.end() - range.start()) as usize + 1];
            for (part, address) in
                contents.chunks_mut(SAVED_BYTES_MAX).zip(range.clone().step_by(SAVED_BYTES_MAX))
            {
                let error = self.stepper.hmp(&format!("pmemsave {address:#x} {} \"memory\"", part.len()))?;
                ensure!(error.is_empty(), "QEMU cannot save the memory at {address:#x}: {error}");
                let saved = self.saved_memory(part.len())?;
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

/// Selects a CPU in the gdb server, and returns the numbers of its named registers.
fn register_numbers(stepper: &mut Stepper, cpu: u32) -> Result<HashMap<String, u64>> {
    stepper.connect_gdb_server()?;
    stepper.select_thread('g', cpu)?;
    let mut numbers = HashMap::new();
    let mut next = 0;
    for file in description(stepper, "target.xml")?.split('<').filter_map(|tag| attribute(tag, "href")) {
        for tag in description(stepper, file)?.split('<').filter(|tag| tag.starts_with("reg ")) {
            let number = attribute(tag, "regnum").and_then(|digits| digits.parse().ok()).unwrap_or(next);
            numbers.extend(attribute(tag, "name").map(|name| (name.to_string(), number)));
            next = u64::saturating_add(number, 1);
        }
    }
    Ok(numbers)
}

fn description(stepper: &mut Stepper, file: &str) -> Result<String> {
    let mut text = vec![];
    loop {
        let reply =
            stepper.ask_gdb_server(format!("qXfer:features:read:{file}:{:x},7f0", text.len()).as_bytes())?;
        // Only comments have escaped characters, so only their number matters.
        text.extend(reply.iter().skip(1).filter(|byte| **byte != b'}'));
        if !matches!(reply[..], [b'm', _, ..]) || text.len() > DESCRIPTION_BYTES_MAX {
            return Ok(String::from_utf8_lossy(&text).into());
        }
    }
}

fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    tag.split_once(&format!(" {name}=\""))?.1.split('"').next()
}

/// Returns the RAM and ROM of the system's address space, given the output of `info mtree -f`.
fn memory_ranges(tree: &str) -> Vec<RangeInclusive<u64>> {
    let view = tree.split("FlatView").find(|view| view.contains("AS \"memory\"")).unwrap_or_default();
    let is_memory = |line: &&str| ["ram):", "rom):", "romd):"].iter().any(|kind| line.contains(kind));
    let range = |line: &str| {
        let (first, last) = line.split_whitespace().next()?.split_once('-')?;
        Some(u64::from_str_radix(first, 16).ok()?..=u64::from_str_radix(last, 16).ok()?)
            .filter(|range| !range.is_empty())
    };
    view.lines().filter(is_memory).filter_map(range).collect()
}
