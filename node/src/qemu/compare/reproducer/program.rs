//! Writes a reproducer twice: as source for the GNU assembler, and as the image that the assembler would make of it.
//!
//! ```text
//! image:  harness | padding to 4 KiB | items | 16 zero bytes | on x86, padding and the reset vector
//! item:   u64 place | u32 size | u32 flags | name, padded to 24 bytes | value, padded to a multiple of 8 bytes
//! ```

use super::excerpt::Excerpt;
use super::targets::{Setup, Target};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::fmt::Write;

/// The value of the bytes that the code does not read, in the words of memory that it accesses.
pub(super) const FILLER: u8 = 0xff;

const MACROS: &str = include_str!("harness/items.S");
const ITEMS_AT: usize = 0x1000;
const HEADER_BYTES: usize = 40;
const END_BYTES: usize = 16;
/// The place of x86's reset vector, before which the items must end on every target.
const RESET_AT: usize = 0xfff0;
/// The most pages that the items may touch. Each may need four page tables, and x86's harness has 256 pages.
const PAGES_MAX: usize = 50;
const MEMORY: u32 = 1;
const PRINTED: u32 = 2;

/// The purpose of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The item is only loaded.
    Setting,
    /// The item is printed, and must get the recorded value.
    Status,
    /// Like a status, but the item is left out if the instructions do not use it.
    Operand,
    /// The item is printed, but its recorded value is unknown.
    Outcome,
}

/// A register or a range of memory, with its value.
#[derive(Clone, Debug)]
pub(super) struct Item {
    name: String,
    /// The offset among the harness's registers, or the virtual address.
    place: u64,
    is_memory: bool,
    value: Vec<u8>,
    role: Role,
    pub(super) comment: String,
}

impl Item {
    pub(super) fn register(name: &str, offset: usize, value: &[u8], role: Role) -> Item {
        Item {
            name: name.into(),
            place: offset as u64,
            is_memory: false,
            value: value.into(),
            role,
            comment: String::new(),
        }
    }

    pub(super) fn memory(address: u64, value: Vec<u8>, role: Role) -> Item {
        Item {
            name: format!("[{address:#x}]"),
            place: address,
            is_memory: true,
            value,
            role,
            comment: String::new(),
        }
    }

    pub(super) fn code(address: u64, bytes: &[u8], disassembly: &str) -> Item {
        let encoding = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(" ");
        // This is how QEMU shows an instruction of Arm that it cannot disassemble.
        let is_word = disassembly.starts_with(".byte") && disassembly.contains(',');
        let text = match bytes.try_into() {
            Ok(word) if is_word => format!(".inst {:#010x}", u32::from_le_bytes(word)),
            _ => disassembly.into(),
        };
        let comment = format!("{address:#x}:  {encoding}  {text}").trim_end().into();
        Item { name: "code".into(), comment, ..Item::memory(address, bytes.into(), Role::Setting) }
    }

    /// Returns the line that the harness prints for this value.
    pub(super) fn line(&self) -> String {
        format!("{}={}", self.name, hex::encode(Vec::from_iter(self.value.iter().rev().copied())))
    }

    /// Returns whether the item is printed, and its recorded value is known.
    pub(super) fn is_recorded(&self) -> bool {
        matches!(self.role, Role::Status | Role::Operand)
    }

    fn flags(&self) -> u32 {
        u32::from(self.is_memory) * MEMORY + u32::from(self.role != Role::Setting) * PRINTED
    }

    fn padded_value(&self) -> Vec<u8> {
        let mut value = self.value.clone();
        value.resize(value.len().next_multiple_of(8), 0);
        value
    }

    fn source(&self) -> String {
        let flags = ["0", "MEMORY", "PRINTED", "MEMORY|PRINTED"][self.flags() as usize];
        let head = format!("\titem \"{}\", {:#x}, {}, {flags};", self.name, self.place, self.value.len());
        let value = self.padded_value();
        if self.comment.is_empty() {
            let words = value.as_chunks().0.iter().map(|word| format!("{:#x}", u64::from_le_bytes(*word)));
            return format!("{head} .quad {}\n", Vec::from_iter(words).join(", "));
        }
        let bytes = Vec::from_iter(self.value.iter().map(|byte| format!("{byte:#04x}"))).join(", ");
        let comment = self.comment.replace(char::is_control, " ").replace("*/", "* /");
        format!("\t/* {comment} */\n{head} .byte {bytes}; .zero {}\n", value.len() - self.value.len())
    }
}

/// Returns the part of a printed line before its value.
pub(super) fn name_of(line: &str) -> &str {
    line.split('=').next().unwrap_or_default()
}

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
        let bytes: usize = program.items().map(|item| HEADER_BYTES + item.padded_value().len()).sum();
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
        for item in self.items() {
            let value_at = image.len() + HEADER_BYTES;
            image.extend(item.place.to_le_bytes());
            image.extend((item.value.len() as u32).to_le_bytes());
            image.extend(item.flags().to_le_bytes());
            image.extend(item.name.bytes());
            image.resize(value_at, 0);
            image.extend(item.padded_value());
        }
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
