//! Loads a plugin into QEMU: Heddle's own (`node/plugin`), or a user's.

use super::install::builds::QemuBuild;
use super::probe::link::Link;
use super::process::Launch;
use anyhow::{Context, Result};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;

/// The shared library of Heddle's own plugin.
pub const OBSERVER: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libheddle_plugin.so"));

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
    let has_plugins = |binary: Vec<u8>| memchr::memmem::find(&binary, b"qemu_plugin_tb_n_insns\0").is_some();
    if build.is_tapped && !build.is_uploaded && std::fs::read(&build.binary).is_ok_and(has_plugins) {
        std::fs::write(launch.scratch.join("plugin.so"), OBSERVER).context("cannot write the plugin")?;
        launch.arguments.extend(["-plugin".into(), "./plugin.so".into()]);
        launch.environment.push(("HEDDLE_PLUGIN_API", build.capabilities().plugin_api().to_string()));
    }
    Ok(())
}
