//! Asks glibc's dynamic loader for the files that a QEMU loads: its shared libraries, and its modules, which it opens on demand
//! for devices such as virtio-gpu. QEMU has no option that prints them, but the loader can log each file that it opens.

use crate::qemu::install::search::probe_command;
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::process::Stdio;

/// The file name prefixes of the modules that a replay can load: accelerators, devices, and the modules that
/// devices depend on. Modules for displays, audio and network disks are left out, because a replay does not
/// use them and they need many large libraries.
const NEEDED: [&str; 5] = ["accel-", "chardev-", "hw-", "ui-opengl", "ui-spice-core"];

/// Values of `-device` that make QEMU load modules and exit. The first value loads all of them, but QEMU can then abort if it
/// finds modules of another build. The second is the fallback, and loads one common module.
const PROBES: [&str; 2] = ["help", "virtio-gpu-device,help"];

/// The files that a replay can load, apart from the executable.
pub(super) struct Loaded {
    pub(super) modules: BTreeSet<PathBuf>,
    /// The dynamic loader, and the shared libraries of the executable and the modules.
    pub(super) libraries: BTreeSet<PathBuf>,
}

/// Returns the files that the executable `binary` loads when `program` starts it. `program` may be a wrapper script.
pub(super) fn list(program: &Path, binary: &Path) -> Result<Loaded> {
    let mut log = String::new();
    for probe in PROBES {
        let output = probe_command(program)
            .args(["-device", probe])
            .env("LD_DEBUG", "files,libs")
            .env_remove("LD_DEBUG_OUTPUT")
            // A replay does not inherit this variable.
            .env_remove("LD_PRELOAD")
            .stdout(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", program.display()))?;
        log += &String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            break;
        }
    }
    let mut modules = accepted_modules(&log);
    // QEMU searches several directories, and takes the first module of each name.
    let mut others = modules_beside(&modules)?;
    others.retain(|other| modules.iter().all(|module| module.file_name() != other.file_name()));
    modules.extend(others);
    let mut libraries = linked(binary, &modules, library_path(&log));
    libraries.extend(loaded_at_start(&log, binary));
    Ok(Loaded { modules, libraries })
}

/// Returns all modules that a replay can load from the directories of `modules`.
pub(super) fn modules_beside(modules: &BTreeSet<PathBuf>) -> Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for dir in BTreeSet::from_iter(modules.iter().filter_map(|module| module.parent())) {
        let context = || format!("cannot list QEMU's modules in {}", dir.display());
        for entry in std::fs::read_dir(dir).with_context(context)? {
            found.insert(entry.with_context(context)?.path());
        }
    }
    found.retain(|path| is_needed(path) && path.is_file());
    Ok(found)
}

/// Returns the paths of the dynamic loader and of the shared libraries that `binary` and `modules` need. `library_path`
/// replaces this process's `LD_LIBRARY_PATH`.
pub(super) fn linked(
    binary: &Path,
    modules: &BTreeSet<PathBuf>,
    library_path: Option<&str>,
) -> BTreeSet<PathBuf> {
    let mut command = probe_command(binary);
    // A static executable has no loader, and would start a guest without this argument.
    command.arg("--version");
    // Preload the modules, so that the loader also lists the libraries that they need. The loader then looks
    // for those libraries in the search path of `binary`.
    command.env("LD_PRELOAD", std::env::join_paths(modules).unwrap_or_default());
    command.envs(library_path.map(|path| ("LD_LIBRARY_PATH", path)));
    let output = command.env("LD_TRACE_LOADED_OBJECTS", "1").output();
    let listing =
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    // A line has the form `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`.
    let paths = listing.lines().filter_map(|line| line.rsplit_once(" (0x")?.0.rsplit(" => ").next());
    paths.filter(|path| path.contains('/')).map(|path| path.trim_start().into()).collect()
}

fn is_needed(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(".so") && NEEDED.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the files that the loader has initialized, according to its log.
fn initialized(log: &str) -> impl Iterator<Item = &str> {
    log.lines().filter_map(|line| Some(line.split_once("calling init: ")?.1))
}

/// Returns the modules that QEMU accepted, according to the loader's log.
fn accepted_modules(log: &str) -> BTreeSet<PathBuf> {
    // QEMU also looks in the system's module directory, which may belong to another QEMU build. Loading a
    // module of another build fails with an undefined `qemu_stamp_` symbol.
    let rejections =
        Vec::from_iter(log.lines().filter(|line| line.contains("undefined symbol: qemu_stamp_")));
    initialized(log)
        .filter(|path| is_needed(Path::new(path)) && !rejections.iter().any(|line| line.contains(path)))
        .map(|path| normalize(Path::new(path)))
        .collect()
}

/// Returns the libraries with which `binary` started, including those that a wrapper preloads. The log also has those of the
/// wrapper's shell.
fn loaded_at_start(log: &str, binary: &Path) -> BTreeSet<PathBuf> {
    let is_qemu = |program: &Path| {
        program.file_name() == binary.file_name() || program.canonicalize().is_ok_and(|path| path == binary)
    };
    let parts = Vec::from_iter(log.split("transferring control: "));
    let start = parts.windows(2).find(|pair| pair[1].lines().next().map(Path::new).is_some_and(is_qemu));
    start.into_iter().flat_map(|pair| initialized(pair[0])).map(PathBuf::from).collect()
}

/// Returns the `LD_LIBRARY_PATH` that the loader has last searched, which a wrapper may have set.
fn library_path(log: &str) -> Option<&str> {
    let search = log.lines().rev().find_map(|line| line.strip_suffix("(LD_LIBRARY_PATH)"))?;
    Some(search.split_once("search path=")?.1.trim_end())
}

/// Removes `..` components from a path without resolving symbolic links. The archive of a stored emulator
/// contains no links, so each file must be stored under the path that is used to open it, not under the
/// link's target.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir if path.is_absolute() => _ = normal.pop(),
            other => normal.push(other),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "
        7:\t search path=/of/shell\t\t(LD_LIBRARY_PATH)
        7:\tcalling init: /lib/libtinfo.so.6
        7:\ttransferring control: /bin/sh
        7:\t search path=/opt/my lib:/of/shell\t\t(LD_LIBRARY_PATH)
        7:\t search path=/lib\t\t(system search path)
        7:\tcalling init: /lib/libc.so.6
        7:\tcalling init: /opt/my lib/preloaded.so
        7:\ttransferring control: /opt/bin/qemu
        7:\tcalling init: /opt/bin/../lib/qemu/hw-display-virtio-gpu.so
        7:\tcalling init: /opt/bin/../lib/qemu/ui-gtk.so
        7:\tcalling init: /usr/lib/qemu/hw-display-qxl.so
        7:\t/usr/lib/qemu/hw-display-qxl.so: error: symbol lookup error: undefined symbol: qemu_stamp_95 (fatal)";

    #[test]
    fn finds_only_accepted_modules() {
        assert_eq!(accepted_modules(LOG), ["/opt/lib/qemu/hw-display-virtio-gpu.so".into()].into());
    }

    #[test]
    fn finds_the_libraries_of_qemu_but_not_of_its_wrapper() {
        let expected = ["/lib/libc.so.6", "/opt/my lib/preloaded.so"].map(PathBuf::from);
        assert_eq!(loaded_at_start(LOG, "/opt/bin/qemu".as_ref()), expected.into());
        assert_eq!(library_path(LOG), Some("/opt/my lib:/of/shell"));
    }
}
