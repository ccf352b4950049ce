//! Sorts the values of `--guest` into bare-metal programs and the directory of the Linux guest.

use heddle_cli::args::BenchMachine;
use std::path::{Path, PathBuf};

/// The guests that the command line names.
#[derive(Debug, PartialEq, Eq)]
pub struct Guests<'a> {
    /// The directory of the Linux guest, which may be missing.
    pub linux: &'a Path,
    /// The files of the bare-metal programs.
    pub programs: Vec<&'a Path>,
}

impl Guests<'_> {
    /// Sorts `paths`. Only one can be the Linux guest, so further directories fail to load as programs.
    pub fn new(paths: &[PathBuf]) -> Guests<'_> {
        // A missing directory only skips the Linux results, but a missing program is an error.
        let is_missing_dir = |path: &Path| paths.len() == 1 && !path.exists() && !has_file_extension(path);
        let mut programs: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        let linux = programs.iter().position(|path| path.is_dir() || is_missing_dir(path));
        let linux = linux.map_or(Path::new(BenchMachine::LINUX_DIR), |at| programs.remove(at));
        Guests { linux, programs }
    }
}

/// Returns whether a name ends like `a.elf` or `a.rv64`, and not like `linux-6.1`.
fn has_file_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.to_string_lossy().starts_with(char::is_alphabetic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_programs_from_the_linux_directory() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        std::fs::create_dir(dir.path().join("linux.d")).unwrap();
        for (names, programs) in [
            ("linux.d", ""),
            ("missing", ""),
            ("missing-6.1", ""),
            ("missing.elf", "missing.elf"),
            ("file", "file"),
            ("file missing", "file missing"),
            ("file linux.d", "file"),
        ] {
            let paths = |names: &str| -> Vec<PathBuf> {
                names.split_whitespace().map(|name| dir.path().join(name)).collect()
            };
            assert_eq!(Guests::new(&paths(names)).programs, paths(programs), "{names}");
        }
    }
}
