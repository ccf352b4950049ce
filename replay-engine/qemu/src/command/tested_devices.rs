//! Lists the devices that are known to replay, and warns about all others.
//!
//! A device belongs here only if a guest uses it in a test or in the census of `heddle bench soak`, and the recording matches. Attaching it
//! is not enough, because most faults lie in the work that QEMU does for the guest's requests. The manual's table is generated from this list.

use super::{Plan, PlanMode, Planner, pairs, take};
use crate::capabilities::{Capabilities, Quirk};
use crate::options::unreplayable_device;

/// The tested devices of one type. Spaces separate their names.
pub struct TestedDevices {
    /// The type, as the manual names it.
    pub title: &'static str,
    /// The devices that also replay from snapshots.
    pub from_snapshots: &'static str,
    /// The devices that replay only from power-on.
    pub from_power_on: &'static str,
}

/// The devices that are known to replay.
pub const TESTED_DEVICES: [TestedDevices; 6] = [
    TestedDevices {
        title: "Disks",
        from_snapshots: "ide-hd ide-cd ahci virtio-blk-pci virtio-blk-device virtio-blk-ccw scsi-hd scsi-cd virtio-scsi-pci lsi53c895a megasas",
        from_power_on: "nvme nvme-ns sdhci-pci sd-card",
    },
    TestedDevices { title: "USB", from_snapshots: "piix3-usb-uhci usb-storage", from_power_on: "qemu-xhci" },
    TestedDevices {
        title: "Network",
        from_snapshots: "rtl8139 virtio-net-pci virtio-net-device pcnet ne2k_pci vmxnet3",
        from_power_on: "e1000 e1000e",
    },
    TestedDevices {
        title: "Ports",
        from_snapshots: "isa-serial isa-debugcon virtio-serial-pci virtconsole sclpconsole spapr-vty",
        from_power_on: "",
    },
    TestedDevices { title: "Displays", from_snapshots: "VGA cirrus-vga bochs-display", from_power_on: "" },
    TestedDevices {
        title: "Other",
        from_snapshots: "virtio-9p-pci virtio-rng-pci virtio-rng-device loader isa-debug-exit pvpanic i6300esb",
        from_power_on: "vmgenid",
    },
];

/// The short names of `-vga` and `-net nic`, and QEMU's aliases, each with its device.
const ALIASES: [(&str, &str); 7] = [
    ("std", "VGA"),
    ("cirrus", "cirrus-vga"),
    ("vmware", "vmware-svga"),
    ("virtio", "virtio-net"),
    ("ich9-ahci", "ahci"),
    ("lsi", "lsi53c895a"),
    ("e1000-82540em", "e1000"),
];

impl Planner<'_> {
    /// Adds one warning that names the untested devices of the finished plan.
    pub(super) fn warn_about_untested_devices(&mut self) {
        let bus = match self.target.arch {
            "s390x" => "ccw",
            "m68k" => "device",
            _ => "pci",
        };
        let mut untested = vec![];
        for name in self.plan.arguments.windows(2).filter_map(|pair| device_of(&pair[0], &pair[1])) {
            let is_known = is_tested(&name) || is_tested(&format!("{name}-{bus}"));
            if !is_known && unreplayable_device(&name).is_none() && !untested.contains(&name) {
                untested.push(name);
            }
        }
        if !untested.is_empty() && self.target.mode != PlanMode::ExistingLog {
            self.plan.warnings.push(format!(
                "heddle is not tested with {}, so the recording may not replay; --verify checks that it does",
                untested.join(", ")
            ));
        }
    }
}

