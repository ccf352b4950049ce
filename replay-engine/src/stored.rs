//! The versioned encoding of machine state, as used in digests and snapshots.
//!
//! Fields are encoded one by one with postcard, and the machine version determines which fields are present.
//! `stored!` lists a struct's fields in their stored order. A field marked `since N` is omitted for machine
//! versions before N:
//!
//! ```text
//! stored!(Uart { ier, lcr, fifo, trigger since 2 = 1 });
//! ```
//! Here `trigger` is set to 1 when a state of machine 1 is decoded. Fields listed after a `;` are not stored,
//! and get their default value. Only this list defines the format, so the struct's declaration can change
//! freely.

use crate::machine_version::MachineVersion;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;

/// The error for bytes that are truncated, or are not the encoding of a value.
#[derive(Debug)]
pub struct Malformed;

/// A value that can be encoded and decoded in the format of a given machine version.
pub trait Stored: Sized {
    /// Appends the encoding of `self` for version `machine` to `out`.
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>);

    /// Decodes a value from the start of `bytes`, and advances `bytes` past it.
    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed>;
}

/// Encodes `value` in the format of version `machine`.
pub(crate) fn encode<T: Stored>(value: &T, machine: MachineVersion) -> Vec<u8> {
    let mut out = vec![];
    value.put(machine, &mut out);
    out
}

/// Decodes a value that must occupy all of `bytes`. `name` identifies the value in error messages.
pub(crate) fn decode<T: Stored>(name: &str, machine: MachineVersion, mut bytes: &[u8]) -> Result<T, String> {
    let value = T::take(machine, &mut bytes).map_err(|Malformed| format!("cannot decode {name}"))?;
    if bytes.is_empty() {
        Ok(value)
    } else {
        Err(format!("{name} has trailing data of length {}", bytes.len()))
    }
}

/// Appends the plain postcard encoding of `value`, for types that are the same in every machine version.
pub(crate) fn put_whole<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect("cannot encode a value into memory");
}

/// Decodes a value written by [`put_whole`], and advances `bytes` past it.
pub(crate) fn take_whole<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, Malformed> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| Malformed)?;
    *bytes = rest;
    Ok(value)
}

/// Implements [`Stored`] with plain postcard, for types that are the same in every machine version.
macro_rules! stored_whole {
    ($($kind:ty),+ $(,)?) => {$(
        impl $crate::stored::Stored for $kind {
            fn put(&self, _: $crate::machine_version::MachineVersion, out: &mut Vec<u8>) {
                $crate::stored::put_whole(self, out);
            }

            fn take(_: $crate::machine_version::MachineVersion, bytes: &mut &[u8]) -> Result<Self, $crate::stored::Malformed> {
                $crate::stored::take_whole(bytes)
            }
        }
    )+};
}

/// Implements [`Stored`] for a struct from a list of its fields. See the module documentation for the syntax.
macro_rules! stored {
    ($kind:ident { $($field:ident $(since $since:literal = $before:expr)?),+ $(,)? $(; $($other:ident),+)? }) => {
        impl $crate::stored::Stored for $kind {
            fn put(&self, machine: $crate::machine_version::MachineVersion, out: &mut Vec<u8>) {
                $(
                    let _is_stored = true $(&& machine.is_at_least($since))?;
                    if _is_stored {
                        $crate::stored::Stored::put(&self.$field, machine, out);
                    }
                )+
            }

            fn take(
                machine: $crate::machine_version::MachineVersion,
                bytes: &mut &[u8],
            ) -> Result<Self, $crate::stored::Malformed> {
                $(
                    $(let before = (!machine.is_at_least($since)).then(|| $before);)?
                    let $field = $crate::stored::stored!(@take machine, bytes $(, before, $since)?);
                )+
                Ok($kind { $($field,)+ $($($other: Default::default(),)+)? })
            }
        }
    };
    (@take $machine:ident, $bytes:ident) => { $crate::stored::Stored::take($machine, $bytes)? };
    (@take $machine:ident, $bytes:ident, $before:ident, $since:literal) => {
        match $before {
            Some(before) => before,
            None => $crate::stored::Stored::take($machine, $bytes)?,
        }
    };
}

pub(crate) use {stored, stored_whole};

stored_whole!(bool, u8, u16, u32, u64, i64, usize);

impl<T: Stored> Stored for Option<T> {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.is_some().put(machine, out);
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed> {
        bool::take(machine, bytes)?.then(|| T::take(machine, bytes)).transpose()
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.len().put(machine, out);
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed> {
        // The length is untrusted, so do not allocate space for all elements up front.
        (0..usize::take(machine, bytes)?).map(|_| T::take(machine, bytes)).collect()
    }
}

impl<T: Stored> Stored for VecDeque<T> {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.len().put(machine, out);
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Vec::take(machine, bytes)?.into())
    }
}

impl<T: Stored, const N: usize> Stored for [T; N] {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let values: Vec<T> = (0..N).map(|_| T::take(machine, bytes)).collect::<Result<_, _>>()?;
        values.try_into().map_err(|_| Malformed)
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.0.put(machine, out);
        self.1.put(machine, out);
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok((A::take(machine, bytes)?, B::take(machine, bytes)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test device that uses serde's derived encoding, as devices did in release 0.4.0.
    #[derive(Serialize)]
    struct Before {
        a: u32,
        b: Option<(u64, i64)>,
        c: Vec<u8>,
        d: [u16; 2],
    }

    /// The test device `Before` with its fields reordered and new fields added.
    #[derive(Debug, PartialEq, Default)]
    struct Device {
        d: [u16; 2],
        new: u32,
        a: u32,
        b: Option<(u64, i64)>,
        c: VecDeque<u8>,
        cache: usize,
    }

    stored!(Device { a, b, c, new since 2 = 7, d; cache });

    #[test]
    fn new_fields_do_not_change_older_encodings() {
        assert!(!MachineVersion::new(1).unwrap().is_at_least(2) && MachineVersion::NEXT.is_at_least(2));
        let old = MachineVersion::new(1).unwrap();
        let new = MachineVersion::NEXT;
        let device =
            Device { d: [1, 300], new: 9, a: 70_000, b: Some((1 << 60, -5)), c: [1, 2].into(), cache: 3 };
        let before = Before { a: 70_000, b: Some((1 << 60, -5)), c: vec![1, 2], d: [1, 300] };
        assert_eq!(encode(&device, old), postcard::to_vec(&before).unwrap());
        let decoded: Device = decode("it", old, &encode(&device, old)).unwrap();
        assert_eq!(decoded, Device { new: 7, cache: 0, ..device });
        let decoded: Device = decode("it", new, &encode(&decoded, new)).unwrap();
        assert_eq!((decoded.new, decoded.a), (7, 70_000));
        let mut bytes = encode(&decoded, new);
        bytes.push(0);
        assert!(decode::<Device>("it", new, &bytes).unwrap_err().contains("trailing data of length 1"));
        assert!(decode::<Device>("it", new, &bytes[..5]).is_err());
    }
}
