//! Networks: each is behind a `filter-replay`. What reaches out to the host is there while the guest is
//! recorded; what came in is in the log.

use super::{Manner, Planner, Refused, absolute, join, options, pairs, refuse, take};
use crate::log::Dialect;

/// What of a user's network is the host's.
const OF_HOST: [&str; 7] = ["hostfwd", "guestfwd", "smb", "smbserver", "tftp", "bootfile", "ipv6-hostfwd"];
/// Those of them that are directories.
const DIRECTORIES: [&str; 2] = ["smb", "tftp"];

impl Planner<'_> {
    pub(super) fn netdev(&mut self, value: &str) -> Result<(), Refused> {
        let mut given = pairs(value);
        let directories = given.iter_mut().filter(|(key, _)| DIRECTORIES.contains(&key.as_str()));
        directories.for_each(|(_, path)| *path = absolute(path));
        let kind = given.first().map(|(kind, _)| kind.as_str()).unwrap_or_default();
        let id = given.iter().find(|(key, _)| key == "id").map(|(_, id)| id.clone());
        let Some(id) = id else { return refuse(format!("-netdev {value}"), "it has no id") };
        if kind != "user" {
            return refuse(
                format!("-netdev {value}"),
                "only user networking can be replayed elsewhere; it has hostfwd=",
            );
        }
        if id.contains(',') {
            return refuse(format!("-netdev {value}"), "its id has a comma");
        }
        self.has_net = true;
        let (of_host, recorded): (Vec<_>, Vec<_>) =
            given.iter().cloned().partition(|(key, _)| OF_HOST.contains(&key.as_str()));
        match of_host.is_empty() {
            true => self.push("netdev", value),
            false => self.push_live("netdev", join(&recorded), join(&given)),
        }
        self.push("object", format!("filter-replay,id={id}-replay,netdev={id}"));
        self.netdevs.push(id);
        Ok(())
    }

    pub(super) fn nic(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        let mut given = pairs(value);
        let kind = given.first().map(|(kind, _)| kind.clone()).unwrap_or_default();
        match (name, kind.as_str()) {
            (_, "none") => {
                self.has_net = true;
                self.push("nic", "none");
                Ok(())
            }
            ("nic", "user") => {
                let (model, mac) = (take(&mut given, "model"), take(&mut given, "mac"));
                let id =
                    take(&mut given, "id").unwrap_or_else(|| format!("heddle-net{}", self.netdevs.len()));
                given.push(("id".into(), id.clone()));
                self.netdev(&join(&given))?;
                self.card(&id, model, mac)
            }
            ("net", "nic") => {
                if let Some(netdev) = take(&mut given, "netdev") {
                    return self.card(&netdev, take(&mut given, "model"), take(&mut given, "macaddr"));
                }
                self.old_nics.push(given.split_off(1));
                Ok(())
            }
            ("net", "user") => {
                self.old_users.push(given.split_off(1));
                Ok(())
            }
            _ => refuse(
                format!("-{name} {value}"),
                "use -netdev user,id=ID with -device, -nic user, or -nic none",
            ),
        }
    }

    /// All of the old `-net` are on one hub: a card and the user's network.
    pub(super) fn join_old_networks(&mut self) -> Result<(), Refused> {
        let (nics, users) = (std::mem::take(&mut self.old_nics), std::mem::take(&mut self.old_users));
        if nics.is_empty() && users.is_empty() {
            return Ok(());
        }
        if nics.len() > 1 || users.len() > 1 {
            return refuse("-net", "several cards on one hub are not recorded; use -nic user for each");
        }
        let mut given = vec![("user".to_string(), String::new())];
        given.extend(users.into_iter().flatten().filter(|(key, _)| !["name", "id"].contains(&key.as_str())));
        for (key, value) in nics.into_iter().flatten() {
            match key.as_str() {
                "macaddr" => given.push(("mac".into(), value)),
                "model" => given.push((key, value)),
                _ => {}
            }
        }
        self.nic("nic", &join(&given))
    }

    /// The network of a line that names none.
    pub(super) fn default_network(&mut self) -> Result<(), Refused> {
        if self.target.is_x86() || self.is_given() {
            return self.nic("nic", "user");
        }
        self.push("nic", "none");
        self.plan.notes.push("the board has no network; -nic user gives it one".into());
        Ok(())
    }

    /// The card of `-nic` or `-net nic`.
    fn card(&mut self, netdev: &str, model: Option<String>, mac: Option<String>) -> Result<(), Refused> {
        self.has_net = true;
        let is_virt = self.plan.machine.starts_with("virt");
        if !self.target.is_x86() && (self.is_given() || !is_virt) {
            let has_virtio = is_virt || self.target.arch == "s390x";
            if model.as_ref().map_or(has_virtio, |model| model.starts_with("virtio")) && self.wants_tx_timer()
            {
                self.push("global", "virtio-net-device.tx=timer");
            }
            // Only the board knows its own card, and where that sits.
            self.push(
                "net",
                format!("nic,netdev={netdev}{}", options(&[("model", model), ("macaddr", mac)])),
            );
            return Ok(());
        }
        let model = model.unwrap_or_else(|| self.default_card().into());
        let model = if model == "virtio" { "virtio-net-pci" } else { &model };
        let before = self.plan.arguments.len();
        self.device(&format!("{model},netdev={netdev}{}", options(&[("mac", mac)])))?;
        let card = self.plan.arguments.split_off(before);
        self.cards.extend(card);
        Ok(())
    }

    /// The PCs' own cards, e1000 and e1000e, stall in replays from a snapshot: new recordings get one that does not.
    fn default_card(&mut self) -> &'static str {
        match (self.target.is_x86(), self.is_given(), self.plan.machine.contains("q35")) {
            (true, false, _) => {
                let why = "the network card is an rtl8139: QEMU's own default can stall in a replay from a snapshot";
                self.plan.notes.push(why.into());
                "rtl8139"
            }
            (true, true, true) => "e1000e",
            (true, true, false) => "e1000",
            _ => "virtio-net-pci",
        }
    }

    /// Whether a virtio-net that says nothing else gets `tx=timer`, which is said.
    pub(super) fn wants_tx_timer(&mut self) -> bool {
        let wants = self.target.dialect == Dialect::Qemu7 && self.target.manner != Manner::Recorded;
        if wants {
            self.plan.notes.push("virtio-net gets tx=timer: with tx=bh QEMU 7's replay hangs".into());
        }
        wants
    }
}
