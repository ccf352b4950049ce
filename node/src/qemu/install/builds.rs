//! Identifies QEMU builds. Each build is named after its architecture, its version and the hash of its
//! executable.

use crate::qemu::install::discovery;
use crate::qemu::install::firmware;
use crate::qemu::process::Launch;
use crate::qemu::process::ring::{Mode, Ring, write_tap};
use crate::qemu::process::scratch::Scratch;
use anyhow::{Context, Result, ensure};
use heddle_proto::Hash;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_qemu::log::Dialect;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The file extensions that release 0.4.0 treated as firmware.
const FIRMWARE: [&str; 4] = ["bin", "rom", "elf", "img"];
/// The size of the largest file that release 0.4.0 treated as firmware.
const FIRMWARE_BYTES_MAX: u64 = 4 << 20;
pub use heddle_proto::qemu::BUILD_PREFIX as PREFIX;

/// A QEMU build that can run on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuBuild {
    /// The name, `qemu-ARCH-VERSION-HASH`, which is the same on every host with this executable. It does not
    /// depend on the firmware, because recordings include their firmware.
    pub name: String,
    /// The names that recordings made by release 0.4.0 may use for this build.
    pub former_names: Vec<String>,
    /// The hash of the executable.
    hash: Hash,
    /// The directories in which QEMU searches for firmware.
    pub firmware: Vec<PathBuf>,
    /// The paths that this QEMU needs to read, in addition to the system's programs and libraries.
    pub readable: Vec<PathBuf>,
    /// The program to start, which may be a wrapper script.
    pub program: PathBuf,
    /// The real QEMU executable.
    pub binary: PathBuf,
    /// The file name of the real executable.
    pub binary_name: String,
    /// The target architecture, such as `x86_64` or `riscv64`.
    pub arch: String,
    /// The QEMU version, such as `7.2.22`.
    pub version: String,
    /// Whether this QEMU loads the tap, the preloaded library that observes which thread handles each event.
    /// A static, musl or set-uid build does not, so the threads must be inferred from the log.
    pub is_tapped: bool,
    /// Whether a user uploaded this build, in which case `program` runs it in its own namespaces.
    #[serde(rename = "is_brought")]
    pub is_uploaded: bool,
}

impl QemuBuild {
    /// Describes an uploaded build, which is started by the launch script `program`.
    pub(crate) fn from_upload(name: &str, spec: &QemuSpec, program: PathBuf) -> Result<QemuBuild> {
        let arch = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        let binary = PathBuf::from(&spec.program);
        Ok(QemuBuild {
            name: name.into(),
            former_names: vec![],
            hash: Hash::ZERO,
            firmware: vec![],
            readable: vec![],
            program,
            binary_name: binary.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            binary,
            arch: arch.with_context(|| format!("invalid QEMU version name {name:?}"))?.into(),
            version: spec.version.clone(),
            is_tapped: spec.roles == RoleSource::Tap,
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
            icount: &spec.icount,
            mode: Mode::Record,
            log: scratch.path().join("log"),
            snapshot: None,
            loads_vm_state: spec.state.is_some(),
            vm_state: scratch.vm_state(),
            scratch: scratch.path(),
            ring: scratch.path().join("ring"),
            dialect: self.dialect()?,
            memory_bytes: spec.memory_bytes,
            stdin: Stdio::null(),
            stdout: Stdio::null(),
            stderr: None,
            is_pinned: false,
            is_stopped: false,
            holds: None,
            sandbox: None,
            is_tapped: self.is_tapped,
        })
    }

