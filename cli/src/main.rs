//! The entry point of the `heddle` binary.

use std::process::ExitCode;

/// The store allocates large, short-lived buffers. glibc's default allocator would return each buffer to the
/// kernel, and the resulting page faults would cost an eighth of the append throughput.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    heddle_cli::main()
}
