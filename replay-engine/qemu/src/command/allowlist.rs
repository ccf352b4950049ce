//! Validates a recorded command line against the forms that [`plan`](super::plan) can produce.
//!
//! Recordings are untrusted, so replaying one must not give QEMU access to the host. Each option has a list
//! of allowed keys, and each key has a validator for its value. A file can only be named by a placeholder
//! (`{file:N}` or `{disk:N}`) for a file that is stored with the recording. Other values must not contain
//! `/`, except for network prefixes and text that is passed to the guest unchanged.

mod everyday;

use super::console::{is_stored_chardev, is_stored_port, is_stored_reference};
use super::cpus::is_stored_topology;
use super::machine::memory;
use super::{Refused, has_placeholder, pairs, refuse};
use crate::options::{FILES, FLAGS, MACHINE_FILES, is_builtin_firmware, refused_device};

/// The allowed keys of an option, each with the validator for its value. The empty key stands for a leading
/// value without a key.
type Keys = &'static [(&'static str, fn(&str) -> bool)];

const BOOT: Keys = &[
    ("", is_word),
    ("order", is_word),
    ("once", is_word),
    ("menu", is_word),
    ("strict", is_word),
    ("reboot-timeout", is_word),
    ("splash-time", is_word),
];
const MEMORY: Keys = &[("", is_word), ("size", is_word), ("slots", is_word), ("maxmem", is_word)];
const CLOCK: Keys = &[("base", is_word), ("clock", is_word), ("driftfix", is_word)];
/// The keys of `-action`. `shutdown` is excluded, because Heddle sets it itself.
const ACTION: Keys = &[("reboot", is_word), ("panic", is_word), ("watchdog", is_word)];
const NAME: Keys = &[("", is_text), ("guest", is_text), ("process", is_text), ("debug-threads", is_word)];
/// The keys of `-audiodev none`. A key that ends in a dot matches any key with that prefix.
const AUDIO: Keys = &[("id", is_word), ("timer-period", is_word), ("in.", is_word), ("out.", is_word)];
/// The keys of `-netdev user` that configure the guest's network. Keys that give access to the host's ports,
/// files or programs are excluded.
const NETWORK: Keys = &[
    ("id", is_word),
    ("ipv4", is_word),
    ("ipv6", is_word),
    ("net", is_address),
    ("host", is_address),
    ("restrict", is_word_or_empty),
    ("ip", is_address),
    ("hostname", is_word),
    ("dhcpstart", is_address),
    ("dns", is_address),
    ("dnssearch", is_word),
    ("domainname", is_word),
    ("tftp-server-name", is_word),
    ("ipv6-net", is_address),
    ("ipv6-prefix", is_address),
    ("ipv6-prefixlen", is_word),
    ("ipv6-host", is_address),
    ("ipv6-dns", is_address),
];
/// The keys of `-net nic`, which configures a board's built-in network card.
const CARD: Keys = &[("netdev", is_word), ("model", is_word), ("macaddr", is_word)];
const RNG: Keys = &[("id", is_word)];
const RAM: Keys = &[
    ("id", is_word),
    ("size", is_word),
    ("share", is_word),
    ("merge", is_word),
    ("dump", is_word),
    ("prealloc", is_word),
    ("prealloc-threads", is_word),
    ("reserve", is_word),
    ("host-nodes", is_word),
    ("policy", is_word),
    ("x-use-canonical-path-for-ramblock-id", is_word),
];
const FIRMWARE_CONFIGURATION: Keys =
    &[("", is_text), ("name", is_text), ("string", is_text), ("file", is_file), ("gen_id", is_word)];

