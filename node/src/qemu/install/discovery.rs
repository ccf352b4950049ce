//! Finds the QEMU programs on the `PATH`. Probing a program requires running it, so the result is cached
//! until the program or its firmware changes.

use crate::qemu::install::builds::QemuBuild;
use crate::xdg::{BaseDir, heddle_dir};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PROGRAM: &str = "qemu-system-";
/// The number of programs that are probed in parallel.
const PARALLEL_PROBES: usize = 4;

/// The cached result of probing a program.
#[derive(Serialize, Deserialize)]
struct CacheEntry {
    /// The metadata of the program's files at the time of the probe.
    stamps: Vec<String>,
    build: QemuBuild,
}

/// Returns all working QEMU programs on the `PATH`, sorted by file name.
pub(crate) fn installed() -> Vec<QemuBuild> {
    let programs: Vec<PathBuf> = programs().into_values().collect();
    let mut builds = vec![];
    for batch in programs.chunks(PARALLEL_PROBES) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch.iter().map(|program| scope.spawn(|| probe_cached(program))).collect();
            builds.extend(threads.into_iter().filter_map(|handle| handle.join().ok().flatten()));
        });
    }
    builds
}

/// Returns the first QEMU program of each name on the `PATH`, as a shell would find it.
fn programs() -> BTreeMap<String, PathBuf> {
    let mut found = BTreeMap::new();
    let path = std::env::var_os("PATH").unwrap_or_default();
    for entry in
        std::env::split_paths(&path).filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        // Skip variants such as `qemu-system-x86_64-microvm`, which is an x86_64 QEMU with fewer boards.
        let is_target = name.strip_prefix(PROGRAM).is_some_and(|target| !target.contains('-'));
        if is_target && entry.path().is_file() {
            found.entry(name).or_insert_with(|| entry.path());
        }
    }
    found
}

fn probe_cached(program: &Path) -> Option<QemuBuild> {
    let cache_path = program.file_name().and_then(|name| Some(cache()?.join(name)));
    let entry = cache_path
        .as_ref()
        .and_then(|cache_path| serde_json::from_slice::<CacheEntry>(&std::fs::read(cache_path).ok()?).ok());
    if let Some(entry) =
        entry.filter(|entry| entry.build.program == program && entry.stamps == stamps(&entry.build))
    {
        return Some(entry.build);
    }
    let build = QemuBuild::probe(program).and_then(QemuBuild::with_former_names).ok()?;
    if let Some(cache_path) = cache_path {
        let entry = CacheEntry { stamps: stamps(&build), build };
        // If the cache cannot be written, the program is simply probed again next time.
        let _ = write(&cache_path, &entry);
        return Some(entry.build);
    }
    Some(build)
}

fn write(to: &Path, entry: &CacheEntry) -> std::io::Result<()> {
    let dir = to.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(dir)?;
    let new = tempfile::NamedTempFile::new_in(dir)?;
    serde_json::to_writer(&new, entry)?;
    new.persist(to)?;
    Ok(())
}

/// Returns values that change whenever one of the build's files changes. They include Heddle's version,
/// because another version may probe for more details.
fn stamps(build: &QemuBuild) -> Vec<String> {
    let stamp = |path: &Path| match std::fs::metadata(path) {
        Ok(metadata) => {
            format!("{} {} {} {}", metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
        }
        Err(_) => String::new(),
    };
    let files = [&build.program, &build.binary].into_iter().chain(&build.firmware).chain(&build.readable);
    [env!("CARGO_PKG_VERSION").into()].into_iter().chain(files.map(|path| stamp(path))).collect()
}

/// Returns the directory that caches the results of probing QEMU programs.
fn cache() -> Option<PathBuf> {
    Some(heddle_dir(BaseDir::Cache)?.join("qemu"))
}
