//! A replica's threads: the core takes inputs and ticks, the writer writes the journal, the
//! keeper looks after rows. Messages of a leader go out while its own write is under way.

use crate::command::Proposal;
use crate::core::{Core, CoreConfig, Envelope, Input, Output, Status};
use crate::disk::{Directory, Disk};
use crate::error::{Error, IoContext};
use crate::group::{Answer, NotDone};
use crate::install::ServePage;
use crate::journal::{Frame, Journal, JournalConfig, Location};
use crate::keeper::{self, Job, Sink};
use crate::known_peers::older_copy;
use crate::levels::is_above_0;
use crate::mend::{Archive, Reader};
use crate::metrics::METRICS;
use crate::recover;
use crate::rows::{MemRows, Rows, SledRows};
use crate::transport::{Outbound, REMOVED};
use crate::writer::{Waiter, Writer};
use heddle_store::wire::Attempt;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Raft's clock: elections after 10 to 20 ticks, heartbeats every 2.
pub const TICK: Duration = Duration::from_millis(50);
/// Inputs taken in one round; bounds it together with the byte budget.
const INPUTS_MAX: usize = 2048;
/// A writer that has been idle for so long marks its last batch as synced.
const IDLE: Duration = Duration::from_secs(1);
/// A full disk is looked at again after so long.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// The thread that the others follow.
const CORE: &str = "raft";
/// The directory of the rows.
pub(crate) const CATALOG: &str = "catalog";
/// The directory of the segments.
pub(crate) const JOURNAL: &str = "journal";
/// With less room than this the rows are kept in memory: sled does not recover from a write that fails.
const CATALOG_ROOM: u64 = 16 << 20;
/// An empty file: the catalog has run out of room.
pub(crate) const NO_ROOM: &str = "no-room";

/// Sends inputs to a replica from anywhere.
#[derive(Clone)]
pub struct Handle(Sender<Input>);

impl Handle {
    /// Hands an input over.
    pub fn send(&self, input: Input) {
        // A stopped replica drops the answer's sender, which its caller sees.
        let _ = self.0.send(input);
    }

    /// Proposes a command in a group.
    pub async fn propose(&self, group: u32, proposal: Proposal) -> Answer {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Propose(group, proposal, sender));
        answer.await.unwrap_or(Err(NotDone::Stopped))
    }

    /// Proposes a command in a group, unless its client has abandoned this attempt.
    pub async fn propose_attempt(&self, attempt: Attempt, group: u32, proposal: Proposal) -> Answer {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Attempt(attempt, group, proposal, sender));
        answer.await.unwrap_or(Err(NotDone::Stopped))
    }

    /// Waits until all that was committed in a group when asked is applied here.
    pub async fn read_index(&self, group: u32) -> Result<(), NotDone> {
        let (sender, answer) = oneshot::channel();
        self.send(Input::ReadIndex(group, sender));
        answer.await.unwrap_or(Err(NotDone::Stopped))
    }

    /// How the replica stands.
    pub async fn status(&self) -> Option<Status> {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Status(sender));
        answer.await.ok()
    }
}

/// Frames for the writer.
enum ToWrite {
    Core(Vec<Frame>, Vec<(crate::group::Mark, usize)>),
    Other(Vec<Frame>, Sender<Vec<Location>>),
    Stop,
}

/// Writes through the writer's thread.
#[derive(Clone)]
pub struct WriterHandle(Sender<ToWrite>);

impl Sink for WriterHandle {
    fn write(&mut self, frames: Vec<Frame>) -> Result<Vec<Location>, Error> {
        let (sender, places) = channel();
        self.0.send(ToWrite::Other(frames, sender)).map_err(|_| Error::Stopped)?;
        places.recv().map_err(|_| Error::Stopped)
    }
}

/// A replica that was opened and does not run yet.
pub struct Opened {
    core: Core,
    journal: Journal,
    inputs: Receiver<Input>,
    handle: Handle,
}

/// What others share with a replica's threads.
pub struct Shared {
    /// Where inputs go.
    pub handle: Handle,
    /// Rows.
    pub catalog: crate::catalog::Catalog,
    /// Bytes.
    pub reader: Reader,
}

