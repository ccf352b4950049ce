//! What a recorded command line may say: the forms that [`plan`](super::command::plan) writes, and
//! no other. A recording comes from anywhere, and a replay of it must touch nothing of the host's.
//!
//! Each option has its keys, and each key its kind of value. Files are marks alone (`{file:N}`,
//! `{disk:N}`), which stand for what the recording brings: no other value may hold a `/`, but for
//! text that goes to the guest as it is.

use super::command::{Refused, has_mark, is_one, memory, pairs, refuse};
use super::options::{FILES, FLAGS, MACHINE_FILES, is_own_firmware, refused_device};

/// Keys and what their values are. An empty key stands for a value without one.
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
/// Without `shutdown`, which is the recording's.
const ACTION: Keys = &[("reboot", is_word), ("panic", is_word), ("watchdog", is_word)];
const NAME: Keys = &[("", is_text), ("guest", is_text), ("process", is_text), ("debug-threads", is_word)];
/// `timer-period`, `in.*` and `out.*`: a device without a host side has nothing else.
const AUDIO: Keys = &[("id", is_word), ("timer-period", is_word), ("in.", is_word), ("out.", is_word)];
/// What says how the guest's own network looks. Without what reaches out of it: ports, files and
/// programs of the host.
const NETWORK: Keys = &[
    ("id", is_word),
    ("ipv4", is_word),
    ("ipv6", is_word),
    ("net", is_address),
    ("host", is_address),
    ("restrict", is_word_or_none),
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
/// A board's own network card.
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

/// Text of devices that the guest reads and QEMU does not.
const TEXTS: [&str; 6] = ["serial", "product", "vendor", "model", "ver", "label"];
/// Properties that name something of the host's, or a device's way to it.
const REACHING: [&str; 27] = [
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

/// Whether every option of a recorded command line is one that
/// [`plan`](super::command::plan) can have written: what reaches a node over the wire is
/// held to the same rules as what a user types.
pub fn check(written: &[String]) -> Result<(), Refused> {
    refusals(written).into_iter().next().map_or(Ok(()), Err)
}

/// All that [`check`] refuses.
pub(crate) fn refusals(written: &[String]) -> Vec<Refused> {
    let (mut networks, mut filtered, mut refused) = (vec![], vec![], vec![]);
    let mut refuse = |what: String, why: &str| refused.push(Refused { what, why: why.into() });
    let mut arguments = written.iter();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument.strip_prefix('-') else {
            refuse(argument.clone(), "it is no option");
            continue;
        };
        if FLAGS.contains(&name) {
            continue;
        }
        let Some(value) = arguments.next() else {
            refuse(argument.clone(), "its value is missing");
            break;
        };
        if !is_allowed(name, value) {
            refuse(
                format!("{argument} {value}"),
                "it is none that a recording can have: its files are all that it reaches, so leave out what is the host's",
            );
        }
        let given = pairs(value);
        let of = |key: &str| given.iter().find(|(found, _)| found == key).map(|(_, value)| value.clone());
        match name {
            "netdev" => networks.extend(of("id")),
            "object" if given[0].0 == "filter-replay" => filtered.extend(of("netdev")),
            _ => {}
        }
    }
    networks.sort();
    filtered.sort();
    if networks != filtered || networks.windows(2).any(|pair| pair[0] == pair[1]) {
        refuse(
            "-netdev".into(),
            "each network has one filter-replay, without which it would reach the host's",
        );
    }
    refused
}

/// Whether `-icount`'s options are such as [`plan`](super::command::plan) writes.
pub fn check_icount(icount: &str) -> Result<(), Refused> {
    let is_known = |key: &str, value: &str| match key {
        "shift" => value == "auto" || value.parse::<u32>().is_ok_and(|shift| shift <= 10),
        "sleep" => value == "on",
        "align" => value == "off",
        _ => false,
    };
    match pairs(icount).iter().find(|(key, value)| !is_known(key, value)) {
        None => Ok(()),
        Some((key, value)) => refuse(format!("-icount {key}={value}"), "no recording can have it"),
    }
}

fn is_allowed(name: &str, value: &str) -> bool {
    if FILES.contains(&name) {
        return is_own_firmware(name, value) || is_file(value);
    }
    // QEMU takes some values in JSON, too.
    let is_json = value.starts_with('{');
    let given = pairs(value);
    let (kind, rest) = (given[0].0.as_str(), &given[1..]);
    let is_kind = |wanted: &str| kind == wanted && given[0].1.is_empty();
    match name {
        "append" => !has_mark(value),
        _ if is_json => false,
        "uuid" | "vga" | "seed" | "watchdog" | "g" | "k" => is_word(value),
        "cpu" => !kind.starts_with("host") && given.iter().all(|(key, value)| is_text(key) && is_text(value)),
        "boot" => has(&given, BOOT),
        "m" => has(&given, MEMORY) && memory(value).is_some(),
        "rtc" => has(&given, CLOCK) && !value.contains("localtime"),
        "action" => has(&given, ACTION) && !value.contains("shutdown"),
        "name" => has(&given, NAME),
        "smp" => given.iter().all(|(key, value)| is_one(key, value)),
        "global" => is_global(&given),
        "audiodev" | "audio" => is_kind("none") && has(rest, AUDIO),
        "monitor" | "parallel" => ["none", "null"].contains(&value),
        "display" | "nic" => value == "none",
        "serial" => {
            let own = value.strip_prefix("file:{scratch}/serial");
            ["none", "null", "stdio", "vc"].contains(&value) || own.is_some_and(is_number)
        }
        "chardev" => is_kind("null") && matches!(rest, [(key, id)] if key == "id" && is_word(id)),
        "netdev" => is_kind("user") && has(rest, NETWORK) && rest.iter().any(|(key, _)| key == "id"),
        "net" => is_kind("nic") && has(rest, CARD) && rest.first().is_some_and(|(key, _)| key == "netdev"),
        "object" if is_kind("rng-builtin") => has(rest, RNG),
        "object" if is_kind("memory-backend-ram") => has(rest, RAM),
        "object" if is_kind("filter-replay") => {
            matches!(rest, [(id, _), (netdev, of)] if id == "id" && netdev == "netdev" && is_word(of))
                && is_word(&rest[0].1)
        }
        "fw_cfg" => has(&given, FIRMWARE_CONFIGURATION) && has_one_file(&given),
        "drive" => is_drive(&given),
        "device" => given[0].1.is_empty() && is_device(kind, rest),
        "machine" => given.iter().all(|(key, value)| {
            // The kernel's command line goes to the guest.
            let is_valid = if key == "append" { is_text(value) } else { is_word_or_none(value) };
            // The type stands alone, and the accelerator is none of a recording's.
            let is_other =
                !["type", "accel"].contains(&key.as_str()) && !MACHINE_FILES.contains(&key.as_str());
            is_name(key) && is_valid && is_other
        }),
        _ => false,
    }
}

fn has(given: &[(String, String)], keys: Keys) -> bool {
    given.iter().enumerate().all(|(at, (key, value))| {
        // Only what comes first may go without its key.
        let (key, value) = if at == 0 && value.is_empty() { ("", key) } else { (key.as_str(), value) };
        let is_known = |known: &str| key == known || (known.ends_with('.') && key.starts_with(known));
        (at == 0 || !key.is_empty())
            && keys.iter().any(|(known, is_valid)| is_known(known) && is_valid(value))
    })
}

/// The three that a disk or a flash image is made of.
fn is_drive(given: &[(String, String)]) -> bool {
    let given: Vec<(&str, &str)> = given.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    match given[..] {
        [("file", disk), ("if", "none"), ("format", "qcow2"), ("cache", "unsafe"), ("id", id)] => {
            is_mark(disk, "{disk:") && id.strip_suffix("-image").is_some_and(is_word)
        }
        [("file", disk), ("if", "pflash"), ("format", "qcow2"), ("cache", "unsafe"), ref unit @ ..] => {
            is_mark(disk, "{disk:")
                && matches!(unit, [] | [("unit", _)])
                && unit.iter().all(|(_, unit)| is_number(unit))
        }
        [("driver", "blkreplay"), ("if", interface), ("image", image), ("id", id), ref place @ ..] => {
            let place = place.strip_suffix(&[("readonly", "on")]).unwrap_or(place);
            let is_place = |(key, value): &(&str, &str)| match *key {
                "index" | "bus" | "unit" => is_number(value),
                "media" => *value == "cdrom",
                _ => false,
            };
            is_word(interface)
                && image.strip_suffix("-image") == Some(id)
                && is_word(id)
                && (interface != "none" || place.is_empty())
                && place.iter().all(is_place)
        }
        [("file", file), ("if", "pflash"), ("format", "raw"), ("readonly", "on"), ref unit @ ..] => {
            is_file(file)
                && matches!(unit, [] | [("unit", _)])
                && unit.iter().all(|(_, unit)| is_number(unit))
        }
        _ => false,
    }
}

fn is_device(kind: &str, properties: &[(String, String)]) -> bool {
    let is_known = is_name(kind) && kind != "driver" && refused_device(kind).is_none();
    is_known && has_one_file(properties) && properties.iter().all(|(key, value)| is_property(key, value))
}

/// A file that is named twice is one that nobody has stored.
fn has_one_file(given: &[(String, String)]) -> bool {
    let count = |name: &str| given.iter().filter(|(key, _)| key == name).count();
    count("file") <= 1 && count("romfile") <= 1
}

fn is_property(key: &str, value: &str) -> bool {
    let is_valid = match key {
        // An empty one means none.
        "file" | "romfile" => value.is_empty() || is_file(value),
        _ if TEXTS.contains(&key) => is_text(value) && !value.starts_with('/'),
        _ => is_word_or_none(value),
    };
    is_name(key) && !REACHING.contains(&key) && is_valid
}

/// `DRIVER.PROPERTY=VALUE`, or the three as keys.
fn is_global(given: &[(String, String)]) -> bool {
    let is_valid = |kind: &str, key: &str, value: &str| {
        !value.contains(['/', '{']) && is_device(kind, &[(key.to_string(), value.to_string())])
    };
    match given {
        [(key, value)] => key.split_once('.').is_some_and(|(kind, property)| is_valid(kind, property, value)),
        [(driver, kind), (property, key), (value, it)] => {
            (driver.as_str(), property.as_str(), value.as_str()) == ("driver", "property", "value")
                && is_valid(kind, key, it)
        }
        _ => false,
    }
}

fn is_name(text: &str) -> bool {
    let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.+@".contains(&byte);
    !text.is_empty() && text.bytes().all(is_known)
}

/// No path, and no two values that QEMU might take for one.
fn is_word(text: &str) -> bool {
    !text.is_empty() && text != ".." && !text.contains(['/', ',', '{', '}']) && is_text(text)
}

fn is_word_or_none(text: &str) -> bool {
    text.is_empty() || is_word(text)
}

fn is_text(text: &str) -> bool {
    !text.contains(char::is_control) && !has_mark(text)
}

/// An address, with the bits of its network maybe.
fn is_address(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    is_word(address) && is_word(bits)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_file(value: &str) -> bool {
    is_mark(value, "{file:")
}

/// Whether a value is one mark and nothing else.
fn is_mark(value: &str, mark: &str) -> bool {
    value.strip_prefix(mark).and_then(|rest| rest.strip_suffix('}')).is_some_and(is_number)
}

#[cfg(test)]
mod tests;
