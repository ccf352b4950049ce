//! A bare-metal program that shows a hunt's finding on plain QEMU.

use serde::{Deserialize, Serialize};

/// The largest image that a reproducer may have.
const IMAGE_BYTES_MAX: usize = 1 << 20;

/// The answer to `heddle hunt --reproducer`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reproduction {
    /// The two emulators run this program differently.
    Offered(Box<Reproducer>),
    /// There is no such program, for this reason.
    Refused(String),
}

/// A program, with its output on both emulators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reproducer {
    /// QEMU's name for the target, such as `x86_64`.
    pub arch: String,
    /// The source, for the GNU assembler.
    pub source: String,
    /// The assembled program.
    #[serde(with = "compressed")]
    pub image: Vec<u8>,
    /// QEMU's arguments, except `-bios` with the image.
    pub arguments: Vec<String>,
    /// The address and the disassembly of each instruction that the program tests.
    pub instructions: Vec<String>,
    /// The values that the program loads, as `NAME=VALUE`.
    pub inputs: Vec<String>,
    /// The output of the recording's emulator.
    pub recorded: Vec<String>,
    /// The candidate's output. If the candidate has crashed or hung, the last line describes that failure.
    pub candidate: Vec<String>,
    /// Further remarks, as sentences.
    pub notes: Vec<String>,
}

impl Reproducer {
    /// The bit of a hunt's budget that asks for a reproducer. The released messages have no field for that.
    pub const REQUEST_BIT: u32 = 1 << 31;
}

/// Encodes an image, which is mostly padding, with zstd and in hexadecimal.
mod compressed {
    use serde::{Deserialize, Deserializer, Serializer, de, ser};

    pub(super) fn serialize<S: Serializer>(image: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(zstd::bulk::compress(image, 0).map_err(ser::Error::custom)?))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let bytes = hex::decode(String::deserialize(deserializer)?).map_err(de::Error::custom)?;
        zstd::bulk::decompress(&bytes, super::IMAGE_BYTES_MAX).map_err(de::Error::custom)
    }
}
