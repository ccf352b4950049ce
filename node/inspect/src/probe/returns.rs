//! Decides whether a CPU that reaches a call's return address has returned.
//!
//! After an exception or a `longjmp`, the caller may jump to that address or repeat the call, and the unwinder may resume
//! there. If a trap follows that very instruction, QEMU shows only that some thread has run it. The calls that it may have
//! ended then get no result.

use heddle_observe::probe_messages::{Arrival, Departure};
use heddle_symbols::{Missing, Symbols};
use std::collections::BTreeMap;

/// The starts of the names of libgcc's functions that jump to an exception's handler. LLVM's have `jumpto` in theirs.
const UNWINDERS: [&str; 5] = [
    "_Unwind_RaiseException",
    "_Unwind_Resume",
    "_Unwind_ForcedUnwind",
    "restore_core_regs",
    "__restore_core_regs",
];

/// The instructions that traps have followed. There is at most one entry for each function and return address.
#[derive(Clone, Default)]
pub(super) struct Interruptions {
    /// The icount of the last trap after each.
    latest: BTreeMap<Departure, u64>,
    /// The icount of the last trap in the unwinder.
    in_unwinder: u64,
}

impl Interruptions {
    pub fn add(&mut self, departure: Departure, icount: u64, symbols: &Symbols) {
        match departure {
            Departure::From(function) | Departure::JumpInCaller(function)
                if is_unwinder(function, symbols) =>
            {
                self.in_unwinder = icount;
            }
            Departure::From(_) => {}
            _ => {
                self.latest.insert(departure, icount);
            }
        }
    }

    /// Returns whether a trap has followed `departure` after the icount `start`.
    pub fn has_since(&self, departure: Departure, start: u64) -> bool {
        self.latest.get(&departure).is_some_and(|icount| *icount > start)
    }

    /// Fails unless the call that has started at the icount `start` has certainly returned to `pc`.
    pub fn check_return(
        &self,
        start: u64,
        pc: u64,
        arrival: Arrival,
        symbols: &Symbols,
    ) -> Result<(), Missing> {
        match arrival {
            Arrival::Branch => Err(Missing::NoReturn),
            Arrival::From(function) if is_unwinder(function, symbols) => Err(Missing::NoReturn),
            Arrival::JumpInCaller => Err(Missing::Unavailable),
            Arrival::Resumption(caller)
                if self.in_unwinder > start
                    || self.has_since(Departure::Branch(pc), start)
                    || self.has_since(Departure::JumpInCaller(caller), start) =>
            {
                Err(Missing::Unavailable)
            }
            Arrival::From(_) | Arrival::Resumption(_) => Ok(()),
        }
    }
}

fn is_unwinder(function: u64, symbols: &Symbols) -> bool {
    symbols.function_at(function).is_some_and(|function| {
        let name = &function.raw_name;
        UNWINDERS.iter().any(|start| name.starts_with(start))
            || (name.contains("libunwind") && name.contains("jumpto"))
    })
}
