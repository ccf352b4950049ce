//! Finds the source files that a guest's debug information names, in the directories that a user has chosen.
//!
//! The paths are untrusted. So only files with the extension of source code are read, and only below those directories.

use anyhow::{Result, ensure};
use heddle_inspect::symbol_file::LocalSymbolFile;
use heddle_proto::Hash;
use heddle_proto::question::sources::{BYTES_MAX, Doubt, NAME, SourcesBuilder};
use md5::{Digest, Md5};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

const EXTENSIONS: &str =
    "adb ads asm c c++ cc cpp cxx d def go h h++ hh hpp hxx inc inl ino ipp nim odin pas rs s swift tcc zig";
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The sources of one guest.
pub struct Gathered {
    /// The file to attach, unless no source was found.
    pub file: Option<LocalSymbolFile>,
    /// The paths that were not found.
    pub missing: Vec<String>,
    /// The attached files that may have been edited.
    pub doubts: Vec<(PathBuf, Doubt)>,
    /// Each directory of the build that a chosen directory was taken for.
    pub moves: Vec<(String, PathBuf)>,
}

/// A guess that a chosen directory is a copy of a directory of the build.
struct Move<'a> {
    dir: &'a Path,
    root: Vec<&'a str>,
    /// The place of each path below `root` that the copy has.
    places: BTreeMap<&'a str, PathBuf>,
}

/// Reads the files that `digests` lists from `dirs`, which must be canonical, for a guest that ran at `recorded`. This call blocks.
pub fn gather(
    digests: &BTreeMap<String, Vec<[u8; 16]>>,
    dirs: &[PathBuf],
    recorded: SystemTime,
) -> Result<Gathered> {
    let paths = &BTreeSet::from_iter(digests.keys().cloned());
    let mut places = BTreeMap::new();
    for path in paths.iter().filter(|path| Path::new(path).is_absolute()) {
        places.extend(
            dirs.iter().find_map(|dir| inside(dir, path.as_ref())).map(|place| (path.as_str(), place)),
        );
    }
    let is_used = |dir: &PathBuf| places.values().any(|place: &PathBuf| place.starts_with(dir));
    let mut guesses =
        Vec::from_iter(dirs.iter().filter(|dir| !is_used(dir)).filter_map(|dir| Move::guess(paths, dir)));
    // If the guest was built here, only its name suggests that another directory belongs to it.
    guesses.retain(|guess| places.is_empty() || guess.has_same_name());
    guesses.sort_by_key(|guess| Reverse((guess.has_same_name(), guess.places.len())));
    let mut moves: Vec<(String, PathBuf)> = vec![];
    for Move { dir, root, places: found } in guesses {
        if moves.iter().all(|(other, _)| *other != root.join("/")) {
            moves.push((root.join("/"), dir.into()));
            places = found.into_iter().chain(places).collect();
        }
    }
    let mut builder = SourcesBuilder::default();
    let mut missing = vec![];
    let mut doubts = vec![];
    for path in paths {
        let Some((place, contents)) = places.get(path.as_str()).and_then(|place| Some((place, read(place)?)))
        else {
            missing.push(path.clone());
            continue;
        };
        let doubt = match &digests[path][..] {
            [] => (place.metadata()?.modified()? > recorded).then_some(Doubt::Newer),
            compiled => (!compiled.contains(&Md5::digest(&contents).into())).then_some(Doubt::Different),
        };
        doubts.extend(doubt.map(|doubt| (place.clone(), doubt)));
        builder.add(path.clone(), &contents, doubt);
        // The rest is for the index.
        ensure!(builder.bytes() <= BYTES_MAX / 2, "the source files have more than {} MiB", BYTES_MAX >> 21);
    }
    let bytes = builder.finish();
    let file =
        LocalSymbolFile { name: NAME.into(), hash: Hash::of(&bytes), bytes: bytes.into(), address: None };
    Ok(Gathered { file: (missing.len() < paths.len()).then_some(file), missing, doubts, moves })
}

/// Reads a file, if it is source code.
pub(crate) fn read(path: &Path) -> Option<Vec<u8>> {
    let path = path.canonicalize().ok()?;
    let extension = path.extension()?.to_str()?.to_lowercase();
    let metadata = path.metadata().ok()?;
    let is_source = EXTENSIONS.split(' ').any(|known| known == extension);
    (is_source && metadata.is_file() && metadata.len() <= FILE_BYTES_MAX).then(|| std::fs::read(path).ok())?
}

impl<'a> Move<'a> {
    /// Returns the one directory of the build that explains the most paths. A library's `util.c` is then not mistaken for
    /// the user's. If that directory still exists, `dir` is a copy only if at least half of these files are equal.
    fn guess(paths: &'a BTreeSet<String>, dir: &'a Path) -> Option<Move<'a>> {
        let mut by_root: BTreeMap<Vec<&str>, BTreeMap<&str, PathBuf>> = BTreeMap::new();
        for path in paths {
            let names = names(path);
            for (root, rest) in (0..names.len()).map(|length| names.split_at(length)) {
                if let Some(place) = inside(dir, &dir.join(rest.join("/"))) {
                    by_root.entry(root.into()).or_default().insert(path, place);
                }
            }
        }
        let differs = |(path, place): &(&&str, &PathBuf)| {
            path.starts_with('/') && read(path.as_ref()).is_some_and(|original| Some(original) != read(place))
        };
        by_root.retain(|_, places| places.iter().filter(differs).count() <= places.len() / 2);
        let rank = |guess: &Move| (guess.places.len(), guess.has_same_name(), Reverse(guess.root.len()));
        let mut guesses =
            Vec::from_iter(by_root.into_iter().map(|(root, places)| Move { dir, root, places }));
        guesses.sort_by_key(rank);
        guesses.pop().filter(|best| guesses.last().is_none_or(|second| rank(second) < rank(best)))
    }

    fn has_same_name(&self) -> bool {
        self.root.last().is_some_and(|name| self.dir.ends_with(name))
    }
}

