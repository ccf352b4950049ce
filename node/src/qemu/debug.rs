//! Pauses a QEMU replay at an icount and starts QEMU's own gdb server there.

use crate::blocks::BlockCache;
use crate::bounds::bounds_from;
use crate::gdb_server::{DebugOptions, GdbServer, GdbTarget};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::span::QemuSpan;
use crate::qemu::stepper::{Reached, Stepper, parse_pc};
use crate::qemu::stop;
use anyhow::{Result, bail, ensure};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::runtime::Handle;

/// The polling interval of the gdb server's thread. On each poll, the thread empties the ring buffer that it
/// shares with QEMU, and checks whether QEMU has exited.
const POLL: Duration = Duration::from_millis(50);
/// The targets that are big-endian by default.
const BIG_ENDIAN: [&str; 11] =
    ["hppa", "m68k", "microblaze", "mips", "mips64", "or1k", "ppc", "ppc64", "s390x", "sparc", "sparc64"];
/// The bit of a PowerPC's MSR that makes it little-endian.
const LITTLE_ENDIAN: u64 = 1;
/// The bits of QEMU's MIPS `hflags` that indicate a pending branch.
const BRANCH: u64 = 0x80_3800;

/// Replays the recording in `row` up to `icount` and starts a gdb server there.
pub(crate) async fn serve(
    store: &StoreClient,
    blocks: &BlockCache,
    row: &v1::RecordingRow,
    build: QemuBuild,
    icount: u64,
    options: DebugOptions,
) -> Result<GdbServer> {
    let id = RecordingId::from_slice(&row.recording)?;
    // The snapshot must be strictly earlier than `icount`, or gdb could not step backwards.
    let earlier = row.snapshots.iter().filter(|snapshot| snapshot.icount < icount);
    let nearest = earlier.max_by_key(|snapshot| snapshot.icount).cloned();
    let (store, blocks, runtime) = (store.clone(), blocks.clone(), Handle::current());
    let (stop, stop_requested) = mpsc::channel();
    let mut server = GdbServer::spawn(move |ready| {
        let replay_from = |snapshot: Option<&v1::SnapshotRow>| {
            let span = runtime.block_on(QemuSpan::fetch(&store, &blocks, id, bounds_from(snapshot)))?;
            // If a replay from a snapshot stops early, the retry below decides whether the recording does.
            let may_stop_early = snapshot.is_none();
            let (replay, early_end) = replay_to(&span, &build, icount, may_stop_early, &options.notify)?;
            anyhow::Ok((replay, early_end, span.spec()?.machine_type.clone()))
        };
        let (mut replay, early_end, board) = match replay_from(nearest.as_ref()) {
            // The snapshot may be the cause, because QEMU's snapshots omit the state of some devices. Retry
            // from the start of the recording.
            Err(error) if nearest.is_some() => {
                (options.notify)(&format!(
                    "cannot replay from the nearest snapshot: {error:#}; replaying from the beginning"
                ));
                replay_from(None)?
            }
            result => result?,
        };
        let _ = ready.send(GdbTarget { early_end, ..start_gdb_server(&mut replay, &build.arch, &board)? });
        wait_for_exit(replay, &stop_requested)
    })
    .await?;
    server.stop = Some(stop);
    Ok(server)
}

/// Replays a span up to `icount`, or up to the last earlier icount at which gdb can attach.
///
/// With `may_stop_early`, a replay that cannot reach `icount` pauses as late as it can, and the reason is
/// returned too.
fn replay_to(
    span: &QemuSpan,
    build: &QemuBuild,
    icount: u64,
    may_stop_early: bool,
    notify: &dyn Fn(&str),
) -> Result<(Stepper, Option<String>)> {
    let mut replay = Stepper::start(span, build, false)?;
    replay.ensure_savable()?;
    // QEMU implements a reverse step by loading an earlier snapshot, so there must be one.
    let error = replay.hmp("savevm heddle-begin")?;
    ensure!(error.is_empty(), "cannot save the snapshot that reverse execution needs: {error}");
    let stopped = match replay.advance(icount)? {
        Reached::Target => None,
        Reached::Stuck(at) => Some((Some(at), format!("the replay is stuck at icount {at}"))),
        Reached::Exited(output) => Some((None, format!("QEMU ended before icount {icount}: {output}"))),
    };
    if let Some((at, reason)) = stopped {
        if !may_stop_early {
            bail!(reason);
        }
        drop(replay);
        let last = match at {
            Some(at) => at,
            None => stop::last_icount_before_exit(span, build, icount, &|| false)?.0,
        };
        return Ok((replay_to(span, build, last, false, notify)?.0, Some(reason)));
    }
    if icount > span.from.icount && is_in_delay_slot(&build.arch, &replay.registers()?) {
        notify(&format!(
            "icount {icount} is in a delay slot; stopping at its branch, one instruction earlier"
        ));
        drop(replay);
        return replay_to(span, build, icount - 1, false, notify);
    }
    Ok((replay, None))
}

