//! The `heddle-bench` program, which `heddle bench` executes.

use std::process::ExitCode;

/// The same allocator as in `heddle`, because some benchmarks record guests inside this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    heddle_cli::start(heddle_bench::run)
}
