//! Isolates an uploaded emulator in Linux namespaces. Of the host's files, the emulator sees only its own
//! files and the scratch directory.
//!
//! A launch script runs `heddle` in new namespaces by means of `unshare`. There, [`enter`] builds a root file
//! system and executes the emulator.

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};
use rustix::process::{chdir, getegid, geteuid, pivot_root};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The hidden first argument that makes `heddle` call [`enter`].
pub const ENTER: &str = "enter-room";
/// The launch script. It clears the environment, except for the variables that QEMU and the tap need.
const START: &str = r#"#!/bin/sh
here=$(dirname "$0")
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HEDDLE_ROOM_TAP="$LD_PRELOAD" \
    ${HEDDLE_TAP_RING+HEDDLE_TAP_RING="$HEDDLE_TAP_RING"} ${HEDDLE_TAP_LOG+HEDDLE_TAP_LOG="$HEDDLE_TAP_LOG"} \
    ${HEDDLE_TAP_HOLDS+HEDDLE_TAP_HOLDS="$HEDDLE_TAP_HOLDS"} \
    ${HEDDLE_TAP_CHARDEVS+HEDDLE_TAP_CHARDEVS="$HEDDLE_TAP_CHARDEVS"} \
    ${HEDDLE_TAP_VIRTIO_SERIAL+HEDDLE_TAP_VIRTIO_SERIAL="$HEDDLE_TAP_VIRTIO_SERIAL"} \
    ${HEDDLE_TAP_SKIPS_TIMERS+HEDDLE_TAP_SKIPS_TIMERS="$HEDDLE_TAP_SKIPS_TIMERS"} \
    ${HEDDLE_TAP_INITIAL_RAM+HEDDLE_TAP_INITIAL_RAM="$HEDDLE_TAP_INITIAL_RAM"} \
    MALLOC_PERTURB_="$MALLOC_PERTURB_" GLIBC_TUNABLES="$GLIBC_TUNABLES" QEMU_MODULE_DIR="$(cat "$here/modules")" \
    unshare --user --map-root-user --mount --pid --ipc --uts --net --fork --kill-child=KILL \
    "$(cat "$here/heddle")" enter-room "$here" "$PWD" "$(cat "$here/program")" "$@"
"#;

/// Writes the launch script for `program` into `dir`, along with the files that the script reads. Returns the
/// script's path.
pub(crate) fn write_launch_script(dir: &Path, program: &str, module_dir: Option<&Path>) -> Result<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let write = |name: &str, text: &[u8]| -> Result<PathBuf> {
        let path = dir.join(name);
        // Another process may be starting the same emulator, so a file changes only by a rename.
        if fs::read(&path).ok().as_deref() != Some(text) {
            let replace = || -> Result<()> {
                let new = tempfile::NamedTempFile::new_in(dir)?.into_temp_path();
                fs::write(&new, text)?;
                fs::set_permissions(&new, fs::Permissions::from_mode(0o700))?;
                Ok(new.persist(&path)?)
            };
            replace().with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(path)
    };
    let heddle = std::env::current_exe().context("cannot find the heddle executable")?;
    write("heddle", heddle.as_os_str().as_encoded_bytes())?;
    write("program", program.as_bytes())?;
    write("modules", module_dir.unwrap_or(Path::new("/")).as_os_str().as_encoded_bytes())?;
    write("room", START.as_bytes())
}

