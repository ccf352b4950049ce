//! Pauses a QEMU replay at an icount and serves gdb there.

mod clusters;
mod near_snapshot;
mod session;
mod threads;

use crate::control::gdb_server::{DebugOptions, GdbServer, GdbSocket, GdbTarget};
use crate::error::Inconclusive;
use crate::files::blocks::BlockCache;
use crate::qemu::gdb_link::GdbLink;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::registers::parse_pc;
use crate::qemu::span::QemuSpan;
use crate::qemu::stepper::{Reached, Stalled, Stepper};
use crate::qemu::stop;
use crate::qemu::target::{BIG_ENDIAN, has_quirk};
use anyhow::{Context, Result, bail, ensure};
use heddle_inspect::bounds::{bounds_before, bounds_from};
use heddle_proto::{Manifest, v1};
use heddle_qemu::capabilities::Quirk;
use session::{Farewell, Session};
use std::cell::Cell;
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

/// The interval at which an idle session checks whether QEMU has exited or the user has ended the session.
const POLL: Duration = Duration::from_millis(50);
/// The bit of a PowerPC's MSR that makes it little-endian.
const LITTLE_ENDIAN: u64 = 1;
/// The bits of QEMU's MIPS `hflags` that indicate a pending branch.
const BRANCH: u64 = 0x80_3800;

/// The source of a session's replays.
struct Replays {
    blocks: BlockCache,
    row: v1::RecordingRow,
    manifest: Manifest,
    build: QemuBuild,
    first_icount: u64,
    /// Whether a running QEMU can load its own snapshot, which its backward steps and searches do.
    can_reload: Cell<bool>,
    /// Whether a session may save temporary snapshots.
    can_save: Cell<bool>,
    runtime: Handle,
    options: DebugOptions,
    /// Set when the user ends the session.
    stop: Arc<AtomicBool>,
}

/// A paused QEMU that can move between two icounts.
struct Replay {
    stepper: Stepper,
    span: Arc<QemuSpan>,
    /// The icount of the snapshot that QEMU has saved because a debugger connected, if that is after the span's start.
    saved_at: Option<u64>,
    /// The icount of the temporary snapshot, if there is one.
    near: Option<u64>,
    /// Whether this QEMU has ever saved a temporary snapshot.
    has_saved: bool,
    /// Whether gdb has interrupted a backward search.
    is_searching: bool,
    /// The reason why the replay has not reached the requested icount.
    early_end: Option<String>,
}

/// Replays the recording in `row` up to `icount` and starts a gdb server there.
pub(crate) async fn serve(
    blocks: &BlockCache,
    row: &v1::RecordingRow,
    build: QemuBuild,
    icount: u64,
    options: DebugOptions,
) -> Result<GdbServer> {
    let socket = GdbSocket::new()?;
    let listener = socket.listen()?;
    let address = socket.path().to_path_buf();
    listener.set_nonblocking(true)?;
    let manifest = Manifest::decode(&row.manifest)?;
    let stop = Arc::new(AtomicBool::new(false));
    let can_reload =
        ![Quirk::InexactTimer, Quirk::AbortsWhenLoading].iter().any(|quirk| has_quirk(&manifest, *quirk));
    let replays = Replays {
        can_reload: Cell::new(can_reload),
        can_save: Cell::new(near_snapshot::is_reliable(&manifest)),
        first_icount: manifest.first_icount(&row.snapshots),
        blocks: blocks.clone(),
        row: row.clone(),
        manifest,
        build,
        runtime: Handle::current(),
        options,
        stop: stop.clone(),
    };
    let mut server = GdbServer::spawn(move |ready| {
        // The snapshot must be strictly earlier than `icount`, or gdb's first backward step would need another QEMU.
        let mut replay = replays.start(icount, icount, true)?;
        let _ = ready.send(replays.describe(&mut replay, &address)?);
        let served = replays.serve(&listener, replay);
        if replays.stop.load(Ordering::Relaxed) { Ok(()) } else { served }
    })
    .await?;
    server.stop = Some(stop);
    server._socket = Some(socket);
    Ok(server)
}

