//! Identifies a *package*: all that a program runs when it starts QEMU, which is the executable, its modules and its
//! libraries.
//!
//! A build's name covers only the executable, so that a recording finds its build on another host or after an update of a
//! library. A candidate must be exactly what the user has named, so it goes by the name of its package, `BUILD.HASH`.

use crate::qemu::install::builds::{Package, QemuBuild};
use crate::qemu::install::{cache, copies, loader};
use anyhow::{Context, Result, bail};
use heddle_proto::Hash;
use heddle_proto::qemu::package_name;
use std::collections::BTreeSet;

/// The environment variables that choose QEMU's libraries and modules.
const VARIABLES: [&str; 2] = ["LD_LIBRARY_PATH", "QEMU_MODULE_DIR"];

impl Package {
    /// Returns the package of `build`. Runs the program only if a file or one of the [`VARIABLES`] has changed.
    pub(crate) fn of(build: &QemuBuild) -> Result<Package> {
        Package::known(build).map_or_else(|| Package::probe(build), Ok)
    }

    /// Like [`Package::of`], but always runs the program, because a wrapper can choose its files in any way.
    pub(super) fn probe(build: &QemuBuild) -> Result<Package> {
        let stamps = cache::stamps(build);
        let loader::Loaded { modules, libraries } = loader::list(&build.program, &build.binary)?;
        let files = [&build.binary].into_iter().chain(&modules).chain(&libraries).cloned().collect();
        let mut package = Package { name: String::new(), files, modules, stamp: Hash::ZERO };
        package.stamp = package.current_stamp(build);
        if let Some(known) = Package::known(build).filter(|known| known.stamp == package.stamp) {
            return Ok(known);
        }
        package.name = package_name(build.recorded_name(), package.hash(build)?);
        if cache::get(&build.program).is_some_and(|cached| cached.name == build.name) {
            cache::put(&QemuBuild { package: Some(package.clone()), ..build.clone() }, stamps);
        }
        Ok(package)
    }

    /// Returns the result of an earlier probe, if it is still valid.
    fn known(build: &QemuBuild) -> Option<Package> {
        let is_current = |package: &Package| package.stamp == package.current_stamp(build);
        let cached = || cache::get(&build.program)?.package.filter(is_current);
        build.package.clone().filter(is_current).or_else(cached)
    }

    /// Returns a value that changes whenever a file changes, a module is added, or the environment selects other files.
    fn current_stamp(&self, build: &QemuBuild) -> Hash {
        let neighbours = loader::modules_beside(&self.modules).unwrap_or_default();
        let paths = self.files.union(&neighbours).chain([&build.program]);
        let stamps = Vec::from_iter(paths.map(|path| (path, cache::stamp(path))));
        let settings = (&build.wrapper_options, &build.firmware, VARIABLES.map(std::env::var_os));
        Hash::of(format!("{:?}", (build.recorded_name(), stamps, settings)).as_bytes())
    }

    fn hash(&self, build: &QemuBuild) -> Result<Hash> {
        let mut contents = BTreeSet::new();
        for path in &self.files {
            let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
            contents.insert((path.file_name().unwrap_or_default().to_string_lossy(), Hash::of(&bytes)));
        }
        Ok(Hash::of(&serde_json::to_vec(&(contents, &build.wrapper_options, &build.firmware))?))
    }
}

impl QemuBuild {
    /// Returns this program as a candidate, whose only name is that of its package. It therefore never counts as a
    /// recording's own build. This call blocks.
    pub fn into_candidate(mut self) -> Result<QemuBuild> {
        let package = Package::probe(&self)?;
        // A replay starts in another directory, where QEMU would fall back to an installed file.
        if let Some(path) = package.files.iter().find(|path| path.is_relative()) {
            bail!(
                "QEMU loads {} by a relative path; use absolute paths in {}",
                path.display(),
                VARIABLES.join(" and ")
            );
        }
        // The same would happen if the sandbox hid a file.
        self.readable.extend(package.files.iter().cloned());
        Ok(QemuBuild { name: package.name.clone(), former_names: vec![], package: Some(package), ..self })
    }

    /// Returns whether this program may run the very files of `candidate`, so that it would repeat that one's bugs. This call
    /// blocks.
    pub(crate) fn may_be(&self, candidate: &QemuBuild) -> bool {
        let files = |build| Package::of(build).ok().map(|package| package.files);
        // A recorder's copy never changes, whereas an upload may have been made from this program's directory.
        self.name == candidate.recorded_name()
            && !copies::contains(&self.program)
            && (candidate.is_uploaded || files(self) == files(candidate))
    }

    /// Returns whether this program now runs the package `name`. This call blocks.
    pub(super) fn runs_package(&self, name: &str) -> bool {
        Package::of(self).is_ok_and(|package| package.name == name)
    }
}
