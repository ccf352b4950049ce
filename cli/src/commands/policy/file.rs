//! Reads the YAML or JSON file of `heddle policy apply`.

use super::set::to_policy;
use crate::args::{PolicySettings, decode_text, nonzero_seconds, nonzero_size, unambiguous_seconds};
use crate::exit::{USAGE, coded};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_proto::policy::PolicySpec;
use serde_norway::Value;
use std::io::Read;
use std::path::Path;

/// The maximum size of a policy file. A larger file is refused.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The keys of a policy.
const KEYS: &str = "name, selector, every, verify, audit, archiveAfter, maxLocalSize, maxDisk, deleteAfter, maxDelete, \
                    grace, compact, backup, verifyBackupEvery, priority";

/// Reads and validates the policies in a file, or in standard input if the path is `-`.
pub fn read(path: &Path) -> Result<Vec<PolicySpec>> {
    let is_stdin = path == Path::new("-");
    let read = || {
        let source: Box<dyn Read> =
            if is_stdin { Box::new(std::io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        let mut bytes = vec![];
        source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {FILE_BYTES_MAX} bytes");
        parse(&bytes)
    };
    let shown = if is_stdin { "standard input".into() } else { path.display().to_string() };
    read().map_err(|error| coded(USAGE, format!("{shown}: {error:#}")))
}

fn parse(bytes: &[u8]) -> Result<Vec<PolicySpec>> {
    let text = decode_text(bytes).context("the file is not UTF-8 or UTF-16 text")?;
    parse_text(&text).map_err(|error| {
        let is_odd = |line: &str| {
            line.contains('\u{a0}')
                || (error.is::<serde_norway::Error>() && line.trim_start_matches(' ').starts_with('\t'))
        };
        match text.lines().position(is_odd) {
            Some(index) => anyhow!(
                "{error:#}; line {} has a tab or a non-breaking space, but YAML needs plain spaces",
                index + 1
            ),
            None => error,
        }
    })
}

fn parse_text(text: &str) -> Result<Vec<PolicySpec>> {
    let mut document: Value = serde_norway::from_str(text)?;
    document.apply_merge()?;
    // An empty file or a bare `policies:` is not an empty list, because `--prune` would then delete every policy after
    // a failed download.
    let expected = "expected the key `policies` with a list; write `policies: []` for none";
    let top = document.as_mapping().context(expected)?;
    if let Some(key) = top.keys().find(|key| key.as_str() != Some("policies")) {
        bail!("unknown key {:?}; {expected}", scalar(key)?);
    }
    let Some(Value::Sequence(items)) = top.get("policies") else { bail!(expected) };
    let mut policies: Vec<PolicySpec> = vec![];
    for (number, item) in (1..).zip(items) {
        let name = item.get("name").filter(|name| !name.is_null()).map(scalar).and_then(Result::ok);
        let name = name.with_context(|| format!("item {number} of `policies` has no name"))?;
        ensure!(policies.iter().all(|policy| policy.name != name), "two policies have the name {name:?}");
        let policy = parse_settings(item).and_then(|settings| to_policy(name.clone(), settings));
        policies.push(policy.with_context(|| format!("policy {name:?}"))?);
    }
    Ok(policies)
}

fn parse_settings(item: &Value) -> Result<PolicySettings> {
    let mut settings = PolicySettings::default();
    for (key, value) in item.as_mapping().into_iter().flatten() {
        let key = scalar(key)?;
        ensure!(KEYS.split(", ").any(|known| known == key), "unknown key {key:?}; the keys are {KEYS}");
        // `Value::is_null` would also accept a tag without a value.
        if !matches!(value, Value::Null) {
            let text = scalar(value).with_context(|| key.clone())?;
            set(&mut settings, &key, &text).with_context(|| format!("invalid value {text:?} for {key}"))?;
        }
    }
    Ok(settings)
}

fn set(settings: &mut PolicySettings, key: &str, text: &str) -> Result<()> {
    match key {
        "selector" => settings.selector = Some(text.parse()?),
        "every" => settings.every = Some(nonzero_seconds(text)?),
        "verify" => settings.verify = flag(text)?,
        "audit" => settings.audit = Some(text.parse()?),
        "archiveAfter" => settings.archive_after = Some(text.parse()?),
        "maxLocalSize" => settings.max_local_size = Some(nonzero_size(text)?),
        "maxDisk" => settings.max_disk = Some(text.parse()?),
        "deleteAfter" => settings.delete_after = Some(text.parse()?),
        "maxDelete" => settings.max_delete = Some(text.parse()?),
        "grace" => settings.grace = Some(unambiguous_seconds(text)?),
        "compact" => settings.compact = flag(text)?,
        "backup" => settings.backup = Some(text.into()),
        "verifyBackupEvery" => settings.verify_backup_every = Some(nonzero_seconds(text)?),
        "priority" => settings.priority = Some(text.parse().ok().context("expected a whole number")?),
        _ => {}
    }
    Ok(())
}

/// Returns a value as a user would write it on the command line.
fn scalar(value: &Value) -> Result<String> {
    Ok(match value {
        Value::String(text) => text.trim().into(),
        Value::Bool(flag) => flag.to_string(),
        // Helm writes a large integer as a float, such as 1e+09.
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
        Value::Number(number) => number.to_string(),
        Value::Tagged(_) => bail!("YAML reads a value that starts with ! as a tag; put it in quotes"),
        _ => bail!("expected a single value, as on the command line"),
    })
}

fn flag(text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => bail!("expected true or false"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::policy::Policy;

    #[test]
    fn reads_files_as_editors_and_tools_save_them() {
        let yaml = "\u{feff}policies:\r\n- name: 2026\r\n  audit: 20\r\n  verify: yes\r\n  maxLocalSize: 1e+09\r\n  backup:\r\n";
        let json = "{\n\t\"policies\": [\n\t\t{\"name\": \"2026\", \"audit\": \"20\", \"verify\": true, \"maxLocalSize\": 1000000000}\n\t]\n}";
        let utf16: Vec<u8> = yaml.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let expected = [Policy {
            name: "2026".into(),
            every_seconds: 3600,
            verify: true,
            audit: "20".parse().ok(),
            max_local_bytes: Some(1_000_000_000),
            ..Policy::default()
        }
        .into()];
        for bytes in [yaml.as_bytes(), json.as_bytes(), &utf16] {
            assert_eq!(parse(bytes).unwrap(), expected);
        }
        assert_eq!(parse(b"policies: [{name: a, audit: 1%}]").unwrap()[0].every_seconds, 86_400);
        assert!(parse(b"policies: []").unwrap().is_empty());
        let minutes = parse(b"policies: [{name: a, selector: b, deleteAfter: 6min}]").unwrap();
        assert_eq!(minutes[0].delete_after_seconds, Some(360));
    }

    #[test]
    fn names_the_mistake() {
        for (text, expected) in [
            ("", "expected the key `policies`"),
            ("policies:", "write `policies: []` for none"),
            ("policies:\n\t- name: a", "line 2 has a tab"),
            ("policies:\n- name:\u{a0}a", "line 2 has a tab or a non-breaking space"),
            ("polices: []", "unknown key \"polices\""),
            ("policies: [{verify: true}]", "item 1 of `policies` has no name"),
            ("policies: [{name: a, verify: true}, {name: a, audit: 1}]", "two policies have the name"),
            ("policies: [{name: a, verify: true, selecter: }]", "unknown key \"selecter\""),
            ("policies: [{name: a, verify: true, verify: false}]", "duplicate"),
            ("policies: [{name: a, selector: b, deleteAfter: 30}]", "write 30d for days"),
            (
                "policies: [{name: a, selector: b, deleteAfter: 6m}]",
                "write 180d for months, or 6min for minutes",
            ),
            ("policies: [{name: a, selector: b, deleteAfter: 1y, grace: 30}]", "write 30d for days"),
            ("policies: [{name: a, verify: true, grace: 1d}]", "deletes nothing"),
            ("policies: [{name: a, archiveAfter: 0d}]", "greater than zero"),
            ("policies: [{name: a, selector: b, archiveAfter: 2y, deleteAfter: 7d}]", "before it archives"),
            ("policies: [{name: a, verify: true, maxDelete: 5%}]", "deletes nothing"),
            ("policies: [{name: a, verify: true, selector: {suite: a}}]", "expected a single value"),
            ("policies:\n- name: a\n  verify: true\n  selector: !flaky\n", "put it in quotes"),
        ] {
            let error = format!("{:#}", parse(text.as_bytes()).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
            assert_eq!(error.contains("means minutes"), text.contains("6m"), "{text}: {error}");
        }
    }
}
