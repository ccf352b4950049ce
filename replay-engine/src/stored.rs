//! The bytes of the state, in digests and in snapshots: postcard's, field by field, as the machine's
//! version has them.
//!
//! `stored!` lists a struct's fields in their order on disk. A field that a later
//! machine brings says so, and is in no earlier one's bytes:
//!
//! ```text
//! stored!(Uart { ier, lcr, fifo, trigger since 2 = 1 });
//! ```
//! There `trigger` is 1 where machine 1's state is put in. What stands behind `;` is no state, and
//! begins anew. Live structs may change otherwise as they like.

use crate::machine::MachineVersion;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;

/// What can be put into bytes and taken out of them.
pub trait Stored: Sized {
    /// Adds its bytes, as `machine` has them.
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>);

    /// Takes it from the beginning of `bytes`.
    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error>;
}

/// The bytes of `value`.
pub(crate) fn encode<T: Stored>(value: &T, machine: MachineVersion) -> Vec<u8> {
    let mut out = vec![];
    value.put(machine, &mut out);
    out
}

/// The value of all of `bytes`.
pub(crate) fn decode<T: Stored>(what: &str, machine: MachineVersion, mut bytes: &[u8]) -> Result<T, String> {
    let value = T::take(machine, &mut bytes).map_err(|error| format!("{what} does not decode: {error}"))?;
    if bytes.is_empty() { Ok(value) } else { Err(format!("{what} has {} bytes too many", bytes.len())) }
}

/// By postcard as a whole: for what is the same in every machine.
pub(crate) fn put_whole<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    *out = postcard::to_extend(value, std::mem::take(out)).expect("plain data encodes to memory");
}

/// The same, out of the bytes again.
pub(crate) fn take_whole<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, postcard::Error> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}

/// Types that are the same in every machine.
macro_rules! stored_whole {
    ($($kind:ty),+ $(,)?) => {$(
        impl $crate::stored::Stored for $kind {
            fn put(&self, _: $crate::machine::MachineVersion, out: &mut Vec<u8>) {
                $crate::stored::put_whole(self, out);
            }

            fn take(_: $crate::machine::MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
                $crate::stored::take_whole(bytes)
            }
        }
    )+};
}

/// Structs, by their fields.
macro_rules! stored {
    ($kind:ident { $($field:ident $(since $since:literal = $before:expr)?),+ $(,)? $(; $($other:ident),+)? }) => {
        impl $crate::stored::Stored for $kind {
            fn put(&self, machine: $crate::machine::MachineVersion, out: &mut Vec<u8>) {
                $(
                    let _is_there = true $(&& machine.is_at_least($since))?;
                    if _is_there {
                        $crate::stored::Stored::put(&self.$field, machine, out);
                    }
                )+
            }

            fn take(
                machine: $crate::machine::MachineVersion,
                bytes: &mut &[u8],
            ) -> Result<Self, postcard::Error> {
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

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
        bool::take(machine, bytes)?.then(|| T::take(machine, bytes)).transpose()
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.len().put(machine, out);
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
        // Not allocated at once: a length from outside may be any.
        (0..usize::take(machine, bytes)?).map(|_| T::take(machine, bytes)).collect()
    }
}

impl<T: Stored> Stored for VecDeque<T> {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.len().put(machine, out);
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
        Ok(Vec::take(machine, bytes)?.into())
    }
}

impl<T: Stored, const N: usize> Stored for [T; N] {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.iter().for_each(|value| value.put(machine, out));
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
        let values: Vec<T> = (0..N).map(|_| T::take(machine, bytes)).collect::<Result<_, _>>()?;
        values.try_into().map_err(|_| postcard::Error::DeserializeUnexpectedEnd)
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.0.put(machine, out);
        self.1.put(machine, out);
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Self, postcard::Error> {
        Ok((A::take(machine, bytes)?, B::take(machine, bytes)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As 0.4.0 encoded it: derived.
    #[derive(Serialize)]
    struct Before {
        a: u32,
        b: Option<(u64, i64)>,
        c: Vec<u8>,
        d: [u16; 2],
    }

    /// As it has become since.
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
    fn an_older_machine_has_its_bytes_whatever_a_later_one_brings() {
        assert!(!MachineVersion::new(1).unwrap().is_at_least(2) && MachineVersion::NEXT.is_at_least(2));
        let (old, new) = (MachineVersion::new(1).unwrap(), MachineVersion::NEXT);
        let device =
            Device { d: [1, 300], new: 9, a: 70_000, b: Some((1 << 60, -5)), c: [1, 2].into(), cache: 3 };
        let before = Before { a: 70_000, b: Some((1 << 60, -5)), c: vec![1, 2], d: [1, 300] };
        assert_eq!(encode(&device, old), postcard::to_stdvec(&before).unwrap());
        let taken: Device = decode("it", old, &encode(&device, old)).unwrap();
        assert_eq!(taken, Device { new: 7, cache: 0, ..device });
        let taken: Device = decode("it", new, &encode(&taken, new)).unwrap();
        assert_eq!((taken.new, taken.a), (7, 70_000));
        let mut bytes = encode(&taken, new);
        bytes.push(0);
        assert!(decode::<Device>("it", new, &bytes).unwrap_err().contains("1 bytes too many"));
        assert!(decode::<Device>("it", new, &bytes[..5]).is_err());
    }
}
