//! The events of QEMU's replay log, and the configuration that a QEMU recording stores.

use crate::Hash;
use crate::image::Image;
use serde::{Deserialize, Serialize};
use std::fmt;

/// An event of a QEMU log. The built-in machine also uses `CharRead`, `Net` and `Random`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QemuEvent {
    /// An instruction count that QEMU logged on its own, with no other event at that count.
    Instruction,
    /// The vCPU accepted a hardware interrupt.
    Interrupt,
    /// The vCPU delivered an exception.
    Exception,
    /// A one-shot bottom half (deferred device work) ran.
    BottomHalfOneshot {
        /// The instruction count at which the work was scheduled.
        id: u64,
    },
    /// Keyboard or pointer input.
    Input {
        /// The input in QEMU's log encoding, without the kind byte.
        data: Vec<u8>,
    },
    /// The end of a group of input events.
    InputSync,
    /// A character device received data.
    CharRead {
        /// The index of the device, in the order of registration.
        device: u8,
        /// The received data.
        data: Vec<u8>,
    },
    /// A network packet arrived.
    Net {
        /// The index of the `filter-replay` object, in the order of creation.
        filter: u8,
        /// QEMU's packet flags.
        flags: u32,
        /// The packet's contents.
        data: Vec<u8>,
    },
    /// The guest or the host requested a shutdown or reset.
    Shutdown {
        /// The value of QEMU's `ShutdownCause`; see [`SHUTDOWN_CAUSES`].
        cause: u8,
    },
    /// The guest wrote to a character device.
    CharWrite {
        /// The backend's return value, as the bits of an `i32`.
        result: u32,
        /// The number of bytes written.
        written: u32,
    },
    /// A synchronous read from a character device.
    CharReadAll {
        /// The data that was read.
        data: Vec<u8>,
    },
    /// A synchronous read that failed.
    CharReadAllError {
        /// A negative errno, as the bits of an `i32`.
        error: u32,
    },
    /// The audio device played samples.
    AudioOut {
        /// The number of samples played.
        played: u64,
    },
    /// An audio capture that returned no samples.
    AudioIn {
        /// The position in the capture ring buffer, or `u64::MAX` for QEMU 11 and later, which do not log it.
        position: u64,
    },
    /// The guest got random bytes.
    Random {
        /// Zero on success, or an error code.
        result: u32,
        /// The random bytes.
        data: Vec<u8>,
    },
    /// A part of the log that this release cannot decode, preserved unchanged, or an [`Output`](crate::event::output::Output).
    Raw {
        /// The undecoded bytes.
        data: Vec<u8>,
    },
}

/// The prefix of the names of user-supplied emulators. A node that is willing to run such emulators lists
/// this prefix, without a name, among its emulator versions.
pub const BROUGHT: &str = "brought:";
/// The prefix of the name of a QEMU version.
pub const BUILD_PREFIX: &str = "qemu-";
/// The lowest micro number of QEMU's development builds. For example, `10.2.50` is a development build of 11.0, and
/// `10.2.90` is its first release candidate.
pub const FIRST_DEVELOPMENT_MICRO: u32 = 50;

/// The advice for a user who lacks the QEMU build of a recording.
pub const MISSING_BUILD_REMEDY: &str =
    "install that build, or import a file from `heddle export --with-emulator` with --trust-emulator";

/// Returns the name of a *package*: the executable of `build` together with the modules and libraries that `hash` covers.
pub fn package_name(build: &str, hash: Hash) -> String {
    format!("{build}.{}", &hash.to_string()[..12])
}

/// Returns the build of the package `name`, or `None` if `name` is not that of a package.
pub fn build_of_package(name: &str) -> Option<&str> {
    let (build, hash) = name.rsplit_once('.')?;
    (hash.len() == 12 && !hash.contains('-')).then_some(build)
}

/// Returns the architecture and the numbers of the version in the name of a QEMU build.
fn parse_build(name: &str) -> Option<(&str, Vec<u32>)> {
    let (name, _hash) = name.strip_prefix(BUILD_PREFIX)?.rsplit_once('-')?;
    let (arch, version) = name.rsplit_once('-')?;
    Some((arch, version.split('.').map(str::parse).collect::<Result<_, _>>().ok()?))
}

