//! Renumbers gdb's registers for a board whose clusters have different CPUs.
//!
//! gdb reads one description of the registers, and uses its numbers for every thread. QEMU numbers them for each cluster.

use crate::qemu::stepper::Stepper;
use anyhow::{Result, bail};
use std::collections::BTreeMap;

/// The reply for a register that a CPU lacks.
const UNAVAILABLE: &[u8] = b"xx";
/// The packet that QEMU answers with the first thread of the selected CPU's cluster.
const WHICH_CLUSTER: &[u8] = b"qC";

/// The name and the number of bits of each register, by its number.
type Registers = BTreeMap<u32, [String; 2]>;

/// The registers of each cluster that gdb has used.
#[derive(Default)]
pub(super) struct Clusters {
    registers: BTreeMap<Vec<u8>, Registers>,
    /// The cluster whose description gdb has.
    described: Option<Vec<u8>>,
}

impl Clusters {
    /// Notes that gdb reads the description of the selected CPU.
    pub(super) fn describe(&mut self, qemu: &mut Stepper) -> Result<()> {
        self.described = Some(self.selected(qemu)?);
        Ok(())
    }

    /// Returns `packet` with the selected CPU's number for the register that it reads or writes, or else the reply for gdb.
    pub(super) fn renumber(
        &mut self,
        qemu: &mut Stepper,
        packet: &[u8],
    ) -> Result<Result<Vec<u8>, &'static [u8]>> {
        let ([kind @ (b'p' | b'P'), rest @ ..], Some(described)) = (packet, self.described.clone()) else {
            return Ok(Ok(packet.into()));
        };
        let selected = self.selected(qemu)?;
        if selected == described {
            return Ok(Ok(packet.into()));
        }
        let (number, value) = rest.split_at(rest.iter().take_while(|byte| **byte != b'=').count());
        let number = u32::from_str_radix(&String::from_utf8_lossy(number), 16).ok();
        let wanted = number.and_then(|number| self.registers[&described].get(&number));
        Ok(match self.registers[&selected].iter().find(|(_, register)| Some(*register) == wanted) {
            Some((own, _)) => Ok([&[*kind], format!("{own:x}").as_bytes(), value].concat()),
            None if value.is_empty() => Err(UNAVAILABLE),
            None => Err(b"E14"),
        })
    }

    /// Returns the cluster of the selected CPU, and reads its registers if they are not known.
    fn selected(&mut self, qemu: &mut Stepper) -> Result<Vec<u8>> {
        let cluster = qemu.ask_gdb_server(WHICH_CLUSTER)?;
        if !self.registers.contains_key(&cluster) {
            let target = read_file(qemu, "target.xml")?;
            let files = target.split("<xi:include").filter_map(|tag| attribute(tag, "href"));
            let features: String = files.map(|name| read_file(qemu, name)).collect::<Result<_>>()?;
            self.registers.insert(cluster.clone(), parse(&features));
        }
        Ok(cluster)
    }
}

fn read_file(qemu: &mut Stepper, name: &str) -> Result<String> {
    let mut text = vec![];
    loop {
        let reply =
            qemu.ask_gdb_server(format!("qXfer:features:read:{name}:{:x},7f0", text.len()).as_bytes())?;
        let [kind @ (b'm' | b'l'), part @ ..] = &reply[..] else {
            bail!("QEMU's gdb server has no file {name}")
        };
        // Escaped characters occur only in comments, so only their number matters.
        text.extend(part.iter().filter(|byte| **byte != b'}'));
        if *kind == b'l' {
            return Ok(String::from_utf8_lossy(&text).into());
        }
    }
}

/// Parses the features of a description. A register without a number follows the previous one.
fn parse(features: &str) -> Registers {
    let mut registers = Registers::new();
    let mut next = 0;
    for tag in features.split("<reg ").skip(1) {
        let number = attribute(tag, "regnum").and_then(|number| number.parse().ok()).unwrap_or(next);
        registers
            .insert(number, ["name", "bitsize"].map(|name| attribute(tag, name).unwrap_or_default().into()));
        next = number.saturating_add(1);
    }
    registers
}

/// Returns an attribute of the XML tag with which `text` starts.
fn attribute<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split('>').next()?.split_once(&format!("{name}=\""))?.1.split('"').next()
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_registers_as_gdb_does() {
        let features = r#"<reg name="r0" bitsize="32"/> <reg name="xpsr" bitsize="32" regnum="25"/> <reg name="d0" bitsize="64"/>"#;
        let found = super::parse(features)
            .into_iter()
            .map(|(number, register)| format!("{number} {}", register.join(" ")));
        assert_eq!(Vec::from_iter(found), ["0 r0 32", "25 xpsr 32", "26 d0 64"]);
    }
}
