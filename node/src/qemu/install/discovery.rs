//! Finds the QEMU builds on this host: those on the `PATH`, and those that an earlier command was given by
//! path. A build that is in neither place any more may still have a [copy](copies).

use crate::qemu::install::builds::{self, PREFIX, QemuBuild, arch_in_name};
use crate::qemu::install::former_names::with_former_names;
use crate::qemu::install::search::{self, file_name, is_elf, is_stand_in_answer, probe_command};
use crate::qemu::install::{cache, copies, probe};
use anyhow::Result;
use heddle_proto::qemu::build_of_package;
use heddle_qemu::capabilities::arch_of_build;
use std::collections::BTreeSet;
use std::iter::once_with;
use std::path::{Path, PathBuf};

const PROGRAM: &str = "qemu-system-";
/// The number of programs that are probed in parallel.
const PARALLEL_PROBES: usize = 4;

/// Returns the absolute path of the real QEMU that `program` refers to. A stand-in refers to the first other
/// program of the same name on the `PATH`.
///
/// This function runs no ELF program. It runs a script only if the script has not been probed yet, to find
/// out whether it calls `heddle record qemu`.
pub fn find(program: &Path) -> Result<PathBuf> {
    let answers_as_stand_in = |script: &Path| {
        probe_command(script).arg("--version").output().is_ok_and(|output| is_stand_in_answer(&output.stdout))
    };
    search::candidates(program)?
        .find(|path| is_elf(path) || cache::get(path).is_some() || !answers_as_stand_in(path))
        .ok_or_else(|| search::not_found(program))
}

/// Returns the builds that a node offers, and a warning for each named program that is unusable. If `named`
/// is empty, offers all builds on the `PATH`. A named program is also offered as a candidate, after all builds.
pub fn offered(named: &[PathBuf]) -> (Vec<QemuBuild>, Vec<String>) {
    let mut builds = vec![];
    let mut candidates = vec![];
    let mut warnings = vec![];
    for program in named {
        let candidate = QemuBuild::probe(program).and_then(with_former_names).and_then(|build| {
            builds.push(build.clone());
            build.into_candidate()
        });
        match candidate {
            Ok(candidate) => candidates.push(candidate),
            Err(error) => warnings.push(format!("cannot use QEMU {}: {error:#}", program.display())),
        }
    }
    builds.extend(candidates);
    if named.is_empty() {
        builds = on_path(with_former_names);
    }
    (builds, warnings)
}

/// Returns the build that has `name` as its current or former name. Probes only programs that could be this
/// build, and stops at the first that is.
pub fn named(name: &str) -> Option<QemuBuild> {
    first_named(name, |_| true)
}

/// Like [`named`], but skips the programs that `is_wanted` rejects. Several programs can start the same executable.
pub(super) fn first_named(name: &str, is_wanted: impl Fn(&QemuBuild) -> bool) -> Option<QemuBuild> {
    let usual_name = usual_program_name(name)?;
    let remembered = once_with(|| {
        let mut builds = cache::remembered();
        builds.retain(|build| may_have_name(build, name) && !copies::contains(&build.program));
        builds.sort_by_key(|build| (!build.has_name(name), build.is_wrapped()));
        builds.into_iter().map(|build| build.program)
    });
    // A link or a wrapper can have a name that does not match the architecture of its QEMU.
    let may_match = |path: &PathBuf| {
        let name = file_name(path);
        !is_elf(path) || !name.starts_with(PROGRAM) || name.starts_with(&usual_name)
    };
    let others = once_with(|| program_names().into_iter().flat_map(|name| search::on_path(name.into())));
    let mut tried = BTreeSet::new();
    search::on_path(usual_name.clone().into())
        .chain(remembered.flatten())
        .chain(others.flatten().filter(may_match))
        .chain(once_with(|| copies::script_of_build(name, &usual_name)).flatten())
        .filter(|program| tried.insert(program.clone()))
        .filter_map(|program| probe::cached(&program).ok())
        .filter_map(|build| with_name(build, name))
        .filter_map(|build| with_name(probe::verified(&build.program).ok()?, name))
        .find(is_wanted)
}

