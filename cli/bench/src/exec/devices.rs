//! Measures how fast a Linux guest reads a shared folder and a virtio serial port, and what its recording costs.

use crate::Rows;
use crate::boot::SHARED_FOLDER;
use crate::cost::children;
use anyhow::{Context, Result, ensure};
use rand::Rng;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PEER: &str = "QEMU with -icount";
const MIB: usize = 1 << 20;
const FILE_MIB: usize = 64;
/// The size of the file with which the recorder's memory is measured a second time.
const LARGE_FILE_MIB: usize = 512;
/// The most pairs of boots.
const RUNS_MAX: u32 = 5;
/// The guest's work. It prints a mark before and after each transfer, and then waits for one more byte.
const SCRIPT: &str = "mount -t 9p -o trans=virtio,msize=512000 folder /mnt; exec 3</dev/vport0p1; \
    echo mark; dd if=/mnt/file of=/dev/null bs=1M; echo mark; \
    dd of=/dev/null bs=64k count=16 iflag=fullblock <&3; echo mark; dd bs=1 count=1 <&3; poweroff -f";
const DEVICES: &str = "-device virtio-serial-pci -device virtserialport,chardev=agent -chardev socket,id=agent,path=agent \
    -virtfs local,path=folder,mount_tag=folder,security_model=none";

/// The measurements of one boot.
struct Boot {
    read_ms: f64,
    send_ms: f64,
    /// The peak memory of the recorder, or 0 for plain QEMU.
    recorder_mib: f64,
}

/// Adds the rows. `stand_in` records into the directory `dir`, where the guest's files are created too.
pub(super) fn measure(rows: &mut Rows, stand_in: &str, dir: &Path, guests: &Path, runs: u32) -> Result<()> {
    let mut line = SHARED_FOLDER.with_script(&std::path::absolute(guests)?, "auto", SCRIPT);
    line.extend(DEVICES.split_whitespace().map(String::from));
    let (qemu, arguments) = line.split_first().context("the command line is empty")?;
    let mut new_reads = vec![];
    let mut repeated_reads = vec![];
    let mut sends = vec![];
    let mut added_mib = vec![];
    let mut recorder_mib = 0.0;
    for _ in 0..runs.min(RUNS_MAX) {
        write_file(dir, FILE_MIB)?;
        let first = boot(stand_in, arguments, dir)?;
        let theirs = boot(qemu, arguments, dir)?;
        let before = stored_mib(dir)?;
        let second = boot(stand_in, arguments, dir)?;
        added_mib.push((stored_mib(dir)? - before, FILE_MIB as f64));
        new_reads.push((first.read_ms, theirs.read_ms));
        repeated_reads.push((second.read_ms, theirs.read_ms));
        sends.push((second.send_ms, theirs.send_ms));
        recorder_mib = first.recorder_mib.max(recorder_mib);
    }
    rows.pairs("reading 64 MiB of new data through 9p", &new_reads, PEER, "ms", "<= 2");
    rows.pairs("reading them in a second recording", &repeated_reads, PEER, "ms", "<= 2");
    rows.pairs("store added by that recording", &added_mib, "the file", "MiB", "<= 0.1");
    rows.pairs("sending 1 MiB to a virtio serial port", &sends, PEER, "ms", "<= 2");
    write_file(dir, LARGE_FILE_MIB)?;
    let large = boot(stand_in, arguments, dir)?;
    rows.row(
        "recorder's memory for 512 MiB",
        large.recorder_mib,
        "for 64 MiB",
        recorder_mib,
        "MiB",
        "for information",
    );
    Ok(())
}

/// Writes the file that the guest reads. It cannot be compressed.
fn write_file(dir: &Path, mib: usize) -> Result<()> {
    std::fs::create_dir_all(dir.join("folder"))?;
    let mut file = std::fs::File::create(dir.join("folder/file"))?;
    let mut block = vec![0; MIB];
    for _ in 0..mib {
        rand::rng().fill_bytes(&mut block);
        file.write_all(&block)?;
    }
    Ok(file.sync_all()?)
}

fn boot(program: &str, arguments: &[String], dir: &Path) -> Result<Boot> {
    let _ = std::fs::remove_file(dir.join("agent"));
    let listener = UnixListener::bind(dir.join("agent"))?;
    let mut command = Command::new(program);
    command.args(arguments).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut qemu = command.spawn().with_context(|| format!("cannot start {program}"))?;
    let mut console = BufReader::new(qemu.stdout.take().context("standard output is piped")?);
    let mut next_mark = || {
        let mut lines = (&mut console).split(b'\n').map_while(Result::ok);
        lines
            .find(|line| line.ends_with(b"mark\r"))
            .map(|_| Instant::now())
            .context("the guest has ended early")
    };
    let started = next_mark()?;
    let mut agent = listener.accept()?.0;
    let has_read = next_mark()?;
    agent.write_all(&vec![b'x'; MIB])?;
    let has_received = next_mark()?;
    let recorder_mib = children(&qemu.id().to_string()).iter().filter_map(|id| peak_mib(id)).sum();
    agent.write_all(b"x")?;
    console.read_to_end(&mut vec![])?;
    ensure!(qemu.wait()?.success(), "{program} failed");
    let read_ms = (has_read - started).as_secs_f64() * 1000.0;
    Ok(Boot { read_ms, send_ms: (has_received - has_read).as_secs_f64() * 1000.0, recorder_mib })
}

fn peak_mib(process: &str) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let kib: f64 = status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib / 1024.0)
}

/// Waits until the recordings of the embedded cluster in `dir` are sealed, and returns the size of its live data.
fn stored_mib(dir: &Path) -> Result<f64> {
    let get = |kind: &str| -> Result<Vec<Value>> {
        let mut command = Command::new(crate::heddle());
        command.args(["get", kind, "-o", "json"]).env("XDG_DATA_HOME", dir).env_remove("HEDDLE_CLUSTER");
        serde_json::from_slice(&command.output()?.stdout).with_context(|| format!("cannot list the {kind}"))
    };
    while get("recordings")?.iter().any(|recording| recording["state"] == "recording") {
        std::thread::sleep(Duration::from_millis(200));
    }
    let bytes = get("replicas")?.first().and_then(|replica| replica["live_bytes"].as_f64());
    Ok(bytes.context("the replica reports no size")? / MIB as f64)
}
