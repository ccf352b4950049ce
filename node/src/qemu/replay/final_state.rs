//! Compares the RAM and registers that the tap reports when QEMU exits (`node/tap/final_state.rs`).

use crate::qemu::registers::{are_equal, numbers, parse_registers, split_cpus};
use crate::qemu::snapshot::difference::FIRMWARE_TABLES;
use heddle_proto::Hash;
use std::collections::BTreeMap;

/// The registers that hold the program counter and the condition flags. QEMU updates them only between blocks of
/// instructions, and a replay divides the code into other blocks. `II` is x86's interrupt shadow.
const LAZY_REGISTERS: [&str; 10] = ["RIP", "EIP", "RFL", "EFL", "II", "pc", "PC", "PSTATE", "PSR", "XPSR"];
/// The names of RISC-V's floating-point flags, which QEMU's saved state omits.
const RISCV_FLAGS: [&str; 2] = ["fflags", "fcsr"];
/// The architectures whose dump is known to consist of names and values, without TCG's internal state.
const KNOWN_DUMPS: [&str; 6] = ["x86_64", "i386", "arm", "aarch64", "riscv32", "riscv64"];

/// The parsed text of a final state.
#[derive(Debug, Default)]
pub(super) struct FinalState {
    /// The hash of each RAM block.
    ram: BTreeMap<String, String>,
    /// The numbers of each register, by CPU and name.
    registers: BTreeMap<(usize, String), Vec<String>>,
}

impl FinalState {
    pub(super) fn parse(text: &str, arch: &str) -> FinalState {
        let (ram, cpus) = text.split_at(text.find("CPU#").unwrap_or(text.len()));
        let blocks = ram.lines().filter_map(|line| line.strip_prefix("RAM ")?.split_once(' '));
        let blocks = blocks.filter(|(_, name)| !name.starts_with(FIRMWARE_TABLES));
        let ram = blocks.map(|(hash, name)| (name.into(), hash.into())).collect();
        let mut registers: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for (cpu, dump) in split_cpus(cpus).into_iter().enumerate().filter(|_| KNOWN_DUMPS.contains(&arch)) {
            // A CPU that has work leaves its halt at a moment that is not logged, as in the digest of a snapshot.
            for (name, value) in parse_registers(dump).into_iter().filter(|(name, _)| name != "HLT") {
                registers.entry((cpu, name)).or_default().extend(numbers(&value).map(String::from));
            }
        }
        FinalState { ram, registers }
    }

