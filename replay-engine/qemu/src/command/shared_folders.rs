//! Converts the options for 9p shared folders into a recordable form.
//!
//! Only the recording QEMU gets the directory. A replay takes every reply from the log, so the stored line has QEMU's
//! `synth` backend, which needs no directory.

use super::boolean::is_on;
use super::{HostArgument, Plan, PlanMode, Planner, Refused, absolute, join, pairs, refuse, take};

/// The properties that QEMU passes from `-virtfs` to its backend. It accepts, but ignores, those in `IGNORED`.
const PASSED: [&str; 6] = ["path", "security_model", "writeout", "readonly", "multidevs", "max_xattr"];
const IGNORED: [&str; 2] = ["fmode", "dmode"];

/// Returns whether a recorded command line, or its live form, has a shared folder.
pub fn has_shared_folders(arguments: &[String]) -> bool {
    arguments
        .windows(2)
        .any(|pair| pair[0] == "-fsdev" && ["synth,", "local,"].iter().any(|kind| pair[1].starts_with(kind)))
}

impl Planner<'_> {
    /// Handles `-fsdev`.
    pub(super) fn file_system(&mut self, value: &str) -> Result<(), Refused> {
        self.add_backend(&format!("-fsdev {value}"), pairs(value))
    }

    /// Handles `-virtfs`, which stands for a `-fsdev` and a PCI device.
    pub(super) fn shared_folder(&mut self, value: &str) -> Result<(), Refused> {
        let option = format!("-virtfs {value}");
        let mut properties = pairs(value);
        let Some(tag) = take(&mut properties, "mount_tag") else {
            return refuse(option, "the folder has no mount_tag= property");
        };
        let id = take(&mut properties, "id").unwrap_or_else(|| tag.clone());
        properties.retain(|(key, _)| !IGNORED.contains(&key.as_str()));
        let is_passed = |key: &str| PASSED.contains(&key) || key == "noreadonly";
        if let Some((key, _)) = properties.iter().skip(1).find(|(key, _)| !is_passed(key)) {
            return refuse(option, format!("heddle does not know the property {key}"));
        }
        properties.push(("id".into(), id.clone()));
        self.add_backend(&option, properties)?;
        self.device(&format!("virtio-9p-pci,{}", join(&[("fsdev".into(), id), ("mount_tag".into(), tag)])))
    }

    fn add_backend(&mut self, option: &str, mut properties: Vec<(String, String)>) -> Result<(), Refused> {
        if self.target.mode == PlanMode::ExistingLog {
            return refuse(option, "QEMU's log lacks the folder's contents; record the guest with heddle");
        }
        if !properties.first().is_some_and(|(driver, _)| ["local", "synth"].contains(&driver.as_str())) {
            return refuse(option, "only the backend `local` can be recorded");
        }
        if properties.iter().any(|(key, _)| key.starts_with("throttling.")) {
            return refuse(
                option,
                "a throttled folder cannot be recorded; remove the throttling. properties",
            );
        }
        let Some((_, id)) = properties.iter().find(|(key, _)| key == "id").cloned() else {
            return refuse(option, "the backend has no id= property");
        };
        properties.iter_mut().filter(|(key, _)| key == "path").for_each(|(_, path)| *path = absolute(path));
        self.push_live("fsdev", format!("synth,id={id}"), join(&properties));
        Ok(())
    }
}

impl Plan {
    /// Returns the directories of the shared folders, as the recording QEMU gets them.
    pub fn shared_directories(&self) -> Vec<String> {
        let backends = self.live.iter().filter_map(|live| match live {
            HostArgument::Replace(at, value) if self.arguments[at - 1] == "-fsdev" => Some(value),
            _ => None,
        });
        backends.filter_map(|value| take(&mut pairs(value), "path")).collect()
    }

    /// Makes all shared folders read-only. Returns the directories of those that were writable.
    pub fn protect_shared_folders(&mut self) -> Vec<String> {
        let mut writable = vec![];
        for live in &mut self.live {
            let HostArgument::Replace(at, value) = live else { continue };
            if self.arguments[*at - 1] != "-fsdev" {
                continue;
            }
            let mut properties = pairs(value);
            // In QEMU, the last setting counts.
            let setting =
                properties.iter().rfind(|(key, _)| ["readonly", "noreadonly"].contains(&key.as_str()));
            if !setting.is_some_and(|(key, value)| key == "readonly" && is_on(value)) {
                writable.extend(take(&mut properties, "path"));
                value.push_str(",readonly=on");
            }
        }
        writable
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Target, plan};
    use super::*;

    fn planned(line: &str) -> Result<Plan, String> {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let target = Target { mode: PlanMode::StandIn, ..Target::new("7.2.0", "x86_64") };
        plan(&words, target).map_err(|refusals| refusals.to_string())
    }

    #[test]
    fn stores_no_directory() {
        let mut plan = planned(
            "-virtfs local,path=/a,,b,mount_tag=/dev/root,id=root,security_model=none,fmode=600 \
             -fsdev path=/c,fsdriver=local,id=c,readonly,security_model=mapped -device virtio-9p,fsdev=c,mount_tag=c",
        )
        .unwrap();
        let stored =
            "-fsdev synth,id=root -device virtio-9p-pci,fsdev=root,mount_tag=/dev/root -fsdev synth,id=c";
        assert!(plan.arguments.join(" ").contains(stored), "{:?}", plan.arguments);
        assert_eq!(plan.shared_directories(), ["/a,b", "/c"]);
        assert_eq!(plan.protect_shared_folders(), ["/a,b"]);
        let live = plan.live_arguments().join(" ");
        assert!(live.contains("-fsdev local,path=/a,,b,security_model=none,id=root,readonly=on "), "{live}");
        let mut plan = planned("-fsdev local,id=a,path=/a,readonly=on,noreadonly").unwrap();
        assert_eq!(plan.protect_shared_folders(), ["/a"]);
    }

    #[test]
    fn refuses_backends_that_wait() {
        for (line, reason) in [
            ("-fsdev local,id=a,path=/a,security_model=none,throttling.bps-total=1", "throttled"),
            ("-virtfs proxy,mount_tag=a,path=/a", "only the backend"),
            ("-virtfs local,path=/a", "mount_tag"),
        ] {
            assert!(planned(line).unwrap_err().contains(reason), "{line}");
        }
    }
}
