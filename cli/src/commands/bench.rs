//! `heddle bench`: runs `heddle-bench`, a separate executable that contains the benchmarks and the clients of
//! the systems that they compare against.

use crate::exit::{USAGE, coded};
use anyhow::{Context, Result, ensure};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

const PROGRAM: &str = "heddle-bench";

/// Replaces this process with `heddle-bench` from the same directory. In a source checkout, builds
/// `heddle-bench` first if it is missing.
pub fn run() -> Result<u8> {
    let program =
        std::env::current_exe().context("cannot find the heddle executable")?.with_file_name(PROGRAM);
    if !program.exists() {
        let is_checkout = |dir: &&Path| dir.join("cli/bench/Cargo.toml").exists();
        let Some(checkout) = program.ancestors().find(is_checkout) else {
            let message = format!(
                "{} is missing; run `cargo install --locked --path cli/bench` in Heddle's source tree to install it",
                program.display()
            );
            return Err(coded(USAGE, message));
        };
        eprintln!("heddle: building {PROGRAM} for its first use");
        let built =
            Command::new("cargo").args(["build", "--release", "-p", PROGRAM]).current_dir(checkout).status();
        ensure!(
            built.context("cannot start cargo")?.success(),
            "cannot build {PROGRAM}; see cargo's output above"
        );
    }
    Err(Command::new(&program).args(std::env::args_os().skip(1)).exec())
        .with_context(|| format!("cannot start {}", program.display()))
}
