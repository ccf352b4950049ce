//! Runs a QEMU program to learn its version, its executable, its firmware, its machine types and its options.

use crate::host::xdg;
use crate::qemu::install::builds::{QemuBuild, arch_in_name};
use crate::qemu::install::search::{self, is_elf, is_stand_in_answer, probe_command};
use crate::qemu::install::{cache, firmware, loader, questions};
use crate::qemu::process::ring::{Ring, TapMode, write_tap};
use anyhow::{Context, Result, bail, ensure};
use heddle_proto::Hash;
use heddle_qemu::capabilities::{Capabilities, UNKNOWN_ARCH};
use heddle_qemu::log::Dialect;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The error for a program that calls `heddle record qemu` instead of running QEMU.
#[derive(Debug, thiserror::Error)]
#[error("the program is a stand-in for QEMU")]
struct StandIn;

impl QemuBuild {
    /// Identifies the QEMU that `program` refers to; see [`super::discovery::find`]. The result is cached
    /// until the QEMU or its firmware changes.
    pub fn probe(program: &Path) -> Result<QemuBuild> {
        first_real(search::candidates(program)?, verified).unwrap_or_else(|| Err(search::not_found(program)))
    }
}

/// Applies `probe` to `programs` in order, and returns the result for the first that is not a stand-in.
pub(super) fn first_real(
    programs: impl Iterator<Item = PathBuf>,
    probe: fn(&Path) -> Result<QemuBuild>,
) -> Option<Result<QemuBuild>> {
    programs
        .map(|path| probe(&path))
        .find(|result| !result.as_ref().is_err_and(|error| error.is::<StandIn>()))
}

/// Returns the build of `program`. Runs the program only if the cache has no valid entry.
pub(super) fn cached(program: &Path) -> Result<QemuBuild> {
    if let Some(build) = cache::get(program) {
        return Ok(build);
    }
    // Many recorders may start at once, and only one needs to probe. A script gets no lock, because it might
    // call Heddle, which would then wait for the same lock.
    let _lock = is_elf(program).then(|| cache::lock(program));
    cache::get(program).map_or_else(|| run(program), Ok)
}

/// Like [`cached`], but checks that a wrapper still starts the same QEMU with the same firmware and options.
/// A wrapper can choose these from its environment, which the cache does not track.
pub(super) fn verified(program: &Path) -> Result<QemuBuild> {
    let Some(build) = cache::get(program).filter(QemuBuild::is_wrapped) else { return cached(program) };
    let TappedRun { stdout, binary, wrapper_options, .. } = run_with_tap(program, &["-L", "help"])?;
    let is_same = binary.as_ref() == Some(&build.binary)
        && wrapper_options == build.wrapper_options
        && stdout.lines().map(Path::new).eq(&build.firmware);
    if is_same { Ok(build) } else { run(program) }
}

