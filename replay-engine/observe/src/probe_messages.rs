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
    /// Like [`Reason::Call`], but a trap has come in between, so the CPU may continue an earlier call instead.
    ResumedCall,
    /// A trap has hidden where the CPU was going. The hit carries the [`Departure`].
    Interruption,
}

/// The way in which a CPU has reached a return address.
#[derive(Clone, Copy, Debug)]
pub enum Arrival {
    /// A direct jump or branch.
    Branch,
    /// An indirect jump within the caller, which may be a return after a tail call.
    JumpInCaller,
    /// Any other instruction of this function. Not every return is recognized as one.
    From(u64),
    /// The end of a trap, or the start of a span. The return address is in this function.
    Resumption(u64),
}

/// The last instruction before a trap. QEMU shows neither its target nor its stack pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Departure {
    /// A call with this return address.
    Call(u64),
    /// A direct jump or branch to this address, which need not have been taken.
    Branch(u64),
    /// An instruction of this function that may lead to [`Arrival::JumpInCaller`].
    JumpInCaller(u64),
    /// Any other instruction of this function.
    From(u64),
}

impl Arrival {
    /// The arrival from code that was not observed.
    pub const UNKNOWN: Arrival = Arrival::From(NO_FUNCTION);

    /// Describes the arrival in `function` of a cursor that has left a block, and has not entered the next one.
    /// `is_direct` is set if that block ends with a direct branch to the return address.
    pub fn of(cursor: &Cursor, function: u64, is_direct: bool, goal: &Goal) -> Arrival {
        match cursor.exit {
            // Only a search for calls moves the cursor.
            _ if !matches!(goal, Goal::Calls(_)) => Arrival::UNKNOWN,
            Exit::TrapReturn => Arrival::Resumption(function),
            Exit::Jump if is_direct => Arrival::Branch,
            Exit::Jump if cursor.function == function && is_caller(function, goal) => Arrival::JumpInCaller,
            _ => Arrival::From(cursor.function),
        }
    }

    /// Stores the arrival in the hit of a [`Reason::Return`].
    pub fn into_hit(self, hit: RawHit) -> RawHit {
        let (related, address) = match self {
            Arrival::Branch => (0, 0),
            Arrival::JumpInCaller => (1, 0),
            Arrival::From(function) => (2, function),
            Arrival::Resumption(function) => (3, function),
        };
        RawHit { address, related, ..hit }
    }

    /// Reverses [`Arrival::into_hit`].
    pub fn from_hit(hit: &RawHit) -> Arrival {
        match hit.related {
            0 => Arrival::Branch,
            1 => Arrival::JumpInCaller,
            2 => Arrival::From(hit.address),
            _ => Arrival::Resumption(hit.address),
        }
    }
}

impl Departure {
    /// Describes an instruction of `function` whose target is not known.
    pub fn from_function(function: u64, exit: Exit, goal: &Goal) -> Departure {
        if exit == Exit::Jump && is_caller(function, goal) {
            Departure::JumpInCaller(function)
        } else {
            Departure::From(function)
        }
    }

    /// Stores the departure in the hit of a [`Reason::Interruption`].
    pub fn into_hit(self, hit: RawHit) -> RawHit {
        let (related, address) = match self {
            Departure::Call(address) => (0, address),
            Departure::Branch(address) => (1, address),
            Departure::JumpInCaller(function) => (2, function),
            Departure::From(function) => (3, function),
        };
        RawHit { address, related, ..hit }
    }

    /// Reverses [`Departure::into_hit`].
    pub fn from_hit(hit: &RawHit) -> Departure {
        match hit.related {
            0 => Departure::Call(hit.address),
            1 => Departure::Branch(hit.address),
            2 => Departure::JumpInCaller(hit.address),
            _ => Departure::From(hit.address),
        }
    }
}

/// Returns whether a function is known, and is not a wanted one. A recursive function may return with an indirect jump.
fn is_caller(function: u64, goal: &Goal) -> bool {
    function != NO_FUNCTION && matches!(goal, Goal::Calls(callees) if !callees.contains(&function))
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
        use Reason::{Call, EarlyHit, Hit, Interruption, ResumedCall, Return, Start};
        let reason = *[Start, Hit, EarlyHit, Return, Call, ResumedCall, Interruption].get(reason as usize)?;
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
