//! Identifiers: newtypes over bytes, written as lower-case hex.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{fmt, str::FromStr};

/// A recording's id, which is 16 bytes chosen by the client that opens the recording.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct RecordingId(pub [u8; 16]);

/// A BLAKE3 hash, used as the id of a block, pack or chunk, and as a state digest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Hash(pub [u8; 32]);

/// The input has the wrong length for an id, or is not hexadecimal.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid id: expected {expected} hex digits, got {got:?}")]
pub struct IdError {
    expected: usize,
    got: String,
}

impl Hash {
    /// The all-zero hash, which means "none".
    pub const ZERO: Hash = Hash([0; 32]);

    /// Returns the BLAKE3 hash of `bytes`.
    pub fn of(bytes: &[u8]) -> Hash {
        Hash(*blake3::hash(bytes).as_bytes())
    }
}

macro_rules! hex_id {
    ($name:ident, $len:expr) => {
        impl $name {
            /// Creates an id from raw bytes, as they appear in gRPC messages.
            pub fn from_slice(bytes: &[u8]) -> Result<Self, IdError> {
                bytes
                    .try_into()
                    .map($name)
                    .map_err(|_| IdError { expected: $len * 2, got: format!("{} bytes", bytes.len()) })
            }
            /// Returns the raw bytes.
            pub fn to_vec(self) -> Vec<u8> {
                self.0.to_vec()
            }
            /// Returns the first eight hex digits, for display.
            pub fn short(&self) -> String {
                self.to_string()[..8].to_string()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let bad = || IdError { expected: $len * 2, got: text.to_string() };
                // Check the digits first, because `from_str_radix` also accepts a sign.
                if text.len() != $len * 2 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Err(bad());
                }
                let mut out = [0; $len];
                for (i, byte) in out.iter_mut().enumerate() {
                    *byte = u8::from_str_radix(&text[i * 2..i * 2 + 2], 16).map_err(|_| bad())?;
                }
                Ok($name(out))
            }
        }
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                // Human-readable formats such as JSON get hex text, and binary formats get raw bytes.
                if s.is_human_readable() { s.serialize_str(&self.to_string()) } else { self.0.serialize(s) }
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                if d.is_human_readable() {
                    String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; $len]>::deserialize(d).map($name)
                }
            }
        }
    };
}
hex_id!(RecordingId, 16);
hex_id!(Hash, 32);
