//! Merges the semihosting options into the one form that a recording may have.

use super::boolean::boolean;
use super::{PlanMode, Planner, Refused, pairs, refuse, take};
use crate::semihosting::is_supported;

/// The semihosting options so far.
#[derive(Default)]
pub(super) struct Semihosting {
    is_enabled: bool,
    /// The properties of all `-semihosting-config` options, which QEMU merges.
    properties: Vec<(String, String)>,
    /// The guest's command line.
    words: Vec<String>,
}

impl Semihosting {
    fn value(&self, key: &str) -> Option<&str> {
        self.properties.iter().rev().find(|(found, _)| found == key).map(|(_, value)| value.as_str())
    }

    fn is_on(&self, key: &str) -> Option<bool> {
        self.value(key).and_then(boolean)
    }
}

impl Planner<'_> {
    /// Handles `-semihosting`.
    pub(super) fn enable_semihosting(&mut self) {
        self.semihosting.is_enabled = true;
    }

    /// Handles `-semihosting-config`.
    pub(super) fn configure_semihosting(&mut self, value: &str) -> Result<(), Refused> {
        let properties = pairs(value);
        for (key, setting) in &properties {
            let reason = match (key.as_str(), setting.as_str()) {
                ("enable" | "userspace", setting) if boolean(setting).is_some() => continue,
                ("target", "native" | "auto") | ("arg" | "chardev", _) => continue,
                ("target", "gdb") => {
                    "no debugger can answer the guest while it is recorded; use target=native"
                }
                _ => "expected enable=on|off, userspace=on|off, target=native|auto, chardev=ID or arg=TEXT",
            };
            return refuse(format!("-semihosting-config {value}"), reason);
        }
        let semihosting = &mut self.semihosting;
        semihosting.properties.extend(properties);
        semihosting.is_enabled = semihosting.is_on("enable").unwrap_or(true);
        // As in QEMU, each option adds the words of the earlier options again.
        let words = semihosting.properties.iter().filter(|(key, _)| key == "arg");
        semihosting.words.extend(words.map(|(_, word)| word.clone()));
        Ok(())
    }

    /// Adds the merged option. Call this after all other options have been read.
    pub(super) fn join_semihosting(&mut self) -> Result<(), Refused> {
        let semihosting = std::mem::take(&mut self.semihosting);
        if !semihosting.is_enabled {
            return Ok(());
        }
        if !is_supported(self.target.arch) {
            return refuse("-semihosting", "heddle records semihosting only for Arm and RISC-V guests");
        }
        if self.target.mode == PlanMode::ExistingLog {
            return refuse(
                "-semihosting",
                "QEMU's log lacks the results of semihosting calls; record the guest with heddle record qemu",
            );
        }
        // With `target=auto`, a replay would send the guest's calls to an attached debugger.
        let mut value = String::from("enable=on,target=native");
        let mut add = |key: &str, setting: &str| value += &format!(",{key}={}", setting.replace(',', ",,"));
        if semihosting.is_on("userspace") == Some(true) {
            add("userspace", "on");
        }
        if let Some(id) = semihosting.value("chardev") {
            add("chardev", id);
        }
        let words = if semihosting.words.is_empty() { self.default_words() } else { semihosting.words };
        words.iter().for_each(|word| add("arg", word));
        self.push("semihosting-config", value);
        Ok(())
    }

    /// Returns the command line that plain QEMU derives from `-kernel` and `-append`. The recording QEMU cannot derive
    /// it, because it knows the kernel by another name.
    fn default_words(&self) -> Vec<String> {
        let mut kernel = None;
        let mut append = None;
        for pair in self.plan.arguments.windows(2) {
            match pair[0].as_str() {
                "-kernel" => kernel = self.plan.file_index(&pair[1]).map(|at| &self.plan.files[at]),
                "-append" => append = Some(pair[1].clone()),
                "-machine" => append = take(&mut pairs(&pair[1]), "append").or(append),
                _ => {}
            }
        }
        let Some(kernel) = kernel else { return vec![] };
        let append = append.unwrap_or_default();
        let words = append.split(' ').filter(|word| !word.is_empty()).map(String::from);
        std::iter::once(kernel.display().to_string()).chain(words).collect()
    }
}
