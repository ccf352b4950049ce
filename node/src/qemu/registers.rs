//! Parses the register dumps that QEMU's monitor prints.

use heddle_qemu::adaptation::fields::RESUME_FLAG;

/// Extracts the program counter from a register dump. Returns 0 if none is found.
pub fn parse_pc(registers: &str) -> u64 {
    find_pc(registers).unwrap_or(0)
}

/// Like [`parse_pc`], but adds the base of x86's code segment, as a trace does.
pub(super) fn linear_pc(registers: &str) -> u64 {
    let segment = registers.split_once("\nCS =").filter(|_| registers.contains("EIP="));
    let base = segment.and_then(|(_, rest)| u32::from_str_radix(rest.split(' ').nth(1)?, 16).ok());
    let pc = parse_pc(registers);
    base.map_or(pc, |base| base.wrapping_add(pc as u32).into())
}

/// Extracts the program counter from a register dump.
pub(super) fn find_pc(registers: &str) -> Option<u64> {
    ["RIP=", "EIP=", "PC=", "pc ", " addr ", "R15=", "NIP ", "pc=", "pc:", "PC =", "PC:", "PC ", "IA_F "]
        .iter()
        .find_map(|prefix| {
            let rest = registers.split(prefix).nth(1)?.trim_start().trim_start_matches("0x");
            let digits: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
            u64::from_str_radix(&digits, 16).ok()
        })
}

/// Splits the trimmed output of `info registers -a` into the dump of each CPU.
pub(crate) fn split_cpus(registers: &str) -> Vec<&str> {
    // The dump of a PowerPC also names its CPU within a line.
    let starts =
        Vec::from_iter([0].into_iter().chain(registers.match_indices("\nCPU#").map(|(at, _)| at + 1)));
    let ends = starts.iter().skip(1).copied().chain([registers.len()]);
    starts.iter().zip(ends).map(|(start, end)| registers[*start..end].trim_end()).collect()
}

/// Parses a register dump into names and values. Accepts `NAME=VALUE`, `NAME VALUE` and `NAME =VALUES`.
pub fn parse_registers(registers: &str) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = vec![];
    for line in registers.lines() {
        let line = line.replace(" =", "=");
        let words: Vec<&str> = line.split_whitespace().collect();
        let mut at = 0;
        while at < words.len() {
            match words[at].split_once('=') {
                Some((name, value)) => {
                    let name = if name.is_empty() { "" } else { name };
                    found.push((name.to_string(), value.to_string()));
                }
                None if at + 1 < words.len() && !words[at + 1].contains('=') && line.starts_with(' ') => {
                    found.push((words[at].to_string(), words[at + 1].to_string()));
                    at += 1;
                }
                None => {
                    if let Some((_, value)) = found.last_mut() {
                        value.push(' ');
                        value.push_str(words[at]);
                    } else {
                        found.push((words[at].to_string(), String::new()));
                    }
                }
            }
            at += 1;
        }
    }
    found
}

/// Returns one line for each register that differs between two dumps. Releases of QEMU dump different sets of registers, so
/// only those of both dumps count.
pub fn diff_registers(a: &str, b: &str) -> Vec<String> {
    let pairs = Vec::from_iter(split_cpus(a).into_iter().zip(split_cpus(b)));
    if pairs.len() > 1 {
        let named =
            |(cpu, (a, b))| diff_registers(a, b).into_iter().map(move |line| format!("hart {cpu} {line}"));
        return pairs.into_iter().enumerate().flat_map(named).collect();
    }
    if a == b {
        return vec![];
    }
    let mut others = parse_registers(b);
    let line = |(name, x): (String, String)| {
        let (_, y) = others.remove(others.iter().position(|(other, _)| *other == name)?);
        (!are_equal(numbers(&x), numbers(&y))).then(|| format!("{name} {x} / {y}"))
    };
    parse_registers(a).into_iter().filter_map(line).collect()
}

/// Returns whether two lists of hexadecimal numbers are equal. Releases pad them to different widths.
pub(crate) fn are_equal<'a>(a: impl Iterator<Item = &'a str>, b: impl Iterator<Item = &'a str>) -> bool {
    a.map(|number| number.trim_start_matches('0')).eq(b.map(|number| number.trim_start_matches('0')))
}

/// Returns an x86 dump in which each CPU's [`RESUME_FLAG`] is clear.
pub(crate) fn without_resume_flag(dump: &str) -> String {
    let clear = |word: &str| {
        let (name, digits) = word.split_once('=').filter(|(name, _)| ["EFL", "RFL"].contains(name))?;
        Some(format!("{name}={:08x}", u32::from_str_radix(digits, 16).ok()? & !RESUME_FLAG))
    };
    Vec::from_iter(dump.split(' ').map(|word| clear(word).unwrap_or_else(|| word.into()))).join(" ")
}

/// Returns the numbers in the value of a register. Its other words only explain them, and differ between releases.
pub(crate) fn numbers(value: &str) -> impl Iterator<Item = &str> {
    let is_number = |word: &&str| word.bytes().all(|byte| byte.is_ascii_hexdigit() || b":x".contains(&byte));
    value.split_whitespace().filter(is_number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linear_pc_includes_the_code_segment_outside_64_bit_mode() {
        assert_eq!(linear_pc("EIP=00000044 EFL=2\r\nCS =f000 000f0000 0000ffff 00009b00"), 0xf0044);
        assert_eq!(
            linear_pc("RIP=ffffffff00000044\r\nCS =0010 0000000000001000 ffffffff"),
            0xffff_ffff_0000_0044
        );
    }

    #[test]
    fn registers_are_compared_by_name() {
        let a = "CPU#0\nRAX=0000000000000001 RBX=0000000000000002\nES =0010 00000000 ffffffff 00cf9300\nRIP=0000000000100020 RFL=2";
        let b = a.replace("RBX=0000000000000002", "RBX=0000000000000003").replace("ffffffff", "fffffffe");
        let found = diff_registers(a, &b);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("RBX 0000000000000002 / 0000000000000003"), "{found:?}");
        assert_eq!(parse_pc(a), 0x100020);
        for other in [
            "R14=00000000 R15=000010a0",
            "NIP 000010a0   LR 0",
            "PSW=mask 0705 addr 10a0 cc 00 R15=7",
            "pc=0x10a0 HI=0x0",
            "IA_F 00000000000010a0 IA_B 00000000000010a4",
        ] {
            assert_eq!(parse_pc(other), 0x10a0, "{other}");
        }
        assert!(diff_registers(a, a).is_empty());
        assert!(diff_registers(a, &a.replace("RFL=2", "RFL=002")).is_empty());
        assert_eq!(without_resume_flag("EIP=10001 EFL=00030046 [--]"), "EIP=10001 EFL=00020046 [--]");
        assert!(
            diff_registers(a, &a.replace("RBX=", "NEW=1 RBX=").replace("RFL=2", "RFL=2 [---]")).is_empty()
        );
        assert_eq!(
            split_cpus("CPU#0\nXER 0 CPU#0\nMSR 1\n\nCPU#1\nXER 0 CPU#1"),
            ["CPU#0\nXER 0 CPU#0\nMSR 1", "CPU#1\nXER 0 CPU#1"]
        );
        let two = |second: &str| format!("{a}\n\n{}", second.replace("CPU#0", "CPU#1"));
        assert_eq!(
            diff_registers(&two(a), &two(&b)),
            Vec::from_iter(found.iter().map(|line| format!("hart 1 {line}")))
        );
    }
}
