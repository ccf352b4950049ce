//! Selects the registers and the memory that an instruction has used, for a report.

use super::traces::{Executed, hexadecimal};
use std::collections::BTreeSet;

/// The most loads that are listed.
const LOADS_MAX: usize = 8;
/// The registers that affect many instructions which do not name them.
const FLAGS: [&str; 3] = ["eflags", "cpsr", "xpsr"];
/// The registers that control floating-point operations, each after the prefixes of the operands that it affects.
const CONTROLS: [(&[&str], &str); 4] =
    [(&["xmm"], "mxcsr"), (&["st"], "fctrl"), (&["v", "z"], "fpcr"), (&["ft", "fs", "fa"], "frm")];

/// Returns the registers that an instruction's disassembly names or that it changes, and those that control it.
pub(super) fn names(executed: &Executed, disassembly: &str) -> BTreeSet<String> {
    let is_known = |name: &str| executed.registers.iter().any(|(known, _)| known == name);
    let text = disassembly.to_lowercase().replace("st(", "st");
    let words = text.split(|character: char| !character.is_ascii_alphanumeric()).skip(1);
    let whole = |word: &str| match word.strip_prefix("ymm") {
        Some(number) => vec![format!("xmm{number}"), format!("{word}h")],
        None => Vec::from_iter(aliases(word).into_iter().find(|name| is_known(name))),
    };
    let mut names: BTreeSet<String> = words.flat_map(whole).collect();
    names.extend(executed.changed.iter().cloned());
    for (prefixes, control) in CONTROLS {
        let has_operand = names.iter().any(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
        names.extend(has_operand.then(|| control.into()));
    }
    names.extend(FLAGS.map(String::from));
    names
}

/// Lists the values of an instruction's [registers](names) before it, and its loads.
pub(super) fn list(executed: &Executed, disassembly: &str) -> Vec<String> {
    let names = names(executed, disassembly);
    let registers =
        executed.registers.iter().filter(|(name, value)| names.contains(name) && !value.is_empty());
    let loads = executed.accesses.iter().filter(|access| !access.is_store).filter_map(|access| {
        Some(format!("[{:#x}]={}", access.address, hexadecimal(&access.value?[..access.size.into()])))
    });
    registers
        .map(|(name, value)| format!("{name}={}", hexadecimal(value)))
        .chain(loads.take(LOADS_MAX))
        .collect()
}

/// Returns the names of the registers of which `word` may be a part, starting with the most likely.
fn aliases(word: &str) -> Vec<String> {
    let (letters, number) =
        word.split_at(word.find(|character: char| character.is_ascii_digit()).unwrap_or(word.len()));
    let others: Vec<String> = match (letters, word.as_bytes()) {
        (_, b"s0") => vec!["fp".into(), "v0".into(), "z0".into(), "d0".into()],
        (_, b"st") => vec!["st0".into()],
        ("w", _) => vec![format!("x{number}")],
        ("b" | "h" | "s" | "d" | "q" | "v", _) if !number.is_empty() => {
            vec![format!("v{number}"), format!("z{number}")]
        }
        ("r", _) => vec![word.trim_end_matches(['b', 'w', 'd']).into()],
        (_, &[letter @ b'a'..=b'd', b'l' | b'h']) => {
            ["r", "e"].map(|size| format!("{size}{}x", letter as char)).into()
        }
        (_, [_, _] | [b'e', _, _] | [_, _, b'l']) => {
            let short = word.strip_prefix('e').filter(|short| short.len() == 2).unwrap_or(&word[..2]);
            ["r", "e"].map(|size| format!("{size}{short}")).into()
        }
        _ => vec![],
    };
    [word.into()].into_iter().chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_the_whole_registers_that_an_instruction_names() {
        for (all, disassembly, expected) in [
            ("rax rbx rcx rsi r9 eflags", "rcrb $9, %bl", "rbx eflags"),
            ("rax rbx rcx rsi r9", "bzhil %r9d, 8(%si), %eax", "rax rsi r9"),
            ("eax ecx esi", "movzbl %sil, %ecx", "ecx esi"),
            ("xmm0 xmm1 ymm0h ymm1h mxcsr", "vsqrtps %ymm1, %ymm1", "xmm1 ymm1h mxcsr"),
            ("st0 st1 st2 fctrl", "fadd %st(2), %st", "st0 st2 fctrl"),
            ("x0 x1 x2 v1 v2 fpcr", "fcvtzs w2, s1", "x2 v1 fpcr"),
            ("fp s1 a0 fa0 frm", "add a0,s0,s0", "fp a0"),
        ] {
            let registers = all.split(' ').map(|name| (name.into(), vec![1])).collect();
            let found = list(&Executed { registers, ..Executed::default() }, disassembly);
            assert_eq!(found.join(" ").replace("=0x1", ""), expected, "{disassembly}");
        }
    }
}
