//! `heddle shim`: writes stand-ins for a harness that starts QEMU by its path.

use crate::args::Shim;
use crate::exit::{INCOMPATIBLE, OK, USAGE, coded};
use crate::output::counted;
use crate::stand_in::script::{Script, Settings};
use anyhow::{Context, Result};
use heddle_node::host::user_settings::with_user_umask;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery::{self, installed_qemus};

/// Writes stand-ins that record with these settings.
pub fn run(command: &Shim, settings: &Settings) -> Result<u8> {
    let find = |program: &std::path::PathBuf| {
        let found = discovery::find(program).and_then(|path| QemuBuild::probe(&path).map(|_| path));
        found.map_err(|error| coded(USAGE, format!("--qemu: {error:#}")))
    };
    let qemus = if command.qemu.is_empty() {
        installed_qemus()
    } else {
        command.qemu.iter().map(find).collect::<Result<_>>()?
    };
    if qemus.is_empty() {
        return Err(coded(INCOMPATIBLE, "no qemu-system-* program is on the PATH; name one with --qemu"));
    }
    let dir = &command.dir;
    let scripts: Vec<Script> =
        qemus.into_iter().map(|qemu| Script { qemu, run_dir: None, settings: settings.clone() }).collect();
    // Check every name first, so that a refusal changes nothing.
    scripts.iter().try_for_each(|script| script.path_in(dir).map(drop))?;
    with_user_umask(|| std::fs::create_dir_all(dir))
        .with_context(|| format!("cannot create {}", dir.display()))?;
    scripts.iter().try_for_each(|script| script.write(dir).map(drop))?;
    eprintln!("wrote {} to {}", counted(scripts.len(), "stand-in"), dir.display());
    Ok(OK)
}
