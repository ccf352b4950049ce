//! A range of guest memory, as a user names it: `[FILE:]SYMBOL[+OFFSET][:LEN]` or `ADDR[:LEN]`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A range of guest memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryRef {
    /// The address or variable from which `offset` counts.
    pub base: MemoryBase,
    /// The distance of the first byte from `base`.
    pub offset: u64,
    /// The length. The default is the rest of the variable.
    pub bytes: Option<u64>,
}

/// The start of a [`MemoryRef`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemoryBase {
    /// An address.
    Address(u64),
    /// The name of a variable, or an expression such as `table[2].count` that selects a part of one.
    Symbol(String),
}

/// The error for text that names no range of memory.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMemory {
    /// The text has neither form.
    #[error("expected a variable or an address, as in counter, table+16:8 or 0x80000000:256")]
    Syntax,
    /// The length is zero.
    #[error("LEN must be at least 1 byte")]
    Empty,
}

/// Parses a decimal number, or a hexadecimal number that starts with `0x`.
pub fn parse_number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

/// Splits a name such as `uart.c:state` into a file and a symbol. Returns `None` if it does not have both.
pub fn split_file(name: &str) -> Option<(&str, &str)> {
    let is_symbol = |symbol: &str| symbol.starts_with(|c: char| c.is_alphabetic() || "_<".contains(c));
    name.split_once(':').filter(|(file, symbol)| file.contains('.') && is_symbol(symbol))
}

/// Splits a name such as `uart.c:88` into a file and a line. Returns `None` if it does not have both.
pub fn split_line(name: &str) -> Option<(&str, u32)> {
    let (file, line) = name.rsplit_once(':').filter(|(file, _)| file.contains(char::is_alphabetic))?;
    Some((file, line.parse().ok()?))
}

/// The reason why a name does not suit the question `calls` or `line`.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCode {
    /// `calls` has got this source line.
    #[error("`calls` takes a function, not a source line; use `line {0}`")]
    Function(String),
    /// `line` has got this text.
    #[error("invalid source line {0:?}; expected FILE:LINE, as in uart.c:88")]
    Line(String),
}

/// Checks the name that follows `question`, if that is `calls` or `line`.
pub fn check_code(question: &str, name: &str) -> Result<(), InvalidCode> {
    match (question, split_line(name)) {
        ("calls", Some(_)) => Err(InvalidCode::Function(name.into())),
        ("line", line) if line.is_none_or(|(file, _)| file.contains(':')) => {
            Err(InvalidCode::Line(name.into()))
        }
        _ => Ok(()),
    }
}

/// Splits a number off the end of `text`, if `separator` precedes it.
fn split_number(text: &str, separator: char) -> (&str, Option<u64>) {
    let split =
        text.rsplit_once(separator).and_then(|(rest, number)| Some((rest, Some(parse_number(number)?))));
    split.unwrap_or((text, None))
}

impl FromStr for MemoryRef {
    type Err = InvalidMemory;

    fn from_str(text: &str) -> Result<MemoryRef, InvalidMemory> {
        let (text, bytes) = split_number(text, ':');
        let (text, offset) = split_number(text, '+');
        let name = split_file(text).map_or(text, |(_, name)| name);
        let is_name =
            name.starts_with(|c: char| !c.is_ascii_digit()) && !name.replace("::", "").contains(':');
        let base = match parse_number(text) {
            Some(address) => MemoryBase::Address(address),
            None if is_name => MemoryBase::Symbol(text.into()),
            None => return Err(InvalidMemory::Syntax),
        };
        if bytes == Some(0) {
            return Err(InvalidMemory::Empty);
        }
        Ok(MemoryRef { base, offset: offset.unwrap_or(0), bytes })
    }
}

impl fmt::Display for MemoryRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.base {
            MemoryBase::Address(address) => write!(f, "{address:#x}")?,
            MemoryBase::Symbol(name) => f.write_str(name)?,
        }
        if self.offset > 0 {
            write!(f, "+{}", self.offset)?;
        }
        self.bytes.map_or(Ok(()), |bytes| write!(f, ":{bytes}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_and_qualified_names() {
        let symbol = |name: &str| MemoryBase::Symbol(name.into());
        for (text, base, offset, bytes) in [
            ("0x80000000:256", MemoryBase::Address(0x8000_0000), 0, Some(256)),
            ("4096", MemoryBase::Address(4096), 0, None),
            ("table+0x10:8", symbol("table"), 16, Some(8)),
            ("app::state::COUNT", symbol("app::state::COUNT"), 0, None),
            ("8250.c:state+4:2", symbol("8250.c:state"), 4, Some(2)),
            ("count.0:4", symbol("count.0"), 0, Some(4)),
        ] {
            assert_eq!(text.parse(), Ok(MemoryRef { base, offset, bytes }), "{text}");
        }
        for text in ["", ":4", "0xzz", "counter:", "counter:four", "8000abcd"] {
            assert_eq!(text.parse::<MemoryRef>(), Err(InvalidMemory::Syntax), "{text}");
        }
        assert_eq!("counter:0".parse::<MemoryRef>(), Err(InvalidMemory::Empty));
    }
}
