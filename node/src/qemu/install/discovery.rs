//! The QEMUs that are installed on this machine. To know one, it has to be started; what came of that is kept, and
//! holds until the program or its firmware changes.

use crate::qemu::install::builds::QemuBuild;
use crate::xdg::{BaseDir, heddle_dir};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PROGRAM: &str = "qemu-system-";
/// Programs that are started at a time.
const AT_ONCE: usize = 4;

/// What is kept of a program.
#[derive(Serialize, Deserialize)]
struct Known {
    /// What its files were like.
    stamps: Vec<String>,
    build: QemuBuild,
}

/// All of the path that work, by their names.
pub(crate) fn installed() -> Vec<QemuBuild> {
    let programs: Vec<PathBuf> = programs().into_values().collect();
    let mut builds = vec![];
    for some in programs.chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            let looking: Vec<_> = some.iter().map(|program| scope.spawn(|| look_at(program))).collect();
            builds.extend(looking.into_iter().filter_map(|one| one.join().ok().flatten()));
        });
    }
    builds
}

/// The first program of each name on the path, as a shell would find it.
fn programs() -> BTreeMap<String, PathBuf> {
    let mut found = BTreeMap::new();
    let path = std::env::var_os("PATH").unwrap_or_default();
    for entry in
        std::env::split_paths(&path).filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        // `qemu-system-x86_64-microvm` is an x86_64 with fewer boards.
        let is_target = name.strip_prefix(PROGRAM).is_some_and(|target| !target.contains('-'));
        if is_target && entry.path().is_file() {
            found.entry(name).or_insert_with(|| entry.path());
        }
    }
    found
}

fn look_at(program: &Path) -> Option<QemuBuild> {
    let kept = program.file_name().and_then(|name| Some(cache()?.join(name)));
    let known =
        kept.as_ref().and_then(|kept| serde_json::from_slice::<Known>(&std::fs::read(kept).ok()?).ok());
    if let Some(known) =
        known.filter(|known| known.build.program == program && known.stamps == stamps(&known.build))
    {
        return Some(known.build);
    }
    let build = QemuBuild::probe(program).and_then(QemuBuild::with_former_names).ok()?;
    if let Some(kept) = kept {
        let known = Known { stamps: stamps(&build), build };
        // Without it the program is looked at again.
        let _ = write(&kept, &known);
        return Some(known.build);
    }
    Some(build)
}

fn write(to: &Path, known: &Known) -> std::io::Result<()> {
    let dir = to.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(dir)?;
    let new = tempfile::NamedTempFile::new_in(dir)?;
    serde_json::to_writer(&new, known)?;
    new.persist(to)?;
    Ok(())
}

/// What changes whenever one of a build's files does; another heddle may look for more.
fn stamps(build: &QemuBuild) -> Vec<String> {
    let of = |path: &Path| match std::fs::metadata(path) {
        Ok(found) => format!("{} {} {} {}", found.ino(), found.len(), found.ctime(), found.ctime_nsec()),
        Err(_) => String::new(),
    };
    let files = [&build.program, &build.binary].into_iter().chain(&build.firmware).chain(&build.readable);
    [env!("CARGO_PKG_VERSION").into()].into_iter().chain(files.map(|path| of(path))).collect()
}

/// Returns the directory that caches the results of probing QEMU programs.
fn cache() -> Option<PathBuf> {
    Some(heddle_dir(BaseDir::Cache)?.join("qemu"))
}
