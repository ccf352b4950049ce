//! Finds a QEMU's loadable modules: the shared objects that it opens on demand for devices such as virtio-gpu.

use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// The file name prefixes of the modules that a replay can load: accelerators, devices, and the modules that
/// devices depend on. Modules for displays, audio and network disks are left out, because a replay does not
/// use them and they need many large libraries.
const NEEDED: [&str; 5] = ["accel-", "chardev-", "hw-", "ui-opengl", "ui-spice-core"];

/// Values of `-device` that make QEMU load modules and exit. The first value loads one common module. The
/// second loads all device modules, and is only a fallback because QEMU can abort if it finds modules of
/// another QEMU build.
const PROBES: [&str; 2] = ["virtio-gpu-device,help", "help"];

/// A cache of the module directories of each QEMU on this host. Without it, every task of an archive batch
/// would start QEMU to find them.
static DIRECTORIES: LazyLock<Mutex<HashMap<PathBuf, BTreeSet<PathBuf>>>> = LazyLock::new(Mutex::default);

/// Returns the paths of all modules that a replay with this QEMU can load. `program` may be a wrapper script.
pub(super) fn loadable(program: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut modules = BTreeSet::new();
    for dir in directories(program)? {
        let context = || format!("cannot list QEMU's modules in {}", dir.display());
        for entry in std::fs::read_dir(&dir).with_context(context)? {
            modules.insert(entry.with_context(context)?.path());
        }
    }
    modules.retain(|path| is_needed(path));
    Ok(modules)
}

fn is_needed(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(".so") && NEEDED.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the directories from which a QEMU loads its modules. QEMU has no option that prints them, but glibc's loader
/// can log each file that it opens.
fn directories(program: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut known = DIRECTORIES.lock();
    if let Some(dirs) = known.get(program) {
        return Ok(dirs.clone());
    }
    let mut dirs = BTreeSet::new();
    for probe in PROBES {
        let output = Command::new(program)
            .args(["-device", probe])
            .env("LD_DEBUG", "files")
            .env_remove("LD_DEBUG_OUTPUT")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", program.display()))?;
        dirs = directories_in(&String::from_utf8_lossy(&output.stderr));
        if !dirs.is_empty() {
            break;
        }
    }
    known.insert(program.into(), dirs.clone());
    Ok(dirs)
}

/// Returns the directories of the modules that QEMU accepted, according to the output of `LD_DEBUG=files`.
fn directories_in(log: &str) -> BTreeSet<PathBuf> {
    // QEMU also looks in the system's module directory, which may belong to another QEMU build. Loading a
    // module of another build fails with an undefined `qemu_stamp_` symbol.
    let is_rejected = |path: &str| {
        log.lines().any(|line| line.contains(path) && line.contains("undefined symbol: qemu_stamp_"))
    };
    log.lines()
        .filter_map(|line| Some(line.split_once("calling init: ")?.1))
        .filter(|path| is_needed(Path::new(path)) && !is_rejected(path))
        .filter_map(|path| Path::new(path).parent().map(normalize))
        .collect()
}

/// Removes `..` components from a path without resolving symbolic links. The archive of a stored emulator
/// contains no links, so each file must be stored under the path that is used to open it, not under the
/// link's target.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => _ = normal.pop(),
            other => normal.push(other),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_the_directory_of_accepted_modules() {
        let log = "
            7:\tcalling init: /lib/libc.so.6
            7:\tcalling init: /opt/bin/../lib/qemu/hw-display-virtio-gpu.so
            7:\tcalling init: /usr/lib/qemu/hw-display-qxl.so
            7:\t/usr/lib/qemu/hw-display-qxl.so: error: symbol lookup error: undefined symbol: qemu_stamp_95 (fatal)";
        assert_eq!(directories_in(log), BTreeSet::from([PathBuf::from("/opt/lib/qemu")]));
    }
}
