//! Keeps a copy of each QEMU that makes a recording and is not installed, because its user will probably rebuild it in place.
//! A replay on the new build needs the old one as its baseline.
//!
//! ```text
//! qemu-copies/NAME/qemu-system-ARCH    a script that starts the copy with its modules
//! qemu-copies/NAME/bin/, lib/          the executable, and its modules
//! ```
//!
//! `NAME` is the [package](super::package) that was copied, because a rebuild may change only a module. A copy lacks the options
//! of a wrapper, so it is then named after the build.

use crate::qemu::install::builds::{Package, QemuBuild};
use crate::qemu::install::cache;
use crate::qemu::install::search::probe_command;
use anyhow::{Context, Result, bail, ensure};
use heddle_proto::Hash;
use heddle_proto::finding::shell_quote;
use heddle_proto::qemu::build_of_package;
use heddle_qemu::capabilities::arch_of_build;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The size of all copies, beyond which the least recently used ones are deleted.
const BYTES_MAX: u64 = 2 << 30;
/// The ends of the directories into which packages and `make install` put a QEMU.
const INSTALLED: [&str; 3] = ["usr/bin", "usr/local/bin", "usr/libexec"];
const STORES: [&str; 2] = ["/nix/store", "/gnu/store"];

/// Copies `build`, unless it is installed or has a copy. This call blocks.
pub(crate) fn keep(build: &QemuBuild) -> Result<()> {
    let needs_copy = !build.is_uploaded && !is_installed(&build.binary) && !contains(&build.program);
    let Some(root) = root().filter(|_| needs_copy) else { return Ok(()) };
    let package = Package::of(build)?;
    let name = if build.wrapper_options.is_empty() { &package.name } else { build.recorded_name() };
    let program = format!("qemu-system-{}", build.arch);
    let has_copy = || script(name, &program).is_some();
    let lock = (!has_copy()).then(|| cache::lock(&root));
    // Another recorder may have made the copy while this one waited.
    if lock.is_none() || has_copy() {
        return Ok(());
    }
    std::fs::create_dir_all(&root)?;
    let staging = tempfile::tempdir_in(&root)?;
    let executable = std::fs::read(&build.binary)?;
    ensure!(Hash::of(&executable) == build.hash, "the program is being rebuilt");
    let [bin, lib] = ["bin", "lib"].map(|name| staging.path().join(name));
    [&bin, &lib].into_iter().try_for_each(std::fs::create_dir)?;
    write_program(&bin.join(&build.binary_name), &executable)?;
    for module in &package.modules {
        std::fs::copy(module, lib.join(module.file_name().context("a module has no name")?))?;
    }
    let dir = root.join(name);
    let quoted = |path: &Path| shell_quote(&path.to_string_lossy());
    // These directories come last, so that a replay prefers the recording's firmware.
    let firmware = String::from_iter(build.firmware.iter().map(|dir| format!(" -L {}", quoted(dir))));
    let start = format!(
        "#!/bin/sh\nQEMU_MODULE_DIR={} exec {} \"$@\"{firmware}\n",
        quoted(&dir.join("lib")),
        quoted(&dir.join("bin").join(&build.binary_name))
    );
    write_program(&staging.path().join(&program), start.as_bytes())?;
    std::fs::rename(staging.path(), &dir)?;
    let trial = probe_command(&dir.join(&program)).arg("--version").output();
    if !trial.as_ref().is_ok_and(|output| output.status.success()) {
        std::fs::remove_dir_all(&dir)?;
        bail!("the copy does not start: {}", String::from_utf8_lossy(&trial?.stderr).trim());
    }
    delete_oldest(&root, &dir, BYTES_MAX)
}

/// Returns the script called `program` that starts the copy `name`, and marks that copy as used.
pub(super) fn script(name: &str, program: &str) -> Option<PathBuf> {
    let dir = root().filter(|_| !name.contains('/'))?.join(name);
    let script = Some(dir.join(program)).filter(|script| script.is_file())?;
    let _ = File::open(&dir).and_then(|dir| dir.set_modified(SystemTime::now()));
    Some(script)
}

/// Like [`script`], but accepts the copy of any package of the build `name`.
pub(super) fn script_of_build(name: &str, program: &str) -> Option<PathBuf> {
    script(name, program).or_else(|| {
        let copies = std::fs::read_dir(root()?).ok()?.flatten().flat_map(|dir| dir.file_name().into_string());
        script(&copies.filter(|copy| build_of_package(copy) == Some(name)).min()?, program)
    })
}

/// Returns whether `program` starts a copy.
pub(crate) fn contains(program: &Path) -> bool {
    root().is_some_and(|root| program.starts_with(root))
}

fn root() -> Option<PathBuf> {
    std::path::absolute(cache::directory("qemu-copies")?).ok()
}

fn is_installed(binary: &Path) -> bool {
    binary.parent().is_some_and(|dir| INSTALLED.iter().any(|end| dir.ends_with(end)))
        || STORES.iter().any(|store| binary.starts_with(store))
}

fn write_program(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o755).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Deletes the least recently used copies other than `kept`, until the rest fit into `bytes_max`.
fn delete_oldest(root: &Path, kept: &Path, bytes_max: u64) -> Result<()> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |dir: &Path| -> u64 {
        let files = ["bin", "lib"].into_iter().flat_map(|name| entries(&dir.join(name)));
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    };
    let is_copy = |dir: &std::fs::DirEntry| {
        let name = dir.file_name();
        let arch = name.to_str().and_then(arch_of_build);
        arch.is_some_and(|arch| dir.path().join(format!("qemu-system-{arch}")).is_file())
    };
    let mut copies = Vec::from_iter(
        entries(root)
            .filter(is_copy)
            .filter_map(|dir| Some((dir.metadata().ok()?.modified().ok()?, dir.path()))),
    );
    copies.sort_by(|a, b| b.cmp(a));
    let mut total = bytes(kept);
    for (_, dir) in copies.into_iter().filter(|(_, dir)| dir != kept) {
        total += bytes(&dir);
        if total > bytes_max {
            std::fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn deletes_the_least_recently_used_copies() {
        let root = tempfile::tempdir().unwrap();
        let names = ["qemu-arm-recent", "qemu-arm-older", "qemu-arm-oldest", "qemu-arm-kept", "foreign"];
        for (age, name) in names.into_iter().enumerate() {
            let dir = root.path().join(name);
            std::fs::create_dir_all(dir.join("bin")).unwrap();
            std::fs::write(dir.join("bin/qemu"), [0; 10]).unwrap();
            std::fs::write(dir.join("qemu-system-arm"), "").unwrap();
            File::open(dir)
                .unwrap()
                .set_modified(SystemTime::now() - Duration::from_secs(age as u64))
                .unwrap();
        }
        delete_oldest(root.path(), &root.path().join("qemu-arm-kept"), 25).unwrap();
        let is_left = names.map(|name| root.path().join(name).exists());
        assert_eq!(is_left, [true, false, false, true, true]);
    }
}