/// Returns whether two installed or uploaded QEMU builds differ in more than bug fixes. A recording must then be adapted to
/// replay on the other build. A development version, such as 10.0.50, does not belong to the release that it follows.
pub fn is_other_release(recorded: &str, candidate: &str) -> bool {
    let release = |name: &str| match parse_build(name.trim_start_matches(BROUGHT))?.1[..] {
        [major, minor, micro, ..] => Some((major, minor, micro >= FIRST_DEVELOPMENT_MICRO)),
        _ => None,
    };
    release(recorded).zip(release(candidate)).is_some_and(|(recorded, candidate)| recorded != candidate)
}

/// Returns the build among `names` that may substitute for the QEMU build `wanted`: the one with the same architecture
/// and the nearest version. Of several equally near builds, returns the first.
pub fn closest_build<'a>(wanted: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let (wanted_arch, wanted_version) = parse_build(wanted)?;
    let with_distance = names.into_iter().filter_map(|name| {
        let (_, version) = parse_build(name).filter(|(arch, _)| *arch == wanted_arch)?;
        let number = |parts: &[u32]| parts.iter().take(3).fold(0, |sum, part| sum * 1000 + u64::from(*part));
        let shared_parts = version.iter().zip(&wanted_version).take_while(|(a, b)| a == b).count();
        Some((name, (std::cmp::Reverse(shared_parts), number(&version).abs_diff(number(&wanted_version)))))
    });
    with_distance.min_by_key(|(_, distance)| *distance).map(|(name, _)| name)
}

/// The time that replaying one event takes, expressed in instructions. In measurements, an event takes about
/// 2.5 µs and an instruction 3 ns. This cost is used to space snapshots and to divide a replay into equal
/// amounts of work.
pub const EVENT_COST: u64 = 800;

/// The names of QEMU's `ShutdownCause` values, indexed by value.
pub const SHUTDOWN_CAUSES: [&str; 12] = [
    "none",
    "host-error",
    "host-qmp-quit",
    "host-qmp-system-reset",
    "host-signal",
    "host-ui",
    "guest-shutdown",
    "guest-reset",
    "guest-panic",
    "subsystem-reset",
    "snapshot-load",
    "reserved",
];

/// The `result` of a [`QemuEvent::Random`] that stands for a switch of CPUs. Its one byte is the number of the next CPU.
pub const SWITCH_TAG: u32 = u32::from_be_bytes(*b"HDCP");

/// Returns the number of CPUs of a recorded command line.
pub fn cpu_count(arguments: &[String]) -> u32 {
    let values = arguments.windows(2).filter(|pair| pair[0] == "-smp");
    values.filter_map(|pair| pair[1].split(',').next()?.parse().ok()).next_back().unwrap_or(1)
}

impl QemuEvent {
    /// The number of QEMU event kinds.
    pub const KINDS: usize = 16;
    /// Names of the kinds, in the order of their codes.
    pub const NAMES: [&str; QemuEvent::KINDS] = [
        "instruction",
        "interrupt",
        "exception",
        "bottom-half-oneshot",
        "input",
        "input-sync",
        "char-read",
        "net",
        "shutdown-request",
        "char-write",
        "char-read-all",
        "char-read-all-error",
        "audio-out",
        "audio-in",
        "random",
        "raw",
    ];

    /// Returns the index of the event's kind in [`QemuEvent::NAMES`].
    pub fn kind(&self) -> u8 {
        match self {
            QemuEvent::Instruction => 0,
            QemuEvent::Interrupt => 1,
            QemuEvent::Exception => 2,
            QemuEvent::BottomHalfOneshot { .. } => 3,
            QemuEvent::Input { .. } => 4,
            QemuEvent::InputSync => 5,
            QemuEvent::CharRead { .. } => 6,
            QemuEvent::Net { .. } => 7,
            QemuEvent::Shutdown { .. } => 8,
            QemuEvent::CharWrite { .. } => 9,
            QemuEvent::CharReadAll { .. } => 10,
            QemuEvent::CharReadAllError { .. } => 11,
            QemuEvent::AudioOut { .. } => 12,
            QemuEvent::AudioIn { .. } => 13,
            QemuEvent::Random { .. } => 14,
            QemuEvent::Raw { .. } => 15,
        }
    }

