//! Defines the forms in which a recording stores its character devices, and answers questions about them.
//!
//! A stored device is on standard output or writes to a file in the scratch directory, so a replay opens nothing on
//! the host.

use super::backend::Spec;
use crate::command::{Refused, pairs, refuse, take};
use crate::options::FLAGS;

/// The file in the scratch directory that stands for QEMU's standard output. Only one character device can be
/// `stdio`, so the other devices of a multiplexed console append to this file.
pub const CONSOLE_FILE: &str = "console";

/// The options that connect a port of the board, in the order in which QEMU connects them.
pub(super) const PORT_OPTIONS: [&str; 3] = ["serial", "parallel", "debugcon"];
/// The maximum length of an id, which must fit in a buffer of the tap.
const ID_BYTES_MAX: usize = 200;
/// The devices that may have a character device.
const DEVICES: [&str; 10] = [
    "isa-serial",
    "pci-serial",
    "pci-serial-2x",
    "pci-serial-4x",
    "isa-parallel",
    "isa-debugcon",
    "virtconsole",
    "virtserialport",
    "sclpconsole",
    "spapr-vty",
];

/// An option of a command line, with its value.
#[derive(Clone, Copy)]
pub(super) struct Argument<'a> {
    /// The index of the value in the command line.
    pub(super) at: usize,
    pub(super) name: &'a str,
    pub(super) value: &'a str,
}

/// Returns the options that have a value.
pub(super) fn options(arguments: &[String]) -> Vec<Argument<'_>> {
    let mut options = vec![];
    let mut arguments = arguments.iter().enumerate();
    while let Some((_, option)) = arguments.next() {
        let name = option.trim_start_matches('-');
        if !FLAGS.contains(&name)
            && let Some((at, value)) = arguments.next()
        {
            options.push(Argument { at, name, value });
        }
    }
    options
}

/// Returns the properties by which a `-device` or `-semihosting-config` option names character devices.
pub(super) fn references(name: &str, value: &str) -> Vec<(String, String)> {
    let mut properties = if matches!(name, "device" | "semihosting-config") { pairs(value) } else { vec![] };
    properties.retain(|(key, _)| is_chardev_key(key));
    properties
}

fn is_chardev_key(key: &str) -> bool {
    key.strip_prefix("chardev").is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Rejects a device that has a character device but is not known to replay with it.
pub(in crate::command) fn check_device(name: &str, properties: &[(String, String)]) -> Result<(), Refused> {
    if properties.iter().any(|(key, _)| is_chardev_key(key)) && !DEVICES.contains(&name) {
        let reason = format!("chardev= is known to replay only on these devices: {}", DEVICES.join(", "));
        return refuse(format!("-device {name}"), reason);
    }
    Ok(())
}

/// Returns whether a recording may attach a character device to `device` with the property `key=value`.
pub(in crate::command) fn is_stored_reference(device: &str, key: &str, value: &str) -> bool {
    DEVICES.contains(&device) && is_chardev_key(key) && is_id(value)
}

/// Returns whether a recording may give `value` to `-serial`, `-parallel` or `-debugcon`.
pub(in crate::command) fn is_stored_port(option: &str, value: &str) -> bool {
    ["none", "null", "stdio", "vc"].contains(&value)
        || value.strip_prefix("file:").is_some_and(|path| is_scratch_file(path, option))
        || value.strip_prefix("chardev:").is_some_and(is_id)
}

/// Returns whether a recording may give `value` to `-chardev`.
pub(in crate::command) fn is_stored_chardev(value: &str) -> bool {
    let has_id = |property: &str| property.strip_prefix("id=").is_some_and(is_id);
    match value.split(',').collect::<Vec<_>>()[..] {
        ["null" | "stdio" | "testdev", id] => has_id(id),
        ["file", id, path] => {
            has_id(id) && path.strip_prefix("path=").is_some_and(|path| is_scratch_file(path, "chardev"))
        }
        ["file", id, path, "append=on"] => {
            has_id(id) && path.strip_prefix("path={scratch}/") == Some(CONSOLE_FILE)
        }
        _ => false,
    }
}

fn is_scratch_file(path: &str, prefix: &str) -> bool {
    let number = path.strip_prefix("{scratch}/").and_then(|name| name.strip_prefix(prefix));
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns whether `text` is a valid id, and not that of Heddle's own monitor.
fn is_id(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_valid) && text != "heddle-qmp"
}

/// Returns the kind and id of each character device that the tap must register for record/replay.
///
/// QEMU registers only those of `-serial`, `-parallel` and `-debugcon`. A `testdev` must stay unregistered, because
/// it ends QEMU before the write is logged.
fn unregistered(arguments: &[String]) -> Vec<(String, String)> {
    let options = options(arguments);
    let used: Vec<_> = options.iter().flat_map(|option| references(option.name, option.value)).collect();
    let mut chardevs = vec![];
    for Argument { value, .. } in options.iter().filter(|option| option.name == "chardev") {
        let kind = Spec::from_chardev(value).kind;
        if let Some(id) = take(&mut pairs(value), "id")
            && used.iter().any(|(_, used)| *used == id)
            && !["null", "testdev"].contains(&kind.as_str())
        {
            chardevs.push((kind, id));
        }
    }
    chardevs
}

/// Returns the ids of the character devices that the tap must register for record/replay. The result is the same for
/// a recording and for its replay.
pub fn chardevs_to_register(arguments: &[String]) -> Vec<String> {
    unregistered(arguments).into_iter().map(|(_, id)| id).collect()
}

/// Returns whether the character device on standard input is one that the tap must register.
pub(super) fn is_device_on_stdio(arguments: &[String]) -> bool {
    unregistered(arguments).iter().any(|(kind, _)| kind == "stdio")
}

/// Returns whether the value of a `-device` option is a port on a virtio serial bus.
pub(super) fn is_virtio_port(device: &str) -> bool {
    matches!(device.split(',').next(), Some("virtconsole" | "virtserialport"))
}

/// Returns whether standard input belongs to a virtio serial port.
pub fn is_virtio_on_stdio(arguments: &[String]) -> bool {
    let ports = options(arguments)
        .into_iter()
        .filter(|option| option.name == "device" && is_virtio_port(option.value));
    let used: Vec<_> = ports.flat_map(|port| references(port.name, port.value)).collect();
    unregistered(arguments)
        .iter()
        .any(|(kind, id)| kind == "stdio" && used.iter().any(|(_, used)| used == id))
}

/// Returns whether the guest has a virtio-serial device, whose snapshots load only with the tap's help.
pub fn has_virtio_serial(arguments: &[String]) -> bool {
    options(arguments)
        .iter()
        .any(|option| option.name == "device" && option.value.starts_with("virtio-serial"))
}

/// Returns whether the log of a recording may have writes to more than one character device.
pub fn has_several_ports(arguments: &[String]) -> bool {
    let options = options(arguments);
    let serials = options.iter().filter(|option| option.name == "serial").count();
    let is_other = |Argument { name, value, .. }: &&Argument| {
        *name == "debugcon" || (*name == "parallel" && !["none", "null"].contains(value))
    };
    // Without `-serial`, QEMU may add a serial port.
    serials.max(1) + options.iter().filter(is_other).count() + unregistered(arguments).len() > 1
}

/// Returns whether QEMU connects the guest's console to its standard input and output, given its arguments.
pub fn is_console_on_stdio(arguments: &[String]) -> bool {
    let has = |part: &str| arguments.iter().any(|argument| argument.contains(part));
    has("stdio") || (has("-nographic") && !has("-serial"))
}