/// Device properties whose text is passed to the guest and not interpreted by QEMU.
const TEXT_PROPERTIES: [&str; 6] = ["serial", "product", "vendor", "model", "ver", "label"];
/// Device properties that are forbidden because they can give access to host resources.
const HOST_PROPERTIES: [&str; 27] = [
    "driver",
    "path",
    "fd",
    "fds",
    "vhostfd",
    "vhostfds",
    "script",
    "downscript",
    "smb",
    "tftp",
    "hostfwd",
    "guestfwd",
    "chardev",
    "mem-path",
    "filename",
    "bootfile",
    "rootdir",
    "evdev",
    "sysfsdev",
    "hidraw",
    "hostdevice",
    "db",
    "sdrfile",
    "furdatafile",
    "kernel",
    "initrd",
    "dtb",
];

/// Checks that a recorded command line has only options that [`plan`](super::plan) can produce, and
/// returns the first violation. A command line that a node receives over the network must follow the same
/// rules as one that a user types.
pub fn check(recorded: &[String]) -> Result<(), Refused> {
    refusals(recorded).into_iter().next().map_or(Ok(()), Err)
}

/// Returns all violations in a recorded command line.
pub(super) fn refusals(recorded: &[String]) -> Vec<Refused> {
    let mut networks = vec![];
    let mut filtered = vec![];
    let mut refused = vec![];
    let mut refuse = |option: String, reason: &str| refused.push(Refused { option, reason: reason.into() });
    let mut arguments = recorded.iter();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument.strip_prefix('-') else {
            refuse(argument.clone(), "expected an option that starts with '-'");
            continue;
        };
        if FLAGS.contains(&name) {
            continue;
        }
        let Some(value) = arguments.next() else {
            refuse(argument.clone(), "the option requires a value");
            break;
        };
        if !is_allowed(name, value) {
            refuse(
                format!("{argument} {value}"),
                "the option is not allowed in a recording, which may access only its own files; remove any reference to host resources",
            );
        }
        let properties = pairs(value);
        let value_of =
            |key: &str| properties.iter().find(|(found, _)| found == key).map(|(_, value)| value.clone());
        match name {
            "netdev" => networks.extend(value_of("id")),
            "object" if properties[0].0 == "filter-replay" => filtered.extend(value_of("netdev")),
            _ => {}
        }
    }
    networks.sort();
    filtered.sort();
    if networks != filtered || networks.windows(2).any(|pair| pair[0] == pair[1]) {
        refuse(
            "-netdev".into(),
            "each network must have exactly one filter-replay object, which isolates it from the host",
        );
    }
    refused
}

/// Checks that the options of `-icount` are ones that [`plan`](super::plan) can produce.
pub fn check_icount(icount: &str) -> Result<(), Refused> {
    let is_known = |key: &str, value: &str| match key {
        "shift" => value == "auto" || value.parse::<u32>().is_ok_and(|shift| shift <= 10),
        "sleep" => value == "on",
        "align" => value == "off",
        _ => false,
    };
    match pairs(icount).iter().find(|(key, value)| !is_known(key, value)) {
        None => Ok(()),
        Some((key, value)) => refuse(
            format!("-icount {key}={value}"),
            "unsupported setting; expected shift=auto, shift=N with N from 0 to 10, sleep=on or align=off",
        ),
    }
}

