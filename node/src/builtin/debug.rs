//! Debugs a recording of the built-in machine through a session that can move to any icount.

use crate::builtin::gdb::{self, Listener};
use crate::builtin::replay::Span;
use crate::control::Control;
use crate::control::gdb_server::{DebugOptions, GdbServer, GdbSocket, GdbTarget};
use crate::files::blocks::BlockCache;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_inspect::bounds::usable_snapshots;
use heddle_inspect::error::QueryError;
use heddle_link::boxed;
use heddle_proto::{Hash, Position, RecordingId, v1};
use heddle_replay_engine::debugger::{Origin, Session};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_replay_engine::{Build, Emulator};
use heddle_store::StoreClient;
use std::net::TcpListener;
use std::sync::atomic::Ordering;

/// The number of instructions after which a session checks whether its task was cancelled.
const CANCEL_CHECK_INSTRUCTIONS: u64 = 50_000_000;

/// A whole recording of the built-in machine, from which a debugger session can start a replay at any snapshot.
pub struct RecordingOrigin {
    span: Span,
    blocks: BlockCache,
    build: Build,
    snapshots: Vec<(Position, Hash)>,
}

impl RecordingOrigin {
    /// Fetches the recording's files and log. Snapshots are fetched later, on demand.
    #[boxed]
    pub async fn fetch(store: &StoreClient, blocks: &BlockCache, id: RecordingId) -> Result<RecordingOrigin> {
        let span = Span::fetch(store, blocks, id, v1::SpanBounds::default()).await?;
        let build: Build = span.build().parse()?;
        let row = store.get(id).await.context("cannot look up the recording's snapshots")?;
        let snapshots = usable_snapshots(&row).map(position_and_root).collect::<Result<Vec<_>>>()?;
        Ok(RecordingOrigin { blocks: span.blocks(), span, build, snapshots })
    }

    /// Calls `inspect` on a blocking thread. Fails if one of its sessions could not fetch a block of a disk.
    pub(crate) async fn inspect<T: Send + 'static>(
        self,
        inspect: impl FnOnce(RecordingOrigin) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let blocks = self.blocks.clone();
        blocks.unless_disk_failed(tokio::task::spawn_blocking(move || inspect(self)).await?)
    }

    /// Starts a session and moves it to `icount`, or to the end of the replay if that comes first. Blocks the thread.
    pub(crate) fn session_at(self, icount: u64) -> Result<Session> {
        let mut session = Session::new(Box::new(self)).map_err(|error| anyhow!(error))?;
        session.goto(icount).map_err(|error| anyhow!(error))?;
        Ok(session)
    }

    /// Like [`RecordingOrigin::session_at`], but fails if the replay ends before `icount` or is cancelled.
    pub(crate) fn session_exactly_at(self, icount: u64, control: &Control) -> Result<Session> {
        let starts = self.snapshots.iter().map(|(position, _)| position.icount);
        let mut next = starts.filter(|start| *start <= icount).max().unwrap_or(0);
        let mut session = self.session_at(next)?;
        while (next..icount).contains(&session.icount()) {
            ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
            next = icount.min(session.icount().saturating_add(CANCEL_CHECK_INSTRUCTIONS));
            session.goto(next).map_err(|error| anyhow!(error))?;
        }
        if session.icount() == icount {
            return Ok(session);
        }
        let reason = session.ending().unwrap_or_default();
        Err(if session.has_diverged() { QueryError::Diverged(reason).into() } else { anyhow!(reason) })
    }
}

impl BlockSource for RecordingOrigin {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        self.blocks.blocks(hashes)
    }
}

impl Origin for RecordingOrigin {
    fn emulator(&mut self, from: Position) -> Result<Emulator, String> {
        self.span.emulator_from(self.build, from)
    }

    fn is_tail(&self) -> bool {
        self.span.manifest().is_tail
    }

    fn snapshots(&self) -> Vec<(Position, Hash)> {
        self.snapshots.clone()
    }
}

fn position_and_root(snapshot: &v1::SnapshotRow) -> Result<(Position, Hash)> {
    let position = Position { icount: snapshot.icount, event: snapshot.event };
    Ok((position, Hash::from_slice(&snapshot.root)?))
}

/// Replays up to `icount` and starts a gdb server there.
pub(crate) async fn serve(origin: RecordingOrigin, icount: u64, options: DebugOptions) -> Result<GdbServer> {
    let socket = GdbSocket::new()?;
    let (listener, address) = listen(options.listen.as_deref(), &socket)?;
    let mut server = GdbServer::spawn(move |ready| {
        let blocks = origin.blocks.clone();
        let mut session = origin.session_at(icount)?;
        session.settle();
        blocks.unless_disk_failed(Ok(()))?;
        let pc = session.machine().hart().pc;
        // gdb starts in the first thread, which is hart 0.
        let hart = session.machine().current_hart();
        let thread = (hart > 0).then(|| format!("thread {}", hart + 1));
        let _ = ready.send(GdbTarget {
            icount: session.icount(),
            pc,
            hart: session.machine().hart_for_report(),
            instruction: session.machine().instruction_at(pc),
            early_end: session.ending().filter(|_| session.icount() < icount),
            program: "gdb-multiarch",
            commands: [format!("target remote {address}")].into_iter().chain(thread).collect(),
            address,
            features: "reverse-stepi, reverse-continue, watch and `monitor where`",
        });
        gdb::serve(&listener, session)
    })
    .await?;
    // Let the `GdbServer` remove the socket's directory when it is dropped. The server's thread cannot do so,
    // because that thread keeps waiting for gdb until the process exits.
    server._socket = Some(socket);
    Ok(server)
}

/// Listens on `tcp_address`, or else on `socket`. Also returns the address for `target remote`.
fn listen(tcp_address: Option<&str>, socket: &GdbSocket) -> Result<(Listener, String)> {
    match tcp_address {
        Some(address) => {
            let listener = TcpListener::bind(address)
                .map_err(|error| QueryError::Invalid(format!("--listen {address}: {error}")))?;
            let address = listener.local_addr().context("cannot get the gdb server's address")?.to_string();
            Ok((Listener::Tcp(listener), address))
        }
        None => Ok((Listener::Unix(socket.listen()?), socket.path().display().to_string())),
    }
}

/// Finds the first icount up to `end` at which the virtual clock has reached `time_ns`, by binary search. Blocks the
/// thread.
pub(crate) fn icount_at_time(origin: RecordingOrigin, end: u64, time_ns: i64) -> Result<Option<u64>> {
    let mut session = origin.session_at(end)?;
    if session.machine().virtual_now() < time_ns {
        return Ok(None);
    }
    let mut low = 0;
    let mut high = end;
    while low < high {
        let middle = low + (high - low) / 2;
        session.goto(middle).map_err(|error| anyhow!(error))?;
        match session.machine().virtual_now() < time_ns {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    Ok(Some(low))
}
