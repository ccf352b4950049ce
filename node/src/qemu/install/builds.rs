//! Identifies QEMU builds. Each build is named after its architecture, its version and the hash of its
//! executable.

use crate::error::Unsupported;
use crate::qemu::process::Launch;
use crate::qemu::process::device_log::logs_devices;
use crate::qemu::process::ring::TapMode;
use crate::qemu::process::scratch::Scratch;
use anyhow::{Context, Result};
use heddle_proto::Hash;
use heddle_proto::qemu::{QemuSpec, RoleSource, build_of_package, closest_build};
use heddle_qemu::capabilities::{Capabilities, Quirk, SANDBOX, UNKNOWN_ARCH, Version, arch_of_build};
use heddle_qemu::command::Target;
use heddle_qemu::log::Dialect;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;

pub use super::search::{PROBE_VARIABLE, STAND_IN_ANSWER};
pub use heddle_proto::qemu::BUILD_PREFIX as PREFIX;

/// The end of the stored version of an emulator that lacks [`SANDBOX`].
const WITHOUT_SANDBOX: &str = "+no-sandbox";

/// A QEMU build that can run on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuBuild {
    /// The name, `qemu-ARCH-VERSION-HASH`, which is the same on every host with this executable. It does not
    /// depend on the firmware, because recordings include their firmware. A [candidate](QemuBuild::into_candidate)
    /// has the name of its package instead.
    pub name: String,
    /// The names that recordings of earlier releases may use for this build. Computing them reads
    /// all firmware, so the list is empty until a command needs it.
    pub former_names: Vec<String>,
    /// The package, if a command has needed it. It may be out of date, so only [`Package::of`] reads it.
    #[serde(default)]
    pub(super) package: Option<Package>,
    /// The hash of the executable.
    pub(super) hash: Hash,
    /// The versioned name of each machine type and alias. The empty key stands for the default machine type.
    pub(super) machine_types: BTreeMap<String, String>,
    /// The directories in which QEMU searches for firmware.
    pub firmware: Vec<PathBuf>,
    /// The paths that this QEMU needs to read, in addition to the system's programs and libraries.
    pub readable: Vec<PathBuf>,
    /// The program to start, which may be a wrapper script.
    pub program: PathBuf,
    /// The options that a wrapper adds, except firmware directories. They are not part of the name.
    #[serde(default)]
    pub wrapper_options: Vec<String>,
    /// The real QEMU executable.
    pub binary: PathBuf,
    /// The file name of the real executable.
    pub binary_name: String,
    /// The target architecture, such as `x86_64` or `riscv64`.
    pub arch: String,
    /// The QEMU version, such as `7.2.22`.
    pub version: String,
    /// The number in the header of this build's logs, unless the version is a known release that has this number.
    pub log_version: Option<u32>,
    /// The options that this build lacks; see [`Capabilities::has_option`].
    #[serde(default)]
    pub(super) missing_options: Vec<String>,
    /// Whether this QEMU loads the tap, the preloaded library that observes which thread handles each event.
    /// A static, musl or set-uid build does not, so the threads must be inferred from the log.
    pub is_tapped: bool,
    /// Whether the tap can call QEMU's functions. This is unknown for an uploaded build, and false there.
    #[serde(default)]
    pub has_symbols: bool,
    /// Whether this QEMU supports plugins. This is unknown for an uploaded build, and false there.
    #[serde(default)]
    pub(crate) has_plugins: bool,
    /// The newest version of the plugin API, if the table of quirks could only guess it.
    pub(crate) plugin_api: Option<u64>,
    /// Whether a user uploaded this build, in which case `program` runs it in its own namespaces.
    #[serde(rename = "is_brought")]
    pub is_uploaded: bool,
}

