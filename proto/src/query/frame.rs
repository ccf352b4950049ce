//! A position in the guest's code, with its function and source line.

use crate::finding::escape_controls;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;

/// A number that JSON holds as a hexadecimal string, because many JSON readers cannot hold 64 bits in a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hex(pub u64);

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Hex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Hex, D::Error> {
        let text = String::deserialize(deserializer)?;
        super::parse_number(&text).map(Hex).ok_or_else(|| de::Error::custom("expected a hexadecimal number"))
    }
}

/// An instruction, or one frame of a backtrace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// The address of the instruction. In the outer frames of a backtrace, this is the return address.
    pub pc: Hex,
    /// The demangled name of the function.
    pub function: Option<String>,
    /// The path of the source file.
    pub file: Option<String>,
    /// The line in the source file.
    pub line: Option<u32>,
    /// The Linux module that contains the function. In the backtrace of a hit or a task, also the file of a process's unnamed code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    /// Whether the function was inlined into its caller.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inlined: bool,
    /// Whether the frame was found by scanning the stack, so that it may be left over from an earlier call.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guessed: bool,
}

impl Frame {
    /// Creates a frame for an address that has no symbol.
    pub fn unknown(pc: u64) -> Frame {
        Frame { pc: Hex(pc), ..Frame::default() }
    }

    /// Formats the function and the source line for a terminal, as in `main at a.c:3`. Returns `None` if the function
    /// is unknown.
    pub fn source(&self) -> Option<String> {
        let mut text = self.function.clone()?;
        if let Some(module) = &self.module {
            text += &format!(" [{module}]");
        }
        if let (Some(file), Some(line)) = (&self.file, self.line) {
            text += &format!(" at {file}:{line}");
        }
        Some(escape_controls(&text))
    }
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source() {
            Some(source) => write!(f, "{} in {source}", self.pc),
            None if let Some(file) = &self.module => write!(f, "{} [{}]", self.pc, escape_controls(file)),
            None => write!(f, "{}", self.pc),
        }
    }
}
