//! Attaches a guest's source files to an export file, and unpacks them where gdb finds them.
//!
//! The paths come from debug information, which is untrusted. So only files with the extension of source code are read,
//! and an imported path never leads out of its recording's directory.

use crate::files::source_files::read;
use crate::host::xdg::{BaseDir, heddle_dir};
use crate::transfer::container::Attachments;
use anyhow::{Context, Result};
use heddle_link::private::private_dir;
use heddle_proto::RecordingId;
use std::path::{Component, Path, PathBuf};

/// The start of the name of an attached source file. The path in the debug information follows.
const PREFIX: &str = "source:";
/// The directory at which imported relative paths start. Its depth leaves room for paths that start with `..`.
const WORKING_DIR: &str = "relative paths/_/_/_/_";

/// Adds the files at `paths` to `attachments`, and returns the paths that were left out. If the sources of the recording
/// have been imported, reads those instead of this machine's files.
pub fn attach(
    recording: RecordingId,
    paths: impl IntoIterator<Item = String>,
    attachments: &mut Attachments,
) -> Vec<String> {
    let imported = directory(recording).filter(|dir| dir.is_dir());
    let mut left_out = vec![];
    for path in paths {
        let place = imported.as_ref().and_then(|root| steps_below(root, path.as_ref()).pop());
        match read(place.as_deref().unwrap_or(path.as_ref())) {
            Some(contents) => drop(attachments.insert(format!("{PREFIX}{path}"), contents.into())),
            None => left_out.push(path),
        }
    }
    left_out
}

/// Writes the source files among `attachments` into the user's cache. This call blocks.
pub fn unpack(recording: RecordingId, attachments: &Attachments) -> Result<()> {
    for (name, contents) in attachments {
        let Some(path) = name.strip_prefix(PREFIX) else { continue };
        let dir = directory(recording).context("this user has no home directory")?;
        private_dir(&dir, true)?;
        write_below(&dir, path.as_ref(), contents)
            .with_context(|| format!("cannot write the source file {path:?} into {}", dir.display()))?;
    }
    Ok(())
}

/// Writes a file below `root`. Also creates the directories that `..` leaves again, because gdb opens the path as it is
/// written.
fn write_below(root: &Path, path: &Path, contents: &[u8]) -> std::io::Result<()> {
    let mut steps = steps_below(root, path);
    let target = steps.pop().unwrap_or_default();
    steps.iter().try_for_each(std::fs::create_dir_all)?;
    std::fs::write(target, contents)
}

/// Returns each place that `path` passes if `root` is the root directory, up to the file itself.
fn steps_below(root: &Path, path: &Path) -> Vec<PathBuf> {
    let mut place = if path.is_absolute() { root.to_path_buf() } else { root.join(WORKING_DIR) };
    let mut steps = vec![place.clone()];
    for component in path.components() {
        match component {
            Component::Normal(name) => place.push(name),
            Component::ParentDir if place != root => drop(place.pop()),
            _ => {}
        }
        steps.push(place.clone());
    }
    steps
}

/// Returns the gdb commands that make gdb show the imported source files of a recording, if it has any.
pub fn gdb_commands(recording: RecordingId) -> Vec<String> {
    let Some(dir) = directory(recording).filter(|dir| dir.is_dir()) else { return vec![] };
    let quoted = dir.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
    // gdb would prefer a local file at the original path, which may be another version.
    let trees = plain_entries(&dir).into_iter().flatten().map(|name| {
        // Go down to the directory that holds all files, so that gdb still finds the local files outside it.
        let mut tree = name;
        while let [Some(only)] = &plain_entries(&dir.join(&tree))[..] {
            tree = format!("{tree}/{only}");
        }
        format!("set substitute-path /{tree} \"{quoted}/{tree}\"")
    });
    let mut search = format!("directory \"{quoted}\"");
    // gdb warns about a directory that does not exist.
    if dir.join(WORKING_DIR).is_dir() {
        search += &format!(" \"{quoted}/{WORKING_DIR}\"");
    }
    trees.chain([search]).collect()
}

/// Lists a directory in order. An entry is `None` unless it is a directory whose name is safe in a gdb command.
fn plain_entries(dir: &Path) -> Vec<Option<String>> {
    let is_plain = |name: &String| name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| {
        entry.file_name().into_string().ok().filter(|name| is_plain(name) && entry.path().is_dir())
    }));
    names.sort();
    names
}

fn directory(recording: RecordingId) -> Option<PathBuf> {
    std::path::absolute(heddle_dir(BaseDir::Cache)?.join("sources").join(recording.to_string())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_paths_stay_below_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        for (path, expected) in [
            ("/ci/build/../src/a.c", "ci/build/../src/a.c"),
            ("../b.c", "relative paths/_/_/_/b.c"),
            ("../../../../../../../d.c", "d.c"),
            ("/x/../../c.c", "c.c"),
        ] {
            write_below(&root, path.as_ref(), path.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(root.join(expected)).unwrap(), path);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_source_code_is_attached() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        for name in ["start.S", "id_rsa"] {
            std::fs::write(path(name), name).unwrap();
        }
        std::os::unix::fs::symlink(path("id_rsa"), path("link.c")).unwrap();
        let mut attachments = Attachments::new();
        let left_out = attach(
            RecordingId::default(),
            ["start.S", "id_rsa", "link.c", "missing.c"].map(path),
            &mut attachments,
        );
        assert_eq!(left_out, ["id_rsa", "link.c", "missing.c"].map(path));
        assert_eq!(Vec::from_iter(attachments.into_values()), ["start.S"]);
    }
}
