//! `heddle debug --editor`: sets up VS Code to debug a recording.
//!
//! VS Code talks to gdb's own debug adapter, which `adapter.py` extends. It takes an extension to make VS Code start an
//! adapter, so the workspace gets one that only declares gdb's command line.

use crate::args::{Debug, Format};
use crate::cluster::Access;
use crate::exit::{INCOMPATIBLE, USAGE, coded};
use crate::output::file::{create_output_dir, write_output_file};
use crate::output::{self, plain};
use anyhow::{Context, Result};
use heddle_proto::Manifest;
use jsonc_parser::cst::{CstInputValue, CstRootNode};
use serde_json::json;
use std::io::ErrorKind;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, Stdio};

const LAUNCH_FILE: &str = ".vscode/launch.json";
const EXTENSION_DIR: &str = ".vscode/extensions/heddle";

/// Writes the extension, and a launch configuration that debugs the recording from `icount`.
pub fn configure(
    manifest: &Manifest,
    icount: u64,
    command: &Debug,
    access: Access,
    format: Format,
) -> Result<()> {
    let gdb = find_gdb(command.gdb.as_deref())?;
    // VS Code would expand a variable in the name, and a variable can run a command.
    let name = format!("Heddle: {} ({})", plain(&manifest.name).replace('$', "_"), manifest.id.short());
    let old = match std::fs::read_to_string(LAUNCH_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {LAUNCH_FILE}"))?,
    };
    let launch = with_configuration(&old, &name, session_command(manifest, icount, command, access)?)
        .map_err(|error| coded(USAGE, format!("cannot add to {LAUNCH_FILE}: {error:#}")))?;

    let dir = absolute(EXTENSION_DIR)?;
    create_output_dir(&dir).with_context(|| format!("cannot create {EXTENSION_DIR}"))?;
    let script = dir.join("adapter.py");
    write_output_file(&script, include_str!("adapter.py"))?;
    write_output_file(&dir.join("package.json"), format!("{:#}\n", extension(&gdb, &script)))?;
    write_output_file(LAUNCH_FILE.as_ref(), launch)?;
    match format {
        Format::Json | Format::Yaml => output::value(
            format,
            &json!({ "file": absolute(LAUNCH_FILE)?, "configuration": name, "icount": icount }),
        ),
        _ => output::line(format!(
            "added \"{name}\" to {LAUNCH_FILE}\n  \
             in VS Code, install the workspace extension Heddle once; then select the configuration in Run and Debug, and press F5"
        )),
    }
}

/// Returns the path of a gdb whose debug adapter can be extended. That of gdb 14 answers before it has read any script.
fn find_gdb(given: Option<&Path>) -> Result<PathBuf> {
    let candidates =
        given.map_or_else(|| ["gdb-multiarch", "gdb"].map(Path::new).into(), |given| vec![given]);
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let paths = candidates.into_iter().flat_map(|name| match name.components().count() {
        1 => Vec::from_iter(std::env::split_paths(&search_path).map(|dir| dir.join(name))),
        _ => vec![name.into()],
    });
    let has_adapter = |gdb: &PathBuf| {
        let arguments = ["-nx", "-batch", "-ex", "python from gdb.dap import pre_command_loop"];
        Command::new(gdb)
            .args(arguments)
            .stdin(Stdio::null())
            .output()
            .is_ok_and(|output| output.status.success())
    };
    paths.filter_map(|path| absolute(path).ok()).find(has_adapter).ok_or_else(|| {
        coded(INCOMPATIBLE, "--editor needs gdb 15 or later, built with Python; give its path with --gdb")
    })
}

