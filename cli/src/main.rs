//! The entry point of the `heddle` binary.

use std::process::ExitCode;

/// The store's buffers are large and short-lived. glibc's allocator returns each buffer to the kernel, and
/// the resulting page faults cost an eighth of the append throughput.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    heddle_cli::main()
}
