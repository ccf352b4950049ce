//! Reads the description of a CPU's registers from QEMU's gdb server.

use crate::qemu::stepper::Stepper;
use anyhow::{Result, bail, ensure};
use std::collections::BTreeMap;

/// The maximum size of one file of the description.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The name and the number of bits of each register, by its number.
pub(super) type Registers = BTreeMap<u32, [String; 2]>;

/// Returns the registers of the gdb server's selected CPU. Each cluster of CPUs has its own numbers.
pub(super) fn read(qemu: &mut Stepper) -> Result<Registers> {
    let target = read_file(qemu, "target.xml")?;
    let files = target.split("<xi:include").filter_map(|tag| attribute(tag, "href"));
    Ok(parse(&files.map(|name| read_file(qemu, name)).collect::<Result<String>>()?))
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
        ensure!(text.len() <= FILE_BYTES_MAX, "the file {name} of QEMU's gdb server is too large");
        if *kind == b'l' || part.is_empty() {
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
