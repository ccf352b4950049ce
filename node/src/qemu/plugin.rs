//! Loads a plugin into QEMU: Heddle's own (`node/plugin`), or a user's.

use super::install::builds::QemuBuild;
use super::plugin_library::{API_VARIABLE, OBSERVER, word_after};
use super::probe::link::Link;
use super::process::Launch;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_inspect::SYMBOLS_REMEDY;
use std::path::Path;
use std::sync::Arc;

/// The newest version of the plugin API that Heddle's plugin knows. A later QEMU accepts it until it breaks that API.
const API_VERSION_MAX: u64 = 7;

/// A plugin, and the input that it gets.
#[derive(Clone)]
pub(crate) struct Plugin {
    library: Bytes,
    /// The options for the plugin, separated by commas.
    arguments: String,
    /// The job of Heddle's own plugin.
    job: Option<Bytes>,
    /// Whether QEMU logs the cause of each trap for Heddle's own plugin.
    logs_traps: bool,
    /// The connection to a probe.
    pub(crate) link: Option<Arc<Link>>,
}

impl Plugin {
    /// Returns Heddle's own plugin with an encoded job.
    pub(crate) fn observer(job: Bytes, logs_traps: bool, link: Option<Arc<Link>>) -> Plugin {
        Plugin {
            library: Bytes::from_static(OBSERVER),
            arguments: String::new(),
            job: Some(job),
            logs_traps,
            link,
        }
    }

    /// Returns a user's plugin with its options.
    pub(crate) fn from_user(library: Bytes, arguments: String) -> Plugin {
        Plugin { library, arguments, job: None, logs_traps: false, link: None }
    }

    /// Writes the plugin's files into QEMU's working directory, and returns QEMU's arguments.
    pub(crate) fn install(&self, dir: &Path) -> Result<Vec<String>> {
        for (name, bytes) in [("plugin.so", Some(&self.library)), ("observer-job", self.job.as_ref())] {
            bytes
                .map(|bytes| std::fs::write(dir.join(name), bytes))
                .transpose()
                .context("cannot write the plugin")?;
        }
        self.link.iter().try_for_each(|link| link.install(dir))?;
        let plugin = format!("./plugin.so,{}", self.arguments);
        let log: &[&str] = if self.logs_traps { &["int", "-D", "observer-traps"] } else { &["plugin"] };
        Ok(["-plugin", plugin.trim_end_matches(','), "-d"]
            .iter()
            .chain(log)
            .map(|word| word.to_string())
            .collect())
    }
}

/// Makes a recording QEMU vary the arrival of interrupts and the turns of CPUs by `seed`. The tap does that alone if QEMU has no plugins.
pub(crate) fn add_chaos(launch: &mut Launch, build: &QemuBuild, seed: u64) -> Result<()> {
    launch.environment.push(("HEDDLE_TAP_CHAOS", seed.to_string()));
    if build.is_tapped && build.has_plugins {
        std::fs::write(launch.scratch.join("plugin.so"), OBSERVER).context("cannot write the plugin")?;
        launch.arguments.extend(["-plugin".into(), "./plugin.so".into()]);
        launch.environment.push((API_VARIABLE, api_version(build).to_string()));
    }
    Ok(())
}

/// Explains why QEMU has not loaded Heddle's plugin, given what it has printed.
pub(super) fn explain_refusal(printed: &str) -> String {
    match word_after(printed, "Heddle's plugin cannot find ") {
        Some(name) if name.starts_with("heddle_tap_") => "it does not load Heddle's tap library".into(),
        Some(name) => format!("Heddle cannot find its symbol {name}; {SYMBOLS_REMEDY}"),
        None if printed.contains("minimum version") => {
            format!("its plugin API is too new, so upgrade Heddle: {printed}")
        }
        None => explain_no_plugins(printed).into(),
    }
}

/// Returns a remedy if QEMU has printed that it supports no plugins, and otherwise what it has printed.
pub(super) fn explain_no_plugins(printed: &str) -> &str {
    match printed.contains("plugin interface not enabled") {
        true => "it is built without plugin support; configure QEMU with --enable-plugins",
        false => printed,
    }
}

/// Returns a version of the plugin API that both `build` and Heddle's plugin support.
pub(super) fn api_version(build: &QemuBuild) -> u64 {
    build.plugin_api.map_or_else(|| build.capabilities().plugin_api(), |newest| newest.min(API_VERSION_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_its_remedy() {
        for (printed, remedy) in [
            ("qemu: -plugin ./plugin.so: plugin interface not enabled in this build", "--enable-plugins"),
            (
                "Heddle's plugin cannot find gpa2hva\nqemu: Could not load",
                "gpa2hva; configure QEMU with --enable-modules",
            ),
            ("Heddle's plugin cannot find heddle_tap_log_offset", "tap library"),
            ("requires API version 7, but this QEMU supports only a minimum version of 8", "upgrade Heddle"),
        ] {
            assert!(explain_refusal(printed).contains(remedy), "{printed}");
        }
    }
}