    /// Takes the RAM from the `text` of a QEMU without symbols, whose blocks have no names. A block gets the name that its hash has
    /// in `recorded`.
    pub(super) fn add_unnamed_ram(&mut self, text: &str, recorded: &FinalState) {
        let mut unnamed = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("MAPPING ")));
        if unnamed.is_empty() {
            return;
        }
        for (name, hash) in &recorded.ram {
            let found = unnamed.iter().position(|other| other == hash).map(|at| unnamed.swap_remove(at));
            self.ram.insert(name.clone(), found.unwrap_or("another").into());
        }
    }

    pub(super) fn has_ram(&self) -> bool {
        !self.ram.is_empty()
    }

    pub(super) fn has_registers(&self) -> bool {
        self.registers.values().any(|numbers| !numbers.is_empty())
    }

    /// Returns whether the state has RISC-V's vector registers, which QEMU dumps since version 8.1.
    pub(super) fn has_vectors(&self) -> bool {
        self.registers.contains_key(&(0, "v0".into()))
    }

    /// Returns a hash of the values that have not been removed.
    pub(super) fn digest(&self) -> Hash {
        let values = self.ram.values().chain(self.registers.values().flatten());
        Hash::of(Vec::from_iter(values.map(String::as_str)).join(" ").as_bytes())
    }

    /// Removes the registers that have no defined value in the middle of an instruction.
    pub(super) fn remove_lazy_registers(&mut self) {
        let is_arm = self.registers.keys().any(|(_, name)| name == "R00");
        self.registers
            .retain(|(_, name), _| !(LAZY_REGISTERS.contains(&name.as_str()) || is_arm && name == "R15"));
    }

    /// Removes RISC-V's floating-point flags, and returns them as a state of their own.
    pub(super) fn take_riscv_flags(&mut self) -> Option<FinalState> {
        let mut flags = FinalState::default();
        // If QEMU's dump has `fcsr`, it replaces the tap's `fflags`.
        for (cpu, name) in Vec::from_iter(self.registers.keys().rev().cloned()) {
            if RISCV_FLAGS.contains(&name.as_str()) {
                let value = u64::from_str_radix(&self.registers.remove(&(cpu, name))?.concat(), 16).ok()?;
                flags.registers.insert((cpu, "fflags".into()), vec![format!("{:02x}", value & 0x1f)]);
            }
        }
        (!flags.registers.is_empty()).then_some(flags)
    }

    /// Lists the registers and RAM blocks that differ in `found`. Versions of QEMU dump different sets of registers, so only
    /// those of both states count.
    pub(super) fn differences(&self, found: &FinalState) -> Vec<String> {
        let has_cpus = self.registers.keys().any(|(cpu, _)| *cpu > 0);
        let registers = self.registers.iter().filter_map(|(key @ (cpu, name), value)| {
            let differs = |other: &&Vec<String>| {
                !are_equal(other.iter().map(AsRef::as_ref), value.iter().map(AsRef::as_ref))
            };
            let other = found.registers.get(key).filter(differs)?;
            let cpu = if has_cpus { format!("hart {cpu} ") } else { String::new() };
            Some(format!("{cpu}{name} {} / {}", value.join(" "), other.join(" ")))
        });
        let ram = self.ram.iter().filter_map(|(name, hash)| {
            let other = found.ram.get(name).map_or("none", String::as_str);
            (other != hash).then(|| format!("RAM {name} (hash {hash} / {other})"))
        });
        registers.chain(ram).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unnamed_block_stands_for_one_recorded_block() {
        let recorded = FinalState::parse("RAM 00 a\nRAM 00 b\nRAM 01 c\n", "arm");
        let differences = |text| {
            let mut found = FinalState::parse(text, "arm");
            found.add_unnamed_ram(text, &recorded);
            recorded.differences(&found)
        };
        assert!(differences("MAPPING 01\nMAPPING 00\nMAPPING 07\nMAPPING 00\n").is_empty());
        assert_eq!(differences("MAPPING 01\nMAPPING 00\nMAPPING 07\n"), ["RAM b (hash 00 / another)"]);
    }

    #[test]
    fn names_each_register_and_block_that_differs() {
        let text = "RAM 01 pc.ram\nCPU#0\nRAX=02 R15=03\nRIP=04 RFL=05 [-------] HLT=0\nCPU#1\nRAX=06\n";
        for (from, to, expected, is_lazy) in [
            ("01", "ff", Some("RAM pc.ram (hash 01 / ff)"), false),
            ("pc.ram", "other", Some("RAM pc.ram (hash 01 / none)"), false),
            ("03", "ff", Some("hart 0 R15 03 / ff"), false),
            ("06", "ff", Some("hart 1 RAX 06 / ff"), false),
            ("05", "ff", Some("hart 0 RFL 05 / ff"), true),
            ("HLT=0", "HLT=1 NEW=1", None, false),
        ] {
            let mut recorded = FinalState::parse(text, "x86_64");
            let found = FinalState::parse(&text.replace(from, to), "x86_64");
            assert_eq!(recorded.differences(&found), Vec::from_iter(expected));
            recorded.remove_lazy_registers();
            assert_eq!(recorded.differences(&found), Vec::from_iter(expected.filter(|_| !is_lazy)));
        }
        assert!(
            !FinalState::parse("", "x86_64").has_ram() && !FinalState::parse(text, "ppc").has_registers()
        );
    }

    #[test]
    fn compares_the_riscv_flags_of_all_versions() {
        let flags =
            |line: &str| FinalState::parse(&format!("CPU#0\n pc 10\n{line}\n"), "riscv64").take_riscv_flags();
        let old = flags(" fflags 01").unwrap();
        assert!(old.differences(&flags(" fcsr     00000021").unwrap()).is_empty());
        assert_eq!(old.differences(&flags(" fcsr     00000003").unwrap()), ["fflags 01 / 03"]);
        assert!(flags("").is_none());
    }
}
