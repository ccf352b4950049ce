//! Encodes a profile in pprof's format, a compressed protobuf message. Only the fields that Heddle sets are declared.

use anyhow::Result;
use flate2::Compression;
use flate2::write::GzEncoder;
use heddle_proto::query::profile::Profile;
use prost::Message;
use std::io::Write;

#[derive(Message)]
struct Pprof {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    /// All other messages refer to text by its index in this list, which starts with the empty string.
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(uint64, tag = "10")]
    duration_ns: u64,
}

#[derive(Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct Sample {
    /// The ids of the locations, innermost first.
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    values: Vec<u64>,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "3")]
    address: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function: u64,
    #[prost(uint64, tag = "2")]
    line: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint64, tag = "4")]
    file: u64,
    #[prost(uint64, tag = "5")]
    first_line: u64,
}

impl Pprof {
    fn add_string(&mut self, text: String) -> u64 {
        self.strings.push(text);
        self.strings.len() as u64 - 1
    }
}

/// Returns the contents of the file. Each function has one location with the same id.
pub(super) fn encode(profile: &Profile) -> Result<Vec<u8>> {
    let mut pprof = Pprof { strings: vec![String::new()], duration_ns: profile.guest_ns, ..Pprof::default() };
    // pprof shows the last type by default.
    for name in ["calls", "instructions"] {
        let name = pprof.add_string(name.into());
        let unit = pprof.add_string("count".into());
        pprof.sample_types.push(ValueType { name, unit });
    }
    for (function, id) in profile.functions.iter().zip(1..) {
        let name = pprof.add_string(function.label());
        let line = function.line.unwrap_or(0).into();
        let file = function.file.clone().map_or(0, |file| pprof.add_string(file));
        pprof.functions.push(Function { id, name, file, first_line: line });
        pprof.locations.push(Location {
            id,
            address: function.address.0,
            lines: vec![Line { function: id, line }],
        });
    }
    for (index, stack) in
        profile.stacks.iter().enumerate().filter(|(_, stack)| stack.instructions > 0 || stack.calls > 0)
    {
        let locations = profile.path(index).map(|frame| u64::from(frame.function) + 1).collect();
        pprof.samples.push(Sample { locations, values: vec![stack.calls, stack.instructions] });
    }
    let mut encoder = GzEncoder::new(vec![], Compression::default());
    encoder.write_all(&pprof.encode_to_vec())?;
    Ok(encoder.finish()?)
}
