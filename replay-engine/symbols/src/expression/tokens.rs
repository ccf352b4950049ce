//! Splits the text of an expression into tokens, and decodes its literals.

use super::{Expression, ExpressionError, invalid};
use crate::types::{Style, Type};
use crate::value::Value;

const PAIRS: [&str; 11] = ["->", "<<", ">>", "<=", ">=", "==", "!=", "&&", "||", "++", "--"];

/// Splits a list of expressions at the commas between them.
pub fn split_list(text: &str) -> Vec<&str> {
    let mut items = vec![];
    let mut start = 0;
    let mut depth = 0;
    let mut rest = text;
    while let Some(token) = next_token(&mut rest) {
        depth += i32::from(matches!(token, "(" | "[")) - i32::from(matches!(token, ")" | "]"));
        if token == "," && depth == 0 {
            items.push(text[start..text.len() - rest.len() - 1].trim());
            start = text.len() - rest.len();
        }
    }
    items.push(text[start..].trim());
    items
}

pub(super) fn is_name(token: &str) -> bool {
    token.strip_prefix("::").unwrap_or(token).starts_with(|c: char| c.is_alphabetic() || "_$".contains(c))
}

/// Splits the first token off `text`.
pub(super) fn next_token<'a>(text: &mut &'a str) -> Option<&'a str> {
    let rest = text.trim_start();
    let bytes = rest.as_bytes();
    let first = rest.chars().next()?;
    let is_word = |c: char| c.is_alphanumeric() || "_$".contains(c);
    let length = match first {
        '"' | '\'' => {
            let mut at = 1;
            while at < bytes.len() && bytes[at] != bytes[0] {
                at += 1 + usize::from(bytes[at] == b'\\');
            }
            bytes.len().min(at + 1)
        }
        '0'..='9' => {
            let is_hex = matches!(bytes.get(1), Some(b'x' | b'X'));
            let is_sign = |at: usize| !is_hex && b"+-".contains(&bytes[at]) && b"eE".contains(&bytes[at - 1]);
            let end = rest.char_indices().find(|(at, c)| !is_word(*c) && *c != '.' && !is_sign(*at));
            end.map_or(rest.len(), |(at, _)| at)
        }
        _ if is_name(rest) => {
            // A name may have a namespace, as in `app::COUNT`, or a file, as in `uart.c:state`.
            let path = rest.split(|c| !is_word(c) && !".:".contains(c)).next().unwrap_or(rest);
            let last = path.rfind(':').unwrap_or(0);
            path[last..].find('.').map_or(path.len(), |dot| last + dot)
        }
        _ if PAIRS.iter().any(|pair| rest.starts_with(pair)) => 2,
        _ => first.len_utf8(),
    };
    *text = &rest[length..];
    Some(&rest[..length])
}

/// Decodes a number with the type that C gives it. `word` is the size of a `long`.
pub(super) fn number(token: &str, word: u64) -> Result<Expression, ExpressionError> {
    let lower = token.to_ascii_lowercase();
    let (digits, suffix) = lower.split_at(lower.trim_end_matches(['u', 'l']).len());
    let (digits, radix) = match digits.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0b", digits)) => (digits, 2),
        _ => (digits, if digits.starts_with('0') { 8 } else { 10 }),
    };
    let Ok(value) = u64::from_str_radix(digits, radix) else {
        let bytes = if lower.ends_with('f') { 4 } else { 8 };
        return match lower.trim_end_matches('f').parse() {
            Ok(value) if lower.contains(['.', 'e']) => {
                Ok(Expression::constant(Type::float(bytes), Value::of_float(value, bytes)))
            }
            _ => invalid(format!("{token} is not a number of at most 64 bits")),
        };
    };
    let is_unsigned = suffix.contains('u');
    let int_bits = if is_unsigned || radix != 10 { 32 } else { 31 };
    let bytes = if value >> int_bits > 0 { 8 } else { [4, word, 8][suffix.matches('l').count().min(2)] };
    let ty = Type::integer(bytes, !is_unsigned && value >> (8 * bytes - 1) == 0, Style::Decimal);
    Ok(Expression::constant(ty, Value::of_integer(value)))
}

/// Recognizes names such as `uint32_t` and `s8`, which work without debug information.
pub(super) fn sized_integer(name: &str) -> Option<Type> {
    let bits = match name.strip_suffix("_t") {
        Some(name) => name.strip_prefix("uint").or(name.strip_prefix("int"))?,
        None => name.strip_prefix(['u', 's', 'i'])?,
    };
    let bytes = 1 << ["8", "16", "32", "64"].iter().position(|known| *known == bits)?;
    Some(Type::integer(bytes, !name.starts_with('u'), Style::Decimal))
}

/// Decodes a string or a character. Single quotes around any other number of characters make a string too.
pub(super) fn quoted(token: &str) -> Result<Expression, ExpressionError> {
    let (quote, mut rest) = token.as_bytes().split_at(1);
    let mut bytes = vec![];
    while rest != quote {
        let (byte, length) = match rest {
            [] => return invalid(format!("{token} lacks its closing quote")),
            [b'\\', b'x', high, low, ..] if let (Some(high), Some(low)) = (digit(*high), digit(*low)) => {
                (high << 4 | low, 4)
            }
            [b'\\', escaped, ..] => match b"nrt0\\\"'".iter().position(|known| known == escaped) {
                Some(index) => (b"\n\r\t\0\\\"'"[index], 2),
                None => {
                    return invalid(format!(
                        "{token} has an unknown escape; use \\n, \\r, \\t, \\0 or \\xNN"
                    ));
                }
            },
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
    let ty =
        if quote == b"'" && bytes.len() == 1 { Type::integer(1, false, Style::Char) } else { Type::Text };
    Ok(Expression::constant(ty, Value::of_bytes(&bytes)))
}

fn digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).map(|digit| digit as u8)
}