fn is_allowed(name: &str, value: &str) -> bool {
    if FILES.contains(&name) {
        let is_module_list = name == "initrd" && everyday::is_module_list(value);
        return is_builtin_firmware(name, value) || is_file(value) || is_module_list;
    }
    // QEMU also accepts JSON for some options, which would bypass the checks below.
    let is_json = value.starts_with('{');
    let properties = pairs(value);
    let kind = properties[0].0.as_str();
    let rest = &properties[1..];
    let is_kind = |wanted: &str| kind == wanted && properties[0].1.is_empty();
    match name {
        "append" => !has_placeholder(value),
        _ if is_json => false,
        "uuid" | "vga" | "seed" | "watchdog" | "g" | "k" => is_word(value),
        "cpu" => {
            !kind.starts_with("host") && properties.iter().all(|(key, value)| is_text(key) && is_text(value))
        }
        "boot" => has_only_keys(&properties, BOOT),
        "m" => has_only_keys(&properties, MEMORY) && memory(value).is_some(),
        "rtc" => has_only_keys(&properties, CLOCK) && !value.contains("localtime"),
        "action" => has_only_keys(&properties, ACTION),
        "name" => has_only_keys(&properties, NAME),
        "smp" => is_stored_topology(&properties),
        "global" => is_global(&properties),
        "audiodev" | "audio" => is_kind("none") && has_only_keys(rest, AUDIO),
        "monitor" => ["none", "null"].contains(&value),
        "display" | "nic" => value == "none",
        "serial" | "parallel" | "debugcon" => is_stored_port(name, value),
        "chardev" => is_stored_chardev(value),
        "netdev" => {
            is_kind("user") && has_only_keys(rest, NETWORK) && rest.iter().any(|(key, _)| key == "id")
        }
        "net" => {
            is_kind("nic")
                && has_only_keys(rest, CARD)
                && rest.first().is_some_and(|(key, _)| key == "netdev")
        }
        "object" if is_kind("rng-builtin") => has_only_keys(rest, RNG),
        "object" if is_kind("memory-backend-ram") => has_only_keys(rest, RAM),
        "object" if is_kind("filter-replay") => {
            matches!(rest, [(id, _), (netdev, network)] if id == "id" && netdev == "netdev" && is_word(network))
                && is_word(&rest[0].1)
        }
        "fsdev" => is_kind("synth") && matches!(rest, [(key, id)] if key == "id" && is_word(id)),
        "fw_cfg" => has_only_keys(&properties, FIRMWARE_CONFIGURATION) && has_one_file(&properties),
        "drive" => is_drive(&properties),
        "device" => {
            let mut rest = rest.to_vec();
            rest.retain(|(key, value)| !is_stored_reference(kind, key, value));
            properties[0].1.is_empty() && is_device(kind, &rest)
        }
        "machine" => properties.iter().all(|(key, value)| {
            // The value of `append` is the kernel command line, which only the guest reads, so it may contain
            // any text.
            let is_valid = if key == "append" { is_text(value) } else { is_word_or_empty(value) };
            // The machine type must be given without a key, and a recording cannot choose the accelerator.
            let is_allowed_key =
                !["type", "accel"].contains(&key.as_str()) && !MACHINE_FILES.contains(&key.as_str());
            is_name(key) && is_valid && is_allowed_key
        }),
        _ => everyday::is_allowed(name, value),
    }
}

fn has_only_keys(properties: &[(String, String)], keys: Keys) -> bool {
    properties.iter().enumerate().all(|(at, (key, value))| {
        // Only the first value may omit its key.
        let (key, value) = if at == 0 && value.is_empty() { ("", key) } else { (key.as_str(), value) };
        let is_known = |known: &str| key == known || (known.ends_with('.') && key.starts_with(known));
        (at == 0 || !key.is_empty())
            && keys.iter().any(|(known, is_valid)| is_known(known) && is_valid(value))
    })
}

/// Returns whether a `-drive` is a disk overlay, a `blkreplay` layer, a flash image or an empty drive.
fn is_drive(properties: &[(String, String)]) -> bool {
    let properties: Vec<(&str, &str)> =
        properties.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    match *properties.strip_suffix(&[("discard", "unmap")]).unwrap_or(&properties) {
        [("if", interface), ref rest @ ..] => {
            let keys = ["id", "index", "bus", "unit", "media", "readonly"];
            is_word(interface) && rest.iter().all(|(key, value)| keys.contains(key) && is_word(value))
        }
        [("file", disk), ("if", "pflash"), ("format", "qcow2"), ("cache", "unsafe"), ref unit @ ..] => {
            is_placeholder(disk, "{disk:")
                && matches!(unit, [] | [("unit", _)])
                && unit.iter().all(|(_, unit)| is_number(unit))
        }
        [
            ("file", disk),
            ("if", interface),
            ("format", "qcow2"),
            ("cache", "unsafe"),
            ("id", id),
            ref rest @ ..,
        ] => is_placeholder(disk, "{disk:") && is_attachment(interface, id, rest),
        [("driver", "blkreplay"), ("if", interface), ("image", image), ("id", id), ref rest @ ..] => {
            image.strip_suffix("-image") == Some(id) && is_attachment(interface, id, rest)
        }
        [("file", file), ("if", "pflash"), ("format", "raw"), ("readonly", "on"), ref unit @ ..] => {
            is_file(file)
                && matches!(unit, [] | [("unit", _)])
                && unit.iter().all(|(_, unit)| is_number(unit))
        }
        _ => false,
    }
}