    /// Identifies a QEMU by running it with `--version`. The run also reveals which executable a wrapper
    /// script starts.
    pub fn probe(program: &Path) -> Result<QemuBuild> {
        let program = find(program)?;
        let dir = tempfile::tempdir().context("cannot create a scratch directory")?;
        let ring_path = dir.path().join("ring");
        let ring = Ring::create(&ring_path, Mode::Replay, Dialect::Qemu7)?;
        let output = Command::new(&program)
            .arg("--version")
            .env("LD_PRELOAD", write_tap(dir.path())?)
            .env("HEDDLE_TAP_RING", &ring_path)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = stdout
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("QEMU emulator version "))
            .and_then(|rest| rest.split_whitespace().next())
            .with_context(|| {
                format!("`{} --version` did not print a QEMU version: {stdout:?}", program.display())
            })?;
        let mut binary = ring.program()?;
        let is_tapped = !binary.as_os_str().is_empty();
        if !is_tapped {
            let mut magic = [0; 4];
            let read = File::open(&program).and_then(|mut file| file.read_exact(&mut magic));
            ensure!(
                read.is_ok() && magic == *b"\x7fELF",
                "{} is not an ELF executable, and the QEMU that it starts does not load Heddle's tap library; specify that QEMU's executable directly",
                program.display()
            );
            binary = program.clone();
        }
        let binary_name = binary.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Take the architecture from the real executable's name, because a wrapper script can have any name.
        let arch = binary_name.strip_prefix("qemu-system-").unwrap_or("unknown").to_string();
        let bytes = std::fs::read(&binary).with_context(|| format!("cannot read {}", binary.display()))?;
        let firmware = firmware::directories(&program)?;
        let mut build = QemuBuild {
            name: String::new(),
            former_names: vec![],
            hash: Hash::of(&bytes),
            readable: readable(&program, &binary, &firmware),
            firmware,
            program,
            binary,
            binary_name,
            arch,
            version: version.to_string(),
            is_tapped,
            is_uploaded: false,
        };
        build.name = build.name_with_hash(build.hash);
        Ok(build)
    }

    fn name_with_hash(&self, hash: Hash) -> String {
        format!("{PREFIX}{}-{}-{}", self.arch, self.version, &hash.to_string()[..12])
    }

    /// Fills in the names that release 0.4.0 may have used for this build.
    pub(crate) fn with_former_names(mut self) -> Result<QemuBuild> {
        self.former_names = former_names(&self)?;
        Ok(self)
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

    /// Returns the format of this build's logs.
    pub fn dialect(&self) -> Result<Dialect> {
        dialect_for_version(&self.version)
    }

    /// Resolves a machine type alias to its versioned name. An empty `name` selects the default machine type.
    pub fn machine_type(&self, name: &str) -> Result<String> {
        let output = Command::new(&self.program)
            .args(["-machine", "help"])
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", self.binary.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let found = stdout.lines().find_map(|line| {
            let first = line.split_whitespace().next()?;
            let is_wanted = if name.is_empty() { line.contains("(default)") } else { first == name };
            let alias = line.split_once("(alias of ").and_then(|(_, rest)| rest.split(')').next());
            is_wanted.then(|| alias.unwrap_or(first).to_string())
        });
        found.with_context(|| format!("{} has no machine type {name:?}", self.binary_name))
    }
}

/// Returns the log format of a QEMU version.
pub(crate) fn dialect_for_version(version: &str) -> Result<Dialect> {
    Dialect::from_version(version).with_context(|| {
        format!(
            "the log format of QEMU {version} is not supported; use a version from 7.0 to 11.1 (7.2 and \
             10.0 are tested)"
        )
    })
}

/// Returns all names that release 0.4.0 may have given this build.
///
/// That release included every installed firmware file in the hash, so the name changed whenever a file was
/// added. This function reconstructs each past set of files from their change times, and returns one name for
/// each set.
fn former_names(build: &QemuBuild) -> Result<Vec<String>> {
    let mut files = vec![];
    for path in firmware::files_in(&build.firmware) {
        let kind = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        let metadata =
            std::fs::metadata(&path).with_context(|| format!("cannot inspect {}", path.display()))?;
        if FIRMWARE.contains(&kind) && metadata.len() <= FIRMWARE_BYTES_MAX {
            let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let link = std::fs::symlink_metadata(&path)
                .with_context(|| format!("cannot inspect {}", path.display()))?;
            let changed_at = |metadata: &Metadata| (metadata.ctime(), metadata.ctime_nsec());
            let name = path.file_name().unwrap_or_default().as_encoded_bytes().to_vec();
            files.push((
                changed_at(&metadata).max(changed_at(&link)),
                [name, Hash::of(&content).0.to_vec()].concat(),
            ));
        }
    }
    // `i64::MIN` represents the time before any firmware was installed.
    let times: BTreeSet<(i64, i64)> =
        files.iter().map(|(changed_at, _)| *changed_at).chain([(i64::MIN, 0)]).collect();
    let name = |time: &(i64, i64)| {
        let present = files.iter().filter(|(changed_at, _)| changed_at <= time);
        let hashes: Vec<u8> = present.flat_map(|(_, hash)| hash.iter().copied()).collect();
        build.name_with_hash(Hash::of(&[build.hash.0, Hash::of(&hashes).0].concat()))
    };
    Ok(times.iter().map(name).collect())
}

