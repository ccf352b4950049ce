//! Names the device and the register that an instruction has accessed, using QEMU's monitor.

use super::traces::Executed;
use crate::qemu::stepper::Stepper;

/// Returns a text such as `serial at offset 0x2`. `qemu` must be paused near the instruction.
pub(super) fn accessed_by(executed: &Executed, qemu: &mut Stepper) -> Option<String> {
    qemu.selected = Some(executed.cpu.into());
    let (space, address) = match executed.port() {
        Some(port) => ("I/O".into(), port),
        None => {
            let address = executed.accesses.iter().find(|access| access.is_device)?.address;
            let reply = qemu.hmp(&format!("gva2gpa {address:#x}")).ok()?;
            // The monitor prints a zero without its prefix.
            let physical = reply.trim().strip_prefix("gpa: ")?.trim_start_matches("0x");
            (format!("cpu-memory-{}", executed.cpu), u64::from_str_radix(physical, 16).ok()?)
        }
    };
    region(&qemu.hmp("info mtree -f").ok()?, &space, address)
}

/// Finds an address in the output of `info mtree -f`.
fn region(views: &str, space: &str, address: u64) -> Option<String> {
    let view = views.split("FlatView #").find(|view| view.contains(&format!("AS \"{space}\"")))?;
    let number = |text: &str| u64::from_str_radix(text.trim(), 16).ok();
    view.lines().find_map(|line| {
        let (range, rest) = line.split_once(" (prio ")?;
        let (first, last) = range.split_once('-')?;
        let distance = address.checked_sub(number(first)?).filter(|_| Some(address) <= number(last))?;
        let name = rest.split_once("): ")?.1.trim();
        let (name, offset) = name.split_once(" @").unwrap_or((name, "0"));
        Some(format!("{name} at offset {:#x}", distance.wrapping_add(number(offset)?)))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn finds_the_region_in_the_right_address_space() {
        let views = "FlatView #0\r\n AS \"cpu-memory-0\", root: system\r\n\
                     \x20 0000000000000000-0000000000000fff (prio 0, i/o): timer @0000000000000100\r\n\r\n\
                     FlatView #1\r\n AS \"I/O\", root: io\r\n\
                     \x20 00000000000003f8-00000000000003ff (prio 0, i/o): serial\r\n";
        assert_eq!(super::region(views, "I/O", 0x3fa).unwrap(), "serial at offset 0x2");
        assert_eq!(super::region(views, "cpu-memory-0", 0x3fa).unwrap(), "timer at offset 0x4fa");
        assert_eq!(super::region(views, "I/O", 0x400), None);
    }
}