/// Why a replica's threads have ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It was asked to.
    Asked,
    /// It is out of the cluster, for good.
    Removed(String),
    /// The cluster refuses it, and it has never stored a log entry, so its directory can be discarded.
    RefusedEmpty {
        /// The reason for the refusal.
        why: String,
        /// Whether the reason is that its id was removed from the cluster.
        is_removed: bool,
    },
    /// Its catalog can't be used any more. It is made anew at the next start.
    Catalog {
        /// What has failed.
        why: String,
        /// Others have taken its room. The next start keeps it in memory.
        wants_room: bool,
    },
    /// Something else.
    Failed(String),
}

impl End {
    fn of(error: Error) -> End {
        match error {
            Error::Refused(why) if why.starts_with(REMOVED) => End::Removed(why),
            Error::RefusedEmpty(why) => End::RefusedEmpty { is_removed: why.starts_with(REMOVED), why },
            error if error.is_of_catalog() => {
                End::Catalog { why: error.to_string(), wants_room: error.is_no_space() }
            }
            error => End::Failed(error.to_string()),
        }
    }
}

/// Opens the replica in `dir`. `voters` are the first members of a new cluster.
///
/// All rows can be made anew from the journal: a catalog that is damaged is, and one that finds no room is
/// kept in memory until the next start, so that there are reads and deletions on a full disk.
pub fn open(dir: &Path, config: CoreConfig, groups: u32, voters: &[u64]) -> Result<Opened, Error> {
    let catalog = dir.join(CATALOG);
    let over = |rows: Result<Arc<dyn Rows>, Error>| -> Result<Opened, Error> {
        let disk = Arc::new(Directory::open(&dir.join(JOURNAL))?);
        let rows = rows?;
        let opened = recover::open(disk, JournalConfig::default(), rows.clone(), config, groups, voters);
        let (core, journal) = opened?;
        if let Some(why) = rows.given_up() {
            return Err(why);
        }
        let (sender, inputs) = channel();
        Ok(Opened { core, journal, inputs, handle: Handle(sender) })
    };
    let had_none = fs::remove_file(dir.join(NO_ROOM)).is_ok();
    let has_room = !had_none && Directory::open(dir)?.free_bytes()? >= CATALOG_ROOM;
    let stored = || match has_room {
        true => SledRows::open(&catalog).map(|rows| Arc::new(rows) as Arc<dyn Rows>),
        false => Err(Error::Catalog(sled::Error::Io(std::io::ErrorKind::StorageFull.into()))),
    };
    let anew = match over(stored()) {
        Err(error) if error.is_of_catalog() && !error.is_no_space() => {
            tracing::warn!(%error, "the catalog is damaged: it is made anew from the journal");
            remove_catalog(dir)?;
            over(stored())
        }
        done => done,
    };
    match anew {
        Err(error) if error.is_of_catalog() && error.is_no_space() => {
            tracing::warn!(%error, "no room for the catalog: it is in memory until the next start");
            over(Ok(Arc::<MemRows>::default()))
        }
        done => done,
    }
}

/// Has the next start make the rows anew.
pub(crate) fn remove_catalog(dir: &Path) -> Result<(), Error> {
    let catalog = dir.join(CATALOG);
    fs::remove_dir_all(&catalog).at("remove", &catalog)
}

/// Has the next start keep the rows in memory: those of the checkpoint may fit on the disk, but not what came after.
pub(crate) fn note_no_room(dir: &Path) -> Result<(), Error> {
    let path = dir.join(NO_ROOM);
    fs::File::create(&path).map(drop).at("create", &path)
}

impl Opened {
    /// Where inputs go.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Its rows.
    pub fn catalog(&self) -> &crate::catalog::Catalog {
        self.core.catalog()
    }

    /// The replicas that are in some group.
    pub fn in_groups(&self) -> Option<BTreeSet<u64>> {
        self.core.in_groups()
    }

