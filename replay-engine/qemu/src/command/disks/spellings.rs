//! Rewrites `-blockdev` graphs and the `pflashN=` machine properties as the `-drive` options that give the guest
//! the same disks.

use crate::command::{join, pairs, take};
use serde_json::Value;

type Properties = Vec<(String, String)>;

/// Returns `arguments` with every disk given as a `-drive`. A `-blockdev` that is neither a file nor an image on a
/// file stays as it is, so that the planner rejects it.
pub(in crate::command) fn with_drives(arguments: &[String]) -> Vec<String> {
    let mut arguments: Vec<Option<String>> = arguments.iter().cloned().map(Some).collect();
    replace_blockdevs(&mut arguments);
    replace_flash_properties(&mut arguments);
    arguments.into_iter().flatten().collect()
}

/// Returns the index and the properties of the value of each option that has one of these names.
fn find(arguments: &[Option<String>], names: &[&str]) -> Vec<(usize, Properties)> {
    let value_at = |at: usize| {
        let name = arguments[at - 1].as_ref()?.strip_prefix('-')?;
        let value = arguments[at].as_ref().filter(|_| names.contains(&name.trim_start_matches('-')))?;
        Some((at, pairs(value)))
    };
    (1..arguments.len()).filter_map(value_at).collect()
}

fn get<'a>(properties: &'a Properties, key: &str) -> Option<&'a str> {
    properties.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_str())
}

fn replace_blockdevs(arguments: &mut [Option<String>]) {
    let mut nodes = find(arguments, &["blockdev"]);
    for (at, properties) in &mut nodes {
        if let Some(json @ Value::Object(_)) =
            arguments[*at].as_ref().and_then(|value| serde_json::from_str(value).ok())
        {
            properties.clear();
            add_dotted("", &json, properties);
        }
    }
    for (at, node) in &nodes {
        let Some(name) = get(node, "node-name") else { continue };
        if nodes.iter().any(|(_, parent)| get(parent, "file") == Some(name)) {
            continue;
        }
        let mut drive = node.clone();
        let child = take(&mut drive, "file");
        let child =
            nodes.iter().find(|(_, node)| child.is_some() && get(node, "node-name") == child.as_deref());
        if let Some((_, file)) = child {
            let inherited = file.iter().filter(|(key, _)| key != "node-name");
            drive.extend(inherited.map(|(key, value)| (format!("file.{key}"), value.clone())));
        }
        let file_driver = match get(&drive, "driver") {
            Some("raw" | "qcow2") => get(&drive, "file.driver"),
            other => other,
        };
        if file_driver != Some("file") {
            continue;
        }
        // `-snapshot` does not apply to `-blockdev`.
        drive.extend([("if".into(), "none".into()), ("snapshot".into(), "off".into())]);
        (arguments[at - 1], arguments[*at]) = (Some("-drive".into()), Some(join(&drive)));
        if let Some((at, _)) = child {
            (arguments[at - 1], arguments[*at]) = (None, None);
        }
    }
}

/// Adds the members of a JSON value to `properties`, in QEMU's dotted syntax.
fn add_dotted(key: &str, value: &Value, properties: &mut Properties) {
    let text = match value {
        Value::Object(members) => {
            let prefix = if key.is_empty() { String::new() } else { format!("{key}.") };
            members
                .iter()
                .for_each(|(name, value)| add_dotted(&format!("{prefix}{name}"), value, properties));
            return;
        }
        Value::Bool(true) => "on".into(),
        Value::Bool(false) => "off".into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    properties.push((key.into(), text));
}

/// Replaces `-machine pflashN=ID` with `if=pflash,unit=N` on the drive `ID`.
fn replace_flash_properties(arguments: &mut [Option<String>]) {
    for (machine_at, mut machine) in find(arguments, &["M", "machine"]) {
        for unit in ["0", "1"] {
            let key = format!("pflash{unit}");
            let Some(id) = get(&machine, &key) else { continue };
            let is_named =
                |drive: &Properties| [get(drive, "id"), get(drive, "node-name")].contains(&Some(id));
            let found = find(arguments, &["drive"]).into_iter().find(|(_, drive)| is_named(drive));
            let Some((at, mut drive)) = found else { continue };
            take(&mut drive, "if");
            drive.extend([("if".into(), "pflash".into()), ("unit".into(), unit.into())]);
            arguments[at] = Some(join(&drive));
            take(&mut machine, &key);
            arguments[machine_at] = Some(join(&machine));
        }
        if machine.is_empty() {
            (arguments[machine_at - 1], arguments[machine_at]) = (None, None);
        }
    }
}
