//! Devices and objects: their files come with the recording, and what is the host's is refused.

use super::{Planner, Refused, join, pairs, refuse, take};
use crate::options::{instead_of, refused_device};

impl Planner<'_> {
    pub(super) fn object(&mut self, value: &str) -> Result<(), Refused> {
        let shown = || format!("-object {value}");
        match value.split(',').next() {
            Some("rng-builtin" | "memory-backend-ram") => {
                self.push("object", value);
                Ok(())
            }
            // Each network gets one.
            Some("filter-replay") => {
                self.plan
                    .notes
                    .push("-object filter-replay: each network gets one anyway; it may be left out".into());
                Ok(())
            }
            Some("rng-random" | "rng-egd") => refuse(shown(), "the host's entropy; use rng-builtin"),
            _ => refuse(shown(), "only rng-builtin and memory-backend-ram are known to replay"),
        }
    }

    pub(super) fn device(&mut self, value: &str) -> Result<(), Refused> {
        if value.starts_with('{') {
            return refuse(format!("-device {value}"), "give it as NAME,key=value");
        }
        let mut given = pairs(value);
        if let Some(driver) = take(&mut given, "driver") {
            given.insert(0, (driver, String::new()));
        }
        let name = given.first().map(|(name, _)| name.clone()).unwrap_or_default();
        if let Some(why) = refused_device(&name) {
            return refuse(format!("-device {name}"), why);
        }
        if let Some(id) = take(&mut given, "chardev") {
            let why = format!("QEMU records what comes in by serial lines alone; use -serial chardev:{id}");
            return refuse(format!("-device {value}"), why);
        }
        for key in ["file", "romfile"] {
            match take(&mut given, key) {
                // An empty one means none, and is not the same as none given.
                Some(path) if path.is_empty() => given.push((key.into(), path)),
                Some(path) => {
                    let mark = self.file(&path);
                    given.push((key.into(), mark));
                }
                None => {}
            }
        }
        if let Some((key, _)) = given.iter().find(|(_, value)| value.starts_with('/')) {
            return refuse(format!("-device {value}"), format!("the host path in {key} is not stored"));
        }
        if let Some(instead) = instead_of(&name) {
            self.plan.notes.push(format!(
                "-device {name}: a replay stops where the guest uses it, and {instead} replays"
            ));
        }
        if name.starts_with("virtio-net")
            && !given.iter().any(|(key, _)| key == "tx")
            && self.wants_tx_timer()
        {
            given.push(("tx".into(), "timer".into()));
        }
        self.has_net |= given.iter().any(|(key, _)| key == "netdev");
        self.push("device", join(&given));
        Ok(())
    }
}