impl Plan {
    /// Prepares for `--keep-last`, after which no replay can start from power-on. Warns about hardware that needs such a start.
    pub fn rely_on_snapshots(&mut self, qemu: Capabilities, has_symbols: bool) {
        self.remove_default_hpet();
        let qemu = qemu.on_board(&self.machine);
        let faulty = Vec::from_iter(
            TESTED_DEVICES.iter().flat_map(|devices| devices.from_power_on.split_whitespace()),
        );
        let devices = self.arguments.windows(2).filter_map(|pair| device_of(&pair[0], &pair[1]));
        let mut names = Vec::from_iter(devices.filter(|name| faulty.contains(&name.as_str())));
        names.extend(self.has_faulty_hpet.then(|| "the HPET".into()));
        let has_timers = has_symbols && qemu.has(Quirk::CompletedByTap);
        names.extend((qemu.has(Quirk::InexactTimer) && !has_timers).then(|| "RISC-V's timer".into()));
        let is_listed = qemu.has(Quirk::UnreliableSnapshots);
        // Only the secure world of `vexpress-a9` has the fault.
        let is_cured = self.machine_properties().any(|(name, value)| name == "secure" && value == "off");
        names.extend((is_listed && !is_cured).then(|| "all of this board".into()));
        if !names.is_empty() {
            self.warnings.push(format!(
                "QEMU's snapshots do not restore {}, so with --keep-last the recording may not replay",
                names.join(", ")
            ));
        }
    }
}

/// Returns the device that an option of a recorded command line adds.
fn device_of(option: &str, value: &str) -> Option<String> {
    let name = match (option, value) {
        ("-vga", "none") => return None,
        ("-vga", "virtio") => "virtio-vga".into(),
        ("-device" | "-vga" | "-watchdog", _) => pairs(value).remove(0).0,
        ("-net", _) => take(&mut pairs(value), "model")?,
        _ => return None,
    };
    Some(ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, device)| device.to_string()))
}

fn is_tested(name: &str) -> bool {
    let lists = TESTED_DEVICES.iter().flat_map(|devices| [devices.from_snapshots, devices.from_power_on]);
    lists.flat_map(str::split_whitespace).any(|tested| tested == name)
}

#[cfg(test)]
mod tests {
    use crate::capabilities::Capabilities;
    use crate::command::{PlanMode, Target, plan};

    #[test]
    fn keep_last_removes_or_names_what_snapshots_lack() {
        for (arch, line, is_removed, named) in [
            ("x86_64", "-M q35", true, None),
            ("x86_64", "-M hpet=on -device e1000", false, Some("e1000, the HPET")),
            ("arm", "-M lm3s6965evb", false, Some("this board")),
            ("arm", "-M vexpress-a9,secure=off", false, None),
            ("alpha", "-m 64", false, Some("this board")),
        ] {
            let words = Vec::from_iter(line.split(' ').map(String::from));
            let target = Target { mode: PlanMode::Strict, ..Target::new("10.0.0", arch) };
            let mut planned = plan(&words, target).unwrap();
            assert!(!planned.arguments.concat().contains("hpet=off"), "{line}");
            planned.rely_on_snapshots(Capabilities::new(target.version, arch), false);
            assert_eq!(planned.arguments.concat().contains("hpet=off"), is_removed, "{line}");
            assert_eq!(
                planned.warnings.first().map(|text| text.contains(named.unwrap())),
                named.map(|_| true)
            );
        }
    }

    #[test]
    fn one_warning_names_the_untested_devices() {
        for (arch, line, named) in [
            ("x86_64", "-hda disk -vga std -device virtio-rng -device ich9-ahci", None),
            ("x86_64", "-device virtio-gpu -device edu -device driver=edu", Some("virtio-gpu, edu")),
            ("x86_64", "-vga virtio", Some("virtio-vga")),
            ("x86_64", "-nic user,model=tulip", Some("tulip")),
            ("arm", "-M versatilepb -nic user,model=smc91c111", Some("smc91c111")),
            ("s390x", "-device virtio-blk -device virtio-rng", Some("virtio-rng")),
        ] {
            for mode in [PlanMode::Adaptive, PlanMode::Strict, PlanMode::StandIn] {
                let words = Vec::from_iter(line.split(' ').map(String::from));
                let planned = plan(&words, Target { mode, ..Target::new("7.2.0", arch) });
                let warnings = planned.unwrap().warnings;
                assert_eq!(warnings.len(), named.iter().count(), "{line}: {warnings:?}");
                assert!(
                    named.is_none_or(|names| warnings[0].contains(&format!("with {names}, so"))),
                    "{warnings:?}"
                );
            }
        }
    }
}
