//! The QEMU builds that a node offers: found once, named by version and content.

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

/// Kinds of files that 0.4.0 took for firmware, and the largest.
const FIRMWARE: [&str; 4] = ["bin", "rom", "elf", "img"];
const FIRMWARE_BYTES_MAX: u64 = 4 << 20;
pub use heddle_proto::qemu::BUILD_PREFIX as PREFIX;

/// A QEMU on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuBuild {
    /// `qemu-ARCH-VERSION-HASH`, the same on every machine with the same program. What else makes
    /// a guest's machine, its firmware, comes with the recording.
    pub name: String,
    /// Names under which older recordings may know it.
    pub former_names: Vec<String>,
    /// The program's hash.
    hash: Hash,
    /// Where it looks for firmware.
    pub firmware: Vec<PathBuf>,
    /// What a run of it reads, beside the system's programs and libraries.
    pub readable: Vec<PathBuf>,
    /// What is started: a wrapper script maybe.
    pub program: PathBuf,
    /// The real program.
    pub binary: PathBuf,
    /// The real program's file name.
    pub binary_name: String,
    /// `x86_64`, `riscv64`, ...
    pub arch: String,
    /// `7.2.22`.
    pub version: String,
    /// Whether it loads the tap. A static, musl or set-uid build does not: its threads
    /// are told apart by rule.
    pub is_tapped: bool,
    /// A user has brought it: it makes a room of its own.
    pub is_brought: bool,
}

impl QemuBuild {
    /// One that a user has brought, which `program` starts.
    pub(crate) fn brought(name: &str, spec: &QemuSpec, program: PathBuf) -> Result<QemuBuild> {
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
            arch: arch.with_context(|| format!("{name:?} is no QEMU's name"))?.into(),
            version: spec.version.clone(),
            is_tapped: spec.roles == RoleSource::Tap,
            is_brought: true,
        })
    }

    /// How it is started to record, with nothing typed and no console.
    pub fn recording<'a>(&'a self, spec: &'a QemuSpec, scratch: &'a Scratch) -> Result<Launch<'a>> {
        Ok(Launch {
            program: &self.program,
            arguments: scratch.arguments(spec)?,
            icount: &spec.icount,
            mode: Mode::Record,
            log: scratch.path().join("log"),
            snapshot: None,
            is_saved: spec.state.is_some(),
            vm_state: scratch.vm_state(),
            scratch: scratch.path(),
            ring: scratch.path().join("ring"),
            dialect: self.dialect()?,
            memory_bytes: spec.memory_bytes,
            stdin: Stdio::null(),
            stdout: Stdio::null(),
            is_pinned: false,
            is_stopped: false,
            holds: None,
            room: None,
            is_tapped: self.is_tapped,
        })
    }

    /// Looks at a program. It is started once, to say its version and which real
    /// program a wrapper script ends in.
    pub fn probe(program: &Path) -> Result<QemuBuild> {
        let program = find(program)?;
        let dir = tempfile::tempdir().context("make a scratch directory")?;
        let ring_path = dir.path().join("ring");
        let ring = Ring::create(&ring_path, Mode::Replay, Dialect::Qemu7)?;
        let output = Command::new(&program)
            .arg("--version")
            .env("LD_PRELOAD", write_tap(dir.path())?)
            .env("HEDDLE_TAP_RING", &ring_path)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("start {}", program.display()))?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = said
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("QEMU emulator version "))
            .and_then(|rest| rest.split_whitespace().next())
            .with_context(|| format!("{} --version does not speak like QEMU: {said:?}", program.display()))?;
        let mut binary = ring.program()?;
        let is_tapped = !binary.as_os_str().is_empty();
        if !is_tapped {
            let mut magic = [0; 4];
            let read = File::open(&program).and_then(|mut file| file.read_exact(&mut magic));
            ensure!(
                read.is_ok() && magic == *b"\x7fELF",
                "{} does not load the tap, and is not a program itself: name the real one behind it",
                program.display()
            );
            binary = program.clone();
        }
        let binary_name = binary.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // A wrapper's name says the architecture that the user means.
        let arch = binary_name.strip_prefix("qemu-system-").unwrap_or("unknown").to_string();
        let bytes = std::fs::read(&binary).with_context(|| format!("read {}", binary.display()))?;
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
            is_brought: false,
        };
        build.name = build.name_by(build.hash);
        Ok(build)
    }

    fn name_by(&self, hash: Hash) -> String {
        format!("{PREFIX}{}-{}-{}", self.arch, self.version, &hash.to_string()[..12])
    }

    /// The same, which knows its former names.
    pub(crate) fn with_former_names(mut self) -> Result<QemuBuild> {
        self.former_names = former_names(&self)?;
        Ok(self)
    }

    /// Whether a recording's build is this one.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.former_names.iter().any(|former| former == name)
    }

    /// Where the roles of its recordings' events come from.
    pub fn roles(&self) -> RoleSource {
        if self.is_tapped { RoleSource::Tap } else { RoleSource::ByRule }
    }

    /// The dialect of its logs.
    pub fn dialect(&self) -> Result<Dialect> {
        dialect_of(&self.version)
    }

    /// The machine type with its version that `name` stands for; empty: the default.
    pub fn machine_type(&self, name: &str) -> Result<String> {
        let output = Command::new(&self.program)
            .args(["-machine", "help"])
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("start {}", self.binary.display()))?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let found = said.lines().find_map(|line| {
            let first = line.split_whitespace().next()?;
            let is_wanted = if name.is_empty() { line.contains("(default)") } else { first == name };
            let alias = line.split_once("(alias of ").and_then(|(_, rest)| rest.split(')').next());
            is_wanted.then(|| alias.unwrap_or(first).to_string())
        });
        found.with_context(|| format!("{} has no machine type {name:?}", self.binary_name))
    }
}

