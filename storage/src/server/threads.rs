//! The three threads of a replica.
//!
//! The `raft` thread drives the core with inputs and ticks, the `writer` thread writes the journal, and the
//! `maintenance` thread runs background jobs. A leader therefore sends entries to its followers in parallel
//! with its own disk write.

use crate::error::{Error, IoContext};
use crate::journal::disk::{Directory, Disk};
use crate::journal::{Frame, FrameKind, Journal, JournalConfig, Location};
use crate::raft::admission::Standing;
use crate::raft::handle::{Handle, TICK, WriteRequest, WriterHandle};
use crate::raft::snapshot::ServePage;
use crate::raft::writer::{Waiter, Writer};
use crate::raft::{Core, CoreConfig, Envelope, Input, Output, recover};
use crate::repair::reader::{Archive, Reader};
use crate::server::known_peers::older_copy_message;
use crate::server::layout::{CATALOG, JOURNAL, NO_SPACE};
use crate::server::transport::{Outbound, REMOVED};
use crate::service::metrics::METRICS;
use crate::state::checkpoint::decode_rows;
use crate::state::command::newer_version;
use crate::state::levels::LEVEL;
use crate::state::maintenance::{self, Job};
use crate::state::renewal::RenewableRows;
use crate::state::rows::{MemRows, Rows};
use crate::state::schema::Key;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The maximum number of queued inputs that the core processes in one round.
pub(super) const INPUTS_MAX: usize = 2048;
/// After being idle for this long, the journal writer appends a marker which records that its last batch was
/// synced.
const IDLE: Duration = Duration::from_secs(1);
/// The interval between checks for free space while the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// The name of the thread that runs the replica's state machine. The other threads exit when this thread
/// does.
const CORE: &str = "raft";
/// With fewer free bytes than this, the catalog is kept in memory, because sled cannot survive a failed
/// write.
const CATALOG_FREE_BYTES_MIN: u64 = 16 << 20;

/// A replica that has been recovered, but whose threads have not been started.
pub struct Opened {
    core: Core,
    journal: Journal,
    inputs: Receiver<Input>,
    handle: Handle,
}

/// The reason why a replica has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The replica was asked to stop.
    Requested,
    /// The replica was permanently removed from the cluster.
    Removed(String),
    /// The cluster rejected the replica. It has never stored a log entry, so its directory can be discarded.
    RefusedEmpty {
        /// The reason for the refusal.
        why: String,
        /// Whether the replica was rejected because its id was removed from the cluster.
        is_removed: bool,
    },
    /// The catalog became unusable. It is rebuilt at the next start.
    Catalog {
        /// A description of the failure.
        why: String,
        /// Whether the disk was full, in which case the next start keeps the catalog in memory.
        is_disk_full: bool,
    },
    /// The replica failed for another reason, which the string describes.
    Failed(String),
}

impl StopReason {
    fn from_error(error: Error) -> StopReason {
        match error {
            Error::Refused(why) if why.starts_with(REMOVED) => StopReason::Removed(why),
            Error::RefusedEmpty(why) => {
                StopReason::RefusedEmpty { is_removed: why.starts_with(REMOVED), why }
            }
            error if error.is_catalog_error() => {
                StopReason::Catalog { why: error.to_string(), is_disk_full: error.is_no_space() }
            }
            error => StopReason::Failed(error.to_string()),
        }
    }
}

