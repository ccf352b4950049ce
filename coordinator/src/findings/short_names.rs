//! Interprets the causes that releases up to 0.8.0 stored. They cut each name at its first space or colon, so that every PCI
//! device is `0000`, and all RAM is `page`.

use heddle_proto::finding::Cause;

/// The short names that stand for something other than one register.
const NOT_REGISTERS: [&str; 11] =
    ["and", "console", "device", "disk", "hart", "memory", "page", "ram", "side", "turn", "whose"];

/// Returns whether `stored` and `cause` are equal once their names are shortened.
pub(super) fn stands_for(stored: &Cause, cause: &Cause) -> bool {
    // For most QEMU architectures, release 0.5.0 stored an error message as the instruction.
    let is_unknown = stored.instruction.as_deref() == Some("unknown register") && cause.instruction.is_some();
    stored.kind == cause.kind
        && (is_unknown || stored.instruction == cause.instruction)
        && short_names(stored).eq(short_names(cause))
}

/// Returns whether `stored` names only registers, and the CPUs whose saved state holds them.
pub(super) fn names_only_registers(stored: &Cause) -> bool {
    let is_register = |name: &str| {
        name.starts_with(char::is_alphabetic)
            && !name.contains('.')
            && !NOT_REGISTERS.contains(&name.trim_end_matches(char::is_numeric))
    };
    short_names(stored).any(is_register)
        && short_names(stored).all(|name| is_register(name) || name.starts_with("cpu."))
}

fn short_names(cause: &Cause) -> impl Iterator<Item = &str> {
    // On RISC-V, release 0.5.0 listed `mideleg` although it did not differ.
    cause.differs.iter().filter_map(|name| name.split([' ', ':']).next()).filter(|name| *name != "mideleg")
}