fn start_gdb_server(replay: &mut Stepper, arch: &str, board: &str) -> Result<GdbTarget> {
    let socket = replay.started().scratch.path().join("gdb");
    let monitor_output = replay.hmp(&format!("gdbserver unix:{},server=on,wait=off", socket.display()))?;
    let registers = replay.registers()?;
    Ok(GdbTarget {
        icount: replay.icount,
        pc: parse_pc(&registers),
        hart: None,
        instruction: replay.instruction(&registers),
        early_end: None,
        monitor_output,
        address: socket.display().to_string(),
        program: if arch == std::env::consts::ARCH { "gdb" } else { "gdb-multiarch" },
        commands: commands(arch, board, &registers, &socket),
        features: "reverse-stepi and reverse-continue",
    })
}

/// Keeps QEMU running until it exits, a stop is requested, or the [`GdbServer`] is dropped.
fn wait_for_exit(mut replay: Stepper, stop_requested: &mpsc::Receiver<()>) -> Result<()> {
    while stop_requested.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
        replay.discard_marks()?;
        let process = &mut replay.started().process;
        if let Some(status) = process.try_wait()? {
            ensure!(status.success(), "QEMU ended ({status}): {}", process.read_stderr());
            break;
        }
    }
    Ok(())
}

/// Returns the commands that connect gdb to a guest, given QEMU's dump of its registers.
fn commands(arch: &str, board: &str, registers: &str, socket: &Path) -> Vec<String> {
    let mut commands = Vec::from_iter(gdb_settings(arch, registers).into_iter().map(String::from));
    commands.push(format!("target remote {}", socket.display()));
    // QEMU saves a snapshot when gdb connects. The powernv board cannot resume from that snapshot, so a
    // reverse step would hang.
    if board.starts_with("powernv") {
        commands.push("monitor delvm start_debugging".into());
    }
    commands
}

fn gdb_settings(arch: &str, registers: &str) -> Vec<&'static str> {
    let mut settings = vec![];
    if BIG_ENDIAN.contains(&arch) {
        let is_switched = arch == "ppc64" && register_value(registers, "MSR") & LITTLE_ENDIAN != 0;
        settings.push(if is_switched { "set endian little" } else { "set endian big" });
    }
    // With `osabi none`, gdb asks QEMU to execute one instruction at a time. Without it, a forward step would
    // execute a branch and its delay slot together, but a reverse step would undo only one of them.
    match arch {
        "mips" | "mipsel" => settings.extend(["set architecture mips:isa32", "set osabi none"]),
        "mips64" | "mips64el" => {
            settings.extend(["set architecture mips:isa64", "set mips abi n64", "set osabi none"]);
        }
        _ => {}
    }
    settings
}

/// Returns whether a MIPS guest is paused in a branch delay slot. The snapshot that QEMU saves when gdb
/// connects would then lack the pending branch, so reverse steps would show instructions that never ran.
fn is_in_delay_slot(arch: &str, registers: &str) -> bool {
    arch.starts_with("mips") && register_value(registers, "ds") & BRANCH != 0
}

/// Returns the hexadecimal value that follows the word `name` in a register dump, or 0 if there is none.
fn register_value(registers: &str, name: &str) -> u64 {
    let digits = registers.split_whitespace().skip_while(|word| *word != name).nth(1);
    digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