impl QemuBuild {
    /// Describes an uploaded build, which is started by the launch script `program`.
    pub(crate) fn from_upload(name: &str, spec: &QemuSpec, program: PathBuf) -> Result<QemuBuild> {
        let binary = PathBuf::from(&spec.program);
        Ok(QemuBuild {
            name: name.into(),
            former_names: vec![],
            package: None,
            hash: Hash::ZERO,
            machine_types: BTreeMap::new(),
            firmware: vec![],
            readable: vec![],
            program,
            wrapper_options: vec![],
            binary_name: binary.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            binary,
            arch: arch_of_build(name).with_context(|| format!("invalid QEMU version name {name:?}"))?.into(),
            version: spec.version.split('+').next().unwrap_or_default().into(),
            log_version: Version::parse(&spec.version).log(),
            missing_options: Vec::from_iter(spec.version.ends_with(WITHOUT_SANDBOX).then(|| SANDBOX.into())),
            is_tapped: spec.roles == RoleSource::Tap,
            has_symbols: false,
            has_plugins: false,
            plugin_api: None,
            is_uploaded: true,
        })
    }

    /// Returns the settings for recording with this build, with no console input or output.
    pub fn launch_for_recording<'a>(
        &'a self,
        spec: &'a QemuSpec,
        scratch: &'a Scratch,
    ) -> Result<Launch<'a>> {
        Ok(Launch {
            program: &self.program,
            arguments: scratch.arguments(spec)?,
            environment: vec![],
            icount: &spec.icount,
            mode: TapMode::Record,
            log: scratch.path().join("log"),
            snapshot: None,
            loads_vm_state: spec.state.is_some(),
            vm_state: scratch.vm_state(),
            scratch: scratch.path(),
            ring: scratch.path().join("ring"),
            dialect: self.dialect()?,
            has_sandbox_option: self.capabilities().has_option(SANDBOX),
            is_wrapped: self.is_wrapped(),
            memory_bytes: spec.memory_bytes,
            stdin: Stdio::null(),
            stdout: Stdio::null(),
            stderr: None,
            is_pinned: false,
            is_stopped: false,
            holds: None,
            pins: &[],
            sandbox: None,
            is_tapped: self.is_tapped,
            logs_devices: logs_devices(spec),
            is_monitor_on_stdin: false,
            running_cpu: 0,
            drops_packets_at: None,
            disks: None,
        })
    }

    /// Returns whether `program` is a wrapper that starts another executable.
    pub(crate) fn is_wrapped(&self) -> bool {
        self.program != self.binary
    }

    /// Returns the path on this host of the real executable. That of an uploaded build lies beside its launch script.
    pub(crate) fn executable(&self) -> PathBuf {
        match self.is_uploaded {
            true => self
                .program
                .with_file_name("files")
                .join(self.binary.strip_prefix("/").unwrap_or(&self.binary)),
            false => self.binary.clone(),
        }
    }

    pub(super) fn name_with(&self, arch: &str, hash: Hash) -> String {
        format!("{PREFIX}{arch}-{}-{}", self.version, &hash.to_string()[..12])
    }

    /// Returns the name of the build, without the hash of a candidate's package.
    pub(crate) fn recorded_name(&self) -> &str {
        build_of_package(&self.name).unwrap_or(&self.name)
    }

    /// Returns whether `name` is the current name or a former name of this build.
    pub fn has_name(&self, name: &str) -> bool {
        self.name == name || self.former_names.iter().any(|former| former == name)
    }

    /// Returns how this build determines which thread handled each recorded event: by observing QEMU through
    /// the preloaded tap library, or by inferring the thread from the log.
    pub fn roles(&self) -> RoleSource {
        if self.is_tapped { RoleSource::Tap } else { RoleSource::ByRule }
    }

    /// Returns what this build can do with its default board.
    pub fn capabilities(&self) -> Capabilities<'_> {
        Capabilities::new(&self.recorded_version(), &self.arch).without(&self.missing_options)
    }

    /// Returns the default settings with which to plan a command line for this build.
    pub(crate) fn target(&self) -> Target<'_> {
        Target { missing_options: &self.missing_options, ..Target::new(&self.version, &self.arch) }
    }

    /// Returns the version to store with a recording, which always tells the format of its log.
    pub(crate) fn recorded_version(&self) -> String {
        self.log_version
            .map_or_else(|| self.version.clone(), |number| Version::with_log(&self.version, number))
    }

    /// Returns the version to store with this emulator itself. A node does not probe an uploaded program.
    pub(super) fn uploaded_version(&self) -> String {
        self.recorded_version() + if self.capabilities().has_option(SANDBOX) { "" } else { WITHOUT_SANDBOX }
    }

    /// Returns the format of this build's logs, or the reason why Heddle cannot read them.
    pub fn dialect(&self) -> Result<Dialect> {
        let qemu = self.capabilities();
        let reason = match (qemu.dialect(), self.log_version) {
            _ if qemu.has(Quirk::OldLog) => {
                "its log numbers the events differently; use QEMU 7.2 or later".into()
            }
            (Some(dialect), _) => return Ok(dialect),
            (None, Some(number)) => format!("its log has the unknown format {number:#x}"),
            (None, None) => "it wrote no log when it was started with -icount rr=record".into(),
        };
        Err(Unsupported(format!("QEMU {} is not supported, because {reason}", self.version)).into())
    }

    /// Resolves a machine type alias to its versioned name. An empty `name` selects the default machine type.
    pub fn machine_type(&self, name: &str) -> Result<String, UnknownMachine> {
        let unknown = || UnknownMachine {
            program: self.binary_name.clone(),
            name: name.into(),
            is_wrapped: self.is_wrapped(),
        };
        self.machine_types.get(name).cloned().ok_or_else(unknown)
    }
}