    /// Starts the threads. `raise` is called before something is written that a release of level 0 can't read,
    /// `archive` is where bytes may lie that the journal has no more, and `stopped` hears why, once one of them has ended.
    pub fn start(
        self,
        outbound: Outbound,
        raise: impl FnMut() -> Result<(), Error> + Send + 'static,
        archive: Option<Arc<dyn Archive>>,
        stopped: impl Fn(End) + Send + Sync + 'static,
    ) -> std::io::Result<(Shared, Vec<JoinHandle<()>>)> {
        let Opened { core, journal, inputs, handle } = self;
        let stopped = Arc::new(stopped);
        let segments = journal.segments();
        let catalog = core.catalog().clone();
        let (to_write, writes) = channel();
        let (to_keep, jobs) = channel::<Job>();
        let mut threads = vec![];
        let mut spawn = |name: &str, run: Box<dyn FnOnce() -> Result<(), Error> + Send>| {
            let stopped = stopped.clone();
            let (name, handle) = (name.to_string(), handle.clone());
            let thread = std::thread::Builder::new().name(name.clone()).spawn(move || {
                // A panic is a fault of ours, and the replica's end: nothing goes on half.
                let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
                let end = match ended {
                    // The others end with the core, or with the one that has said why.
                    Ok(Ok(())) => (name == CORE).then_some(End::Asked),
                    Ok(Err(Error::Stopped)) => None,
                    Ok(Err(error)) => {
                        tracing::error!(%error, thread = name, "the replica stops");
                        Some(End::of(error))
                    }
                    Err(_) => Some(End::Failed(format!("its thread `{name}` panicked"))),
                };
                if let Some(end) = end {
                    stopped(end);
                }
                handle.send(Input::Stop);
            });
            thread.map(|thread| threads.push(thread))
        };
        let (cluster, me) = outbound.identity();
        let writer = WriterHandle(to_write.clone());
        let reader = Reader {
            cluster,
            me,
            addresses: outbound.addresses().clone(),
            catalog: catalog.clone(),
            segments: segments.clone(),
            writer: writer.clone(),
            replica: handle.clone(),
            archive,
        };
        let write_inputs = handle.clone();
        spawn("writer", Box::new(move || write_loop(journal, &writes, &write_inputs, raise)))?;
        let (sink, kept, keeper_catalog, keeper_segments) =
            (writer, handle.clone(), catalog.clone(), segments);
        spawn(
            "keeper",
            Box::new(move || {
                let mut sink = sink;
                for job in jobs {
                    match keeper::run(&job, &keeper_catalog, &keeper_segments, &mut sink) {
                        Ok(done) => kept.send(Input::Kept(Box::new(done))),
                        Err(Error::Stopped) => return Ok(()),
                        Err(error) => return Err(error),
                    }
                }
                Ok(())
            }),
        )?;
        let pages = Pages { reader: reader.clone(), outbound: outbound.clone(), under_way: Arc::default() };
        spawn(
            CORE,
            Box::new(move || {
                let mut loop_ = CoreLoop { core, outbound, writes: to_write, jobs: to_keep, pages };
                match loop_.run(&inputs) {
                    Err(Error::Refused(why)) if loop_.core.is_empty() => Err(Error::RefusedEmpty(why)),
                    ended => ended,
                }
            }),
        )?;
        Ok((Shared { handle, catalog, reader }, threads))
    }
}

struct CoreLoop {
    core: Core,
    outbound: Outbound,
    writes: Sender<ToWrite>,
    jobs: Sender<Job>,
    pages: Pages,
}

/// However the core ends, the writer does, too: others hold ways to it.
impl Drop for CoreLoop {
    fn drop(&mut self) {
        let _ = self.writes.send(ToWrite::Stop);
    }
}

impl CoreLoop {
    fn run(&mut self, inputs: &Receiver<Input>) -> Result<(), Error> {
        let mut next_tick = Instant::now() + TICK;
        let mut ticks = 0u64;
        loop {
            let wait = next_tick.saturating_duration_since(Instant::now());
            match inputs.recv_timeout(wait) {
                Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(input) => self.take(input)?,
                Err(RecvTimeoutError::Timeout) => {}
            }
            for input in inputs.try_iter().take(INPUTS_MAX) {
                if matches!(input, Input::Stop) {
                    return Ok(());
                }
                self.take(input)?;
            }
            if Instant::now() >= next_tick {
                // Whoever has met the fault may have had no way to say so.
                if let Some(why) = self.core.catalog().rows().given_up() {
                    return Err(why);
                }
                if self.core.groups().iter().any(|group| group.has_forgotten) {
                    return Err(Error::Refused(older_copy(self.outbound.identity().1)));
                }
                self.take(Input::Tick)?;
                ticks += 1;
                if ticks % 20 == 0 {
                    let addresses = self.outbound.addresses();
                    addresses.update(&self.core.members()?, self.core.in_groups());
                    self.outbound.update();
                    self.core.propose_members(addresses.configured())?;
                }
                // Ticks that a stall has missed are skipped, or they would start elections.
                next_tick = Instant::now() + TICK;
            }
            self.dispatch()?;
        }
    }

