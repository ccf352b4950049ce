//! Puts stand-ins at the paths of real QEMU programs, for a harness that cannot be told to use another path.
//!
//! The harness runs in a private mount namespace, in which a stand-in is mounted over each of these programs, and the
//! program itself is mounted in the run's directory. A stand-in mounts the programs back in a namespace of its own, so
//! QEMU runs from its usual path and finds its modules and firmware.
//!
//! Without root, this needs a user namespace. Other users' files then belong to `nobody`, also in a guest's shared
//! folders.

use super::script::{Script, Settings};
use crate::exit::{INCOMPATIBLE, USAGE, coded};
use crate::output::eprint_line;
use anyhow::{Context, Result};
use heddle_node::host::user_settings;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery;
use heddle_node::qemu::install::stand_in::is_stand_in;
use heddle_node::qemu::process::namespace::mount_privately;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The first argument with which `heddle exec` starts a command below covered programs.
pub const ENTER: &str = "stand-in-cover";

/// A QEMU program that is covered.
struct Cover<'a> {
    program: &'a Path,
    /// The stand-in, at its own path.
    stand_in: PathBuf,
    /// The path at which the program stays available.
    original: PathBuf,
}

fn covers<'a>(settings: &'a Settings, run_dir: &Path) -> Vec<Cover<'a>> {
    let cover = |(number, program): (usize, &'a PathBuf)| {
        let dir = run_dir.join(format!("cover{number}"));
        Cover {
            program,
            stand_in: dir.join(program.file_name().unwrap_or_default()),
            original: dir.with_extension("qemu"),
        }
    };
    settings.covered.iter().enumerate().map(cover).collect()
}

/// Lists `programs` in `settings`, and writes their stand-ins into the run's directory.
pub fn prepare(programs: &[PathBuf], settings: &mut Settings, run_dir: &Path) -> Result<()> {
    for program in programs {
        let found = discovery::find(program)
            .and_then(|path| Ok(QemuBuild::probe(&path).map(|_| path)?.canonicalize()?));
        settings.covered.push(found.map_err(|error| coded(USAGE, format!("--qemu: {error:#}")))?);
    }
    settings.covered.sort();
    settings.covered.dedup();
    for Cover { program, stand_in, original } in covers(settings, run_dir) {
        let dir = stand_in.parent().unwrap_or(run_dir);
        std::fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        std::fs::write(&original, "").with_context(|| format!("cannot create {}", original.display()))?;
        Script { qemu: program.into(), run_dir: Some(run_dir.into()), settings: Settings::default() }
            .write(dir)?;
    }
    Ok(())
}

/// Covers the programs, and runs a command. `arguments` are the run's directory and the command line.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> u8 {
    let run_dir = PathBuf::from(arguments.next().unwrap_or_default());
    let settings = Settings::load(&run_dir).unwrap_or_default();
    let covers = covers(&settings, &run_dir);
    let mounts = covers
        .iter()
        .flat_map(|cover| [(cover.program, &*cover.original), (&*cover.stand_in, cover.program)]);
    if let Err(error) = mount_privately(mounts) {
        eprint_line(format_args!(
            "heddle: cannot use --qemu: {error:#}; write a stand-in with `heddle shim` instead"
        ));
        return INCOMPATIBLE;
    }
    let program = arguments.next().unwrap_or_default();
    let error = user_settings::exec(Command::new(&program).args(arguments));
    eprint_line(format_args!("heddle: cannot run {}: {error}", program.display()));
    exit_code(&error)
}

/// Returns the exit code with which a shell reports that it cannot start a command.
pub fn exit_code(error: &std::io::Error) -> u8 {
    if error.kind() == ErrorKind::NotFound { 127 } else { 126 }
}

/// Makes the real programs visible to this process, which must have only one thread. `path` is that of the running
/// stand-in. Returns a path at which the stand-in can still be read.
pub(super) fn uncover(script: &Script, path: &Path) -> Result<PathBuf> {
    let mut covers = script.run_dir.as_ref().map_or(vec![], |run_dir| covers(&script.settings, run_dir));
    covers.retain(|cover| is_stand_in(cover.program));
    if covers.is_empty() {
        return Ok(path.into());
    }
    let resolved = path.canonicalize().ok();
    mount_privately(covers.iter().map(|cover| (&*cover.original, cover.program)))
        .context("cannot reach the real QEMU")?;
    let own = covers.into_iter().find(|cover| Some(cover.program) == resolved.as_deref());
    Ok(own.map_or_else(|| path.into(), |cover| cover.stand_in))
}