impl Replays {
    /// Serves one gdb after another, until one kills the guest.
    fn serve(&self, listener: &UnixListener, mut replay: Replay) -> Result<()> {
        loop {
            replay.stepper.ensure_running()?;
            match listener.accept() {
                Ok((stream, _)) => {
                    if Session::new(self, &mut replay, GdbLink::new(stream)).serve()? == Farewell::Killed {
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL),
                Err(error) => return Err(error).context("cannot accept gdb's connection"),
            }
        }
    }

    /// Replays up to `icount` from the last snapshot before icount `limit`, for a session that is going backwards.
    fn start_before(&self, limit: u64, icount: u64) -> Result<Replay> {
        let replay = self.start(limit, icount, false)?;
        replay.early_end.clone().map_or(Ok(replay), |reason| bail!(reason))
    }

    /// Replays up to `icount` with a new QEMU that starts where `replay` has.
    fn restart(&self, replay: &Replay, icount: u64) -> Result<Replay> {
        self.replay_to(&replay.span, icount, false, false)
    }

    fn start(&self, limit: u64, icount: u64, is_first: bool) -> Result<Replay> {
        let Replays { blocks, row, manifest, .. } = self;
        let replay_from = |bounds: v1::SpanBounds| {
            // If a replay from a snapshot stops early, the retry below decides whether the recording does.
            let may_stop_early = bounds.snapshot_root.is_empty();
            let span = self.runtime.block_on(QemuSpan::fetch(blocks.store(), blocks, manifest.id, bounds))?;
            span.ensure_restorable(&self.build)?;
            // A replay ends before the instruction that made QEMU exit.
            let icount = icount.min(span.to.icount);
            self.replay_to(&Arc::new(span), icount, may_stop_early, is_first)
        };
        let nearest = bounds_before(row, limit.saturating_sub(1));
        match replay_from(nearest.clone()) {
            Err(error) if error.is::<Inconclusive>() => Err(error),
            // The snapshot may be the cause, because QEMU's snapshots omit the state of some devices.
            Err(error) if !nearest.snapshot_root.is_empty() && !self.stop.load(Ordering::Relaxed) => {
                (self.options.notify)(&format!(
                    "cannot replay from the nearest snapshot: {error:#}; replaying from the beginning"
                ));
                replay_from(bounds_from(None))
            }
            result => result,
        }
    }

    /// Replays a span up to `icount`, or up to the last earlier icount at which gdb can attach. With `may_stop_early`, a
    /// replay that cannot reach `icount` pauses as late as it can.
    fn replay_to(
        &self,
        span: &Arc<QemuSpan>,
        icount: u64,
        may_stop_early: bool,
        is_first: bool,
    ) -> Result<Replay> {
        let mut stepper = Stepper::start(span, &self.build, false)?;
        stepper.started().process.set_cancel_flag(self.stop.clone());
        if self.can_reload.get() {
            stepper.ensure_savable()?;
            // QEMU implements a reverse step by loading an earlier snapshot, so there must be one.
            let error = stepper.hmp("savevm heddle-begin")?;
            ensure!(error.is_empty(), "cannot save the snapshot that reverse execution needs: {error}");
        }
        // A QEMU that has started at power-on saves a snapshot when a debugger connects. That speeds up backward steps
        // after the session's first position, but would only be in the way of a search.
        if !is_first {
            stepper.connect_gdb_server()?;
        }
        let stopped = match stepper.advance_past_traps(icount)? {
            Reached::Target => None,
            Reached::Stuck(at) => Some((Some(at), Stalled(at).to_string())),
            Reached::Exited(output) => Some((None, format!("QEMU ended before icount {icount}: {output}"))),
        };
        if let Some((at, reason)) = stopped {
            if !may_stop_early {
                bail!(reason);
            }
            drop(stepper);
            let last = match at {
                Some(at) => at,
                None => stop::last_icount_before_exit(span, &self.build, icount, &|| false)?.last_icount,
            };
            return Ok(Replay { early_end: Some(reason), ..self.replay_to(span, last, false, is_first)? });
        }
        let start = span.from.icount;
        if is_first && icount > start && is_in_delay_slot(&self.build.arch, &stepper.registers()?) {
            (self.options.notify)(&format!(
                "icount {icount} is in a delay slot; stopping at its branch, one instruction earlier"
            ));
            drop(stepper);
            return self.replay_to(span, icount - 1, false, is_first);
        }
        stepper.connect_gdb_server()?;
        let has_just_connected = is_first && !stepper.has_trap_at(icount);
        let saved_at = (has_just_connected && span.start.is_none() && icount > start).then_some(icount);
        Ok(Replay {
            stepper,
            span: span.clone(),
            saved_at,
            near: None,
            has_saved: false,
            is_searching: false,
            early_end: None,
        })
    }

    fn describe(&self, replay: &mut Replay, socket: &Path) -> Result<GdbTarget> {
        let arch = self.build.arch.as_str();
        let registers = replay.stepper.registers()?;
        Ok(GdbTarget {
            icount: replay.stepper.icount,
            pc: parse_pc(&registers),
            hart: replay.stepper.cpu_for_report(),
            instruction: replay.stepper.instruction(&registers),
            early_end: replay.early_end.clone(),
            address: socket.display().to_string(),
            program: if arch == std::env::consts::ARCH { "gdb" } else { "gdb-multiarch" },
            commands: commands(arch, &self.manifest, replay.stepper.turns.cpus, &registers, socket),
            features: "reverse-stepi and reverse-continue",
        })
    }
}

/// Returns the commands that connect gdb to a guest, given QEMU's dump of its registers.
fn commands(arch: &str, manifest: &Manifest, cpus: u32, registers: &str, socket: &Path) -> Vec<String> {
    let mut commands = Vec::from_iter(gdb_settings(arch, registers).into_iter().map(String::from));
    commands.push(format!("target remote {}", socket.display()));
    // A step would otherwise end in another CPU that runs the same code.
    if cpus > 1 {
        commands.push("set scheduler-locking step".into());
    }
    // QEMU saves a snapshot when gdb connects. If the board cannot resume from it, a reverse step hangs.
    if has_quirk(manifest, Quirk::FaultyDebuggerSnapshot) {
        commands.push("monitor delvm start_debugging".into());
    }
    commands
}

/// Returns whether a CPU with these registers, as QEMU's monitor prints them, is in big-endian mode.
pub(super) fn is_big_endian(arch: &str, registers: &str) -> bool {
    let is_switched = arch == "ppc64" && register_value(registers, "MSR") & LITTLE_ENDIAN != 0;
    BIG_ENDIAN.contains(&arch) && !is_switched
}

fn gdb_settings(arch: &str, registers: &str) -> Vec<&'static str> {
    let mut settings = vec![];
    if BIG_ENDIAN.contains(&arch) {
        settings.push(if is_big_endian(arch, registers) { "set endian big" } else { "set endian little" });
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
