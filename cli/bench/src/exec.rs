//! `heddle bench exec`: measures the time that a stand-in adds to a short run of QEMU, to a query, and to a
//! guest's transfers.

mod devices;
mod suite;

use crate::Rows;
use crate::boot::SHARED_FOLDER;
use crate::cost::timed;
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchExec, Format};
use heddle_cli::exit::OK;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const QEMU: &str = "qemu-system-x86_64";
const ARM_QEMU: &str = "qemu-system-arm";
/// The pause before each run, in which the previous recording is sealed.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns a PC firmware that resets the machine at once.
fn firmware() -> Vec<u8> {
    let mut image = vec![0; 64 << 10];
    // mov $0xfe,%al; out %al,$0x64; 1: hlt; jmp 1b
    image[0xfff0..0xfff7].copy_from_slice(&[0xb0, 0xfe, 0xe6, 0x64, 0xf4, 0xeb, 0xfd]);
    image
}

/// Runs the benchmark of the stand-ins.
pub fn exec(command: &BenchExec, format: Format) -> Result<u8> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    std::fs::write(dir.path().join("reset.bin"), firmware()).context("cannot write the guest")?;
    std::fs::write(dir.path().join("sleep.bin"), suite::firmware(suite::WFI, 1000))
        .context("cannot write the guest")?;
    // The command prints the path of its stand-in, and keeps `heddle exec` running until its input is closed.
    let mut exec = Command::new(crate::heddle())
        .args(["exec", "--strict", "--keep", "fail", "--", "sh", "-c", &format!("command -v {QEMU} && cat")])
        .envs([("XDG_DATA_HOME", dir.path()), ("XDG_CACHE_HOME", &dir.path().join("cache"))])
        .env_remove("HEDDLE_CLUSTER")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start heddle exec")?;
    let stand_in = exec.stdout.take().and_then(|out| BufReader::new(out).lines().next());
    let stand_in = stand_in.with_context(|| format!("{QEMU} is not on the PATH"))??;
    let milliseconds = |program: &str, line: &str| -> Result<f64> {
        Ok(timed(Command::new(program).args(line.split(' ')).current_dir(dir.path()))?.0.wall * 1000.0)
    };
    let guest = "-display none -nic none -no-reboot -serial stdio -bios reset.bin";
    let recorded_by_qemu = format!("{guest} -icount shift=auto,rr=record,rrfile=replay.bin");
    let mut rows = Rows::default();
    let first = milliseconds(&stand_in, guest)?;
    rows.row(
        "first guest",
        first,
        "QEMU with rr=record",
        milliseconds(QEMU, &recorded_by_qemu)?,
        "ms",
        "for information",
    );
    let sleeper = &format!("-icount shift=6,align=off,sleep=off {} sleep.bin", suite::MACHINE);
    for (name, program, line, peer, peer_line, target) in [
        ("short guest", QEMU, guest, "QEMU with rr=record", recorded_by_qemu.as_str(), "at most 300 ms more"),
        ("query", QEMU, "--version", "QEMU", "--version", "at most 20 ms more"),
        ("ten seconds of sleep, with sleep=off", ARM_QEMU, sleeper, "QEMU", sleeper, "<= 3"),
    ] {
        let stand_in = Path::new(&stand_in).with_file_name(program);
        if !stand_in.exists() {
            eprintln!("leaving out \"{name}\": {program} is not on the PATH");
            continue;
        }
        let stand_in = stand_in.to_string_lossy();
        let mut pairs = vec![];
        for _ in 0..command.runs {
            std::thread::sleep(PAUSE);
            let theirs = milliseconds(program, peer_line)?;
            pairs.push((milliseconds(&stand_in, line)?, theirs));
        }
        rows.pairs(name, &pairs, peer, "ms", target);
    }
    if Path::new(&stand_in).with_file_name(ARM_QEMU).exists() {
        suite::measure(&mut rows, dir.path(), command.runs)?;
    }
    match SHARED_FOLDER.check(&command.guests) {
        Ok(()) => devices::measure(&mut rows, &stand_in, dir.path(), &command.guests, command.runs)?,
        Err(error) => eprintln!("leaving out shared folders and virtio serial ports: {error:#}"),
    }
    ensure!(exec.wait()?.success(), "heddle exec could not record every guest");
    rows.print("exec", format)?;
    Ok(OK)
}