/// Returns the paths that a sandboxed QEMU must be able to read: its executable, libraries and firmware,
/// including the targets of symbolic links.
fn readable(program: &Path, binary: &Path, firmware: &[PathBuf]) -> Vec<PathBuf> {
    let mut readable = vec![program.to_path_buf(), binary.to_path_buf()];
    // A QEMU that was unpacked from an archive has `bin`, `lib` and possibly a wrapper script in one
    // directory. Let QEMU read that directory, unless it is or contains a general-purpose directory such as
    // the user's home.
    let prefix = binary.parent().filter(|dir| dir.ends_with("bin")).and_then(Path::parent);
    let shared =
        [std::env::var_os("HOME").map(PathBuf::from), Some(std::env::temp_dir()), Some("/usr/bin".into())];
    let is_dedicated = |dir: &&Path| !shared.iter().flatten().any(|shared| shared.starts_with(dir));
    let nearby = [program.parent(), binary.parent(), prefix].into_iter().flatten().filter(is_dedicated);
    readable.extend(nearby.map(Path::to_path_buf));
    readable.extend(firmware.iter().cloned());
    readable.extend(libraries(binary));
    readable.extend(firmware::files_in(firmware).iter().filter_map(|path| std::fs::canonicalize(path).ok()));
    readable
}

/// Returns the directories of the shared libraries that `binary` links to.
fn libraries(binary: &Path) -> BTreeSet<PathBuf> {
    let paths = loaded_by(binary, &BTreeSet::new());
    paths
        .iter()
        .filter_map(|path| std::fs::canonicalize(path).ok()?.parent().map(Path::to_path_buf))
        .collect()
}

/// Returns the paths of the dynamic loader and of the shared libraries that `binary` and `modules` need, as
/// listed by the loader.
pub(crate) fn loaded_by(binary: &Path, modules: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut command = Command::new(binary);
    // Preload the modules, so that the loader also lists the libraries that they need. The loader then looks
    // for those libraries in the search path of `binary`.
    command.env("LD_PRELOAD", std::env::join_paths(modules).unwrap_or_default());
    let output = command.env("LD_TRACE_LOADED_OBJECTS", "1").stdin(Stdio::null()).output();
    let listing =
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    listing.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
}

/// Returns the path of a QEMU program.
pub fn find(program: &Path) -> Result<PathBuf> {
    if program.components().count() > 1 {
        return std::fs::canonicalize(program).with_context(|| format!("cannot find {}", program.display()));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file()).with_context(|| {
        format!("{} is not on the PATH; on Debian: apt install qemu-system", program.display())
    })
}

/// Returns the builds that a node offers, and a warning for each named program that is unusable. If `named`
/// is empty, offers all installed builds.
pub fn offered(named: &[PathBuf]) -> (Vec<QemuBuild>, Vec<String>) {
    let (mut builds, mut warnings) = (vec![], vec![]);
    for program in named {
        match QemuBuild::probe(program).and_then(QemuBuild::with_former_names) {
            Ok(build) => builds.push(build),
            Err(error) => warnings.push(format!("cannot use QEMU {}: {error:#}", program.display())),
        }
    }
    if named.is_empty() {
        builds = discovery::installed();
    }
    (builds, warnings)
}