/// Recovers the replica in `dir`. `voters` is the initial membership of a new cluster.
///
/// A damaged catalog is rebuilt from the journal. If the disk has no space for the catalog, it is kept in
/// memory until the next start, so that reads and deletions still work.
pub fn open(dir: &Path, config: CoreConfig, groups: u32, voters: &[u64]) -> Result<Opened, Error> {
    let catalog = dir.join(CATALOG);
    let open_with = |rows: Result<Arc<dyn Rows>, Error>| -> Result<Opened, Error> {
        let disk = Arc::new(Directory::open(&dir.join(JOURNAL))?);
        let rows = rows?;
        let opened = recover::open(disk, JournalConfig::default(), rows.clone(), config, groups, voters);
        let (core, journal) = opened?;
        if let Some(why) = rows.fault() {
            return Err(why);
        }
        let (sender, inputs) = channel();
        Ok(Opened { core, journal, inputs, handle: Handle(sender) })
    };
    let was_full_at_exit = fs::remove_file(dir.join(NO_SPACE)).is_ok();
    let has_space = !was_full_at_exit && Directory::open(dir)?.free_bytes()? >= CATALOG_FREE_BYTES_MIN;
    let stored = || match has_space {
        true => RenewableRows::open(&catalog).map(|rows| Arc::new(rows) as Arc<dyn Rows>),
        false => Err(Error::Catalog(sled::Error::Io(std::io::ErrorKind::StorageFull.into()))),
    };
    let on_disk = match open_with(stored()) {
        Err(error) if error.is_catalog_error() && !error.is_no_space() => {
            tracing::warn!(%error, "the catalog is damaged; rebuilding it from the journal");
            remove_catalog(dir)?;
            open_with(stored())
        }
        done => done,
    };
    match on_disk {
        Err(error) if error.is_catalog_error() && error.is_no_space() => {
            tracing::warn!(%error, "no disk space for the catalog; keeping it in memory until the next start");
            open_with(Ok(Arc::<MemRows>::default()))
        }
        done => done,
    }
}

/// Removes the catalog, so that it is rebuilt when the replica is next opened.
pub(crate) fn remove_catalog(dir: &Path) -> Result<(), Error> {
    let catalog = dir.join(CATALOG);
    fs::remove_dir_all(&catalog).at("remove", &catalog)
}

/// Creates a marker file that tells the next start to keep the catalog in memory. Without the marker, that
/// start could rebuild the catalog on disk and then run out of space again while it applies the remaining log
/// entries.
pub(crate) fn record_no_space(dir: &Path) -> Result<(), Error> {
    let path = dir.join(NO_SPACE);
    fs::File::create(&path).map(drop).at("create", &path)
}

impl Opened {
    /// Returns the handle for sending inputs to the core.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns the replica's core.
    pub fn core(&self) -> &Core {
        &self.core
    }

    /// Returns the core and the journal, for work that needs no threads.
    pub fn into_parts(self) -> (Core, Journal) {
        (self.core, self.journal)
    }

