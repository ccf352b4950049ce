//! Writes a reproducer twice: as source for the GNU assembler, and as the image that the assembler would make of it.
//!
//! ```text
//! image:  harness | padding to 4 KiB | items | 16 zero bytes | on x86, padding and the reset vector
//! ```

use super::excerpt::Excerpt;
use super::item::{Item, Role, name_of};
use super::targets::{Setup, Target};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::fmt::Write;

const MACROS: &str = include_str!("harness/items.S");
const ITEMS_AT: usize = 0x1000;
const END_BYTES: usize = 16;
/// The place of x86's reset vector, before which the items must end on every target.
const RESET_AT: usize = 0xfff0;
/// The most pages that the items may touch. Each may need four page tables, and x86's harness has 256 pages.
const PAGES_MAX: usize = 50;

/// A harness with its items.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) target: &'static Target,
    /// The registers and then the memory.
    data: Vec<Item>,
    code: Vec<Item>,
    mode: String,
}

impl Program {
    /// Returns the program that runs `excerpt`. Fails if that does not fit into the harness.
    pub(super) fn new(target: &'static Target, excerpt: &Excerpt) -> Result<Program> {
        let Setup { items, mode } = (target.setup)(&excerpt.before)?;
        let data = [items, excerpt.memory.clone()].concat();
        let program = Program { target, data, code: excerpt.instructions.clone(), mode };
        let bytes: usize = program.items().map(|item| item.encode().len()).sum();
        let pages =
            BTreeSet::from_iter(program.items().filter(|item| item.is_memory).map(|item| item.place >> 12));
        ensure!(
            ITEMS_AT + bytes + END_BYTES <= RESET_AT && pages.len() <= PAGES_MAX,
            "the instruction accesses too much memory for a small program"
        );
        Ok(program)
    }

    fn items(&self) -> impl Iterator<Item = &Item> {
        self.data.iter().chain(&self.code)
    }

    /// Returns the names of the registers that may be left out.
    pub(super) fn operands(&self) -> impl Iterator<Item = &str> {
        self.data.iter().filter(|item| item.role == Role::Operand).map(|item| item.name.as_str())
    }

    /// Returns the program without these registers, which then start as zero.
    pub(super) fn without(&self, names: &[String]) -> Program {
        let mut program = self.clone();
        program.data.retain(|item| !names.contains(&item.name));
        program
    }

    /// Returns the program with trapping instructions in the place of the code.
    pub(super) fn without_code(&self) -> Program {
        let mut program = self.clone();
        program.code.iter_mut().for_each(|item| item.value.fill(self.target.trap_byte));
        program
    }

    /// Returns whether `lines` are the whole output of a run.
    pub(super) fn is_complete(&self, lines: &[String]) -> bool {
        let printed = self.items().filter(|item| item.role != Role::Setting);
        printed.map(|item| item.name.as_str()).eq(lines.iter().map(|line| name_of(line)))
    }

    /// Returns whether `lines` are the output of a run that has left the loaded registers unchanged.
    pub(super) fn has_loaded(&self, lines: &[String]) -> bool {
        let mut registers = self.data.iter().filter(|item| !item.is_memory && item.is_recorded());
        self.is_complete(lines) && registers.all(|item| lines.contains(&item.line()))
    }

    /// Explains the mode and the output to a reader of the bug report.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = vec![
            format!("The code runs {}.", self.mode),
            format!(
                "The program regains control with a trap after the code, which prints {}.",
                self.target.normal_end
            ),
            "Memory that the code did not use in the original guest is unmapped or filled with a pattern."
                .into(),
        ];
        let has_memory = self.data.iter().any(|item| item.is_memory);
        notes.extend(
            has_memory.then(|| "Memory is shown as little-endian words, with ff for unused bytes.".into()),
        );
        notes
    }

    /// Returns the initial values of the recorded registers and memory.
    pub(super) fn inputs(&self) -> Vec<String> {
        self.items().filter(|item| item.is_recorded()).map(Item::line).collect()
    }

    pub(super) fn image(&self) -> Vec<u8> {
        let mut image = self.target.harness.to_vec();
        image.resize(ITEMS_AT, 0);
        image.extend(self.items().flat_map(Item::encode));
        image.extend([0; END_BYTES]);
        if self.target.has_reset_vector {
            image.resize(RESET_AT, 0);
            image.extend([0xea, 0, 0, 0, 0xf0]);
            image.resize(RESET_AT + 16, 0);
        }
        image
    }

    pub(super) fn source(&self) -> String {
        let arch = self.target.arch;
        let mut text = format!(
            "/* Loads the items at the end of this file, and runs the code among them at its original address. All other memory\n \
             * is unmapped or holds trapping instructions, so the CPU traps after the code. The program then prints the items.\n \
             *\n \
             *   {arch}-linux-gnu-as -o reproducer.o reproducer.S\n \
             *   {arch}-linux-gnu-objcopy -O binary -j .text reproducer.o reproducer.bin\n \
             */\n\n{MACROS}{}\n\t.org {ITEMS_AT:#x}\n",
            self.target.source
        );
        text.extend(self.items().map(Item::source));
        let _infallible = writeln!(text, "\t.zero {END_BYTES}");
        if self.target.has_reset_vector {
            text += "\n\t.org 0xfff0\n\t.code16\n\tljmp $0xf000, $0\n\t.org 0x10000\n";
        }
        text
    }
}
