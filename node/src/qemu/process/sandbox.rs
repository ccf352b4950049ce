//! The walls around a replaying QEMU. What it replays may come from anywhere: beside the rules for
//! command lines, the kernel lets it see its scratch directory, its program, libraries and
//! firmware, and no network.
//!
//! Files are Landlock's, sockets seccomp's; neither needs privileges. Both hold for a thread and
//! all that it starts from then on, so each QEMU is started by a thread of its own.

use anyhow::{Context, Result};
use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, RulesetStatus,
    path_beneath_rules,
};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter,
};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

/// The newest rights of Landlock that are asked for; an older kernel has fewer.
const RIGHTS: ABI = ABI::V5;
/// Where a system has its programs and libraries, and what its administrator tells QEMU: nothing there
/// is any user's.
const SYSTEM: [&str; 17] = [
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/usr/lib32",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local/lib",
    "/usr/local/lib64",
    "/etc/ld.so.cache",
    "/etc/qemu",
    "/nix/store",
    "/gnu/store",
];
const DEVICES: [&str; 4] = ["/dev/null", "/dev/zero", "/dev/urandom", "/dev/random"];

/// What a QEMU may see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Read, and executed: beside the system's programs and libraries.
    pub readable: Vec<PathBuf>,
    /// Written, too.
    pub writable: Vec<PathBuf>,
    /// Its own directory.
    pub scratch: PathBuf,
    /// It gives itself other files than the host's: that takes mounts, which Landlock forbids.
    pub has_own_files: bool,
}

/// The thread that a QEMU was started from. The process dies with it, so it waits.
pub struct Starter {
    leave: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Starter {
    fn drop(&mut self) {
        self.leave = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Starts `command` in `room`, as far as this kernel has walls.
pub fn start(mut command: Command, room: Room) -> Result<(Child, Starter)> {
    let (leave, left) = mpsc::channel::<()>();
    let (sender, started) = mpsc::channel();
    let body = move || {
        for missing in enter(&room) {
            tracing::debug!("a replay could see more than it should: {missing}");
        }
        let child = command.spawn();
        let is_running = child.is_ok();
        let is_told = sender.send(child).is_ok();
        if is_running && is_told {
            // Ends when the sender is dropped.
            let _ = left.recv();
        }
    };
    let thread = thread::Builder::new().name("starter".into()).spawn(body).context("start a thread")?;
    let child = started.recv().context("the starting thread ended")??;
    Ok((child, Starter { leave: Some(leave), thread: Some(thread) }))
}

/// What of the walls this kernel does not have, and what a QEMU that replays here could do then.
pub fn missing() -> Vec<String> {
    let room = Room { scratch: std::env::temp_dir(), ..Room::default() };
    let entered = thread::spawn(move || enter(&room)).join();
    entered.unwrap_or_else(|_| vec!["the test of the sandbox panicked".into()])
}

/// Puts this thread, and what it starts, behind the walls for good; those that are missing.
fn enter(room: &Room) -> Vec<String> {
    let mut missing = vec![];
    let walls = if room.has_own_files { Ok(RulesetStatus::FullyEnforced) } else { without_files(room) };
    match walls {
        Ok(RulesetStatus::FullyEnforced) => {}
        Ok(RulesetStatus::PartiallyEnforced) => {
            missing.push(
                "its Landlock is older than Linux 6.10: some of the host's files could be changed".into(),
            );
        }
        Ok(RulesetStatus::NotEnforced) => {
            missing.push("it has no Landlock: the host's files could be read and written".into());
        }
        Err(error) => missing.push(format!("the host's files could be read and written: {error}")),
    }
    if let Err(error) = without_network().and_then(|filter| Ok(apply_filter(&filter)?)) {
        missing.push(format!("the host's network could be reached: {error:#}"));
    }
    missing
}

fn without_files(room: &Room) -> Result<RulesetStatus, RulesetError> {
    let (read, all) = (AccessFs::from_read(RIGHTS), AccessFs::from_all(RIGHTS));
    let system = SYSTEM.iter().map(Path::new);
    let readable = system.chain(room.readable.iter().map(PathBuf::as_path));
    let rules = Ruleset::default().handle_access(all)?.create()?;
    let rules = rules
        .add_rules(path_beneath_rules(readable, read))?
        .add_rules(path_beneath_rules(DEVICES, AccessFs::from_file(RIGHTS)))?
        .add_rules(path_beneath_rules(room.writable.iter().chain([&room.scratch]), all))?;
    Ok(rules.restrict_self()?.ruleset)
}

/// Sockets are Unix ones that others connect to, as the monitor's; io_uring would be another way to
/// make any.
fn without_network() -> Result<BpfProgram> {
    let is = |argument, operator, value: i32| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value as u64)
    };
    let is_stream = SeccompCmpOp::MaskedEq(0xf);
    let other_sockets = vec![
        SeccompRule::new(vec![is(0, SeccompCmpOp::Ne, libc::AF_UNIX)?])?,
        SeccompRule::new(vec![is(1, is_stream.clone(), libc::SOCK_DGRAM)?])?,
        SeccompRule::new(vec![is(1, is_stream, libc::SOCK_SEQPACKET)?])?,
    ];
    let rules =
        [(libc::SYS_socket, other_sockets), (libc::SYS_connect, vec![]), (libc::SYS_io_uring_setup, vec![])];
    let refused = SeccompAction::Errno(libc::EACCES as u32);
    let arch = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules.into_iter().collect(), SeccompAction::Allow, refused, arch)?;
    Ok(filter.try_into()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::TcpListener;
    use std::process::Stdio;

    /// What a shell can do in a room, as QEMU could.
    fn said(room: &Path, script: &str) -> String {
        let mut command = Command::new("/bin/bash");
        command.args(["-c", script]).current_dir(room).stdout(Stdio::piped()).stderr(Stdio::null());
        let room = Room { scratch: room.to_path_buf(), ..Room::default() };
        let (mut child, _starter) = start(command, room).unwrap();
        let mut said = String::new();
        child.stdout.take().unwrap().read_to_string(&mut said).unwrap();
        child.wait().unwrap();
        said
    }

    #[test]
    fn only_the_scratch_directory_is_there_and_no_network() {
        if !missing().is_empty() {
            let reason = missing().join("; ");
            assert!(std::env::var_os("HEDDLE_REQUIRE").is_none(), "HEDDLE_REQUIRE is set, but {reason}");
            return println!("skipped: {reason}");
        }
        let (scratch, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let secret = other.path().join("secret");
        std::fs::write(&secret, "a user's").unwrap();
        std::fs::write(scratch.path().join("own"), "the recording's").unwrap();
        assert_eq!(said(scratch.path(), "cat own; echo new > new; cat new"), "the recording'snew\n");
        let secret = secret.display();
        assert_eq!(
            said(scratch.path(), &format!("cat {secret}; cat /etc/passwd; echo x > {secret}; ls ..")),
            ""
        );
        assert_eq!(std::fs::read_to_string(other.path().join("secret")).unwrap(), "a user's");
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let reach = format!(
            "exec 3<>/dev/tcp/{} && echo reached",
            port.local_addr().unwrap().to_string().replace(':', "/")
        );
        assert_eq!(said(scratch.path(), &reach), "");
        // This thread has entered nothing.
        assert!(std::fs::read_to_string("/etc/passwd").is_ok());
    }
}
