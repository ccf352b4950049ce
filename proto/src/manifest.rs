//! The manifest of a recording, which holds everything that a replay needs besides the log.

pub use crate::image::Image;

use crate::v1::SnapshotRow;
use crate::{QemuSpec, RecordingId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum size of an encoded manifest.
pub const MANIFEST_BYTES_MAX: usize = 64 << 10;
/// The newest manifest version. A manifest with a higher version is rejected, because a reader would silently
/// ignore fields that it does not know.
///
/// Version 3 added [`MachineSpec::devices`], 4 [`MachineSpec::harts`], 5 [`MachineSpec::dtb`], 6
/// [`MachineSpec::seed`], 7 [`QemuSpec::firmware`], and 8 [`QemuSpec::state`] and [`Manifest::is_tail`].
pub const MANIFEST_VERSION: u32 = 8;
/// The oldest manifest version that can be read. Its machines have one hart, no virtio devices except disks,
/// and a generated device tree without a seed.
pub const MANIFEST_VERSION_OLDEST: u32 = 2;

/// The legal hold label. No user can delete a recording while it has this label.
pub const HOLD: &str = "legal-hold";
/// The label of a recording that has no events and only stores an emulator. Its value names the emulator.
pub const EMULATOR: &str = "emulator";

/// The description of a recording: its identity, emulator and machine configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The [`MANIFEST_VERSION`] of the release that wrote the manifest.
    pub version: u32,
    /// The recording's id.
    pub id: RecordingId,
    /// The name that the user gave the recording.
    pub name: String,
    /// The user's labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The start time of the recording, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// The emulator version that made the recording. By default, a replay uses the same version.
    pub build: String,
    /// The emulator and its machine configuration.
    pub emulator: EmulatorSpec,
    /// Whether only the end of the execution was kept. Such a recording starts at its first snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_tail: bool,
}

/// The emulator and the machine it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EmulatorSpec {
    /// The built-in machine.
    Builtin {
        /// The machine's configuration.
        machine: Box<MachineSpec>,
        /// The instruction counts at which state checksums, state digests and snapshots are taken.
        positions: Positions,
    },
    /// An external QEMU process.
    Qemu(QemuSpec),
}

/// The configuration of the built-in machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSpec {
    /// The number of harts (RISC-V cores). They run in time slices on one thread.
    #[serde(default = "one_hart")]
    pub harts: u32,
    /// The size of guest RAM in bytes.
    pub memory_bytes: u64,
    /// Each instruction advances the virtual clock by 2^`shift` nanoseconds.
    pub shift: u32,
    /// Whether idle time passes in real time (`on`) or is jumped over (`off`).
    pub sleep: Sleep,
    /// The firmware, which runs first.
    pub bios: Option<Image>,
    /// The kernel, or a bare-metal ELF program.
    pub kernel: Option<Image>,
    /// The initial RAM disk.
    pub initrd: Option<Image>,
    /// A device tree that replaces the generated one.
    #[serde(default)]
    pub dtb: Option<Image>,
    /// The seed for the `rng-seed` property of the generated device tree. Without a seed, the property is
    /// omitted.
    #[serde(default)]
    pub seed: Option<u64>,
    /// The kernel command line.
    #[serde(default)]
    pub append: String,
    /// The disks, which occupy the virtio slots from the first slot upwards.
    #[serde(default)]
    pub drives: Vec<Image>,
    /// The other virtio devices, which occupy the slots from the last slot downwards. Each may appear only
    /// once.
    #[serde(default)]
    pub devices: Vec<Device>,
}

/// A virtio device that has no image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Device {
    /// A network card.
    Net,
    /// A source of entropy.
    Rng,
    /// A virtio console, in addition to the UART.
    Console,
}

/// The maximum number of harts, as on QEMU's `virt` machine.
pub const HARTS_MAX: u32 = 8;

/// Returns the number of harts for a manifest that does not specify it.
fn one_hart() -> u32 {
    1
}

/// The number of virtio slots, which disks and other devices share.
pub const VIRTIO_SLOTS: usize = 8;

/// The behaviour of the virtual clock while every vCPU is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sleep {
    /// The virtual clock follows real time.
    On,
    /// The virtual clock jumps to the next timer deadline, but never past a pending I/O completion.
    Off,
}

