//! Converts `-device` and `-object` options into a recordable form. The files that they name are stored with
//! the recording, and devices that access the host are rejected.

use super::{Planner, Refused, join, pairs, refuse, take};
use crate::options::{refused_device, replacement_device};

impl Planner<'_> {
    pub(super) fn object(&mut self, value: &str) -> Result<(), Refused> {
        let option_text = || format!("-object {value}");
        match value.split(',').next() {
            Some("rng-builtin" | "memory-backend-ram") => {
                self.push("object", value);
                Ok(())
            }
            // Drop the user's filter, because Heddle adds its own `filter-replay` to every network.
            Some("filter-replay") => {
                self.plan.notes.push(
                    "-object filter-replay: not needed, because heddle adds this filter to every network"
                        .into(),
                );
                Ok(())
            }
            Some("rng-random" | "rng-egd") => {
                refuse(option_text(), "QEMU does not record entropy from this backend; use rng-builtin")
            }
            _ => {
                refuse(option_text(), "only rng-builtin and memory-backend-ram are known to replay correctly")
            }
        }
    }

    pub(super) fn device(&mut self, value: &str) -> Result<(), Refused> {
        if value.starts_with('{') {
            return refuse(format!("-device {value}"), "JSON syntax is not supported; use NAME,key=value");
        }
        let mut properties = pairs(value);
        if let Some(driver) = take(&mut properties, "driver") {
            properties.insert(0, (driver, String::new()));
        }
        let name = properties.first().map(|(name, _)| name.clone()).unwrap_or_default();
        if let Some(reason) = refused_device(&name) {
            return refuse(format!("-device {name}"), reason);
        }
        if let Some(id) = take(&mut properties, "chardev") {
            let reason =
                format!("QEMU records character input only for serial ports; use -serial chardev:{id}");
            return refuse(format!("-device {value}"), reason);
        }
        for key in ["file", "romfile"] {
            match take(&mut properties, key) {
                // An empty value means "no file", whereas omitting the property selects the default.
                Some(path) if path.is_empty() => properties.push((key.into(), path)),
                Some(path) => {
                    let placeholder = self.file(&path);
                    properties.push((key.into(), placeholder));
                }
                None => {}
            }
        }
        if let Some((key, _)) = properties.iter().find(|(_, value)| value.starts_with('/')) {
            return refuse(
                format!("-device {value}"),
                format!("the host file named by {key} cannot be stored with the recording"),
            );
        }
        if let Some(replacement) = replacement_device(&name) {
            self.plan.notes.push(format!(
                "-device {name}: a replay stops when the guest first uses this device; use {replacement} instead"
            ));
        }
        if name.starts_with("virtio-net")
            && !properties.iter().any(|(key, _)| key == "tx")
            && self.wants_tx_timer()
        {
            properties.push(("tx".into(), "timer".into()));
        }
        self.has_net |= properties.iter().any(|(key, _)| key == "netdev");
        self.push("device", join(&properties));
        Ok(())
    }
}