/// Switches to an isolated root file system and executes the emulator. Returns only on failure.
///
/// `arguments` holds the directory of the unpacked emulator, the scratch directory, the program, and then the
/// program's arguments.
pub fn enter(arguments: &[OsString]) -> Result<Infallible> {
    let [emulator_dir, scratch, program, arguments @ ..] = arguments else {
        anyhow::bail!("usage: heddle {ENTER} EMULATOR_DIR SCRATCH_DIR PROGRAM [ARGUMENT...]")
    };
    let emulator_dir = PathBuf::from(emulator_dir);
    let scratch = PathBuf::from(scratch);
    let root = emulator_dir.join("root");
    mount("tmpfs", &root, "tmpfs", MountFlags::NOSUID, None)
        .context("cannot mount the sandbox's root file system")?;
    let relative_scratch =
        scratch.strip_prefix("/").context("the scratch directory is not an absolute path")?;
    bind_entries(&emulator_dir.join("files"), &root, relative_scratch)?;
    // The uploader's loader may have found a library through its cache or its environment, which are missing here.
    let library_path =
        std::env::join_paths(directories_with_files(&emulator_dir.join("files"), "/".as_ref())?)?;
    fs::create_dir_all(root.join("dev"))?;
    fs::create_dir_all(root.join("proc"))?;
    fs::create_dir_all(root.join("tmp"))?;
    for device in ["null", "zero", "urandom", "random"] {
        let target = root.join("dev").join(device);
        File::create(&target)?;
        mount_bind(Path::new("/dev").join(device), &target)
            .with_context(|| format!("cannot bind-mount /dev/{device}"))?;
    }
    // Containers may forbid mounting /proc. The emulator works without it.
    let _missing = mount("proc", root.join("proc"), "proc", MountFlags::NOSUID, None);
    let scratch_mount = root.join(relative_scratch);
    fs::create_dir_all(&scratch_mount)?;
    mount_bind(&scratch, &scratch_mount).context("cannot bind-mount the scratch directory")?;
    // After these calls, the host's other files are unreachable.
    chdir(&root)?;
    pivot_root(".", ".").context("cannot switch to the sandbox's root file system")?;
    unmount(".", UnmountFlags::DETACH).context("cannot unmount the host's file system")?;
    chdir(&scratch)?;
    for capability in CapabilitySet::all().iter() {
        // Dropping a capability that this kernel does not know fails, but no process can have that capability
        // anyway.
        let _unknown = remove_capability_from_bounding_set(capability);
    }
    set_no_new_privs(true)?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_remove("HEDDLE_ROOM_TAP")
        .env_remove("PATH")
        .env("LD_LIBRARY_PATH", library_path);
    if let Some(tap) = std::env::var_os("HEDDLE_ROOM_TAP").filter(|tap| !tap.is_empty()) {
        command.env("LD_PRELOAD", tap);
    }
    Err(command.exec()).with_context(|| format!("cannot start {}", Path::new(program).display()))
}

/// Returns the directories in `dir` that contain a file, at the paths that they have if `dir` is mounted at `target`.
fn directories_with_files(dir: &Path, target: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => found.extend(directories_with_files(&entry.path(), &target.join(entry.file_name()))?),
            false => _ = found.insert(target.into()),
        }
    }
    Ok(found)
}

/// Moves this process, which must have only one thread, into a new mount namespace. Then mounts the first file of each
/// pair over the second. A process without the privilege for that also gets a user namespace, with its own ids.
pub fn mount_privately<'a>(mounts: impl IntoIterator<Item = (&'a Path, &'a Path)>) -> Result<()> {
    const REFUSED: &str = "this host does not allow a private mount namespace";
    if unshare(CloneFlags::CLONE_NEWNS).is_err() {
        let user = format!("{0} {0} 1", geteuid().as_raw());
        let group = format!("{0} {0} 1", getegid().as_raw());
        unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS).context(REFUSED)?;
        for (file, text) in [("setgroups", "deny"), ("uid_map", &user), ("gid_map", &group)] {
            fs::write(Path::new("/proc/self").join(file), text).context(REFUSED)?;
        }
    }
    // Without this, the mounts could spread to the whole host.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).context(REFUSED)?;
    mounts.into_iter().try_for_each(|(source, target)| {
        mount_bind(source, target)
            .with_context(|| format!("cannot mount {} at {}", source.display(), target.display()))
    })
}

/// Bind-mounts the entries of the directory `source` read-only into `target`.
///
/// A mount point cannot be created inside a read-only mount. The directories on the relative path `writable` are
/// therefore created instead of mounted, and their entries are mounted one by one.
fn bind_entries(source: &Path, target: &Path, writable: &Path) -> Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let target = target.join(entry.file_name());
        match writable.strip_prefix(entry.file_name()) {
            Ok(rest) if entry.file_type()?.is_dir() => {
                fs::create_dir(&target)?;
                bind_entries(&entry.path(), &target, rest)?;
            }
            _ => bind_read_only(&entry.path(), &target)?,
        }
    }
    Ok(())
}

/// Bind-mounts the file or directory `source` read-only at `target`.
fn bind_read_only(source: &Path, target: &Path) -> Result<()> {
    let metadata = fs::symlink_metadata(source)?;
    // A symbolic link could point to one of the host's files.
    ensure!(!metadata.is_symlink(), "cannot bind-mount {}: it is a symbolic link", source.display());
    if metadata.is_dir() {
        fs::create_dir(target)?;
    } else {
        File::create(target)?;
    }
    mount_bind(source, target).with_context(|| format!("cannot bind-mount {}", source.display()))?;
    // The read-only remount must keep the flags of the host's mount, such as `noexec`, so copy them.
    let host = statvfs(target)?.f_flag;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    for (host_flag, mount_flag) in [
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        (StatVfsMountFlags::NOATIME, MountFlags::NOATIME),
        (StatVfsMountFlags::NODIRATIME, MountFlags::NODIRATIME),
        (StatVfsMountFlags::RELATIME, MountFlags::RELATIME),
    ] {
        if host.contains(host_flag) {
            flags |= mount_flag;
        }
    }
    mount_remount(target, flags, "").with_context(|| format!("cannot remount {} read-only", source.display()))
}
