//! Parses the register dumps that QEMU's monitor prints.

/// Extracts the program counter from a register dump. Returns 0 if none is found.
pub fn parse_pc(registers: &str) -> u64 {
    find_pc(registers).unwrap_or(0)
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

/// Returns one line for each register that differs between two dumps.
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
    let a = parse_registers(a);
    let b = parse_registers(b);
    let differing = a.iter().zip(&b).filter(|(x, y)| x != y);
    let lines: Vec<String> = differing.map(|((name, x), (_, y))| format!("{name} {x} / {y}")).collect();
    if lines.is_empty() { vec!["registers, in their number".into()] } else { lines }
}

#[cfg(test)]
mod tests {
    use super::*;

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