/// Probes `program`, and caches the result.
fn run(program: &Path) -> Result<QemuBuild> {
    let TappedRun { stdout, stderr, binary: tapped, wrapper_options, scripts } =
        run_with_tap(program, &["--version"])?;
    let version = stdout
        .lines()
        .find_map(|line| line.strip_prefix("QEMU emulator version "))
        .and_then(|rest| rest.split_whitespace().next())
        .with_context(|| {
            format!(
                "`{} --version` did not print a QEMU version: {:?}",
                program.display(),
                (stdout.clone() + &stderr).trim()
            )
        })?;
    let is_tapped = tapped.is_some();
    ensure!(
        is_tapped || is_elf(program),
        "{} is not an ELF executable, and the QEMU that it starts does not load Heddle's tap library; specify that QEMU's executable directly",
        program.display()
    );
    let binary = tapped.unwrap_or_else(|| program.into());
    let binary_name = binary.file_name().unwrap_or_default().to_string_lossy().into_owned();
    std::thread::scope(|scope| {
        let machines = scope.spawn(|| probe_command(program).args(["-machine", "help"]).output());
        let missing_options = scope.spawn(|| questions::missing_options(program));
        let firmware = firmware::directories(program, &[])?;
        // A wrapper may add options that need a machine, and the executable may not start without its wrapper.
        let recorded = questions::record_nothing(&binary)
            .or_else(|| questions::record_nothing(Some(program).filter(|program| *program != binary)?));
        // Without its modules, the executable of QEMU 7 cannot record. It can still be packed with them.
        let arch = recorded.as_ref().map_or_else(|| arch_in_name(&binary_name), |recorded| &recorded.arch);
        let known = Capabilities::new(version, arch).dialect().map(Dialect::version);
        let mut build = QemuBuild {
            name: String::new(),
            former_names: vec![],
            package: None,
            hash: Hash::ZERO,
            machine_types: BTreeMap::new(),
            readable: [readable(program, &binary, &firmware), scripts].concat(),
            firmware,
            program: program.into(),
            wrapper_options,
            binary: binary.clone(),
            arch: arch.into(),
            log_version: recorded
                .as_ref()
                .and_then(|recorded| recorded.log_version)
                .filter(|own| Some(*own) != known),
            missing_options: missing_options.join().expect("running a command does not panic")?,
            binary_name: binary_name.clone(),
            version: version.into(),
            is_tapped,
            has_symbols: is_tapped && questions::has_symbols(&binary),
            has_plugins: false,
            plugin_api: None,
            is_uploaded: false,
        };
        build.plugin_api = build.log_version.and_then(|_| questions::plugin_api(program));
        let stamps = cache::stamps(&build);
        let bytes = std::fs::read(&build.binary)
            .with_context(|| format!("cannot read {}", build.binary.display()))?;
        build.hash = Hash::of(&bytes);
        build.has_plugins = memchr::memmem::find(&bytes, b"qemu_plugin_tb_n_insns\0").is_some();
        build.name = build.name_with(arch, build.hash);
        let machines = machines.join().expect("running a command does not panic");
        let machines = machines.with_context(|| format!("cannot start {}", program.display()))?;
        ensure!(
            machines.status.success(),
            "`{} -machine help` failed ({})",
            program.display(),
            machines.status
        );
        build.machine_types = parse_machine_types(&String::from_utf8_lossy(&machines.stdout));
        // The empty recording may have failed only because of the host.
        let is_identified =
            recorded.is_some() || (known.is_some() && arch != UNKNOWN_ARCH && !arch.contains('-'));
        // A dynamically linked QEMU may have failed to load the tap only because of this process's `TMPDIR`.
        if (is_tapped || libraries(&build.binary).is_empty()) && is_identified {
            cache::put(&build, stamps);
        }
        Ok(build)
    })
}

/// The results of [`run_with_tap`].
struct TappedRun {
    stdout: String,
    stderr: String,
    /// The executable that a wrapper finally started, if the tap was loaded.
    binary: Option<PathBuf>,
    /// See [`QemuBuild::wrapper_options`].
    wrapper_options: Vec<String>,
    /// The scripts that ran before QEMU. A wrapper may start another wrapper.
    scripts: Vec<PathBuf>,
}

/// Runs `program` with the tap preloaded.
fn run_with_tap(program: &Path, arguments: &[&str]) -> Result<TappedRun> {
    let dir = tempfile::tempdir().context("cannot create a scratch directory")?;
    let ring_path = dir.path().join("ring");
    let ring = Ring::create(&ring_path, TapMode::Replay, Dialect::Qemu7)?;
    let passed = tempfile::NamedTempFile::new_in(&dir).context("cannot create a scratch file")?;
    let mut command = probe_command(program);
    let tap = write_tap(dir.path())?;
    if tap.is_relative() {
        command.current_dir(dir.path());
    }
    let output = command
        .args(arguments)
        .env("LD_PRELOAD", tap)
        .env("HEDDLE_TAP_RING", &ring_path)
        .env("HEDDLE_TAP_ARGUMENTS", passed.path())
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    if is_stand_in_answer(&output.stdout) {
        bail!(StandIn);
    }
    let binary = Some(ring.program()?).filter(|binary| !binary.as_os_str().is_empty());
    let passed = String::from_utf8_lossy(&std::fs::read(&passed).unwrap_or_default()).into_owned();
    let (before, passed) = passed.rsplit_once('\0').unwrap_or_default();
    // An interpreter gets its script as the first argument that is not an option.
    let scripts = before.split('\0').filter_map(|words| words.lines().find(|word| !word.starts_with('-')));
    let scripts = scripts.map(PathBuf::from).filter(|path| path.is_absolute() && is_script(path)).collect();
    let mut words = passed.lines().filter(|word| *word != "--version");
    let mut wrapper_options = vec![];
    while let Some(word) = words.next() {
        match word {
            "-L" => _ = words.next(),
            _ => wrapper_options.push(word.into()),
        }
    }
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(TappedRun { stdout, stderr, binary, wrapper_options, scripts })
}

