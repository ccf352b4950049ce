//! Builds small RISC-V guests from assembly source.

use crate::{is_installed, run, skip};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// A RISC-V assembler and linker with a temporary output directory.
pub struct Assembler(TempDir);

impl Assembler {
    /// Creates an assembler. If the cross compiler is not installed, reports the test as skipped and returns
    /// `None`.
    pub fn new() -> Option<Assembler> {
        if !is_installed("riscv64-unknown-elf-gcc") {
            skip("riscv64-unknown-elf-gcc is not installed");
            return None;
        }
        Some(Assembler(TempDir::new().unwrap()))
    }

    /// Returns the path of a file in the output directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Builds an ELF file whose `_start` runs `code`, with the text section at address `at`.
    pub fn elf(&self, name: &str, at: u64, code: &str) -> PathBuf {
        let sections = ".text : { *(.text) } .data : { *(.data) } .tohost : { *(.tohost) }";
        let script = self.script(&format!("{name}.ld"), &format!("SECTIONS {{ . = {at:#x}; {sections} }}"));
        let source = format!(".text\n.globl _start\n_start:\n{code}\n");
        self.link(name, &["-Wl,--build-id=none", &script], &source)
    }

    /// Builds an ELF file from a complete source file, with extra compiler options.
    pub fn link(&self, name: &str, options: &[&str], source: &str) -> PathBuf {
        let file = self.file(&format!("{name}.S"));
        let elf = self.file(name);
        std::fs::write(&file, source).unwrap();
        let mut gcc = Command::new("riscv64-unknown-elf-gcc");
        gcc.args(["-march=rv64imac_zicsr", "-mabi=lp64", "-mcmodel=medany", "-nostdlib", "-static"]);
        run(gcc.args(options).arg("-o").arg(&elf).arg(&file), b"").expect(0);
        elf
    }

    /// Writes a linker script and returns the compiler option that selects it.
    pub fn script(&self, name: &str, script: &str) -> String {
        let file = self.file(name);
        std::fs::write(&file, script).unwrap();
        format!("-Wl,-T,{}", file.display())
    }
}
