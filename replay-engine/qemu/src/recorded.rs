//! Expands a recorded command line into the arguments for a QEMU process.

use super::command::{Refused, join, pairs, refuse};
use heddle_proto::QemuSpec;
use std::path::PathBuf;

/// Returns the arguments in `spec`, with their placeholders replaced by `files`, `disks` and `scratch`. The
/// manifest is untrusted, so a placeholder without a matching path is an error.
pub fn arguments(
    spec: &QemuSpec,
    files: &[PathBuf],
    disks: &[PathBuf],
    scratch: &std::path::Path,
) -> Result<Vec<String>, Refused> {
    spec.arguments.iter().map(|argument| fill(argument, files, disks, scratch)).collect()
}

fn fill(
    argument: &str,
    files: &[PathBuf],
    disks: &[PathBuf],
    scratch: &std::path::Path,
) -> Result<String, Refused> {
    let mut out = argument.replace("{scratch}", &scratch.display().to_string());
    for (placeholder, paths) in [("{file:", files), ("{disk:", disks)] {
        while let Some(at) = out.find(placeholder) {
            let end = out[at..].find('}').map(|len| at + len);
            let path = end.and_then(|end| {
                let number: usize = out[at + placeholder.len()..end].parse().ok()?;
                paths.get(number)
            });
            let (Some(end), Some(path)) = (end, path) else {
                return refuse(argument, "the argument names a file that the recording does not have");
            };
            out.replace_range(at..=end, &path.display().to_string());
        }
    }
    Ok(out)
}

/// Sets `restrict=on` on every network, for a replay. The log supplies all incoming packets, and
/// `restrict=on` keeps a device from reaching the host's network even if it bypasses the replay filter.
pub fn isolated(mut arguments: Vec<String>) -> Vec<String> {
    for at in 1..arguments.len() {
        if arguments[at - 1] == "-netdev" {
            let mut network = pairs(&arguments[at]);
            network.retain(|(key, _)| key != "restrict");
            network.push(("restrict".into(), "on".into()));
            arguments[at] = join(&network);
        }
    }
    arguments
}
