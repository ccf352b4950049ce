//! Captures the registers and the memory at one icount, and writes them as an ELF core file.

use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::paused::{PausedMachine, check_hart};
use crate::programs::Viewpoint;
use crate::tasks;
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_proto::query::tasks::Task;
use heddle_symbols::{Architecture, CoreCpu, CoreHeader, Cpu, PhysicalMemory};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::sync::Arc;

/// The size of the pieces that become holes in the file if they hold only zeros.
const HOLE_BYTES: usize = 64 << 10;

/// A core file in memory. It holds a second copy of the guest's RAM.
pub struct Dump {
    /// The start of the file.
    pub header: CoreHeader,
    /// The CPU whose virtual addresses the file has.
    pub cpu: u32,
    /// The thread that gdb should select: that of this CPU, or that of a program that has crashed on it.
    pub thread: usize,
    /// The task of that CPU, if it is known.
    pub task: Option<Task>,
    memory: Vec<(u64, Vec<u8>)>,
}

impl Dump {
    /// Replays a recording up to an icount, and captures the machine there.
    #[boxed]
    pub async fn at(execution: &Execution, symbols: Arc<GuestSymbols>, at: Viewpoint) -> Result<Dump> {
        let count = execution.manifest.cpus();
        at.cpu.map(|cpu| check_hart(cpu as usize, count as usize)).transpose()?;
        let unsupported = || {
            QueryError::Invalid(
                "a dump needs little-endian x86, Arm or RISC-V; use `heddle debug` instead".into(),
            )
        };
        let emulated = execution
            .board
            .architecture
            .filter(|_| !symbols.table.is_big_endian())
            .ok_or_else(unsupported)?;
        if execution.board.has_trustzone {
            bail!(QueryError::Invalid(
                "Heddle cannot read most RAM of a Cortex-M board with TrustZone; use `heddle debug` instead"
                    .into()
            ));
        }
        let capture = move |machine: &mut dyn PausedMachine| {
            let architecture = match machine.architecture().ok_or_else(unsupported)? {
                // A 32-bit program does not change the format of its kernel's dump.
                Architecture::X86 if symbols.table.has_running_linux() => emulated,
                running => running,
            };
            let mut memory = machine.memory()?;
            let is_cut = architecture.word_bytes() == 4 && cut_to_32_bits(&mut memory);
            let read = |cpu| {
                CoreCpu::read(architecture, &mut *machine.guest_on(Some(cpu), None)?)
                    .with_context(|| format!("cannot read the registers of CPU {cpu} in its current mode"))
            };
            let mut cpus = (0..count).map(read).collect::<Result<Vec<_>>>()?;
            let cpu = machine.select(at.cpu)?;
            let unwound = machine.unwind(&symbols.table);
            let is_crash = unwound.is_crash();
            let is_wanted = |frame: &Cpu| {
                is_crash || frame.cortex_m.is_some() || symbols.table.programs.pages.may_contain(frame.pc)
            };
            cpus.extend(unwound.interrupted.filter(is_wanted).as_ref().and_then(CoreCpu::of_interrupted));
            let regions = memory.iter().map(|(address, contents)| (*address, &contents[..])).collect();
            let mut header = CoreHeader::new(
                &PhysicalMemory { architecture, regions },
                &cpus,
                cpu as usize,
                &symbols.table,
            );
            header
                .notes
                .extend(is_cut.then(|| "the file of a 32-bit CPU omits the memory above 4 GiB".into()));
            let mut thread = cpu as usize + 1;
            if cpus.len() > count as usize {
                if is_crash {
                    header.notes.push(format!(
                        "gdb starts in the crashed program; `thread {thread}` shows the kernel"
                    ));
                    thread = cpus.len();
                } else {
                    header.notes.push(format!(
                        "in gdb, `thread {}` shows the code that the trap has interrupted",
                        cpus.len()
                    ));
                }
            }
            Ok(Dump { header, cpu, thread, task: tasks::running(machine, cpu, &symbols), memory })
        };
        execution.pause(at.icount, capture).await
    }

    /// Returns whether a file is an earlier dump.
    pub fn is_dump(file: File) -> bool {
        let mut start = vec![];
        file.take(CoreHeader::MARKED_BYTES).read_to_end(&mut start).is_ok() && CoreHeader::is_own(&start)
    }

    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        self.parts().map(|part| part.len() as u64).sum()
    }

    /// Writes the dump to an empty file or to a pipe.
    pub fn write(&self, mut file: &File) -> io::Result<()> {
        let is_sparse = file.metadata()?.is_file();
        for piece in self.parts().flat_map(|part| part.chunks(HOLE_BYTES)) {
            match is_sparse && [0; HOLE_BYTES].starts_with(piece) {
                true => file.seek_relative(piece.len() as i64)?,
                false => file.write_all(piece)?,
            }
        }
        if is_sparse { file.set_len(self.bytes()) } else { Ok(()) }
    }

    fn parts(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.header.bytes].into_iter().chain(self.memory.iter().map(|(_, contents)| contents))
    }
}

/// Removes the memory that a 32-bit ELF file cannot describe. Returns whether there was any.
fn cut_to_32_bits(memory: &mut Vec<(u64, Vec<u8>)>) -> bool {
    let mut is_cut = false;
    memory.retain_mut(|(address, contents)| {
        let bytes_max = (1u64 << 32).saturating_sub(*address).min(u32::MAX.into()) as usize;
        is_cut |= contents.len() > bytes_max;
        contents.truncate(bytes_max);
        bytes_max > 0
    });
    is_cut
}
