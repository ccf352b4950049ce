//! Sandboxes QEMU, because a recording may come from an untrusted source. In addition to the allowlist for
//! command lines, the kernel limits QEMU to its scratch directory, executable, libraries and firmware, and
//! blocks network access.
//!
//! Landlock restricts files and seccomp restricts sockets. Neither needs privileges. Both apply permanently
//! to the calling thread and its children, so each QEMU is started from a dedicated thread.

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

/// The newest Landlock ABI whose restrictions are requested. Older kernels enforce a subset.
const RIGHTS: ABI = ABI::V5;
/// The paths of system programs, libraries and QEMU's configuration. They are readable in the sandbox because
/// they hold no user data.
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

/// The paths that a sandboxed QEMU may access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxPolicy {
    /// The paths that QEMU may read and execute, in addition to the system's programs and libraries.
    pub readable: Vec<PathBuf>,
    /// The paths that QEMU may also write.
    pub writable: Vec<PathBuf>,
    /// The scratch directory, which is writable.
    pub scratch: PathBuf,
    /// Whether the process sets up its own root file system. Landlock is then skipped, because it forbids
    /// mounting.
    pub has_own_files: bool,
}

/// A handle that keeps the thread that started QEMU alive, because QEMU is killed when that thread exits.
pub struct Starter {
    release: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Starter {
    fn drop(&mut self) {
        self.release = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Starts `command` in a sandbox, using as many of the restrictions as this kernel supports.
pub fn start(mut command: Command, policy: SandboxPolicy) -> Result<(Child, Starter)> {
    let (release, released) = mpsc::channel::<()>();
    let (sender, started) = mpsc::channel();
    let body = move || {
        for missing in enter(&policy) {
            tracing::debug!("QEMU's sandbox is incomplete: {missing}");
        }
        let child = command.spawn();
        // The command holds the ends of the pipes that belong to QEMU, and their readers wait for them to close.
        drop(command);
        let is_running = child.is_ok();
        let is_sent = sender.send(child).is_ok();
        if is_running && is_sent {
            // This call blocks until the `Starter` is dropped.
            let _ = released.recv();
        }
    };
    let thread =
        thread::Builder::new().name("starter".into()).spawn(body).context("cannot start a thread")?;
    let child = started.recv().context("the thread that starts QEMU exited unexpectedly")??;
    Ok((child, Starter { release: Some(release), thread: Some(thread) }))
}

/// Returns a description of each sandbox feature that this kernel lacks, and of the resulting risk.
pub fn missing_features() -> Vec<String> {
    let policy = SandboxPolicy { scratch: std::env::temp_dir(), ..SandboxPolicy::default() };
    let entered = thread::spawn(move || enter(&policy)).join();
    entered.unwrap_or_else(|_| vec!["the sandbox check panicked".into()])
}

/// Permanently sandboxes the current thread and its future children. Returns a description of each
/// restriction that could not be applied.
fn enter(policy: &SandboxPolicy) -> Vec<String> {
    let mut missing = vec![];
    let status = if policy.has_own_files { Ok(RulesetStatus::FullyEnforced) } else { restrict_files(policy) };
    match status {
        Ok(RulesetStatus::FullyEnforced) => {}
        Ok(RulesetStatus::PartiallyEnforced) => {
            missing.push(
                "Landlock is incomplete before Linux 6.10, so QEMU could change some of the host's files"
                    .into(),
            );
        }
        Ok(RulesetStatus::NotEnforced) => {
            missing.push("the kernel has no Landlock, so QEMU could read and write the host's files".into());
        }
        Err(error) => missing
            .push(format!("cannot apply Landlock, so QEMU could read and write the host's files: {error}")),
    }
    if let Err(error) = network_filter().and_then(|filter| Ok(apply_filter(&filter)?)) {
        missing.push(format!("cannot apply seccomp, so QEMU could access the network: {error:#}"));
    }
    missing
}

fn restrict_files(policy: &SandboxPolicy) -> Result<RulesetStatus, RulesetError> {
    let read = AccessFs::from_read(RIGHTS);
    let all = AccessFs::from_all(RIGHTS);
    let system = SYSTEM.iter().map(Path::new);
    let readable = system.chain(policy.readable.iter().map(PathBuf::as_path));
    let rules = Ruleset::default().handle_access(all)?.create()?;
    let rules = rules
        .add_rules(path_beneath_rules(readable, read))?
        .add_rules(path_beneath_rules(DEVICES, AccessFs::from_file(RIGHTS)))?
        .add_rules(path_beneath_rules(policy.writable.iter().chain([&policy.scratch]), all))?;
    Ok(rules.restrict_self()?.ruleset)
}

/// Builds a seccomp filter that allows only Unix stream sockets, such as the monitor's, and forbids
/// `connect`. It also forbids io_uring, which could bypass these rules.
fn network_filter() -> Result<BpfProgram> {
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

    /// Runs a shell script in the same sandbox as QEMU, and returns its standard output.
    fn run_sandboxed(dir: &Path, script: &str) -> String {
        let mut command = Command::new("/bin/bash");
        command.args(["-c", script]).current_dir(dir).stdout(Stdio::piped()).stderr(Stdio::null());
        let policy = SandboxPolicy { scratch: dir.to_path_buf(), ..SandboxPolicy::default() };
        let (mut child, _starter) = start(command, policy).unwrap();
        let mut output = String::new();
        child.stdout.take().unwrap().read_to_string(&mut output).unwrap();
        child.wait().unwrap();
        output
    }

    #[test]
    fn allows_only_the_scratch_directory_and_blocks_the_network() {
        if !missing_features().is_empty() {
            let reason = missing_features().join("; ");
            return println!("skipped: {reason}");
        }
        let scratch = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let secret = other.path().join("secret");
        std::fs::write(&secret, "a user's").unwrap();
        std::fs::write(scratch.path().join("own"), "the recording's").unwrap();
        assert_eq!(run_sandboxed(scratch.path(), "cat own; echo new > new; cat new"), "the recording'snew\n");
        let secret = secret.display();
        assert_eq!(
            run_sandboxed(
                scratch.path(),
                &format!("cat {secret}; cat /etc/passwd; echo x > {secret}; ls ..")
            ),
            ""
        );
        assert_eq!(std::fs::read_to_string(other.path().join("secret")).unwrap(), "a user's");
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let reach = format!(
            "exec 3<>/dev/tcp/{} && echo reached",
            port.local_addr().unwrap().to_string().replace(':', "/")
        );
        assert_eq!(run_sandboxed(scratch.path(), &reach), "");
        // The sandbox must not affect the calling thread.
        assert!(std::fs::read_to_string("/etc/passwd").is_ok());
    }
}
