//! Small RISC-V guests, from their assembly.

use crate::{run, skip};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// Assembles programs, where the assembler is.
pub struct Assembler(TempDir);

impl Assembler {
    /// `None`, and the test is skipped, where it is not.
    pub fn new() -> Option<Assembler> {
        if Command::new("riscv64-unknown-elf-gcc").arg("--version").output().is_err() {
            skip("riscv64-unknown-elf-gcc is not installed");
            return None;
        }
        Some(Assembler(TempDir::new().unwrap()))
    }

    /// A file in its directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// An ELF of `code` from `_start` on, its text at `at`.
    pub fn elf(&self, name: &str, at: u64, code: &str) -> PathBuf {
        let sections = ".text : { *(.text) } .data : { *(.data) } .tohost : { *(.tohost) }";
        let script = self.script(&format!("{name}.ld"), &format!("SECTIONS {{ . = {at:#x}; {sections} }}"));
        let source = format!(".text\n.globl _start\n_start:\n{code}\n");
        self.link(name, &["-Wl,--build-id=none", &script], &source)
    }

    /// An ELF of all of this source, linked with these options.
    pub fn link(&self, name: &str, options: &[&str], source: &str) -> PathBuf {
        let (file, elf) = (self.file(&format!("{name}.S")), self.file(name));
        std::fs::write(&file, source).unwrap();
        let mut gcc = Command::new("riscv64-unknown-elf-gcc");
        gcc.args(["-march=rv64imac_zicsr", "-mabi=lp64", "-mcmodel=medany", "-nostdlib", "-static"]);
        run(gcc.args(options).arg("-o").arg(&elf).arg(&file), b"").expect(0);
        elf
    }

    /// The option that links by this script.
    pub fn script(&self, name: &str, script: &str) -> String {
        let file = self.file(name);
        std::fs::write(&file, script).unwrap();
        format!("-Wl,-T,{}", file.display())
    }
}