/// The files that a program on this host runs; see [`super::package`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Package {
    /// The name. Its hash covers the names and contents of `files`, a wrapper's options, and the paths of the firmware
    /// directories. Firmware is read when a guest starts, so its path is enough to select the right program.
    pub(crate) name: String,
    /// The executable, the modules and the libraries.
    pub(super) files: BTreeSet<PathBuf>,
    /// The modules that a replay can load.
    pub(super) modules: BTreeSet<PathBuf>,
    /// A hash of the files' metadata before they were read, and of the settings that selected them.
    pub(super) stamp: Hash,
}

/// The error for a machine type that QEMU does not have.
#[derive(Debug, thiserror::Error)]
#[error("{program} has no machine type {name:?}")]
pub struct UnknownMachine {
    program: String,
    name: String,
    is_wrapped: bool,
}

impl UnknownMachine {
    /// Returns whether the program is certain to reject the command line. A wrapper may choose another machine type.
    pub fn is_certain(&self) -> bool {
        !self.is_wrapped
    }
}

/// Returns the build that is closest to the build `name`, of those whose log format is supported. Among equal versions,
/// prefers one whose wrapper adds `options`.
pub(crate) fn closest(
    name: &str,
    options: Option<&[String]>,
    mut builds: Vec<QemuBuild>,
) -> Option<QemuBuild> {
    builds.sort_by_key(|build| options.is_some_and(|options| options != build.wrapper_options));
    builds.retain(|build| build.dialect().is_ok());
    let closest = closest_build(name, builds.iter().map(|build| build.name.as_str()))?;
    builds.iter().find(|build| build.name == closest).cloned()
}

/// Returns the format of a recording's log.
pub(crate) fn recorded_dialect(spec: &QemuSpec) -> Result<Dialect> {
    let dialect = Capabilities::new(&spec.version, UNKNOWN_ARCH).dialect();
    dialect.with_context(|| format!("the log format of QEMU {} is unknown; upgrade Heddle", spec.version))
}

/// Returns the architecture that releases before 0.8.0 took from the file name of an executable.
pub(super) fn arch_in_name(binary_name: &str) -> &str {
    binary_name.strip_prefix("qemu-system-").unwrap_or(UNKNOWN_ARCH)
}