/// Returns the command line that starts the debug session, from any directory.
fn session_command(manifest: &Manifest, icount: u64, command: &Debug, access: Access) -> Result<Vec<String>> {
    let path = |path: &Path| Ok::<_, std::io::Error>(absolute(path)?.display().to_string());
    let heddle = std::env::current_exe().context("cannot find the heddle executable")?;
    let mut words = vec![path(&heddle)?, "debug".into(), manifest.id.to_string(), format!("--at={icount}")];
    words.extend(
        access.options().into_iter().filter_map(|(option, value)| Some(format!("{option}={}", value?))),
    );
    for qemu in &command.qemu {
        let is_name = qemu.components().count() == 1;
        words.push(format!("--qemu={}", if is_name { qemu.display().to_string() } else { path(qemu)? }));
    }
    for file in &command.symbols.files {
        words.push(format!("--symbols={}", path(file.as_ref())?));
    }
    Ok(words)
}

/// Returns the text of a launch file with the configuration `name`. Keeps everything else, including comments.
fn with_configuration(text: &str, name: &str, session_command: Vec<String>) -> Result<String> {
    let root = CstRootNode::parse(text.trim_start_matches('\u{feff}'), &Default::default())?;
    let file = root.object_value_or_create().context("it is not a JSON object")?;
    if file.get("version").is_none() {
        file.append("version", "0.2.0".into());
    }
    let list = file.array_value_or_create("configurations").context("`configurations` is not a list")?;
    let words = CstInputValue::Array(session_command.into_iter().map(Into::into).collect());
    let existing = list.elements().into_iter().find_map(|element| {
        let configuration = element.as_object()?;
        let own_name = configuration.get("name")?.value()?.as_string_lit()?.decoded_value().ok()?;
        configuration.get("heddle").filter(|_| own_name == name)
    });
    match existing {
        Some(property) => property.set_value(words),
        None => {
            let keys = [
                ("name", name.into()),
                ("type", "heddle".into()),
                ("request", "attach".into()),
                ("heddle", words),
            ];
            // VS Code starts the first configuration, unless the user has chosen another.
            list.insert(0, CstInputValue::Object(keys.map(|(key, value)| (key.into(), value)).into()));
        }
    }
    Ok(root.to_string())
}

/// Returns the manifest of the extension.
fn extension(gdb: &Path, script: &Path) -> serde_json::Value {
    let list = |description: &str| json!({ "type": "array", "items": { "type": "string" }, "description": description });
    json!({
        "name": "heddle",
        "displayName": "Heddle",
        "description": "Debugs Heddle's recordings with gdb",
        "publisher": "heddle",
        "version": env!("CARGO_PKG_VERSION"),
        "engines": { "vscode": "^1.91.0" },
        "extensionKind": ["workspace"],
        "contributes": {
            "breakpoints": (["c", "cpp", "rust", "zig", "ada", "asm"].map(|language| json!({ "language": language }))),
            "debuggers": [{
                "type": "heddle",
                "label": "Heddle",
                "program": gdb,
                "args": ["-q", "-ix", script, "-i", "dap"],
                "configurationAttributes": { "attach": { "required": ["heddle"], "properties": {
                    "heddle": list("The command that starts the replay"),
                    "commands": list("gdb commands to run before the session starts"),
                } } },
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_users_configurations_and_comments() {
        let own = "{ \"name\": \"mine\", \"type\": \"cppdbg\", }, // The board on the desk";
        let text = format!("\u{feff}// Notes\r\n{{\r\n  \"configurations\": [\r\n    {own}\r\n  ],\r\n}}");
        let first = with_configuration(&text, "boot", vec!["old".into()]).unwrap();
        let second = with_configuration(&first, "boot", vec!["new \"word\"".into()]).unwrap();
        assert!(second.starts_with("// Notes") && second.contains(own), "{second}");
        assert_eq!(second, first.replace("old", r#"new \"word\""#));
    }

    #[test]
    fn refuses_a_file_that_is_not_a_launch_file() {
        for text in ["{", "[]", "{\"configurations\": 1}"] {
            assert!(with_configuration(text, "boot", vec![]).is_err(), "{text}");
        }
    }
}
