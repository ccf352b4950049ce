//! The room of an emulator that a user has brought: its own files, the directory of its run, and nothing else of the
//! host. This program enters it first, in namespaces that `unshare` has made, and then becomes the emulator.

use anyhow::{Context, Result, ensure};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};
use rustix::process::{chdir, pivot_root};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The argument that makes this program enter a room.
pub const ENTER: &str = "enter-room";
/// Starts it there; `HEDDLE` is this program. Nothing of the node's environment comes along but what the tap needs.
const START: &str = r#"#!/bin/sh
here=$(dirname "$0")
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HEDDLE_ROOM_TAP="$LD_PRELOAD" \
    ${HEDDLE_TAP_RING+HEDDLE_TAP_RING="$HEDDLE_TAP_RING"} ${HEDDLE_TAP_LOG+HEDDLE_TAP_LOG="$HEDDLE_TAP_LOG"} \
    ${HEDDLE_TAP_HOLDS+HEDDLE_TAP_HOLDS="$HEDDLE_TAP_HOLDS"} \
    MALLOC_PERTURB_="$MALLOC_PERTURB_" GLIBC_TUNABLES="$GLIBC_TUNABLES" QEMU_MODULE_DIR="$(cat "$here/modules")" \
    unshare --user --map-root-user --mount --pid --ipc --uts --net --fork --kill-child=KILL \
    "$(cat "$here/heddle")" enter-room "$here" "$PWD" "$(cat "$here/program")" "$@"
"#;

/// The script that starts `program` in a room; its directory gets what it needs.
pub(crate) fn write_start(dir: &Path, program: &str, module_dir: Option<&Path>) -> Result<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let write = |name: &str, text: &[u8]| -> Result<PathBuf> {
        let path = dir.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        Ok(path)
    };
    let own = std::env::current_exe().context("find this program")?;
    write("heddle", own.as_os_str().as_encoded_bytes())?;
    write("program", program.as_bytes())?;
    write("modules", module_dir.unwrap_or(Path::new("/")).as_os_str().as_encoded_bytes())?;
    let start = write("room", START.as_bytes())?;
    fs::set_permissions(&start, fs::Permissions::from_mode(0o755)).context("write the room's script")?;
    Ok(start)
}

/// Enters the room, and becomes the emulator: the directory with its files, that of its run, the program, its arguments.
pub fn enter(arguments: &[OsString]) -> Result<Infallible> {
    let [here, run, program, arguments @ ..] = arguments else {
        anyhow::bail!("a room takes three arguments")
    };
    let (here, run) = (PathBuf::from(here), PathBuf::from(run));
    let root = here.join("root");
    mount("tmpfs", &root, "tmpfs", MountFlags::NOSUID, None).context("mount the room")?;
    let above = run.iter().nth(1).context("the run's directory is no whole path")?;
    for entry in fs::read_dir(here.join("files"))? {
        let entry = entry?;
        let target = root.join(entry.file_name());
        // The directory of the run has to find a place in there, too.
        if entry.file_name() == above && entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            for inner in fs::read_dir(entry.path())? {
                let inner = inner?;
                show(&inner.path(), &target.join(inner.file_name()))?;
            }
        } else {
            show(&entry.path(), &target)?;
        }
    }
    fs::create_dir_all(root.join("dev"))?;
    fs::create_dir_all(root.join("proc"))?;
    fs::create_dir_all(root.join("tmp"))?;
    for device in ["null", "zero", "urandom", "random"] {
        let target = root.join("dev").join(device);
        File::create(&target)?;
        mount_bind(Path::new("/dev").join(device), &target).with_context(|| format!("show /dev/{device}"))?;
    }
    // A container may not let it be mounted; the emulator does without.
    let _missing = mount("proc", root.join("proc"), "proc", MountFlags::NOSUID, None);
    let own_run = root.join(run.strip_prefix("/").context("the run's directory is no whole path")?);
    fs::create_dir_all(&own_run)?;
    mount_bind(&run, &own_run).context("show the run's directory")?;
    // The host's files are gone from here on.
    chdir(&root)?;
    pivot_root(".", ".").context("leave the host's files")?;
    unmount(".", UnmountFlags::DETACH).context("leave the host's files")?;
    chdir(&run)?;
    for capability in CapabilitySet::all().iter() {
        // One that this kernel does not know, nobody has.
        let _unknown = remove_capability_from_bounding_set(capability);
    }
    set_no_new_privs(true)?;
    let mut command = Command::new(program);
    command.args(arguments).env_remove("HEDDLE_ROOM_TAP").env_remove("PATH");
    if let Some(tap) = std::env::var_os("HEDDLE_ROOM_TAP").filter(|tap| !tap.is_empty()) {
        command.env("LD_PRELOAD", tap);
    }
    Err(command.exec()).with_context(|| format!("start {}", Path::new(program).display()))
}

/// Shows a file or directory, to be read.
fn show(source: &Path, target: &Path) -> Result<()> {
    let found = fs::symlink_metadata(source)?;
    // A link would lead to the host's.
    ensure!(!found.is_symlink(), "{} is a link", source.display());
    if found.is_dir() {
        fs::create_dir(target)?;
    } else {
        File::create(target)?;
    }
    mount_bind(source, target).with_context(|| format!("show {}", source.display()))?;
    // What the host's mount forbids has to stay so.
    let host = statvfs(target)?.f_flag;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    for (has, keeps) in [
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        (StatVfsMountFlags::NOATIME, MountFlags::NOATIME),
        (StatVfsMountFlags::NODIRATIME, MountFlags::NODIRATIME),
        (StatVfsMountFlags::RELATIME, MountFlags::RELATIME),
    ] {
        if host.contains(has) {
            flags |= keeps;
        }
    }
    mount_remount(target, flags, "").with_context(|| format!("show {}", source.display()))
}