/// The instruction counts at which state checksums (checks), state digests and snapshots are taken. Any two
/// executions can be compared at these points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions {
    /// The number of instructions between state check events, which log cheap checksums.
    pub check_every: u64,
    /// The number of instructions between state digests. It must be a multiple of `check_every`.
    pub digest_every: u64,
    /// The number of instructions between snapshots, or zero for none. It must be a multiple of
    /// `digest_every`.
    pub snapshot_every: u64,
    /// Additional instruction counts that get a digest and a snapshot, in ascending order.
    #[serde(default)]
    pub snapshots_at: Vec<u64>,
}

impl Positions {
    /// Returns the next instruction count after `icount` at which a state checksum, state digest or snapshot
    /// is taken.
    pub fn next_after(&self, icount: u64) -> u64 {
        let fixed = (icount / self.check_every + 1).saturating_mul(self.check_every);
        let extra = self.snapshots_at.iter().copied().find(|at| *at > icount);
        extra.map_or(fixed, |at| at.min(fixed))
    }

    /// Returns whether a digest is taken at `icount`.
    pub fn is_digest(&self, icount: u64) -> bool {
        icount % self.digest_every == 0 || self.snapshots_at.binary_search(&icount).is_ok()
    }

    /// Returns whether a snapshot is taken at `icount`.
    pub fn is_snapshot(&self, icount: u64) -> bool {
        (self.snapshot_every != 0 && icount % self.snapshot_every == 0)
            || self.snapshots_at.binary_search(&icount).is_ok()
    }
}

/// An error in decoding or validating a manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The input is not JSON, or lacks a manifest's fields.
    #[error("cannot parse the manifest: {0}")]
    Json(#[from] serde_json::Error),
    /// The manifest has a version that this release cannot read.
    #[error("manifest has version {0}; this release reads {MANIFEST_VERSION_OLDEST} to {MANIFEST_VERSION}")]
    Version(u32),
    /// A field has an invalid value.
    #[error("invalid manifest: {what} is {value}; expected {rule}")]
    Bound {
        /// The name of the field.
        what: &'static str,
        /// The invalid value, or the length of an invalid list.
        value: u64,
        /// A description of the allowed values.
        rule: &'static str,
    },
}

impl Manifest {
    /// Returns whether the recording only stores an emulator or a plugin. The label [`EMULATOR`] does not prove that,
    /// because users also put it on ordinary recordings.
    pub fn is_stored_emulator(&self) -> bool {
        self.labels.contains_key(EMULATOR) && self.qemu().is_some_and(|spec| spec.icount.is_empty())
    }

