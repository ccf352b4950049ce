//! Formats values much as gdb does.

use super::Expression;
use crate::types::{DEPTH_MAX, Style, Type};
use crate::value::{Guest, Missing, VALUE_BYTES_MAX, Value, truncate};

/// The length after which a structure or an array ends with `...`.
const TEXT_BYTES_MAX: usize = 4096;
/// The number of bytes that are shown at a `char *`, which need not point to a string.
const PREVIEW_BYTES: u64 = 200;

struct Formatter<'a> {
    guest: &'a mut dyn Guest,
    text: String,
}

impl Expression {
    /// Evaluates and formats the expression.
    pub fn format(&self, guest: &mut dyn Guest) -> String {
        let value = self.evaluate(guest);
        let mut formatter = Formatter { guest, text: String::new() };
        formatter.add(value, &self.ty, 0);
        formatter.text
    }

    /// Returns the text of a Rust `&str`, or the name of a function pointer's target.
    /// `name_at` returns the name of the function that starts at an address.
    pub fn detail(&self, guest: &mut dyn Guest, name_at: impl Fn(u64) -> Option<String>) -> Option<String> {
        if self.ty.is_str() {
            let word = self.ty.bytes()? / 2;
            return Some(self.clone().text(None, word).ok()?.format(guest))
                .filter(|text| text.starts_with('"'));
        }
        name_at(self.ty.is_code().then(|| self.integer(guest))?.ok()? as u64)
    }

    /// Returns whether formatting the expression needs a string that an operating system may yet page in.
    pub fn lacks_page(&self, guest: &mut dyn Guest) -> bool {
        let missing = match &self.ty {
            Type::Pointer { target, .. } if target.is_char() => {
                self.integer(guest).and_then(|address| preview(address, guest)).err()
            }
            _ => self.evaluate(guest).err(),
        };
        missing == Some(Missing::NotPagedIn)
    }
}

impl Formatter<'_> {
    fn add(&mut self, value: Result<Value, Missing>, ty: &Type, depth: u32) {
        let rest = value.and_then(|value| self.format(value, ty, depth));
        self.text += &rest.unwrap_or_else(|missing| missing.to_string());
    }

    /// Returns the text of a value, apart from the items of a structure or an array, which are added directly.
    fn format(&mut self, value: Value, ty: &Type, depth: u32) -> Result<String, Missing> {
        Ok(match ty {
            Type::Void | Type::Function | Type::Unknown => return Err(Missing::Unavailable),
            Type::Text => quote(&value.into_text(), VALUE_BYTES_MAX),
            Type::Integer { bytes, is_signed, style } => {
                integer(value.integer(ty, self.guest)?, 8 * bytes, *is_signed, style)
            }
            Type::Float { bytes: 4 } => format!("{:?}", value.float(ty, self.guest)? as f32),
            Type::Float { .. } => format!("{:?}", value.float(ty, self.guest)?),
            Type::Pointer { target, .. } => match value.integer(ty, self.guest)? {
                address @ 1.. if target.is_char() => {
                    format!(
                        "{address:#x} {}",
                        preview(address, self.guest).unwrap_or_else(|missing| missing.to_string())
                    )
                }
                address => format!("{address:#x}"),
            },
            Type::Array { count: 0, .. } => match value {
                Value::Memory(address) => format!("{address:#x}"),
                Value::Bytes(_) => "{}".into(),
            },
            Type::Array { element, count } if element.is_char() => {
                quote(&value.string(*count, true, self.guest)?, VALUE_BYTES_MAX)
            }
            _ if matches!(value, Value::Memory(_)) && value.byte(0, self.guest).is_err() => {
                return Err(Missing::Unmapped);
            }
            Type::Array { element, count } => {
                let bytes = element.bytes().ok_or(Missing::Unavailable)?;
                self.items(0..*count, depth, |this, index| {
                    this.add(Ok(value.skip(index.wrapping_mul(bytes))), element, depth + 1)
                })
            }
            Type::Struct(structure) => {
                let layout = structure.layout.as_ref().ok_or(Missing::Unavailable)?;
                self.items(layout.fields.iter(), depth, |this, field| {
                    if !field.name.is_empty() {
                        this.text += &format!("{} = ", field.name);
                    }
                    let value = value.field(field.offset_bits, field.bits, &field.ty, this.guest);
                    this.add(value, &field.ty, depth + 1);
                })
            }
        })
    }

    /// Adds an opening brace and the items, and returns the end of the list.
    fn items<T>(&mut self, items: impl Iterator<Item = T>, depth: u32, add: impl Fn(&mut Self, T)) -> String {
        self.text.push('{');
        for (index, item) in items.enumerate() {
            self.text += if index > 0 { ", " } else { "" };
            if self.text.len() > TEXT_BYTES_MAX || depth >= DEPTH_MAX {
                return "...}".into();
            }
            add(self, item);
        }
        "}".into()
    }
}

fn integer(number: i128, bits: u64, is_signed: bool, style: &Style) -> String {
    let is_equal = |(_, value): &&(String, i128)| truncate(*value, bits, is_signed) == number;
    match style {
        Style::Hex => format!("{:#x}", truncate(number, bits, false)),
        Style::Bool if matches!(number, 0 | 1) => (number == 1).to_string(),
        Style::Char if bits == 8 => format!("{number} '{}'", (number as u8).escape_ascii()),
        Style::Enum(names, _) if let Some((name, _)) = names.iter().find(is_equal) => name.clone(),
        _ if is_signed => number.to_string(),
        _ => (number as u128).to_string(),
    }
}

fn preview(address: i128, guest: &mut dyn Guest) -> Result<String, Missing> {
    Ok(quote(&Value::Memory(address as u64).string(PREVIEW_BYTES + 1, true, guest)?, PREVIEW_BYTES))
}

/// Formats a string as a literal, with `...` after it if it has more than `bytes_max` bytes.
fn quote(bytes: &[u8], bytes_max: u64) -> String {
    let (shown, rest) = bytes.split_at(bytes.len().min(bytes_max as usize));
    let mut text = String::from('"');
    for chunk in shown.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c == '\'' || c.is_alphanumeric() {
                true => text.push(c),
                false => text.extend(c.to_string().as_bytes().escape_ascii().map(char::from)),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text + if rest.is_empty() { "\"" } else { "\"..." }
}