    /// Starts the replica's threads, and returns them with a reader of its data.
    ///
    /// `raise_version` is called with a feature level before the first write that needs it. `archive`
    /// provides evicted data. `stopped` is called with the reason when a thread ends.
    pub fn start(
        self,
        outbound: Outbound,
        raise_version: impl FnMut(u32) -> Result<(), Error> + Send + 'static,
        archive: Option<Arc<dyn Archive>>,
        stopped: impl Fn(StopReason) + Send + Sync + 'static,
    ) -> std::io::Result<(Reader, Vec<JoinHandle<()>>)> {
        let Opened { core, journal, inputs, handle } = self;
        let stopped = Arc::new(stopped);
        let segments = journal.segments();
        let catalog = core.catalog().clone();
        let (to_write, writes) = channel();
        let (job_sender, jobs) = channel::<Job>();
        let mut threads = vec![];
        let mut spawn = |name: &str, run: Box<dyn FnOnce() -> Result<(), Error> + Send>| {
            let stopped = stopped.clone();
            let name = name.to_string();
            let handle = handle.clone();
            let thread = std::thread::Builder::new().name(name.clone()).spawn(move || {
                // A panic in any thread stops the whole replica, so that it never runs partially.
                let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
                let end = match ended {
                    // A normal exit is reported only for the core's thread. The other threads exit normally
                    // only after the core has stopped or a failure has already been reported.
                    Ok(Ok(())) => (name == CORE).then_some(StopReason::Requested),
                    Ok(Err(Error::Stopped)) => None,
                    Ok(Err(error)) => {
                        tracing::error!(%error, thread = name, "stopping the replica after an error");
                        Some(StopReason::from_error(error))
                    }
                    Err(_) => Some(StopReason::Failed(format!("the replica's thread `{name}` panicked"))),
                };
                if let Some(end) = end {
                    stopped(end);
                }
                handle.send(Input::Stop);
            });
            thread.map(|thread| threads.push(thread))
        };
        let writer = WriterHandle(to_write.clone());
        let reader = Reader {
            cluster: outbound.identity().cluster,
            me: outbound.identity().known.own(),
            addresses: outbound.addresses().clone(),
            catalog: catalog.clone(),
            segments: segments.clone(),
            writer: writer.clone(),
            replica: handle.clone(),
            archive,
        };
        let write_inputs = handle.clone();
        spawn("writer", Box::new(move || write_loop(journal, &writes, &write_inputs, raise_version)))?;
        let sink = writer;
        let results = handle.clone();
        let job_catalog = catalog.clone();
        let job_segments = segments;
        spawn(
            "maintenance",
            Box::new(move || {
                let mut sink = sink;
                for job in jobs {
                    match maintenance::run(&job, &job_catalog, &job_segments, &mut sink) {
                        Ok(done) => results.send(Input::MaintenanceDone(Box::new(done))),
                        Err(Error::Stopped) => return Ok(()),
                        Err(error) => return Err(error),
                    }
                }
                Ok(())
            }),
        )?;
        let pages =
            PageSender { reader: reader.clone(), outbound: outbound.clone(), in_flight: Arc::default() };
        spawn(
            CORE,
            Box::new(move || {
                let mut core_loop = CoreLoop { core, outbound, writes: to_write, jobs: job_sender, pages };
                match core_loop.run(&inputs) {
                    Err(Error::Refused(why)) if core_loop.core.is_empty() => Err(Error::RefusedEmpty(why)),
                    ended => ended,
                }
            }),
        )?;
        Ok((reader, threads))
    }
}

struct CoreLoop {
    core: Core,
    outbound: Outbound,
    writes: Sender<WriteRequest>,
    jobs: Sender<Job>,
    pages: PageSender,
}

/// Stops the writer thread explicitly, because other handles keep its channel open.
impl Drop for CoreLoop {
    fn drop(&mut self) {
        let _ = self.writes.send(WriteRequest::Stop);
    }
}

impl CoreLoop {
    fn run(&mut self, inputs: &Receiver<Input>) -> Result<(), Error> {
        self.dispatch()?;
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
                // Check whether the catalog has failed. The thread that encountered the failure may be unable
                // to stop the replica itself.
                if let Some(why) = self.core.catalog().rows().fault() {
                    return Err(why);
                }
                if self.core.groups().iter().any(|group| group.has_lost_entries) {
                    return Err(Error::Refused(older_copy_message(self.outbound.identity().me)));
                }
                self.take(Input::Tick)?;
                ticks += 1;
                if ticks % 20 == 0 {
                    let addresses = self.outbound.addresses();
                    addresses.update(&self.core.members()?, self.core.active_members());
                    self.outbound.update();
                    self.core.propose_members(addresses.configured())?;
                    self.name_cluster()?;
                }
                // Skip the ticks that were missed during a stall, because a burst of them would start
                // elections.
                next_tick = Instant::now() + TICK;
            }
            self.dispatch()?;
        }
    }

    /// Takes the next step toward an identity for a cluster of an earlier release.
    fn name_cluster(&mut self) -> Result<(), Error> {
        let known = &self.outbound.identity().known;
        if known.own().borrow().standing != Standing::Unnamed {
            return Ok(());
        }
        let members = self.core.active_members();
        let candidate =
            members.and_then(|members| known.inspect(|admission| admission.identity_to_propose(&members)));
        if let Some(identity) = self.core.agree_on_identity(candidate)?
            && let Err(status) = known.update(|admission| admission.name(identity))
        {
            tracing::warn!("cannot store the cluster's identity: {}", status.message());
        }
        Ok(())
    }

    fn take(&mut self, input: Input) -> Result<(), Error> {
        // A replica on a copied directory must not vote, acknowledge entries or serve requests until all
        // peers have accepted the copy. Until then, drop the input. The caller notices this because its reply
        // channel closes.
        let is_always_allowed = matches!(input, Input::Status(_) | Input::Refused(_) | Input::PeerLevel(..));
        if !is_always_allowed && !self.outbound.may_participate() {
            return Ok(());
        }
        // The peer may yet refuse this directory, and `--replace` can discard it only while it is empty. A reply
        // could not reach the peer before it has accepted this replica anyway.
        if let Input::Message(peer, _) = input
            && self.core.is_empty()
            && !self.outbound.addresses().has_reached(peer)
        {
            return Ok(());
        }
        self.core.take(input)
    }

    fn dispatch(&mut self) -> Result<(), Error> {
        for output in self.core.work()? {
            match output {
                Output::Send(to, envelope) => self.outbound.send(to, envelope),
                Output::Write(frames, marks) => {
                    self.writes.send(WriteRequest::Core(frames, marks)).map_err(|_| Error::Stopped)?;
                }
                Output::Maintain(job) => self.jobs.send(job).map_err(|_| Error::Stopped)?,
                Output::Serve(serve) => self.pages.send(serve),
            }
        }
        Ok(())
    }
}

