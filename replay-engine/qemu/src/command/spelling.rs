//! Rewrites the rarer spellings that QEMU's option parsers accept, so that the planner sees only one form.

use super::tables::parts;
use serde_json::{Map, Value};

/// The options whose value is a list of properties, and may end with a comma.
const LISTS: [&str; 35] = [
    "M",
    "accel",
    "acpitable",
    "action",
    "audio",
    "audiodev",
    "blockdev",
    "boot",
    "chardev",
    "cpu",
    "device",
    "display",
    "drive",
    "fsdev",
    "fw_cfg",
    "icount",
    "m",
    "machine",
    "mon",
    "msg",
    "name",
    "net",
    "netdev",
    "nic",
    "numa",
    "object",
    "overcommit",
    "rtc",
    "sandbox",
    "semihosting-config",
    "smbios",
    "smp",
    "trace",
    "virtfs",
    "vnc",
];
/// The options that name a character device, and the forms of their value that continue with a list of properties.
const PORTS: [&str; 7] = ["serial", "parallel", "debugcon", "monitor", "qmp", "qmp-pretty", "gdb"];
const SOCKETS: [&str; 3] = ["tcp:", "telnet:", "unix:"];
/// The options whose first property may omit its key, each with that key.
const FIRST_KEYS: [(&str, &str); 11] = [
    ("audio", "driver"),
    ("audiodev", "driver"),
    ("chardev", "backend"),
    ("device", "driver"),
    ("display", "type"),
    ("fsdev", "fsdriver"),
    ("net", "type"),
    ("netdev", "type"),
    ("nic", "type"),
    ("object", "qom-type"),
    ("virtfs", "fsdriver"),
];
/// The options in which the last of two properties with the same key counts, except for the keys in `REPEATABLE`.
const LAST_WINS: [&str; 12] = [
    "chardev", "device", "drive", "fsdev", "fw_cfg", "icount", "mon", "net", "netdev", "nic", "rtc", "virtfs",
];
const REPEATABLE: [&str; 4] = ["id", "hostfwd", "guestfwd", "dnssearch"];
const WITH_JSON: [&str; 4] = ["audiodev", "device", "netdev", "object"];

/// Returns the same command line in its usual spelling. `takes_value` tells whether an option has a value.
pub(super) fn normalize(arguments: &[String], takes_value: impl Fn(&str) -> bool) -> Vec<String> {
    let mut line = vec![];
    let mut last_devices = vec![];
    let mut arguments = arguments.iter();
    while let Some(option) = arguments.next() {
        let name = option.strip_prefix("--").or_else(|| option.strip_prefix('-'));
        let name = name.filter(|name| LISTS.contains(name) || takes_value(name));
        let Some((name, value)) = name.and_then(|name| Some((name, arguments.next()?))) else {
            line.push(option.clone());
            continue;
        };
        let converted = WITH_JSON.contains(&name).then(|| from_json(value)).flatten();
        // QEMU creates the devices that are given in JSON last.
        let place = if converted.is_some() && name == "device" { &mut last_devices } else { &mut line };
        place.extend([option.clone(), normalize_value(name, converted.as_ref().unwrap_or(value))]);
    }
    line.extend(last_devices);
    line
}

fn normalize_value(name: &str, value: &str) -> String {
    let address = value.strip_prefix("mon:").unwrap_or(value);
    let is_socket = PORTS.contains(&name) && SOCKETS.iter().any(|kind| address.starts_with(kind));
    if !(LISTS.contains(&name) || is_socket) || value.starts_with('{') {
        return value.into();
    }
    let mut properties = parts(value);
    if properties.len() > 1 && properties.last() == Some(&"") {
        properties.pop();
    }
    if LAST_WINS.contains(&name) {
        let all = std::mem::take(&mut properties);
        let key = |part: &str| {
            Some(part.split_once('=')?.0.to_string()).filter(|key| !REPEATABLE.contains(&key.as_str()))
        };
        let is_last = |at: usize| {
            key(all[at]).is_none_or(|own| all[at + 1..].iter().all(|later| key(later).as_ref() != Some(&own)))
        };
        properties.extend((0..all.len()).filter(|at| is_last(*at)).map(|at| all[at]));
    }
    let first_key = FIRST_KEYS.iter().find(|(option, _)| *option == name).map(|(_, key)| format!("{key}="));
    if let Some(key) = first_key.filter(|_| properties[0].contains('='))
        && let Some(at) = properties.iter().position(|part| part.starts_with(&key))
        && !properties[at][key.len()..].contains([',', '='])
    {
        let kind = &properties.remove(at)[key.len()..];
        properties.insert(0, kind);
    }
    properties.join(",")
}

/// Converts a JSON object whose values are not nested into a list of properties.
fn from_json(value: &str) -> Option<String> {
    let property = |(key, value): (String, Value)| match value {
        Value::String(text) => Some(format!("{key}={}", text.replace(',', ",,"))),
        Value::Bool(is_on) => Some(format!("{key}={}", if is_on { "on" } else { "off" })),
        // A PCI address means something else as a number than as text.
        Value::Number(number) if key != "addr" => Some(format!("{key}={number}")),
        _ => None,
    };
    let object: Map<String, Value> = serde_json::from_str(value).ok()?;
    Some(object.into_iter().map(property).collect::<Option<Vec<_>>>()?.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_only_lists() {
        for (given, expected) in [
            ("-chardev stdio,id=c, --netdev id=n,type=user,", "-chardev stdio,id=c --netdev user,id=n"),
            (
                "-drive file=a,, -name a,,, -append a, -serial file:a,",
                "-drive file=a,, -name a,, -append a, -serial file:a,",
            ),
            ("-serial mon:tcp::1,server, -append -m 1,", "-serial mon:tcp::1,server -append -m 1,"),
            (
                "-drive file=a,id=x,file=b -nic hostfwd=a,hostfwd=b",
                "-drive id=x,file=b -nic hostfwd=a,hostfwd=b",
            ),
            (r#"-device {"driver":"a","b":true,"c":1} -device d"#, "-device d -device a,b=on,c=1"),
            (r#"-device {"driver":"a","addr":8}"#, r#"-device {"driver":"a","addr":8}"#),
        ] {
            let words: Vec<String> = given.split(' ').map(String::from).collect();
            assert_eq!(normalize(&words, |name| ["append", "serial"].contains(&name)).join(" "), expected);
        }
    }
}
