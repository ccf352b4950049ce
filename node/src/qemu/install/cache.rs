//! Caches the results of probing QEMU programs, in memory and in the user's cache directory.
//!
//! An entry is valid until one of the program's files changes. It also records where the program is, so that
//! a later command can find a QEMU that is not on the `PATH`. If the directory cannot be written, each process
//! probes for itself.

use crate::host::xdg::{BaseDir, heddle_dir};
use crate::qemu::install::builds::QemuBuild;
use heddle_proto::Hash;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The entries that this process has read or written, by program.
static IN_MEMORY: Mutex<BTreeMap<PathBuf, Entry>> = Mutex::new(BTreeMap::new());

/// The number of replaced builds that an entry remembers.
const REPLACED_MAX: usize = 100;

/// The cached result of probing a program.
#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    /// The user who owned the program at the time of the probe.
    owner: u32,
    /// The result of [`stamps`] at the time of the probe.
    stamps: Vec<String>,
    build: QemuBuild,
    /// The names of the builds that were at this path before, newest first.
    #[serde(default)]
    replaced: Vec<String>,
}

/// Returns the cached build of `program`, unless one of its files has changed.
pub(super) fn get(program: &Path) -> Option<QemuBuild> {
    let is_valid = |entry: &Entry| entry.build.program == program && entry.stamps == stamps(&entry.build);
    let in_memory = IN_MEMORY.lock().get(program).cloned();
    let entry = in_memory.filter(is_valid).or_else(|| read(&entry_path(program)?).filter(is_valid))?;
    IN_MEMORY.lock().insert(program.into(), entry.clone());
    Some(entry.build)
}

/// Caches `build`, and removes the entries of deleted programs. The caller must take `stamps` before it reads
/// the build's files, so that a concurrent change invalidates the entry.
pub(super) fn put(build: &QemuBuild, stamps: Vec<String>) {
    let Ok(metadata) = build.program.metadata() else { return };
    let previous = entry_path(&build.program).and_then(|path| read::<Entry>(&path));
    let names = previous.into_iter().flat_map(|entry| [entry.build.name].into_iter().chain(entry.replaced));
    let replaced = names.filter(|name| *name != build.name).take(REPLACED_MAX).collect();
    let entry = Entry { owner: metadata.uid(), stamps, build: build.clone(), replaced };
    for (path, _) in stored().filter(|(_, entry)| entry.build.program.try_exists().is_ok_and(|is| !is)) {
        let _ = std::fs::remove_file(path);
    }
    if let Some(path) = entry_path(&build.program) {
        let _ = write(&path, &entry);
    }
    IN_MEMORY.lock().insert(build.program.clone(), entry);
}

/// Returns the builds that have been probed and whose programs still exist. A build may be out of date.
pub(super) fn remembered() -> Vec<QemuBuild> {
    entries().map(|entry| entry.build).collect()
}

/// Returns the programs that are or once were the build `name`.
pub(super) fn programs_once_named(name: &str) -> impl Iterator<Item = PathBuf> {
    let had_name =
        move |entry: &Entry| entry.build.name == name || entry.replaced.iter().any(|old| old == name);
    entries().filter(had_name).map(|entry| entry.build.program)
}

fn entries() -> impl Iterator<Item = Entry> {
    let mut entries: BTreeMap<PathBuf, Entry> = IN_MEMORY.lock().clone();
    entries.extend(stored().map(|(_, entry)| (entry.build.program.clone(), entry)));
    // The caller runs these programs although nobody named them. Another user may have created a program in
    // the place of a deleted one, for example under /tmp.
    let has_same_owner =
        |entry: &Entry| entry.build.program.metadata().is_ok_and(|now| now.uid() == entry.owner);
    entries.into_values().filter(has_same_owner)
}

/// Waits until no other process probes a program with this file name. Returns the lock, if one can be taken.
pub(crate) fn lock(program: &Path) -> Option<File> {
    let dir = directory("qemu-locks")?;
    std::fs::create_dir_all(&dir).ok()?;
    let file = File::create(dir.join(program.file_name()?)).ok()?;
    flock(&file, FlockOperation::LockExclusive).ok()?;
    Some(file)
}

/// Returns values that change whenever one of the build's files changes. They include Heddle's version,
/// because another version may probe for more details.
pub(super) fn stamps(build: &QemuBuild) -> Vec<String> {
    // The directories around the program often hold unrelated files that change, such as test results.
    let is_unrelated = |path: &PathBuf| build.program.starts_with(path) || build.binary.starts_with(path);
    let readable = build.readable.iter().filter(|path| !is_unrelated(path));
    let files = [&build.program, &build.binary].into_iter().chain(&build.firmware).chain(readable);
    [env!("CARGO_PKG_VERSION").into()].into_iter().chain(files.map(|path| stamp(path))).collect()
}

/// Returns a value that changes whenever the file at `path` changes.
pub(super) fn stamp(path: &Path) -> String {
    match std::fs::metadata(path) {
        Ok(metadata) => {
            format!("{} {} {} {}", metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
        }
        Err(_) => String::new(),
    }
}

/// Returns the path of a subdirectory of Heddle's cache directory.
pub(crate) fn directory(name: &str) -> Option<PathBuf> {
    Some(heddle_dir(BaseDir::Cache)?.join(name))
}

/// Reads a cache file. Returns `None` if it is missing or invalid.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// Replaces a cache file atomically.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> std::io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(dir)?;
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(&serde_json::to_vec(value)?)?;
    new.persist(path)?;
    Ok(())
}

fn entries_directory() -> Option<PathBuf> {
    directory("qemu-builds")
}

fn entry_path(program: &Path) -> Option<PathBuf> {
    Some(entries_directory()?.join(Hash::of(program.as_os_str().as_encoded_bytes()).to_string()))
}

/// Returns the entries in the cache directory, each with the path of its file.
fn stored() -> impl Iterator<Item = (PathBuf, Entry)> {
    let files = entries_directory().and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten();
    files.flatten().filter_map(|file| Some((file.path(), read(&file.path())?)))
}
