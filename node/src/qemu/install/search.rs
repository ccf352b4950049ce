//! Resolves the name or path of a QEMU program as a shell does, but skips stand-ins.

use crate::qemu::install::stand_in::is_stand_in;
use anyhow::{Context, Result, anyhow};
use rustix::fs::{Access, access};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The environment variable that is set while Heddle inspects a program. A program that would call
/// `heddle record qemu` then prints [`STAND_IN_ANSWER`] and exits, so an inspection never recurses.
pub const PROBE_VARIABLE: &str = "HEDDLE_PROBE";
/// The line that a stand-in prints on standard output if [`PROBE_VARIABLE`] is set.
pub const STAND_IN_ANSWER: &str = "heddle stand-in";
/// The directories that `execvp` searches if `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Returns the programs that `program` may refer to, in order of preference. Heddle's own stand-ins are left
/// out, but a user's script that acts as one can be recognized only by running it.
pub(super) fn candidates(program: &Path) -> Result<impl Iterator<Item = PathBuf> + use<>> {
    let given = (program.components().count() > 1)
        .then(|| program.metadata().and_then(|_| std::path::absolute(program)).map(follow_link_to_qemu));
    let given = given.transpose().with_context(|| format!("cannot find {}", program.display()))?;
    let name = given.as_deref().unwrap_or(program).file_name().unwrap_or_default().to_owned();
    // Only a regular file is read, because opening a pipe would block.
    Ok(given.filter(|path| !path.is_file() || !is_stand_in(path)).into_iter().chain(on_path(name)))
}

/// Returns the error for a `program` that has no candidate other than stand-ins.
pub(super) fn not_found(program: &Path) -> anyhow::Error {
    let problem = match program.components().count() > 1 {
        true => "is a stand-in, and no real QEMU of that name is on the PATH",
        false => "is not on the PATH",
    };
    anyhow!("{} {problem}; on Debian: apt install qemu-system", program.display())
}

/// Returns the absolute paths of the programs called `name` on the `PATH`, except Heddle's stand-ins.
pub(super) fn on_path(name: OsString) -> impl Iterator<Item = PathBuf> {
    on_path_unresolved(name).map(follow_link_to_qemu)
}

/// Like [`on_path`], but returns a link itself, so that each path ends in `name`.
pub(super) fn on_path_unresolved(name: OsString) -> impl Iterator<Item = PathBuf> {
    let paths =
        path_directories().into_iter().filter_map(move |dir| std::path::absolute(dir.join(&name)).ok());
    paths.filter(|path| is_real_program(path))
}

/// Returns whether `path` is an executable file, and not one of Heddle's stand-ins.
pub(super) fn is_real_program(path: &Path) -> bool {
    path.is_file() && access(path, Access::EXEC_OK).is_ok() && !is_stand_in(path)
}

/// Returns the directories on the `PATH`.
pub(super) fn path_directories() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into())).collect()
}

/// Resolves a symbolic link to a QEMU executable, so that all links to it share one probe. Other links are
/// kept, because a wrapper may choose the QEMU by the name under which it was started.
fn follow_link_to_qemu(path: PathBuf) -> PathBuf {
    let is_qemu = |target: &PathBuf| file_name(target).starts_with("qemu") && is_elf(target);
    std::fs::canonicalize(&path).ok().filter(is_qemu).unwrap_or(path)
}

/// Returns the last component of `path`, or an empty string if it is not valid UTF-8.
pub(super) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// Returns whether `path` is an ELF file, as opposed to a script.
pub(super) fn is_elf(path: &Path) -> bool {
    let mut magic = [0; 4];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
        && magic == *b"\x7fELF"
}

/// Returns a command that runs `program` in order to inspect it.
pub(super) fn probe_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env(PROBE_VARIABLE, "1").stdin(Stdio::null());
    command
}

/// Returns whether the output of a [`probe_command`] shows that the program is a stand-in.
pub(super) fn is_stand_in_answer(stdout: &[u8]) -> bool {
    String::from_utf8_lossy(stdout).lines().any(|line| line == STAND_IN_ANSWER)
}