    /// Returns the snapshot at which the recording starts, if only the end of its execution was kept. Returns
    /// `None` for a recording that starts at power-on or from a saved QEMU state.
    pub fn beginning<'s>(&self, snapshots: &'s [SnapshotRow]) -> Option<&'s SnapshotRow> {
        let first = || snapshots.iter().min_by_key(|snapshot| snapshot.event);
        self.is_tail.then(first).flatten()
    }

    /// Returns the icount at which the recording starts. It is 0 unless only the end of its execution was kept.
    pub fn first_icount(&self, snapshots: &[SnapshotRow]) -> u64 {
        self.beginning(snapshots).map_or(0, |first| first.icount)
    }

    /// Returns whether a query should replay each span as soon as a running index job has created it. That needs QEMU, whose
    /// snapshots appear one by one, and a final snapshot, because a kernel's symbols come from the last one. A recording
    /// with another snapshot in its second half gains little from waiting.
    pub fn is_searchable_while_indexed(&self, row: &crate::v1::RecordingRow) -> bool {
        let end = row.committed_icount;
        let late = self.first_icount(&row.snapshots).midpoint(end)..end;
        let icounts = || row.snapshots.iter().map(|snapshot| snapshot.icount);
        self.qemu().is_some()
            && icounts().any(|icount| icount == end)
            && !icounts().any(|icount| late.contains(&icount))
    }

    /// Returns the machine configuration and the instruction counts at which its state is checked, or `None`
    /// for a QEMU recording.
    pub fn builtin(&self) -> Option<(&MachineSpec, &Positions)> {
        match &self.emulator {
            EmulatorSpec::Builtin { machine, positions } => Some((machine, positions)),
            EmulatorSpec::Qemu(_) => None,
        }
    }

    /// Returns the QEMU configuration, or `None` for a recording of the built-in machine.
    pub fn qemu(&self) -> Option<&QemuSpec> {
        match &self.emulator {
            EmulatorSpec::Builtin { .. } => None,
            EmulatorSpec::Qemu(spec) => Some(spec),
        }
    }

    /// Returns the number of the guest's CPUs.
    pub fn cpus(&self) -> u32 {
        match &self.emulator {
            EmulatorSpec::Builtin { machine, .. } => machine.harts,
            EmulatorSpec::Qemu(spec) => spec.cpus(),
        }
    }

    /// Encodes the manifest as JSON.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest has string keys only")
    }

    /// Decodes and validates a manifest.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        #[derive(Deserialize)]
        struct Probe {
            version: u32,
        }
        let Probe { version } = serde_json::from_slice(bytes)?;
        if !(MANIFEST_VERSION_OLDEST..=MANIFEST_VERSION).contains(&version) {
            return Err(ManifestError::Version(version));
        }
        let manifest: Manifest = serde_json::from_slice(bytes)?;
        manifest.check()?;
        Ok(manifest)
    }

    fn check(&self) -> Result<(), ManifestError> {
        let (m, p) = match &self.emulator {
            EmulatorSpec::Builtin { machine, positions } => (machine, positions),
            EmulatorSpec::Qemu(spec) => {
                let count = spec.arguments.len() as u64;
                bound(count <= 1024, "arguments", count, "at most 1024")?;
                for disk in &spec.disks {
                    bound(disk.guest_bytes <= 64 << 40, "guest_bytes", disk.guest_bytes, "at most 64 TiB")?;
                }
                let memory = spec.memory_bytes;
                bound(memory <= 64 << 30, "memory_bytes", memory, "at most 64 GiB")?;
                let count = (spec.files.len() + spec.disks.len()) as u64;
                bound(count <= 64, "files and disks", count, "at most 64")?;
                let count = spec.firmware.len() as u64;
                return bound(count <= 64, "firmware files", count, "at most 64");
            }
        };
        m.check()?;
        bound(p.check_every >= 1000, "check_every", p.check_every, "at least 1000")?;
        let nested = p.digest_every != 0 && p.digest_every % p.check_every == 0;
        bound(nested, "digest_every", p.digest_every, "a multiple of check_every")?;
        let nested = p.snapshot_every % p.digest_every == 0;
        bound(nested, "snapshot_every", p.snapshot_every, "a multiple of digest_every, or 0")?;
        let sorted = p.snapshots_at.is_sorted();
        bound(sorted, "snapshots_at", p.snapshots_at.len() as u64, "ascending")
    }
}

impl MachineSpec {
    /// Validates the configuration against the limits of the built-in machine.
    pub fn check(&self) -> Result<(), ManifestError> {
        let m = self;
        let harts = u64::from(m.harts);
        bound((1..=HARTS_MAX).contains(&m.harts), "harts", harts, "from 1 to 8")?;
        let memory = m.memory_bytes;
        let whole = memory % (1 << 21) == 0 && (1 << 21..=4 << 30).contains(&memory);
        bound(
            whole,
            "memory_bytes",
            memory,
            "a multiple of 2 MiB, from 2 MiB to 4 GiB; a number without a unit counts bytes",
        )?;
        bound(m.shift <= 10, "shift", u64::from(m.shift), "at most 10")?;
        let used = m.drives.len() + m.devices.len();
        bound(used <= VIRTIO_SLOTS, "drives and devices", used as u64, "at most 8 together")?;
        let has_duplicate = (1..m.devices.len()).any(|i| m.devices[..i].contains(&m.devices[i]));
        bound(!has_duplicate, "devices", m.devices.len() as u64, "each at most once")?;
        // A user-supplied device tree is passed on unchanged, so a seed would have no effect.
        let is_seed_unused = m.seed.is_some() && m.dtb.is_some();
        bound(!is_seed_unused, "seed", m.seed.unwrap_or(0), "no seed when a device tree is given")
    }
}