    /// Returns whether QEMU queues this event and runs it later, in `account_warp_timer`.
    pub fn is_async(&self) -> bool {
        matches!(
            self,
            QemuEvent::BottomHalfOneshot { .. }
                | QemuEvent::Input { .. }
                | QemuEvent::InputSync
                | QemuEvent::CharRead { .. }
                | QemuEvent::Net { .. }
        )
    }

    /// Returns the event's numeric fields, in the order that [`QemuEvent::from_parts`] expects, and their
    /// count.
    pub(crate) fn numbers(&self) -> ([i64; 2], usize) {
        match self {
            QemuEvent::BottomHalfOneshot { id } => ([*id as i64, 0], 1),
            QemuEvent::CharRead { device, .. } => ([i64::from(*device), 0], 1),
            QemuEvent::Net { filter, flags, .. } => ([i64::from(*filter), i64::from(*flags)], 2),
            QemuEvent::Shutdown { cause } => ([i64::from(*cause), 0], 1),
            QemuEvent::CharWrite { result, written } => ([i64::from(*result), i64::from(*written)], 2),
            QemuEvent::CharReadAllError { error } => ([i64::from(*error), 0], 1),
            QemuEvent::AudioOut { played } => ([*played as i64, 0], 1),
            QemuEvent::AudioIn { position } => ([*position as i64, 0], 1),
            QemuEvent::Random { result, .. } => ([i64::from(*result), 0], 1),
            _ => ([0; 2], 0),
        }
    }

    /// Returns the event's byte payload, if its kind has one.
    pub(crate) fn data(&self) -> Option<&[u8]> {
        match self {
            QemuEvent::Input { data }
            | QemuEvent::CharRead { data, .. }
            | QemuEvent::Net { data, .. }
            | QemuEvent::CharReadAll { data }
            | QemuEvent::Random { data, .. }
            | QemuEvent::Raw { data } => Some(data),
            _ => None,
        }
    }

    /// Returns the number of numeric fields of a kind and whether it has a byte payload, or `None` for an
    /// unknown kind.
    pub(crate) fn shape(kind: u8) -> Option<(usize, bool)> {
        Some(match kind {
            0..=2 | 5 => (0, false),
            3 | 8 | 11..=13 => (1, false),
            4 | 10 | 15 => (0, true),
            6 | 14 => (1, true),
            7 => (2, true),
            9 => (2, false),
            _ => return None,
        })
    }

    /// Builds an event from its kind, numeric fields and payload. Returns `None` if a value is out of range.
    pub(crate) fn from_parts(kind: u8, numbers: [i64; 2], data: Vec<u8>) -> Option<QemuEvent> {
        let [first, second] = numbers;
        Some(match kind {
            0 => QemuEvent::Instruction,
            1 => QemuEvent::Interrupt,
            2 => QemuEvent::Exception,
            3 => QemuEvent::BottomHalfOneshot { id: first as u64 },
            4 => QemuEvent::Input { data },
            5 => QemuEvent::InputSync,
            6 => QemuEvent::CharRead { device: u8::try_from(first).ok()?, data },
            7 => {
                QemuEvent::Net { filter: u8::try_from(first).ok()?, flags: u32::try_from(second).ok()?, data }
            }
            8 => QemuEvent::Shutdown { cause: u8::try_from(first).ok()? },
            9 => QemuEvent::CharWrite {
                result: u32::try_from(first).ok()?,
                written: u32::try_from(second).ok()?,
            },
            10 => QemuEvent::CharReadAll { data },
            11 => QemuEvent::CharReadAllError { error: u32::try_from(first).ok()? },
            12 => QemuEvent::AudioOut { played: first as u64 },
            13 => QemuEvent::AudioIn { position: first as u64 },
            14 => QemuEvent::Random { result: u32::try_from(first).ok()?, data },
            15 => QemuEvent::Raw { data },
            _ => return None,
        })
    }
}