/// Validates the properties of a drive that say where it is attached. `rest` holds those that follow its `id`.
fn is_attachment(interface: &str, id: &str, rest: &[(&str, &str)]) -> bool {
    let location = rest.strip_suffix(&[("readonly", "on")]).unwrap_or(rest);
    let is_location = |(key, value): &(&str, &str)| match *key {
        "index" | "bus" | "unit" => is_number(value),
        "media" => *value == "cdrom",
        _ => false,
    };
    is_word(interface)
        && is_word(id)
        && (interface != "none" || location.is_empty())
        && location.iter().all(is_location)
}

fn is_device(kind: &str, properties: &[(String, String)]) -> bool {
    let is_known = is_name(kind) && kind != "driver" && refused_device(kind).is_none();
    is_known && has_one_file(properties) && properties.iter().all(|(key, value)| is_property(key, value))
}

/// Returns whether `file` and `romfile` each appear at most once. Only the first value of each is replaced by
/// a file stored with the recording, so a second value could name a host file.
fn has_one_file(properties: &[(String, String)]) -> bool {
    let count = |name: &str| properties.iter().filter(|(key, _)| key == name).count();
    count("file") <= 1 && count("romfile") <= 1
}

fn is_property(key: &str, value: &str) -> bool {
    let is_valid = match key {
        // An empty value means "no file".
        "file" | "romfile" => value.is_empty() || is_file(value),
        "mount_tag" => is_text(value),
        _ if TEXT_PROPERTIES.contains(&key) => is_text(value) && !value.starts_with('/'),
        _ => is_word_or_empty(value),
    };
    is_name(key) && !HOST_PROPERTIES.contains(&key) && is_valid
}

/// Validates a `-global` option, given as `DRIVER.PROPERTY=VALUE` or as `driver=D,property=P,value=V`.
fn is_global(properties: &[(String, String)]) -> bool {
    let is_valid = |kind: &str, key: &str, value: &str| {
        !value.contains(['/', '{']) && is_device(kind, &[(key.to_string(), value.to_string())])
    };
    match properties {
        [(key, value)] => key.split_once('.').is_some_and(|(kind, property)| is_valid(kind, property, value)),
        [(driver, kind), (property, key), (value, setting)] => {
            (driver.as_str(), property.as_str(), value.as_str()) == ("driver", "property", "value")
                && is_valid(kind, key, setting)
        }
        _ => false,
    }
}

fn is_name(text: &str) -> bool {
    let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.+@".contains(&byte);
    !text.is_empty() && text.bytes().all(is_known)
}

/// Returns whether `text` is a plain value that QEMU cannot interpret as a path or split into several values.
fn is_word(text: &str) -> bool {
    !text.is_empty() && text != ".." && !text.contains(['/', ',', '{', '}']) && is_text(text)
}

fn is_word_or_empty(text: &str) -> bool {
    text.is_empty() || is_word(text)
}

fn is_text(text: &str) -> bool {
    !text.contains(char::is_control) && !has_placeholder(text)
}

/// Returns whether `text` looks like a network address with an optional prefix length.
fn is_address(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    is_word(address) && is_word(bits)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_file(value: &str) -> bool {
    is_placeholder(value, "{file:")
}

/// Returns whether `value` is exactly one placeholder that starts with `prefix`.
fn is_placeholder(value: &str, prefix: &str) -> bool {
    value.strip_prefix(prefix).and_then(|rest| rest.strip_suffix('}')).is_some_and(is_number)
}

#[cfg(test)]
mod tests;