/// The dialect of the logs of this version.
pub(crate) fn dialect_of(version: &str) -> Result<Dialect> {
    Dialect::of_version(version).with_context(|| {
        format!(
            "QEMU {version} writes a log that is not known here; those of the releases 7.0 to 11.1 are, and 7.2 and \
             10.0 are tested"
        )
    })
}

/// The names that 0.4.0 may have given a program. It hashed all firmware beside it, of whatever
/// architecture, so that its name changed with each file that came. What was there at a time are the
/// files that are as old, so there is a name for each of their ages.
fn former_names(build: &QemuBuild) -> Result<Vec<String>> {
    let mut files = vec![];
    for path in firmware::files_in(&build.firmware) {
        let kind = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        let found = std::fs::metadata(&path).with_context(|| format!("look at {}", path.display()))?;
        if FIRMWARE.contains(&kind) && found.len() <= FIRMWARE_BYTES_MAX {
            let content = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            let link =
                std::fs::symlink_metadata(&path).with_context(|| format!("look at {}", path.display()))?;
            let since = |found: &Metadata| (found.ctime(), found.ctime_nsec());
            let name = path.file_name().unwrap_or_default().as_encoded_bytes().to_vec();
            files.push((since(&found).max(since(&link)), [name, Hash::of(&content).0.to_vec()].concat()));
        }
    }
    // Before the first of them there was none.
    let ages: BTreeSet<(i64, i64)> = files.iter().map(|(since, _)| *since).chain([(i64::MIN, 0)]).collect();
    let name = |age: &(i64, i64)| {
        let there = files.iter().filter(|(since, _)| since <= age);
        let hashes: Vec<u8> = there.flat_map(|(_, hash)| hash.iter().copied()).collect();
        build.name_by(Hash::of(&[build.hash.0, Hash::of(&hashes).0].concat()))
    };
    Ok(ages.iter().map(name).collect())
}

/// The program, the libraries that it may have beside it, and its firmware, which links lead to.
fn readable(program: &Path, binary: &Path, firmware: &[PathBuf]) -> Vec<PathBuf> {
    let mut readable = vec![program.to_path_buf(), binary.to_path_buf()];
    // A build that was unpacked somewhere has `bin`, `lib` and more in one directory, a wrapper
    // script maybe beside them. Where users keep other things, too, is no such directory.
    let around = binary.parent().filter(|dir| dir.ends_with("bin")).and_then(Path::parent);
    let shared =
        [std::env::var_os("HOME").map(PathBuf::from), Some(std::env::temp_dir()), Some("/usr/bin".into())];
    let is_its_own = |dir: &&Path| !shared.iter().flatten().any(|shared| shared.starts_with(dir));
    let beside = [program.parent(), binary.parent(), around].into_iter().flatten().filter(is_its_own);
    readable.extend(beside.map(Path::to_path_buf));
    readable.extend(firmware.iter().cloned());
    readable.extend(libraries(binary));
    readable.extend(firmware::files_in(firmware).iter().filter_map(|path| std::fs::canonicalize(path).ok()));
    readable
}

/// The directories of the libraries that a program is linked to.
fn libraries(binary: &Path) -> BTreeSet<PathBuf> {
    let paths = loaded_by(binary, &BTreeSet::new());
    paths
        .iter()
        .filter_map(|path| std::fs::canonicalize(path).ok()?.parent().map(Path::to_path_buf))
        .collect()
}

/// Returns the loader and the libraries that a program needs with these modules loaded, as the loader reports them.
pub(crate) fn loaded_by(binary: &Path, modules: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut command = Command::new(binary);
    // Preloading resolves the modules' libraries by the program's own search path.
    command.env("LD_PRELOAD", std::env::join_paths(modules).unwrap_or_default());
    let output = command.env("LD_TRACE_LOADED_OBJECTS", "1").stdin(Stdio::null()).output();
    let listing =
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    listing.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
}

fn find(program: &Path) -> Result<PathBuf> {
    if program.components().count() > 1 {
        return std::fs::canonicalize(program).with_context(|| format!("find {}", program.display()));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file()).with_context(|| {
        format!("{} is not on the PATH; on Debian: apt install qemu-system", program.display())
    })
}

/// The builds of a configuration: those it names, or all that are installed.
/// What can't be used is said.
pub fn offered(named: &[PathBuf]) -> (Vec<QemuBuild>, Vec<String>) {
    let (mut builds, mut said) = (vec![], vec![]);
    for program in named {
        match QemuBuild::probe(program).and_then(QemuBuild::with_former_names) {
            Ok(build) => builds.push(build),
            Err(error) => said.push(format!("{} is not offered: {error:#}", program.display())),
        }
    }
    if named.is_empty() {
        builds = discovery::installed();
    }
    (builds, said)
}
