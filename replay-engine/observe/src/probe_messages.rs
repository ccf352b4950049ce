//! The messages with which the node inspects the guest while QEMU's plugin holds it at a hit.
//!
//! The plugin writes a [`Stop`] to one pipe, and then obeys the [`Command`]s from another until it may resume. It answers
//! each command that asks for something with a [`Reply`]. Every message fits one atomic write.

use crate::call_tree::Switch;
use crate::cursor::Cursor;
use crate::hits::RawHit;
use crate::instructions::Exit;
use crate::job::{Goal, NO_FUNCTION};
use crate::words::{to_bytes, to_words};
use alloc::vec::Vec;

/// The size and the alignment of the pieces in which memory is read.
pub const PIECE_BYTES: usize = 512;
/// The maximum size of a message from the plugin.
pub const MESSAGE_BYTES_MAX: usize = 1 + PIECE_BYTES;
/// The size of a command.
pub const COMMAND_BYTES: usize = 32;

/// The reason why the plugin has stopped the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The replay has not started, and there is no CPU yet.
    Start,
    /// The search has a hit.
    Hit,
    /// The search has a hit whose icount is not known yet. The same hit follows later with [`Reason::Hit`].
    EarlyHit,
    /// The CPU has reached a watched address with the watched stack pointer. That watch has been removed. The hit
    /// carries the [`Arrival`].
    Return,
    /// The CPU has made a call whose return address, and probably whose stack pointer, is watched.
    Call,
}

/// The way in which a CPU has reached a return address.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// Whether the last instruction was certainly not a return. Not every return is recognized as one.
    pub is_jump: bool,
    /// Whether it was an indirect jump within the caller, which may be a return after a tail call.
    pub is_doubtful: bool,
    /// The function of that instruction, or [`NO_FUNCTION`].
    pub function: u64,
}

impl Arrival {
    /// The arrival from code that was not observed.
    pub const UNKNOWN: Arrival = Arrival { is_jump: false, is_doubtful: false, function: NO_FUNCTION };

    /// Describes the arrival in `function` of a cursor that has left a block, and has not entered the next one.
    /// `is_direct` is set if that block ends with a direct branch to the return address.
    pub fn of(cursor: &Cursor, function: u64, is_direct: bool, goal: &Goal) -> Arrival {
        // Only a search for calls moves the cursor.
        let Goal::Calls(callees) = goal else { return Arrival::UNKNOWN };
        let stays_in_caller =
            cursor.function == function && function != NO_FUNCTION && !callees.contains(&function);
        Arrival {
            is_jump: cursor.exit == Exit::Jump && is_direct,
            is_doubtful: cursor.exit == Exit::Jump && stays_in_caller,
            function: cursor.function,
        }
    }

    /// Stores the arrival in the hit of a [`Reason::Return`].
    pub fn into_hit(self, hit: RawHit) -> RawHit {
        RawHit {
            address: self.function,
            related: u64::from(self.is_jump) | u64::from(self.is_doubtful) << 1,
            ..hit
        }
    }

    /// Reverses [`Arrival::into_hit`].
    pub fn from_hit(hit: &RawHit) -> Arrival {
        Arrival { is_jump: hit.related & 1 != 0, is_doubtful: hit.related & 2 != 0, function: hit.address }
    }
}

/// The plugin's first message at a stop.
pub struct Stop {
    /// The reason.
    pub reason: Reason,
    /// The hit, or the position of a return.
    pub hit: RawHit,
    /// The size of a general register, or 0 if the registers cannot be read here.
    pub register_bytes: u64,
    /// The first registers, in gdb's order.
    pub registers: Vec<u64>,
}

/// A message from the node.
#[allow(missing_docs)]
pub enum Command {
    /// Lets the guest run on.
    Resume { wants_hits: bool },
    /// Asks for a stop before the instruction at `pc`, once the register with this gdb number holds `sp`.
    Watch { pc: u64, sp: u64, register: u64 },
    /// Tells the profile that the CPU changes its task.
    Switch(Switch),
    /// Asks for the register with this gdb number.
    Register(u64),
    /// Asks for the register with this name, which is padded with zeros.
    NamedRegister([u8; COMMAND_BYTES - 8]),
    /// Asks for a piece of RAM or ROM.
    Read { address: u64, is_virtual: bool },
}

/// The first byte of a reply.
#[derive(Clone, Copy)]
pub enum Reply {
    /// The bytes of the register or of the memory follow.
    Found,
    /// There is no such register, or no RAM or ROM at that physical address.
    Absent,
    /// QEMU cannot translate the virtual address.
    Untranslated,
}

impl Stop {
    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        to_bytes(
            &[&[self.reason as u64, self.register_bytes][..], &self.hit.encode(), &self.registers].concat(),
        )
    }

    /// Decodes the result of [`Stop::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Stop> {
        let words = to_words(bytes);
        let (&[reason, register_bytes], rest) = words.split_first_chunk()?;
        let (hit, registers) = rest.split_first_chunk()?;
        let reason = *[Reason::Start, Reason::Hit, Reason::EarlyHit, Reason::Return, Reason::Call]
            .get(reason as usize)?;
        Some(Stop { reason, hit: RawHit::from_words(*hit)?, register_bytes, registers: registers.to_vec() })
    }
}

impl Command {
    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        match *self {
            Command::Resume { wants_hits } => to_bytes(&[0, wants_hits.into(), 0, 0]),
            Command::Watch { pc, sp, register } => to_bytes(&[1, pc, sp, register]),
            Command::Switch(Switch { icount, task, group, is_fresh }) => {
                to_bytes(&[5, icount, u64::from(task) << 32 | u64::from(group), is_fresh.into()])
            }
            Command::Register(number) => to_bytes(&[2, number, 0, 0]),
            Command::NamedRegister(name) => [&to_bytes(&[3])[..], &name].concat(),
            Command::Read { address, is_virtual } => to_bytes(&[4, address, is_virtual.into(), 0]),
        }
    }

    /// Decodes the result of [`Command::encode`].
    pub fn decode(bytes: &[u8; COMMAND_BYTES]) -> Option<Command> {
        Some(match to_words(bytes)[..] {
            [0, wants_hits, ..] => Command::Resume { wants_hits: wants_hits != 0 },
            [1, pc, sp, register] => Command::Watch { pc, sp, register },
            [2, number, ..] => Command::Register(number),
            [3, ..] => Command::NamedRegister(*bytes.last_chunk()?),
            [4, address, is_virtual, _] => Command::Read { address, is_virtual: is_virtual != 0 },
            [5, icount, numbers, is_fresh] => Command::Switch(Switch {
                icount,
                task: (numbers >> 32) as u32,
                group: numbers as u32,
                is_fresh: is_fresh != 0,
            }),
            _ => return None,
        })
    }
}
