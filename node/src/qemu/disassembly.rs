//! Disassembles the code of a paused guest, using QEMU's monitor.

use anyhow::Result;

/// The messages that QEMU's disassemblers print in place of an instruction, after the address.
const FAILURES: [&str; 5] =
    ["Address 0x", "Asm output not supported", "Cannot access memory", "Unknown error", "unable to read"];

/// Returns the instruction at the program counter, or an empty string if QEMU cannot read or disassemble
/// it. `monitor` runs a human monitor command, and `pc` comes from QEMU's dump of the registers.
pub(super) fn at_pc(mut monitor: impl FnMut(&str) -> Result<String>, pc: Option<u64>) -> Result<String> {
    // Only the monitors of x86, m68k, PowerPC and SPARC know `$pc`. Prefer it, because on x86 it includes the
    // base of the code segment.
    let addresses = ["$pc".to_string()].into_iter().chain(pc.map(|pc| format!("{pc:#x}")));
    for address in addresses {
        // Read the address first, because some disassemblers decode stale bytes if it is not mapped.
        if after_address(&monitor(&format!("x /1xb {address}"))?).is_none() {
            continue;
        }
        let output = monitor(&format!("x /1i {address}"))?;
        let text = after_address(&output).unwrap_or_default();
        // Accepted findings contain the text for `$pc`, so it keeps encodings that are wider than a byte.
        return Ok(without_encoding(text, if address == "$pc" { &[2] } else { &[2, 4, 8] }));
    }
    Ok(String::new())
}

/// Returns the address and the text of up to `count` instructions. `start` is an expression of the monitor.
pub(crate) fn lines(
    mut monitor: impl FnMut(&str) -> Result<String>,
    start: &str,
    count: usize,
) -> Result<Vec<(u64, String)>> {
    if after_address(&monitor(&format!("x /1xb {start}"))?).is_none() {
        return Ok(vec![]);
    }
    let instruction = |line: &str| {
        let text = without_encoding(after_address(line)?, &[2, 4, 8]);
        Some((u64::from_str_radix(line.split_once(':')?.0.trim_start_matches("0x"), 16).ok()?, text))
    };
    let output = monitor(&format!("x /{count}i {start}"))?;
    // A long encoding continues on a line of its own.
    Ok(output.lines().map_while(instruction).filter(|(_, text)| !text.is_empty()).collect())
}

/// Returns the rest of a line such as `0x80000000:  90  nop`, or `None` if `output` is an error message.
fn after_address(output: &str) -> Option<&str> {
    let (address, text) = output.lines().next()?.split_once(':')?;
    let is_failure = FAILURES.iter().any(|failure| text.trim_start().starts_with(failure));
    (is_hex(address.trim_start_matches("0x")) && !is_failure).then_some(text)
}

/// Removes the leading hexadecimal words that have one of the lengths in `digits`, and collapses spaces.
fn without_encoding(text: &str, digits: &[usize]) -> String {
    // `fadd` is the only mnemonic that looks like an encoding.
    let is_encoding = |word: &&str| digits.contains(&word.len()) && is_hex(word) && *word != "fadd";
    text.split_whitespace().skip_while(is_encoding).collect::<Vec<_>>().join(" ")
}

fn is_hex(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: &str = "unknown register\r\nTry \"help x\" for more information";

    fn disassemble(knows_pc: bool, byte: &str, line: &str) -> String {
        let monitor = |command: &str| match command {
            _ if command.ends_with("$pc") && !knows_pc => Ok(UNKNOWN.to_string()),
            _ if command.starts_with("x /1xb") => Ok(format!("0000000000001000: {byte}")),
            _ => Ok(format!("0x00001000:  {line}")),
        };
        at_pc(monitor, Some(0x1000)).unwrap()
    }

    #[test]
    fn shows_the_instruction_without_its_encoding() {
        for (knows_pc, line, expected) in [
            (true, "ea 5b e0 00 f0           ljmpw    $0xf000:$0xe05b", "ljmpw $0xf000:$0xe05b"),
            (true, "38600000  li       r3, 0", "38600000 li r3, 0"),
            (false, "4398              lw                      a4,0(a5)", "lw a4,0(a5)"),
            (false, "f04f 0001  mov.w    r0, #1", "mov.w r0, #1"),
            (false, "e0800001  add      r0, r0, r1", "add r0, r0, r1"),
            (false, "fadd\tfr0,fr1", "fadd fr0,fr1"),
        ] {
            assert_eq!(disassemble(knows_pc, "0x00", line), expected);
        }
    }

    #[test]
    fn shows_nothing_instead_of_an_error() {
        for line in ["Address 0x1000 is out of bounds.", "Asm output not supported on this arch", ""] {
            assert_eq!(disassemble(false, "0x00", line), "");
        }
        assert_eq!(disassemble(false, "Cannot access memory", "00000000  andeq    r0, r0, r0"), "");
        assert_eq!(at_pc(|_| Ok(UNKNOWN.into()), None).unwrap(), "");
    }
}