/// Returns a program that runs the package `name`.
pub(super) fn with_package(name: &str) -> Option<QemuBuild> {
    let build_name = build_of_package(name)?;
    let remembered = once_with(|| {
        let builds = cache::remembered().into_iter().filter(|build| build.name == build_name);
        builds.map(|build| build.program).filter(|program| !copies::contains(program))
    });
    search::on_path(usual_program_name(name)?.into())
        .chain(remembered.flatten())
        .filter_map(|program| probe::verified(&program).ok())
        .find(|build| build.name == build_name && build.runs_package(name))
}

/// Returns the [copy](copies) that was made of the package `name`.
pub(super) fn copy_of_package(name: &str) -> Option<QemuBuild> {
    let copy = probe::cached(&copies::script(name, &usual_program_name(name)?)?).ok();
    copy.filter(|copy| Some(copy.name.as_str()) == build_of_package(name))
}

/// Returns the build that is closest to the build `name`, of those on the `PATH` and those that the user has rebuilt in its place.
pub fn closest(name: &str, options: Option<&[String]>) -> Option<QemuBuild> {
    let programs = search::on_path(usual_program_name(name)?.into())
        .chain(cache::programs_once_named(name).filter(|program| !copies::contains(program)));
    let candidates = Vec::from_iter(programs.filter_map(|program| probe::verified(&program).ok()));
    builds::closest(name, options, candidates)
}

/// Returns the file name that a program of the build `name` normally has.
fn usual_program_name(name: &str) -> Option<String> {
    let arch = arch_of_build(name).filter(|arch| !arch.contains('/'))?;
    Some(format!("{PROGRAM}{arch}"))
}

/// Returns whether `name` has the current or the former architecture of `build`.
fn may_have_name(build: &QemuBuild, name: &str) -> bool {
    [&build.arch, arch_in_name(&build.binary_name)]
        .iter()
        .any(|arch| name.starts_with(&format!("{PREFIX}{arch}-")))
}

/// Returns `build` if `name` is one of its names.
fn with_name(build: QemuBuild, name: &str) -> Option<QemuBuild> {
    if build.has_name(name) {
        return Some(build);
    }
    if !may_have_name(&build, name) || !name.contains(&format!("-{}-", build.version)) {
        return None;
    }
    with_former_names(build).ok().filter(|build| build.has_name(name))
}

/// Returns the builds on the `PATH`, followed by the other builds that earlier commands have used.
pub(super) fn all() -> Vec<QemuBuild> {
    let mut builds = on_path(Ok);
    for remembered in cache::remembered() {
        let build = probe::cached(&remembered.program).ok();
        let new = build.filter(|build| builds.iter().all(|known| known.name != build.name));
        builds.extend(new);
    }
    builds
}

/// Probes the first real QEMU of each name on the `PATH`, and applies `complete` to its build. Returns the
/// working builds, sorted by file name.
fn on_path(complete: fn(QemuBuild) -> Result<QemuBuild>) -> Vec<QemuBuild> {
    let probe_first = |name: &String| {
        probe::first_real(search::on_path(name.into()), probe::verified)?.and_then(complete).ok()
    };
    let mut builds = vec![];
    for batch in Vec::from_iter(program_names()).chunks(PARALLEL_PROBES) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch.iter().map(|name| scope.spawn(|| probe_first(name))).collect();
            builds.extend(threads.into_iter().filter_map(|handle| handle.join().ok().flatten()));
        });
    }
    builds
}

/// Returns the first `qemu-system-*` program of each name on the `PATH` that is not a stand-in. Probes nothing, and
/// follows no link.
pub fn installed_qemus() -> Vec<PathBuf> {
    all_program_names().filter_map(|name| search::on_path_unresolved(name.into()).next()).collect()
}

/// Returns whether `path` is an executable with the name of a QEMU, and not a stand-in.
pub fn is_qemu(path: &Path) -> bool {
    file_name(path).starts_with(PROGRAM) && search::is_real_program(path)
}

/// Returns the file names of the QEMU programs on the `PATH`, except variants such as `qemu-system-x86_64-microvm`,
/// which is an x86_64 QEMU with fewer boards.
fn program_names() -> BTreeSet<String> {
    all_program_names().filter(|name| !name[PROGRAM.len()..].contains('-')).collect()
}

fn all_program_names() -> impl Iterator<Item = String> {
    let directories = search::path_directories().into_iter().filter_map(|dir| std::fs::read_dir(dir).ok());
    let names = directories.flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    BTreeSet::from_iter(names.filter(|name| name.starts_with(PROGRAM))).into_iter()
}