fn is_script(path: &Path) -> bool {
    let mut start = [0; 2];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == *b"#!"
}

/// Parses the output of `-machine help` into the versioned name of each machine type. The empty key stands
/// for the default.
fn parse_machine_types(listing: &str) -> BTreeMap<String, String> {
    let mut types = BTreeMap::new();
    for line in listing.lines().filter(|line| !line.starts_with("Supported machines")) {
        let Some(name) = line.split_whitespace().next() else { continue };
        let alias = line.split_once("(alias of ").and_then(|(_, rest)| rest.split(')').next());
        for key in [Some(name), line.contains("(default)").then_some("")].into_iter().flatten() {
            types.entry(key.into()).or_insert_with(|| alias.unwrap_or(name).into());
        }
    }
    types
}

/// Returns the paths that a sandboxed QEMU must be able to read: its executable, libraries and firmware,
/// including the targets of symbolic links.
fn readable(program: &Path, binary: &Path, firmware: &[PathBuf]) -> Vec<PathBuf> {
    let mut readable = vec![program.to_path_buf(), binary.to_path_buf()];
    readable.extend(nearby_directories(program, binary, xdg::home_dir().as_deref()));
    readable.extend(firmware.iter().cloned());
    readable.extend(libraries(binary));
    readable.extend(firmware::files_in(firmware).iter().filter_map(|path| std::fs::canonicalize(path).ok()));
    readable
}

/// Returns the directories around a QEMU that it may read.
///
/// A QEMU that was unpacked from an archive has `bin`, `lib` and possibly a wrapper script in one directory. It may
/// read that directory, unless the directory is or contains a general-purpose one such as the user's home.
fn nearby_directories(program: &Path, binary: &Path, home: Option<&Path>) -> Vec<PathBuf> {
    let prefix = binary.parent().filter(|dir| dir.ends_with("bin")).and_then(Path::parent);
    let shared = [home.map(Path::to_path_buf), Some(std::env::temp_dir()), Some("/usr/bin".into())];
    let is_dedicated = |dir: &&Path| !shared.iter().flatten().any(|shared| shared.starts_with(dir));
    // ~/.local also holds the user's recordings and keys, so only the directories for QEMU's modules are readable.
    let local = home.map(|home| home.join(".local")).map(|local| local.canonicalize().unwrap_or(local));
    let narrow = |dir: &Path| match local.as_deref() == Some(dir) {
        true => vec![dir.join("lib"), dir.join("lib64")],
        // A link leads out of the directory, and the sandbox would not follow it to the modules.
        false => {
            [dir.into()].into_iter().chain(Some(dir.join("lib")).filter(|lib| lib.is_symlink())).collect()
        }
    };
    [program.parent(), binary.parent(), prefix]
        .into_iter()
        .flatten()
        .filter(is_dedicated)
        .flat_map(narrow)
        .collect()
}

/// Returns the directories of the shared libraries that `binary` links to.
fn libraries(binary: &Path) -> BTreeSet<PathBuf> {
    let paths = loader::linked(binary, &BTreeSet::new(), None);
    paths
        .iter()
        .filter_map(|path| std::fs::canonicalize(path).ok()?.parent().map(Path::to_path_buf))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qemu_may_read_its_own_prefix_but_not_the_users_data() {
        for (binary, file, expected) in [
            ("/home/ann/qemu/bin/qemu", "/home/ann/qemu/share/rom", true),
            ("/home/ann/bin/qemu", "/home/ann/.ssh/key", false),
            ("/home/ann/.local/bin/qemu", "/home/ann/.local/share/heddle/store", false),
            ("/home/ann/.local/bin/qemu", "/home/ann/.local/lib/qemu/module.so", true),
        ] {
            let readable = nearby_directories(binary.as_ref(), binary.as_ref(), Some("/home/ann".as_ref()));
            assert_eq!(
                readable.iter().any(|dir| Path::new(file).starts_with(dir)),
                expected,
                "{binary}: {file}"
            );
        }
    }
}
