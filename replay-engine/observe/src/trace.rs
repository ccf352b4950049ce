//! The trace of an execution, which the QEMU plugin writes for a hunt. The plugin maps the file, so the trace survives
//! a crash of QEMU. The node reads and empties it whenever the guest is paused.
//!
//! ```text
//! file:    u64 hash | u64 size of the records | records
//! record:  u8 kind | u16 number | u16 size | data
//!
//! kind          number      data
//! 0 step        the CPU     u64 icount, u64 pc, the instruction's bytes
//! 1 name        -           the name of the CPU's next register
//! 2 register    its index   the register's value before the step, if that has changed
//! 3 access      flags       u64 address, the bytes in memory order
//! ```
//!
//! The hash covers the control flow and the stores. Records exist only for the job's window.

/// The name of the file, in QEMU's working directory.
pub const FILE: &core::ffi::CStr = c"observer-trace";
/// The size of the file.
pub const FILE_BYTES: usize = 256 << 20;
/// The size of the hash and the size of the records.
pub const HEADER_BYTES: usize = 16;
/// The most bytes of records. A larger size in the header means that later records were dropped.
pub const RECORDS_BYTES_MAX: usize = FILE_BYTES - HEADER_BYTES;
/// The size of the largest register that is traced, which is one of SVE.
pub const REGISTER_BYTES_MAX: usize = 256;

const IS_STORE: u16 = 1;
const IS_DEVICE: u16 = 2;
const HAS_VALUE: u16 = 4;

/// One entry of a trace. All but a step belong to the preceding step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// A CPU starts an instruction.
    Step {
        /// The number of the CPU.
        cpu: u16,
        /// The number of instructions before this one. An instruction that faults may not count.
        icount: u64,
        /// The instruction's linear address.
        pc: u64,
        /// The instruction's encoding.
        bytes: &'a [u8],
    },
    /// Declares a register of the CPU.
    Name(&'a [u8]),
    /// A register has changed since the CPU's previous step.
    Register {
        /// The position of the register among the CPU's names.
        index: u16,
        /// The value, in little-endian order.
        value: &'a [u8],
    },
    /// The instruction has accessed memory.
    Access(Access),
}

/// An access to memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The virtual address.
    pub address: u64,
    /// The number of bytes, at most 16.
    pub size: u8,
    /// The bytes in memory order, unless one of the compared builds cannot report them.
    pub value: Option<[u8; 16]>,
    /// Whether the access writes.
    pub is_store: bool,
    /// Whether a device is at the address.
    pub is_device: bool,
}

impl<'a> Record<'a> {
    /// Passes the record's encoding to `write`, in three parts.
    pub fn encode(&self, write: impl FnOnce([&[u8]; 3])) {
        let (kind, number, words, data): (u8, u16, &[[u8; 8]], &[u8]) = match self {
            Record::Step { cpu, icount, pc, bytes } => {
                (0, *cpu, &[icount.to_le_bytes(), pc.to_le_bytes()], bytes)
            }
            Record::Name(name) => (1, 0, &[], name),
            Record::Register { index, value } => (2, *index, &[], value),
            Record::Access(access) => {
                let flags = (u16::from(access.is_store) * IS_STORE)
                    | (u16::from(access.is_device) * IS_DEVICE)
                    | (u16::from(access.value.is_some()) * HAS_VALUE);
                let bytes = access.value.as_ref().unwrap_or(&[0; 16]);
                (3, flags, &[access.address.to_le_bytes()], &bytes[..access.size.into()])
            }
        };
        let words = words.as_flattened();
        let number = number.to_le_bytes();
        let size = ((words.len() + data.len()) as u16).to_le_bytes();
        write([&[kind, number[0], number[1], size[0], size[1]], words, data]);
    }

    /// Splits a record off the start of `bytes`. Returns `None` at their end, or if they are malformed.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Record<'a>> {
        let (&[kind, number_low, number_high, size_low, size_high], rest) = bytes.split_first_chunk()?;
        let number = u16::from_le_bytes([number_low, number_high]);
        let (mut data, rest) = rest.split_at_checked(u16::from_le_bytes([size_low, size_high]).into())?;
        let mut word = || data.split_off(..8)?.try_into().ok().map(u64::from_le_bytes);
        let record = match kind {
            0 => Record::Step { cpu: number, icount: word()?, pc: word()?, bytes: data },
            1 => Record::Name(data),
            2 => Record::Register { index: number, value: data },
            3 => {
                let address = word()?;
                let mut value = [0; 16];
                value.get_mut(..data.len())?.copy_from_slice(data);
                Record::Access(Access {
                    address,
                    size: data.len() as u8,
                    value: (number & HAS_VALUE != 0).then_some(value),
                    is_store: number & IS_STORE != 0,
                    is_device: number & IS_DEVICE != 0,
                })
            }
            _ => return None,
        };
        *bytes = rest;
        Some(record)
    }
}
