//! What a gdb needs that QEMU's server does not tell it.

use std::path::Path;

/// The targets that are big-endian, unless their guest switches.
const BIG_ENDIAN: [&str; 11] =
    ["hppa", "m68k", "microblaze", "mips", "mips64", "or1k", "ppc", "ppc64", "s390x", "sparc", "sparc64"];
/// The bit of a PowerPC's MSR that makes it little-endian.
const LITTLE_ENDIAN: u64 = 1;
/// QEMU's flags of a MIPS that has a branch still to take.
const BRANCH: u64 = 0x80_3800;

/// The commands that connect gdb to a guest with these registers.
pub fn commands(arch: &str, board: &str, registers: &str, socket: &Path) -> Vec<String> {
    let mut commands = Vec::from_iter(settings(arch, registers).into_iter().map(String::from));
    commands.push(format!("target remote {}", socket.display()));
    // QEMU saves a state when gdb connects. This board does not go on from it, so a step back would hang.
    if board.starts_with("powernv") {
        commands.push("monitor delvm start_debugging".into());
    }
    commands
}

fn settings(arch: &str, registers: &str) -> Vec<&'static str> {
    let mut settings = vec![];
    if BIG_ENDIAN.contains(&arch) {
        let is_switched = arch == "ppc64" && number(registers, "MSR") & LITTLE_ENDIAN != 0;
        settings.push(if is_switched { "set endian little" } else { "set endian big" });
    }
    // Without an OS, gdb leaves the stepping to QEMU. Its own steps take a branch and its delay slot as one, but not back.
    match arch {
        "mips" | "mipsel" => settings.extend(["set architecture mips:isa32", "set osabi none"]),
        "mips64" | "mips64el" => {
            settings.extend(["set architecture mips:isa64", "set mips abi n64", "set osabi none"]);
        }
        _ => {}
    }
    settings
}

/// Whether a MIPS stands in a branch's delay slot. QEMU saves a state when gdb connects, and there it lacks the branch:
/// steps back would show instructions that never ran.
pub fn is_in_delay_slot(arch: &str, registers: &str) -> bool {
    arch.starts_with("mips") && number(registers, "ds") & BRANCH != 0
}

/// The number behind a word of a register dump, or 0.
fn number(registers: &str, name: &str) -> u64 {
    let digits = registers.split_whitespace().skip_while(|word| *word != name).nth(1);
    digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
