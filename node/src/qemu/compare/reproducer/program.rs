//! Writes a reproducer twice: as source for the GNU assembler, and as the image that the assembler would make of it.
//!
//! ```text
//! image:  harness | padding to 4 KiB | items | 16 zero bytes | on x86, padding and the reset vector
//! item:   u64 place | u32 size | u32 flags | name, padded to 24 bytes | value, padded to a multiple of 8 bytes
//! ```

use super::targets::Target;
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::fmt::Write;

/// The byte with which the harness fills each page. Several of them are an invalid instruction on every target.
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
    pub(super) role: Role,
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
        let comment = format!("{address:#x}  {}  {disassembly}", hex::encode(bytes)).trim_end().into();
        Item { name: "code".into(), comment, ..Item::memory(address, bytes.into(), Role::Setting) }
    }

    /// Returns the line that the harness prints for this value.
    pub(super) fn line(&self) -> String {
        format!("{}={}", self.name, hex::encode(Vec::from_iter(self.value.iter().rev().copied())))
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

/// A harness with its items.
#[derive(Clone)]
pub(super) struct Program {
    target: &'static Target,
    /// The registers and then the memory.
    data: Vec<Item>,
    code: Vec<Item>,
}

impl Program {
    /// Fails if the items do not fit into the harness.
    pub(super) fn new(target: &'static Target, data: Vec<Item>, code: &[Item]) -> Result<Program> {
        let program = Program { target, data, code: code.into() };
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

    /// Returns the program with invalid instructions in the place of the code.
    pub(super) fn without_code(&self) -> Program {
        let mut program = self.clone();
        program.code.iter_mut().for_each(|item| item.value.fill(FILLER));
        program
    }

    pub(super) fn printed_names(&self) -> Vec<&str> {
        self.items().filter(|item| item.role != Role::Setting).map(|item| item.name.as_str()).collect()
    }

    /// Returns the initial values of the recorded registers and memory.
    pub(super) fn inputs(&self) -> Vec<String> {
        self.items()
            .filter(|item| matches!(item.role, Role::Status | Role::Operand))
            .map(Item::line)
            .collect()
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
             * is unmapped or holds invalid instructions, so the CPU traps after the code. The program then prints the items.\n \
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