/// Returns the real path of a file, if that is below `dir`.
fn inside(dir: &Path, path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok().filter(|place| place.starts_with(dir) && place.is_file())
}

/// Returns the names in a path, without those that `..` leaves again. The path may have been written on Windows.
fn names(path: &str) -> Vec<&str> {
    let mut names = vec![];
    for component in path.split('\\').flat_map(|part| Path::new(part).components()) {
        match component {
            Component::Normal(name) => names.extend(name.to_str()),
            Component::ParentDir => drop(names.pop()),
            _ => {}
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::question::sources::find;

    /// Returns the first line of the source that is gathered for each path. Each file holds its own name.
    fn gathered<const N: usize>(dirs: &[&str], paths: impl Fn(&str) -> [String; N]) -> [Option<String>; N] {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        for dir in ["tree/src", "other"] {
            std::fs::create_dir_all(top.join(dir)).unwrap();
        }
        for name in
            ["tree/util.c", "tree/src/main.c", "tree/src/util.c", "tree/id_rsa", "secret.c", "other/util.c"]
        {
            std::fs::write(top.join(name), name).unwrap();
        }
        std::os::unix::fs::symlink(top.join("secret.c"), top.join("tree/link.c")).unwrap();
        let paths = paths(top.to_str().unwrap());
        let file = gather(
            &paths.iter().map(|path| (path.clone(), vec![])).collect(),
            &Vec::from_iter(dirs.iter().map(|dir| top.join(dir))),
            SystemTime::now(),
        )
        .unwrap()
        .file;
        paths.map(|path| find(&file.as_ref()?.bytes, &path).unwrap().map(|mut file| file.lines.remove(0)))
    }

    #[test]
    fn finds_a_tree_that_was_built_elsewhere() {
        for root in ["/ci/job/", "./", "../", "C:\\job\\"] {
            let paths = ["build/../src/main.c", "src/util.c", "vendor/util.c"];
            let found = gathered(&["tree"], |_| paths.map(|path| format!("{root}{path}")));
            assert_eq!(
                found,
                [Some("tree/src/main.c".into()), Some("tree/src/util.c".into()), None],
                "{root}"
            );
        }
    }

    #[test]
    fn a_library_gets_no_file_of_the_tree() {
        let found = gathered(&["tree"], |top| [format!("{top}/tree/src/main.c"), "/lib/util.c".into()]);
        assert_eq!(found, [Some("tree/src/main.c".into()), None]);
    }

    #[test]
    fn another_programs_file_with_the_same_name_is_not_taken() {
        let own = Some("other/util.c".to_string());
        assert_eq!(gathered(&["tree"], |top| [format!("{top}/other/util.c")]), [None]);
        assert_eq!(
            gathered(&["tree", "other"], |top| [format!("{top}/other/util.c"), "/lib/util.c".into()]),
            [own.clone(), None]
        );
        assert_eq!(gathered(&["tree", "other"], |_| ["/ci/other/util.c".into()]), std::slice::from_ref(&own));
        assert_eq!(gathered(&["other"], |_| ["/ci/other/util.c".into(), "/ci/z/util.c".into()]), [own, None]);
        assert_eq!(gathered(&["other"], |_| ["/ci/a/util.c".into(), "/ci/z/util.c".into()]), [None, None]);
    }

    #[test]
    fn a_copy_is_taken_and_its_edited_files_are_marked() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        for (name, text) in
            [("a/1.c", ""), ("a/2.c", ""), ("a/3.c", ""), ("b/1.c", ""), ("b/2.c", "x"), ("b/3.c", "")]
        {
            std::fs::create_dir_all(top.join(&name[..1])).unwrap();
            std::fs::write(top.join(name), text).unwrap();
        }
        let empty = 0xd41d8cd98f00b204e9800998ecf8427e_u128.to_be_bytes();
        let digests = [("a/1.c", vec![empty]), ("a/2.c", vec![empty]), ("a/3.c", vec![])];
        let digests = digests.map(|(name, digests)| (top.join(name).display().to_string(), digests));
        let Gathered { missing, doubts, .. } =
            gather(&digests.into(), &[top.join("b")], SystemTime::UNIX_EPOCH).unwrap();
        assert!(missing.is_empty());
        assert_eq!(doubts, [(top.join("b/2.c"), Doubt::Different), (top.join("b/3.c"), Doubt::Newer)]);
    }

    #[test]
    fn reads_only_source_code_in_the_directory() {
        let paths = ["secret.c", "tree/../secret.c", "tree/link.c", "tree/id_rsa"];
        assert_eq!(
            gathered(&["tree"], |top| paths.map(|path| format!("{top}/{path}"))),
            [None, None, None, None]
        );
    }
}
