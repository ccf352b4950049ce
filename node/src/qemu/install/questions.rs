//! Asks a QEMU program for its architecture, the format of its log, its options and its interfaces.

use crate::qemu::install::search::probe_command;
use crate::qemu::plugin_library::{API_VARIABLE, OBSERVER, word_after};
use anyhow::{Context, Result, ensure};
use elf::ElfStream;
use elf::abi::{STB_LOCAL, STV_DEFAULT};
use elf::endian::AnyEndian;
use elf::string_table::StringTable;
use elf::symbol::SymbolTable;
use heddle_qemu::capabilities::{REMOVED_FLAGS, SANDBOX, USER_NETWORK};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The time after which a QEMU that has not answered is killed. A wrapper may have added a socket that waits for a client.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(2);

/// The results of a recording that has neither a board nor a guest.
pub(super) struct EmptyRecording {
    /// The target architecture, as QEMU's monitor names it.
    pub(super) arch: String,
    /// The number in the log's header.
    pub(super) log_version: Option<u32>,
}

/// Makes an empty recording with `program`. Returns `None` if it does not start.
pub(super) fn record_nothing(program: &Path) -> Option<EmptyRecording> {
    let log = tempfile::NamedTempFile::new().ok()?;
    let icount = format!("shift=0,rr=record,rrfile={}", crate::qemu::process::option_value(log.path()));
    let arguments = ["-S", "-machine", "none,accel=tcg", "-icount", &icount];
    let target = ask_monitor(program, &arguments, json!({ "execute": "query-target" }))?;
    let mut header = [0; 4];
    let has_header = log.reopen().and_then(|mut log| log.read_exact(&mut header)).is_ok();
    Some(EmptyRecording {
        arch: target["arch"].as_str()?.into(),
        log_version: Some(u32::from_be_bytes(header)).filter(|number| has_header && *number != 0),
    })
}

/// Starts `program` with `arguments`, and returns its answer to a monitor command.
pub(super) fn ask_monitor(program: &Path, arguments: &[&str], mut command: Value) -> Option<Value> {
    command["id"] = json!("question");
    // The pipe stays open, because QEMU drops the waiting commands of a closed monitor.
    let (stdin, mut commands) = std::io::pipe().ok()?;
    write!(commands, r#"{{"execute": "qmp_capabilities"}} {command} {{"execute": "quit"}}"#).ok()?;
    let answers = tempfile::tempfile().ok()?;
    let mut qemu = probe_command(program);
    qemu.args(["-nodefaults", "-display", "none", "-qmp", "stdio"]).args(arguments);
    let text =
        run_briefly(qemu.stdin(stdin).stdout(answers.try_clone().ok()?).stderr(Stdio::null()), answers)?;
    let mut answers = text.lines().flat_map(serde_json::from_str::<Value>);
    answers.find(|answer| answer["id"] == command["id"])?.get("return").cloned()
}

/// Returns the newest plugin API of `program`, which names it when it refuses a plugin for a later one.
pub(super) fn plugin_api(program: &Path) -> Option<u64> {
    let dir = tempfile::tempdir().ok()?;
    std::fs::write(dir.path().join("plugin.so"), OBSERVER).ok()?;
    let errors = tempfile::tempfile().ok()?;
    let mut qemu = probe_command(program);
    qemu.args(["-machine", "none", "-display", "none", "-plugin", "./plugin.so"]).current_dir(&dir);
    qemu.env(API_VARIABLE, i32::MAX.to_string()).stdout(Stdio::null()).stderr(errors.try_clone().ok()?);
    word_after(&run_briefly(&mut qemu, errors)?, "up to version ")?.parse().ok()
}

/// Runs `qemu` for at most [`TIMEOUT`], and returns what it has written to `output`.
fn run_briefly(qemu: &mut Command, mut output: File) -> Option<String> {
    let mut child = qemu.spawn().ok()?;
    let started = Instant::now();
    while matches!(child.try_wait(), Ok(None)) {
        if started.elapsed() > TIMEOUT {
            let _exited = child.kill();
        }
        std::thread::sleep(POLL);
    }
    output.rewind().ok()?;
    std::io::read_to_string(output).ok()
}

/// Returns whether the executable `binary` offers its functions to the tap, by the rules of `tap/exported.rs`.
pub(super) fn has_symbols(binary: &Path) -> bool {
    let open = || ElfStream::<AnyEndian, _>::open_stream(File::open(binary).ok()?).ok();
    let Some(mut file) = open() else { return false };
    let has_function = |(symbols, names): (SymbolTable<AnyEndian>, StringTable)| {
        let mut globals =
            symbols.iter().filter(|symbol| symbol.st_bind() != STB_LOCAL && symbol.st_vis() == STV_DEFAULT);
        globals.any(|symbol| names.get_raw(symbol.st_name as usize).is_ok_and(|name| name == b"qemu_chr_new"))
    };
    file.dynamic_symbol_table().ok().flatten().is_some_and(has_function)
        || file.symbol_table().ok().flatten().is_some_and(has_function)
}

/// Returns the options that `program` lacks, of those that Heddle can do without.
pub(super) fn missing_options(program: &Path) -> Result<Vec<String>> {
    let run = |arguments: &[&str]| {
        let output = probe_command(program).args(arguments).output();
        output.with_context(|| format!("cannot start {}", program.display()))
    };
    let help = run(&["-help"])?;
    ensure!(help.status.success(), "`{} -help` failed ({})", program.display(), help.status);
    let mut missing = missing_from_help(&String::from_utf8_lossy(&help.stdout));
    // The help has this option even without libseccomp, and on a kernel that lacks seccomp.
    let sandbox = run(&[SANDBOX, "off", "--version"])?.status;
    ensure!(sandbox.code().is_some(), "`{} {SANDBOX} off` failed ({sandbox})", program.display());
    missing.extend((!sandbox.success()).then(|| SANDBOX.into()));
    Ok(missing)
}

fn missing_from_help(help: &str) -> Vec<String> {
    let is_listed = |option: &str| {
        let mut rests = help.lines().filter_map(|line| line.strip_prefix(option));
        rests.any(|rest| rest.is_empty() || rest.starts_with([' ', ',', '[']))
    };
    let options = REMOVED_FLAGS.map(|(flag, _)| flag).into_iter().chain([USER_NETWORK]);
    options.filter(|option| !is_listed(option)).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_counts_only_at_the_start_of_a_line() {
        let help =
            "-no-hpet        disable HPET\n-netdev user,id=str\n-no-acpi-tables\n  replaces -nodefconfig\n";
        assert_eq!(missing_from_help(help), ["-no-acpi", "-nodefconfig"]);
    }
}
