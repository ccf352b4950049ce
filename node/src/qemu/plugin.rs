//! Loads a plugin into QEMU: Heddle's own (`node/plugin`), or a user's.

use anyhow::{Context, Result};
use bytes::Bytes;
use std::path::Path;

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
}

impl Plugin {
    /// Returns Heddle's own plugin with an encoded job.
    pub(crate) fn observer(job: Bytes, logs_traps: bool) -> Plugin {
        Plugin { library: Bytes::from_static(OBSERVER), arguments: String::new(), job: Some(job), logs_traps }
    }

    /// Returns a user's plugin with its options.
    pub(crate) fn from_user(library: Bytes, arguments: String) -> Plugin {
        Plugin { library, arguments, job: None, logs_traps: false }
    }

    /// Writes the plugin's files into QEMU's working directory, and returns QEMU's arguments.
    pub(crate) fn install(&self, dir: &Path) -> Result<Vec<String>> {
        for (name, bytes) in [("plugin.so", Some(&self.library)), ("observer-job", self.job.as_ref())] {
            bytes
                .map(|bytes| std::fs::write(dir.join(name), bytes))
                .transpose()
                .context("cannot write the plugin")?;
        }
        let plugin = format!("./plugin.so,{}", self.arguments);
        let log: &[&str] = if self.logs_traps { &["int", "-D", "observer-traps"] } else { &["plugin"] };
        Ok(["-plugin", plugin.trim_end_matches(','), "-d"]
            .iter()
            .chain(log)
            .map(|word| word.to_string())
            .collect())
    }
}
