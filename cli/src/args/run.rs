//! The arguments of `run`.

use super::{HARTS_MAX, values};
use clap::Args as ClapArgs;
use heddle_proto::units::parse_count;
use std::path::PathBuf;

/// The arguments of `heddle run`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Run {
    /// Bare-metal RISC-V ELF file to run.
    pub elf: PathBuf,
    /// Number of harts (CPUs), up to 8. They run in time slices on one host thread.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=HARTS_MAX))]
    pub harts: u32,
    /// Size of the guest's RAM: a multiple of 2M, up to 4G.
    #[arg(long, default_value = "128M", value_name = "SIZE", value_parser = values::guest_memory)]
    pub memory: u64,
    /// Add an `rng-seed` property derived from N to the device tree. The value is predictable, so do not use it for
    /// secrets.
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Stop the program after this many instructions, such as 500M.
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    pub max_instructions: Option<u64>,
    /// Send standard input even if the guest does not wait for it, and let an idle guest wait for input indefinitely.
    ///
    /// By default, Heddle reads a line of standard input each time the guest waits for input. A guest waits if it polls
    /// the UART 20 times without printing, reads the console through semihosting, or has the UART's receive interrupt
    /// enabled. Other guests leave standard input unread, so `heddle run` works in a `while read` loop. If only input
    /// can wake the guest and none arrives for about five seconds, the command exits with 1.
    ///
    /// Each line of a file arrives at the same instruction in every run. So does each line of a pipe, unless the writer
    /// delays it by more than a second. A background job does not read the terminal.
    #[arg(long)]
    pub console: bool,
    /// Write the signature of a RISC-V architectural test to this file.
    ///
    /// The signature is the memory from the symbol `begin_signature` to `end_signature`, in the hexadecimal format of
    /// Spike's `+signature`. It is written when the program exits, whatever its exit code.
    #[arg(long, value_name = "FILE")]
    pub signature: Option<PathBuf>,
    /// Bytes per line of the signature: 4, 8 or 16. Each line ends with the byte at the lowest address.
    #[arg(long, value_name = "BYTES", default_value = "16", requires = "signature")]
    #[arg(value_parser = values::signature_granularity)]
    pub signature_granularity: usize,
}
