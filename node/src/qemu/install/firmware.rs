//! Determines which firmware files QEMU loads implicitly, so that they can be stored with the recording.
//!
//! The set depends on the whole command line, so QEMU creates the machine once in a trial run. The names of
//! the files are then cached for similar command lines. Their contents are read again for every recording.

mod similar;
mod trial;

pub(crate) use similar::is_multiboot;
pub use trial::MachineError;

use crate::files::input_file;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::search::probe_command;
use crate::qemu::process::scratch::Scratch;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::command::{HostArgument, Plan};
use rustix::fs::{Access, access};
use std::path::{Path, PathBuf};

/// The directories in which QEMU searches for firmware during one run.
pub struct SearchPath {
    /// The directories that the run adds with `-L`.
    added: Vec<PathBuf>,
    /// All directories, in search order.
    all: Vec<PathBuf>,
}

impl SearchPath {
    /// Returns the search path of `build` when it runs `plan`.
    pub fn new(build: &QemuBuild, plan: &Plan) -> Result<SearchPath> {
        let added = plan.live.iter().filter_map(|argument| match argument {
            HostArgument::Append(option, dir) if option == "L" => Some(PathBuf::from(dir)),
            _ => None,
        });
        let added: Vec<PathBuf> = added.collect();
        // A wrapper may put its own directories first.
        let all = match build.is_wrapped() && !added.is_empty() {
            true => directories(&build.program, &added)?,
            false => [&added[..], &build.firmware].concat(),
        };
        Ok(SearchPath { added, all })
    }

    /// Returns the file that QEMU loads when it looks for the firmware `name`.
    pub fn find(&self, name: &Path) -> Option<PathBuf> {
        let mut paths = self.all.iter().map(|dir| dir.join(name));
        paths.find(|path| access(path, Access::READ_OK).is_ok())
    }

    /// Returns the `-L` options that give QEMU this search path.
    fn arguments(&self) -> Vec<String> {
        self.added.iter().flat_map(|dir| ["-L".into(), dir.display().to_string()]).collect()
    }

    /// Returns the files in the directories, except for the working directory, which mostly has other files.
    fn firmware_files(&self) -> Vec<PathBuf> {
        let working_dir = std::env::current_dir().ok();
        files_in(self.all.iter().filter(|dir| Some(*dir) != working_dir.as_ref()))
    }
}

/// Returns the name and contents of each firmware file that `build` loads while creating the machine in
/// `spec`, which was made from `plan`. `scratch` creates a directory with the machine's files. The guest is not started.
///
/// Fails with [`MachineError`] if QEMU rejects the machine. A machine that differs from an earlier one only in
/// the contents of its files is not tried again, so QEMU may still reject it when the recording starts.
pub fn find_loaded(
    build: &QemuBuild,
    spec: &QemuSpec,
    plan: &Plan,
    scratch: impl FnOnce() -> Result<Scratch>,
) -> Result<Vec<(String, Bytes)>> {
    let search_path = SearchPath::new(build, plan)?;
    let key = similar::key(build, spec, plan, &search_path);
    let names = match key.and_then(similar::get) {
        Some(names) if names.iter().all(|name| search_path.find(name.as_ref()).is_some()) => names,
        _ => {
            let mut names = trial::loaded_names(build, spec, &search_path, scratch()?)?;
            // Newer QEMUs look for device trees in a subdirectory, which a recording cannot represent.
            names.retain(|name| !name.contains('/') && search_path.find(name.as_ref()).is_some());
            if let Some(key) = key {
                similar::put(key, &names);
            }
            names
        }
    };
    let read = |name: String| {
        let path =
            search_path.find(name.as_ref()).with_context(|| format!("cannot find the firmware {name}"))?;
        Ok((name, input_file::read(&path)?.into()))
    };
    names.into_iter().map(read).collect()
}

/// Returns the directories in which `program` searches for firmware if it is given `added` with `-L`, in
/// search order.
pub(super) fn directories(program: &Path, added: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let output = probe_command(program)
        .args(added.iter().flat_map(|dir| [Path::new("-L"), dir]))
        .args(["-L", "help"])
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    ensure!(output.status.success(), "cannot find QEMU's firmware: `{} -L help` failed", program.display());
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(PathBuf::from).collect())
}

/// Returns the files in `directories`, sorted by name within each directory. Symbolic links to files are
/// included.
pub(super) fn files_in<'a>(directories: impl IntoIterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
    let mut files = vec![];
    for directory in directories {
        let Ok(entries) = std::fs::read_dir(directory) else { continue };
        let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort();
        files.extend(paths.into_iter().filter(|path| path.is_file()));
    }
    files
}