fn bound(ok: bool, what: &'static str, value: u64, rule: &'static str) -> Result<(), ManifestError> {
    if ok { Ok(()) } else { Err(ManifestError::Bound { what, value, rule }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hash;

    /// A manifest in format version 2.
    const VERSION_2: &str = r#"{"version":2,"id":"07070707070707070707070707070707","name":"older","labels":{},
        "created_unix_ms":1,"build":"builtin-0.1.0","emulator":{"builtin":{"machine":{"memory_bytes":16777216,
        "shift":3,"sleep":"on","bios":null,"kernel":null,"initrd":null,"append":"","drives":[]},
        "positions":{"check_every":1000000,"digest_every":10000000,"snapshot_every":0,"snapshots_at":[]}}}}"#;

    fn empty(name: &str) -> Image {
        Image { hash: Hash::ZERO, bytes: 0, index: Hash::ZERO, name: name.into() }
    }

    fn with_devices(devices: &[Device], drives: usize) -> Result<Manifest, ManifestError> {
        let mut manifest = Manifest::decode(VERSION_2.as_bytes()).unwrap();
        manifest.version = MANIFEST_VERSION;
        if let EmulatorSpec::Builtin { machine, .. } = &mut manifest.emulator {
            machine.devices = devices.to_vec();
            machine.drives = vec![empty("disk"); drives];
        }
        Manifest::decode(&manifest.encode())
    }

    #[test]
    fn reads_old_versions_with_defaults_and_rejects_unsupported_versions() {
        let older = Manifest::decode(VERSION_2.as_bytes()).unwrap();
        assert_eq!(older.version, 2);
        assert!(older.builtin().unwrap().0.devices.is_empty());
        let old =
            VERSION_2.replacen("2", "3", 1).replace("\"drives\":[]", "\"drives\":[],\"devices\":[\"rng\"]");
        let old = Manifest::decode(old.as_bytes()).unwrap();
        assert_eq!((old.version, &old.builtin().unwrap().0.devices[..]), (3, &[Device::Rng][..]));
        for manifest in [older, old] {
            let (machine, _) = manifest.builtin().unwrap();
            assert_eq!((machine.harts, &machine.dtb, machine.seed), (1, &None, None));
        }
        for version in [1, MANIFEST_VERSION + 1] {
            let other = VERSION_2.replacen("2", &version.to_string(), 1);
            let error = Manifest::decode(other.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(&format!("version {version}; this release reads 2 to 8")), "{error}");
        }
    }

    #[test]
    fn validates_the_number_of_harts() {
        let with = |harts: u32| {
            let mut manifest = Manifest::decode(VERSION_2.as_bytes()).unwrap();
            manifest.version = MANIFEST_VERSION;
            if let EmulatorSpec::Builtin { machine, .. } = &mut manifest.emulator {
                machine.harts = harts;
            }
            Manifest::decode(&manifest.encode()).map(|manifest| manifest.builtin().unwrap().0.harts)
        };
        assert_eq!([1, 2, 8].map(|harts| with(harts).unwrap()), [1, 2, 8]);
        for harts in [0, 9, u32::MAX] {
            let error = with(harts).unwrap_err().to_string();
            assert_eq!(error, format!("invalid manifest: harts is {harts}; expected from 1 to 8"));
        }
    }

    #[test]
    fn a_manifest_of_version_5_has_a_device_tree_and_no_seed() {
        let dtb = serde_json::to_string(&empty("dtb")).unwrap();
        let old = VERSION_2.replacen("2", "5", 1).replace("\"append\"", &format!("\"dtb\":{dtb},\"append\""));
        let old = Manifest::decode(old.as_bytes()).unwrap();
        let (machine, _) = old.builtin().unwrap();
        assert_eq!((old.version, &machine.dtb, machine.seed), (5, &Some(empty("dtb")), None));
    }

    #[test]
    fn rejects_a_seed_with_a_custom_device_tree() {
        let with = |seed: u64, dtb: Option<Image>| {
            let mut manifest = Manifest::decode(VERSION_2.as_bytes()).unwrap();
            manifest.version = MANIFEST_VERSION;
            if let EmulatorSpec::Builtin { machine, .. } = &mut manifest.emulator {
                machine.seed = Some(seed);
                machine.dtb = dtb;
            }
            Manifest::decode(&manifest.encode()).map(|manifest| manifest.builtin().unwrap().0.seed)
        };
        for seed in [0, 7, u64::MAX] {
            assert_eq!(with(seed, None).unwrap(), Some(seed));
        }
        let error = with(7, Some(empty("dtb"))).unwrap_err().to_string();
        assert_eq!(error, "invalid manifest: seed is 7; expected no seed when a device tree is given");
    }

    #[test]
    fn rejects_duplicate_or_too_many_devices() {
        use Device::{Console, Net, Rng};
        let manifest = with_devices(&[Net, Rng, Console], 5).unwrap();
        assert_eq!(manifest.builtin().unwrap().0.devices, [Net, Rng, Console]);
        assert!(with_devices(&[Net, Rng, Console], 6).is_err());
        assert!(with_devices(&[Rng, Net, Rng], 0).is_err());
    }
}