/// Reads and sends the pages of Raft snapshots outside the core's thread.
#[derive(Clone)]
struct PageSender {
    reader: Reader,
    outbound: Outbound,
    /// The (peer, group) pairs for which a page is being read. Repeated requests are ignored meanwhile,
    /// because a read can be slow if it has to repair corrupt data.
    in_flight: Arc<Mutex<BTreeSet<(u64, u32)>>>,
}

impl PageSender {
    fn send(&self, serve: ServePage) {
        let request = (serve.to, serve.group);
        if !self.in_flight.lock().insert(request) {
            return;
        }
        let pages = self.clone();
        self.outbound.runtime().spawn_blocking(move || {
            let _done = InFlightGuard { pages: &pages, request };
            let runtime = pages.outbound.runtime();
            match serve.read(|key, at| runtime.block_on(pages.reader.read(key, at))) {
                Ok(page) => pages.outbound.send(serve.to, Envelope::Page(page)),
                Err(error) => tracing::error!(%error, "cannot read a snapshot page"),
            }
        });
    }
}

/// Marks a page read as finished when dropped, even after a panic, so that the page can be requested again.
struct InFlightGuard<'a> {
    pages: &'a PageSender,
    request: (u64, u32),
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.pages.in_flight.lock().remove(&self.request);
    }
}

fn write_loop(
    journal: Journal,
    writes: &Receiver<WriteRequest>,
    inputs: &Handle,
    mut raise_version: impl FnMut(u32) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut level = 0;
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
            writer.journal.write_sync_marker()?;
        }
        while let Some(request) = next {
            match request {
                WriteRequest::Core(frames, marks) => {
                    while level < LEVEL && frames.iter().any(|frame| is_above_level(frame, level)) {
                        level += 1;
                        raise_version(level)?;
                    }
                    writer.push(frames, Waiter::Core(marks));
                }
                WriteRequest::Other(frames, sender) => writer.push(frames, Waiter::Other(sender)),
                WriteRequest::Stop => return Ok(()),
            }
            next = writes.try_recv().ok();
        }
        let mut is_full = writer.journal.is_full();
        while !writer.is_idle() {
            let started = Instant::now();
            match writer.commit() {
                Ok(durable) => {
                    METRICS.committed(started);
                    if !durable.tokens.is_empty() {
                        inputs.send(Input::Written(durable.tokens));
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

/// Returns whether a release that supports only feature level `level` would misinterpret this frame.
fn is_above_level(frame: &Frame, level: u32) -> bool {
    match frame.kind {
        FrameKind::Entry => newer_version(&frame.data, level).is_some(),
        FrameKind::Rows => {
            let is_higher =
                |value: &[u8]| postcard::from_bytes::<u32>(value).is_ok_and(|found| found > level);
            decode_rows(&frame.data)
                .is_ok_and(|rows| rows.iter().any(|(key, value)| Key::is_level(key) && is_higher(value)))
        }
        _ => false,
    }
}