    fn take(&mut self, input: Input) -> Result<(), Error> {
        // A copy that was not let in yet neither votes nor acknowledges, and serves nobody: whoever asks is
        // answered by the end of what waits for it.
        let may_wait = matches!(input, Input::Status(_) | Input::Refused(_) | Input::Reads(..));
        if !may_wait && !self.outbound.takes_part() {
            return Ok(());
        }
        self.core.take(input)
    }

    fn dispatch(&mut self) -> Result<(), Error> {
        for output in self.core.work()? {
            match output {
                Output::Send(to, envelope) => self.outbound.send(to, envelope),
                Output::Write(frames, marks) => {
                    self.writes.send(ToWrite::Core(frames, marks)).map_err(|_| Error::Stopped)?;
                }
                Output::Keep(job) => self.jobs.send(job).map_err(|_| Error::Stopped)?,
                Output::Serve(serve) => self.pages.send(serve),
            }
        }
        Ok(())
    }
}

/// Reads pages of snapshots and sends them, off the core's thread.
#[derive(Clone)]
struct Pages {
    reader: Reader,
    outbound: Outbound,
    /// Who waits for a page of which group. It is asked for again and again, and takes long
    /// when bytes have rotted: they come from a peer then, and are stored again.
    under_way: Arc<Mutex<BTreeSet<(u64, u32)>>>,
}

impl Pages {
    fn send(&self, serve: ServePage) {
        let waits = (serve.to, serve.group);
        if !self.under_way.lock().insert(waits) {
            return;
        }
        let pages = self.clone();
        self.outbound.runtime().spawn_blocking(move || {
            let _done = UnderWay { pages: &pages, waits };
            let runtime = pages.outbound.runtime();
            match serve.read(|key, at| runtime.block_on(pages.reader.read(key, at))) {
                Ok(page) => pages.outbound.send(serve.to, Envelope::Page(page)),
                Err(error) => tracing::error!(%error, "a page of a snapshot can't be read"),
            }
        });
    }
}

/// A page on its way; dropped also by a panic, after which the page is asked for again.
struct UnderWay<'a> {
    pages: &'a Pages,
    waits: (u64, u32),
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.pages.under_way.lock().remove(&self.waits);
    }
}

fn write_loop(
    journal: Journal,
    writes: &Receiver<ToWrite>,
    inputs: &Handle,
    mut raise: impl FnMut() -> Result<(), Error>,
) -> Result<(), Error> {
    let mut is_raised = false;
    let mut writer: Writer<Sender<Vec<Location>>> = Writer::new(journal);
    let mut was_full = false;
    loop {
        let wait = if writer.is_idle() && !was_full { IDLE } else { FULL_RETRY };
        let mut next =
            match writes.recv_timeout(if writer.is_idle() || was_full { wait } else { Duration::ZERO }) {
                Ok(next) => Some(next),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
        if next.is_none() && writer.is_idle() {
            writer.journal.mark()?;
        }
        while let Some(request) = next {
            match request {
                ToWrite::Core(frames, marks) => {
                    if !is_raised && frames.iter().any(is_above_0) {
                        raise()?;
                        is_raised = true;
                    }
                    writer.push(frames, Waiter::Core(marks));
                }
                ToWrite::Other(frames, sender) => writer.push(frames, Waiter::Other(sender)),
                ToWrite::Stop => return Ok(()),
            }
            next = writes.try_recv().ok();
        }
        let mut is_full = writer.journal.is_full();
        while !writer.is_idle() {
            let began = Instant::now();
            match writer.commit() {
                Ok(durable) => {
                    METRICS.committed(began);
                    if !durable.marks.is_empty() {
                        inputs.send(Input::Written(durable.marks));
                    }
                    for (sender, places) in durable.others {
                        let _ = sender.send(places);
                    }
                }
                Err(Error::Full { .. }) => {
                    is_full = true;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        if is_full != was_full {
            inputs.send(Input::Full(is_full));
            was_full = is_full;
        }
    }
}