impl fmt::Display for QemuEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = QemuEvent::NAMES[self.kind() as usize];
        match self {
            QemuEvent::BottomHalfOneshot { id } => write!(f, "async bottom-half-oneshot {id}"),
            QemuEvent::Input { data } => write!(f, "async input {}", hex::encode(data)),
            QemuEvent::InputSync => f.write_str("async input-sync"),
            QemuEvent::CharRead { device, data } => {
                write!(f, "async char-read device {device} \"{}\"", data.escape_ascii())
            }
            QemuEvent::Net { filter, flags, data } => {
                write!(f, "async net filter {filter} flags {flags:#x}, {} bytes", data.len())
            }
            QemuEvent::Shutdown { cause } => {
                let cause = SHUTDOWN_CAUSES.get(usize::from(*cause)).unwrap_or(&"unknown");
                write!(f, "{name}, cause {cause}")
            }
            QemuEvent::CharWrite { result, written } => {
                write!(f, "{name} {written} bytes, returned {}", *result as i32)
            }
            QemuEvent::CharReadAll { data } => write!(f, "{name} \"{}\"", data.escape_ascii()),
            QemuEvent::CharReadAllError { error } => write!(f, "{name} {}", *error as i32),
            QemuEvent::AudioOut { played } => write!(f, "{name} {played} samples"),
            QemuEvent::AudioIn { position } => write!(f, "{name} at {position}"),
            QemuEvent::Random { result: SWITCH_TAG, data } if data.len() == 1 => {
                write!(f, "switch to CPU {}", data[0])
            }
            QemuEvent::Random { result, data } => {
                write!(f, "{name} {} bytes, returned {}", data.len(), *result as i32)
            }
            QemuEvent::Raw { data } => write!(f, "{name}, {} bytes not decoded", data.len()),
            QemuEvent::Instruction | QemuEvent::Interrupt | QemuEvent::Exception => f.write_str(name),
        }
    }
}

/// The configuration of a QEMU recording: the QEMU version, the command line, and the files that QEMU reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuSpec {
    /// The version string that QEMU reports.
    pub version: String,
    /// The file name of the QEMU executable, such as `qemu-system-x86_64`. If a wrapper script added arguments, each
    /// follows on a line of its own.
    pub program: String,
    /// The [package](package_name) that made the recording. A replay prefers it to others with the same executable, but does not
    /// need it, so a reader may ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub package: Option<String>,
    /// The versioned machine type, such as `pc-i440fx-7.2`.
    pub machine_type: String,
    /// QEMU's arguments, with the placeholders `{file:N}`, `{disk:N}` and `{scratch}` instead of paths. The
    /// arguments that Heddle adds for each run are not included.
    pub arguments: Vec<String>,
    /// The read-only files that the arguments refer to.
    pub files: Vec<Image>,
    /// The firmware files that QEMU loaded implicitly, under the names that it looks for. If the list is
    /// empty, as in manifests before version 7, a replay uses the firmware installed with QEMU.
    #[serde(default)]
    pub firmware: Vec<Image>,
    /// The disks. Each run writes to its own overlay, so the images never change.
    pub disks: Vec<QemuDisk>,
    /// The saved VM state that each run starts from, or `None` to start at power-on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<Box<Image>>,
    /// The options of `-icount`, except those for record and replay.
    pub icount: String,
    /// The method that determined the thread role of each event.
    pub roles: RoleSource,
    /// The size of guest RAM in bytes, which is used to limit the memory of a replay.
    pub memory_bytes: u64,
}

impl QemuSpec {
    /// Returns the number of CPUs.
    pub fn cpus(&self) -> u32 {
        cpu_count(&self.arguments)
    }

    /// Returns whether this version of QEMU is known to omit the pending timer from a snapshot of a RISC-V guest.
    #[deprecated(note = "Heddle no longer uses or updates this rule")]
    pub fn omits_riscv_timer(&self) -> bool {
        self.version
            .split('.')
            .next()
            .and_then(|major| major.parse().ok())
            .is_some_and(|major: u32| major <= 10)
    }

    /// Returns all files that the recording refers to.
    pub fn images(&self) -> impl Iterator<Item = &Image> {
        let disks = self.disks.iter().map(|disk| &disk.image);
        self.files.iter().chain(&self.firmware).chain(disks).chain(self.state.as_deref())
    }
}

/// A disk that QEMU accesses through its `blkreplay` driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuDisk {
    /// The disk's contents at the start of the recording.
    pub image: Image,
    /// The image's format: `raw` or `qcow2`.
    pub format: String,
    /// The size of the disk as the guest sees it, in bytes.
    pub guest_bytes: u64,
}

/// The method that determined the thread role of each event in a QEMU recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoleSource {
    /// The tap library, which is preloaded into QEMU, observed the thread that wrote each event.
    Tap,
    /// The roles were inferred from the kinds and order of the events.
    ByRule,
}
