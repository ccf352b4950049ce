//! Converts network options into a recordable form. Each network gets a `filter-replay`, which logs the
//! incoming packets. Connections to the host exist only while recording.

use super::{PlanMode, Planner, Refused, absolute, join, options, pairs, refuse, take};
use crate::capabilities::{Quirk, USER_NETWORK};

/// The properties of `-netdev user` that give access to the host.
const HOST_PROPERTIES: [&str; 7] =
    ["hostfwd", "guestfwd", "smb", "smbserver", "tftp", "bootfile", "ipv6-hostfwd"];
/// The properties of `-netdev user` whose values are host directories.
const DIRECTORIES: [&str; 2] = ["smb", "tftp"];

impl Planner<'_> {
    pub(super) fn netdev(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        let directories = properties.iter_mut().filter(|(key, _)| DIRECTORIES.contains(&key.as_str()));
        directories.for_each(|(_, path)| *path = absolute(path));
        let kind = properties.first().map(|(kind, _)| kind.as_str()).unwrap_or_default();
        let id = properties.iter().find(|(key, _)| key == "id").map(|(_, id)| id.clone());
        let Some(id) = id else {
            return refuse(format!("-netdev {value}"), "the network has no id= property");
        };
        if kind != "user" {
            return refuse(
                format!("-netdev {value}"),
                "only -netdev user can be replayed on another host; use its hostfwd= property to reach the guest",
            );
        }
        if !self.qemu().has_option(USER_NETWORK) {
            return refuse(
                format!("-netdev {value}"),
                "this QEMU has no user network; pass -nic none, or configure QEMU with --enable-slirp",
            );
        }
        if id.contains(',') {
            return refuse(
                format!("-netdev {value}"),
                "the network id contains a comma, which is not supported",
            );
        }
        self.has_net = true;
        let (host_only, recorded): (Vec<_>, Vec<_>) =
            properties.iter().cloned().partition(|(key, _)| HOST_PROPERTIES.contains(&key.as_str()));
        match host_only.is_empty() {
            true => self.push("netdev", value),
            false => self.push_live("netdev", join(&recorded), join(&properties)),
        }
        self.push("object", format!("filter-replay,id={id}-replay,netdev={id}"));
        self.netdevs.push(id);
        Ok(())
    }

    pub(super) fn nic(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        // The type of a `-nic` may have a key, and defaults to `user`.
        if name == "nic" && !properties[0].1.is_empty() {
            let kind = take(&mut properties, "type").unwrap_or_else(|| "user".into());
            properties.insert(0, (kind, String::new()));
        }
        let kind = properties.first().map(|(kind, _)| kind.clone()).unwrap_or_default();
        match (name, kind.as_str()) {
            (_, "none") => {
                self.has_net = true;
                self.push("nic", "none");
                Ok(())
            }
            ("nic", "user") => {
                let model = take(&mut properties, "model");
                let mac = take(&mut properties, "mac");
                let id = take(&mut properties, "id")
                    .unwrap_or_else(|| format!("heddle-net{}", self.netdevs.len()));
                properties.push(("id".into(), id.clone()));
                self.netdev(&join(&properties))?;
                self.card(&id, model, mac)
            }
            ("net", "nic") => {
                if let Some(netdev) = take(&mut properties, "netdev") {
                    return self.card(
                        &netdev,
                        take(&mut properties, "model"),
                        take(&mut properties, "macaddr"),
                    );
                }
                self.legacy_nics.push(properties.split_off(1));
                Ok(())
            }
            ("net", "user") => {
                self.legacy_users.push(properties.split_off(1));
                Ok(())
            }
            _ => refuse(
                format!("-{name} {value}"),
                "use -netdev user,id=ID with -device, -nic user, or -nic none",
            ),
        }
    }

    /// Converts the legacy `-net nic` and `-net user` options, which share one hub, into a single `-nic
    /// user`.
    pub(super) fn join_legacy_networks(&mut self) -> Result<(), Refused> {
        let nics = std::mem::take(&mut self.legacy_nics);
        let users = std::mem::take(&mut self.legacy_users);
        if nics.is_empty() && users.is_empty() {
            return Ok(());
        }
        if nics.len() > 1 || users.len() > 1 {
            return refuse(
                "-net",
                "several -net nic or -net user options are not supported; use -nic user for each network card",
            );
        }
        let mut properties = vec![("user".to_string(), String::new())];
        properties
            .extend(users.into_iter().flatten().filter(|(key, _)| !["name", "id"].contains(&key.as_str())));
        for (key, value) in nics.into_iter().flatten() {
            match key.as_str() {
                "macaddr" => properties.push(("mac".into(), value)),
                "model" => properties.push((key, value)),
                _ => {}
            }
        }
        self.nic("nic", &join(&properties))
    }

    /// Adds the default network for a command line that configures none.
    pub(super) fn default_network(&mut self) -> Result<(), Refused> {
        let is_stand_in = self.target.mode == PlanMode::StandIn;
        // A test harness would see QEMU's warning about a card without a network.
        let has_card = self.target.is_x86() || (is_stand_in && self.qemu().has(Quirk::BuiltInCard));
        let has_network = self.qemu().has_option(USER_NETWORK);
        if has_network && (has_card || self.is_machine_fixed()) {
            return self.nic("nic", "user");
        }
        // Without libslirp, QEMU's default card is not connected to the host.
        if self.is_machine_fixed() || (has_card && is_stand_in) {
            return Ok(());
        }
        self.push("nic", "none");
        self.note_once("added -nic none, because the command line configures no network".into());
        Ok(())
    }

    /// Adds the network card for a `-nic` or `-net nic` option.
    fn card(&mut self, netdev: &str, model: Option<String>, mac: Option<String>) -> Result<(), Refused> {
        self.has_net = true;
        if !self.target.is_x86() && (self.is_machine_fixed() || !self.qemu().has(Quirk::PluggedCard)) {
            let has_virtio = self.qemu().has(Quirk::VirtioCard);
            if model.as_ref().map_or(has_virtio, |model| model.starts_with("virtio")) && self.wants_tx_timer()
            {
                self.push("global", "virtio-net-device.tx=timer");
            }
            // Let QEMU's board code create the network card, because only that code knows the card's default
            // model and address.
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

    /// Returns the default network card model. QEMU's defaults for PCs, e1000 and e1000e, can stall a replay
    /// from a snapshot, so new recordings use an rtl8139.
    fn default_card(&mut self) -> &'static str {
        match self.qemu().faulty_default_card() {
            Some(model) if self.is_machine_fixed() => model,
            Some(_) => {
                let note = "using an rtl8139 network card, because QEMU's default network card can stall a replay from a snapshot";
                self.note_once(note.into());
                "rtl8139"
            }
            None => "virtio-net-pci",
        }
    }

    /// Adds the properties that a virtio-net device needs in order to replay, unless the user has set them.
    pub(super) fn adapt_virtio_net(&mut self, properties: &mut Vec<(String, String)>) {
        let lacks = |wanted: &str| !properties.iter().any(|(key, _)| key == wanted);
        let lacks_tx = lacks("tx");
        let lacks_announce = lacks("guest_announce");
        if lacks_tx && self.wants_tx_timer() {
            properties.push(("tx".into(), "timer".into()));
        }
        if lacks_announce && self.qemu().has(Quirk::AnnouncesAfterLoading) && !self.is_machine_fixed() {
            properties.push(("guest_announce".into(), "off".into()));
            let note = "added guest_announce=off to virtio-net, because this QEMU would interrupt the guest after loading a snapshot";
            self.note_once(note.into());
        }
    }

    /// Makes virtio-net's `tx=timer` fire at once where it is needed. The device restarts that timer when the guest resumes, so with
    /// a delay, a pause would move the moment at which a packet leaves.
    pub(super) fn shorten_tx_timer(&mut self) {
        let has = |text: &str| {
            self.plan.arguments.iter().chain(&self.cards).any(|argument| argument.contains(text))
        };
        if self.needs_tx_timer() && has("tx=timer") && !has("x-txtimer") {
            self.push("global", "virtio-net-device.x-txtimer=0");
        }
    }

    /// Returns whether this is a new recording on a QEMU whose virtio-net replays only with `tx=timer`.
    fn needs_tx_timer(&self) -> bool {
        self.qemu().has(Quirk::UnloggedTransmit) && self.target.mode != PlanMode::ExistingLog
    }

    /// Returns whether virtio-net devices should default to `tx=timer`, and adds a note for the user if so.
    fn wants_tx_timer(&mut self) -> bool {
        let wants = self.needs_tx_timer();
        if wants {
            self.note_once(
                "added tx=timer to virtio-net, because this QEMU's replay hangs with tx=bh".into(),
            );
        }
        wants
    }
}
