//! The interface through which queries read a paused replay of either emulator.

use crate::error::QueryError;
use anyhow::Result;
use heddle_symbols::{Architecture, Backtrace, Guest, Symbols};

/// A machine that is paused before an instruction.
pub trait PausedMachine {
    /// Returns the number of the CPU that executes that instruction.
    fn running_cpu(&self) -> u32;

    /// Returns the instruction set that this CPU is using, if Heddle can read its registers.
    fn architecture(&self) -> Option<Architecture>;

    /// Returns a CPU with its virtual memory. `isolated` is [`heddle_symbols::Symbols::isolated_address`].
    fn guest(&mut self, cpu: u32, isolated: Option<u64>) -> Result<Box<dyn Guest + '_>>;

    /// Unwinds the stack of a CPU.
    fn unwind(&mut self, cpu: u32, symbols: &Symbols) -> Result<Backtrace>;

    /// Returns the physical address and the contents of each range of RAM and ROM.
    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>>;
}

/// Fails if a machine with `count` harts has no hart with this number.
pub(crate) fn check_hart(hart: usize, count: usize) -> Result<(), QueryError> {
    if hart < count {
        return Ok(());
    }
    let available = match count {
        1 => "one hart, number 0".to_string(),
        _ => format!("{count} harts, numbers 0 to {}", count.saturating_sub(1)),
    };
    Err(QueryError::Invalid(format!("--hart {hart}: the recording's machine has {available}")))
}
