//! Runs a reproducer as its user will: on QEMU without the tap, a plugin or a log. Only the sandbox is added.

use crate::error::Inconclusive;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::sandbox::{self, SandboxPolicy};
use crate::qemu::process::stopwatch::Stopwatch;
use crate::qemu::process::{dying_with_parent, exit_code, limit_resources};
use anyhow::{Context, Result, ensure};
use heddle_link::temporary::Temporary;
use rustix::process::{Pid, Signal};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

/// The [own time](crate::qemu::process::stopwatch) after which a program counts as hanging.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(2);
const OUTPUT_BYTES_MAX: usize = 128 << 10;
const IMAGE: &str = "reproducer.bin";

/// Returns the lines that the program prints. If QEMU fails or hangs, Heddle adds a line that describes the failure.
pub(super) fn run(
    build: &QemuBuild,
    arguments: &[String],
    image: &[u8],
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Vec<String>> {
    let scratch = Temporary::new("heddle-run-").context("cannot create a scratch directory")?;
    std::fs::write(scratch.path().join(IMAGE), image).context("cannot write the reproducer")?;
    let create = |name| File::options().read(true).append(true).create(true).open(scratch.path().join(name));
    let console = create("console").context("cannot create the console's file")?;
    let errors = create("stderr").context("cannot create the file for QEMU's standard error")?;
    let mut command = dying_with_parent(&build.program);
    command.args(arguments).args(["-bios", IMAGE]).current_dir(scratch.path()).process_group(0);
    command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(errors.try_clone()?);
    let policy = SandboxPolicy {
        readable: build.readable.clone(),
        writable: vec![],
        scratch: scratch.path().into(),
        has_own_files: build.is_uploaded,
    };
    let (mut child, _starter) = sandbox::start(command, policy)?;
    let pid = Pid::from_child(&child);
    limit_resources(pid, 0, None);
    let status = wait(&mut child, is_cancelled);
    let _exited = rustix::process::kill_process_group(pid, Signal::KILL);
    child.wait()?;
    let failure = match status?.map(exit_code) {
        Some(0) => None,
        Some(code) if i32::from(code) == 128 + libc::SIGKILL => {
            return Err(Inconclusive("QEMU was killed while it ran the reproducer; try again".into()).into());
        }
        // QEMU has refused its options.
        Some(1) => Some(format!("(QEMU fails: {})", read_lines(&errors)?.pop().unwrap_or_default())),
        Some(code) => Some(format!("(QEMU exits with code {code})")),
        None => Some("(QEMU hangs)".into()),
    };
    Ok(read_lines(&console)?.into_iter().chain(failure).collect())
}

fn read_lines(file: &File) -> Result<Vec<String>> {
    let mut output = vec![0; OUTPUT_BYTES_MAX];
    let bytes = file.read_at(&mut output, 0).context("cannot read QEMU's output")?;
    Ok(String::from_utf8_lossy(&output[..bytes]).lines().map(String::from).collect())
}

/// Waits for QEMU to exit. Returns `None` after the timeout.
fn wait(child: &mut Child, is_cancelled: &dyn Fn() -> bool) -> Result<Option<ExitStatus>> {
    let mut stopwatch = Stopwatch::start(Pid::from_child(child), Default::default());
    while stopwatch.elapsed()? < TIMEOUT {
        ensure!(!is_cancelled(), "the task was cancelled");
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(POLL);
    }
    Ok(None)
}
