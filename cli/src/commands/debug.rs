//! `heddle debug`: a gdb on a replay, stopped at an icount; of QEMU its own gdbstub.

use super::{debug_builtin, place, recordings};
use crate::args::{Debug, Format};
use crate::cluster::Cluster;
use crate::exit::{INCOMPATIBLE, OK, UNEXPECTED, USAGE, coded};
use crate::output;
use anyhow::{Context, Result};
use heddle_node::blocks::BlockCache;
use heddle_node::bounds::bounds_from;
use heddle_node::qemu::builds::QemuBuild;
use heddle_node::qemu::gdb;
use heddle_node::qemu::span::QemuSpan;
use heddle_node::qemu::stepped::{Reached, Stepped, pc_of};
use serde_json::json;

/// Stops a replay at an icount and serves a debugger until it leaves.
pub async fn run(cluster: &Cluster, command: Debug, format: Format) -> Result<u8> {
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    let end = recording.row.committed_icount;
    let at = place::icount(cluster, &recording, &command.at).await?;
    if at > end {
        return Err(coded(USAGE, format!("the recording ends at icount {end}")));
    }
    if recording.manifest.builtin().is_some() {
        recordings::refuse_qemu(&command.qemu, &command.recording)?;
        return debug_builtin::run(cluster, &recording, at, command, format).await;
    }
    if command.listen.is_some() {
        return Err(coded(USAGE, "--listen is for recordings of the built-in machine"));
    }
    let name = &recording.manifest.build;
    let build = crate::serve::offered(&command.qemu).await.into_iter().find(|build| build.is_called(name));
    let build = build.ok_or_else(|| coded(INCOMPATIBLE, format!("{name} is not on this machine")))?;
    let program = if build.arch == std::env::consts::ARCH { "gdb" } else { "gdb-multiarch" };
    let board = recording.manifest.qemu().map(|spec| spec.machine_type.clone()).unwrap_or_default();
    // The nearest snapshot before it; a step backwards from there goes to it.
    let before = recording.row.snapshots.iter().filter(|s| s.icount < at);
    let nearest = before.max_by_key(|snapshot| snapshot.icount).cloned();
    let (store, id, runtime) = (cluster.store.clone(), recording.id(), tokio::runtime::Handle::current());
    let blocks = BlockCache::new(store.clone());
    let (ready, told) = tokio::sync::oneshot::channel();
    let (leave_sender, leave) = std::sync::mpsc::channel::<()>();
    let session = tokio::task::spawn_blocking(move || -> Result<()> {
        let from = |snapshot| {
            reach(&runtime.block_on(QemuSpan::fetch(&store, &blocks, id, bounds_from(snapshot)))?, &build, at)
        };
        let mut stepped = match from(nearest.as_ref()) {
            // QEMU's snapshots lack the state of some devices.
            Err(error) if nearest.is_some() => {
                output::say(format_args!(
                    "heddle: behind the nearest snapshot, {error:#}; replaying from the beginning"
                ));
                from(None)?
            }
            stepped => stepped?,
        };
        let socket = stepped.started().scratch.path().join("gdb");
        let said = stepped.human(&format!("gdbserver unix:{},server=on,wait=off", socket.display()))?;
        let registers = stepped.registers()?;
        let (pc, commands) = (pc_of(&registers), gdb::commands(&build.arch, &board, &registers, &socket));
        let instruction = stepped.instruction().unwrap_or_default();
        let _ = ready.send((socket, said, stepped.icount, pc, instruction, commands));
        loop {
            if leave.recv_timeout(std::time::Duration::from_millis(50)).is_ok() {
                return Ok(());
            }
            stepped.forget_marks()?;
            let process = &mut stepped.started().process;
            if let Some(status) = process.try_wait()? {
                anyhow::ensure!(status.success(), "QEMU ended ({status}): {}", process.said());
                return Ok(());
            }
        }
    });
    let Ok((socket, said, at, pc, instruction, commands)) = told.await else {
        session.await.context("the session's thread")??;
        return Ok(OK);
    };
    let value = json!({
        "recording": command.recording, "icount": at, "pc": pc, "instruction": instruction,
        "socket": socket.display().to_string(), "said": said, "gdb_commands": commands,
    });
    match format {
        Format::Json | Format::Yaml => output::value(format, &value)?,
        _ => output::line(format!(
            "{} stands at icount {}: pc {pc:#x}  {instruction}\n  {program}{}\n  reverse-stepi and reverse-continue work; Ctrl-C here ends the session",
            command.recording,
            output::grouped(at),
            String::from_iter(commands.iter().map(|command| format!(" -ex '{command}'"))),
        ))?,
    }
    let mut session = session;
    tokio::select! {
        () = crate::serve::asked_to_stop() => {
            let _ = leave_sender.send(());
            (&mut session).await.context("the session's thread")??;
        }
        done = &mut session => done.context("the session's thread")??,
    }
    Ok(OK)
}

/// Replays a span up to an icount, or to the last one before it at which gdb can begin.
fn reach(span: &QemuSpan, build: &QemuBuild, at: u64) -> Result<Stepped> {
    let mut stepped = Stepped::start(span, build, false)?;
    stepped.ensure_savable()?;
    // A place to go back to: reverse steps need a snapshot behind them.
    let said = stepped.human("savevm heddle-begin")?;
    if !said.is_empty() {
        return Err(coded(UNEXPECTED, format!("no place to go back to can be saved here: {said}")));
    }
    match stepped.advance(at)? {
        Reached::There => {}
        Reached::Stuck(stuck) => {
            return Err(coded(UNEXPECTED, format!("the replay is stuck at icount {stuck}")));
        }
        Reached::Ended(said) => return Err(coded(UNEXPECTED, format!("QEMU ended: {said}"))),
    }
    if at > span.from.icount && gdb::is_in_delay_slot(&build.arch, &stepped.registers()?) {
        output::say(format_args!(
            "heddle: icount {at} is in a delay slot: beginning at its branch, one stepi before"
        ));
        drop(stepped);
        return reach(span, build, at - 1);
    }
    Ok(stepped)
}
