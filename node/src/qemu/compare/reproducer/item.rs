//! An entry of the table that a harness loads and prints.
//!
//! ```text
//! u64 place | u32 size | u32 flags | name, padded to 24 bytes | value, padded to a multiple of 8 bytes
//! ```

/// The value of the bytes that the code does not read, in the words of memory that it accesses.
pub(super) const FILLER: u8 = 0xff;

const HEADER_BYTES: usize = 40;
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
    pub(super) name: String,
    /// The offset among the harness's registers, or the virtual address.
    pub(super) place: u64,
    pub(super) is_memory: bool,
    pub(super) value: Vec<u8>,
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

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.place.to_le_bytes().to_vec();
        bytes.extend((self.value.len() as u32).to_le_bytes());
        bytes.extend(self.flags().to_le_bytes());
        bytes.extend(self.name.bytes());
        bytes.resize(HEADER_BYTES, 0);
        bytes.extend(self.padded_value());
        bytes
    }

    /// Returns the lines from which the assembler makes the result of [`Item::encode`].
    pub(super) fn source(&self) -> String {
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
