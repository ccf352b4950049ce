//! The umask and the limit on open files. Heddle changes both for itself, but the programs that it starts for a user get
//! the user's own values. The same goes for the files that the user has left open for them.

use parking_lot::Mutex;
use rustix::fs::Mode;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit, umask};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::OnceLock;

/// The settings that the process was started with.
static USER: OnceLock<(Mode, Rlimit)> = OnceLock::new();

/// Makes new files private and raises the limit on open files. Call this once, before anything else runs.
pub fn apply_own() {
    // Journals, logs and temporary files contain guest memory and keyboard input, so only the owner may read them.
    let mask = umask(Mode::RWXG | Mode::RWXO);
    // A replica keeps all of its data files open. The usual soft limit of 1,024 only protects programs that use
    // `select`. If the kernel refuses, the old limit stays in force.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    let _is_first = USER.set((mask, limit));
}

/// Returns the user's umask, or `None` if it is still in force.
pub fn user_umask() -> Option<u32> {
    USER.get().map(|(mask, _)| mask.as_raw_mode())
}

/// Calls `create` with the user's umask in force. The umask applies to all threads, so any private file that another thread
/// creates meanwhile is protected only by its directory.
pub fn with_user_umask<T>(create: impl FnOnce() -> T) -> T {
    static CHANGING: Mutex<()> = Mutex::new(());
    let Some((mask, _)) = USER.get() else { return create() };
    let _guard = CHANGING.lock();
    let own = umask(*mask);
    let created = create();
    umask(own);
    created
}

/// Starts a program with the user's settings.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    let child = with_user_umask(|| command.spawn())?;
    if let Some((_, limit)) = USER.get() {
        // This fails only if the program has exited or is set-uid.
        let _ = prlimit(Some(Pid::from_child(&child)), Resource::Nofile, *limit);
    }
    Ok(child)
}

/// Replaces this process with a program that has the user's settings. Returns only if that fails.
pub fn exec(command: &mut Command) -> io::Error {
    if let Some((_, limit)) = USER.get() {
        let _ = setrlimit(Resource::Nofile, *limit);
    }
    with_user_umask(|| command.exec())
}

/// Closes the files that this process inherited, apart from the standard streams. A user who passed a pipe or a lock for
/// QEMU expects it to be released when QEMU exits.
pub fn close_inherited_files() {
    for descriptor in inherited_descriptors() {
        let _ = nix::unistd::close(descriptor);
    }
}

/// Returns a duplicate of a file that this process has inherited.
#[expect(unsafe_code, reason = "no safe function takes a descriptor by its number")]
pub(crate) fn duplicate_inherited(descriptor: i32) -> std::io::Result<OwnedFd> {
    if !inherited_descriptors().any(|inherited| inherited == descriptor) {
        return Err(rustix::io::Errno::BADF.into());
    }
    // SAFETY: the descriptor is open, and only `close_inherited_files` closes it, after the guest has ended.
    unsafe { BorrowedFd::borrow_raw(descriptor) }.try_clone_to_owned()
}

fn inherited_descriptors() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten();
    // Every file that Heddle opens itself is marked close-on-exec.
    entries.filter_map(|entry| {
        let descriptor: i32 = entry.file_name().to_str()?.parse().ok()?;
        let info = std::fs::read_to_string(entry.path()).ok()?;
        let flags =
            info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok())?;
        (descriptor > 2 && flags & libc::O_CLOEXEC == 0).then_some(descriptor)
    })
}
