//! Transfers a Raft snapshot, which consists of a group's rows and all journal data that they point at.
//!
//! The leader keeps a copy of the rows as of one applied index. The follower pulls the rows and their data
//! page by page, and writes the data that it lacks to its own journal. It passes the snapshot to Raft only after
//! everything is durable, so it never counts toward a majority for data that it does not have.

use crate::error::Error;
use crate::journal::{Frame, Location, bulk_frame};
use crate::raft::log::EntryId;
use crate::raft::{Envelope, Page, PageRow};
use crate::state::catalog::Catalog;
use crate::state::checkpoint::checkpoint_frames;
use crate::state::rows::Row;
use crate::state::schema::{GroupRow, journal_locations, relocated};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Message};
use raft::{Raft, Storage};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The approximate size of a snapshot page, in bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The number of ticks after which an unanswered request for a page is repeated.
const PULL_TICKS: u64 = 20;
/// The leader discards a snapshot after this many ticks in which no follower has made progress on it.
const SNAPSHOT_IDLE_TICKS: u64 = 200;

/// Followers with full disks get new snapshots only in the first `FULL_WINDOW_TICKS` of each period of this length.
const FULL_PERIOD_TICKS: u64 = 1200;
const FULL_WINDOW_TICKS: u64 = 50;

/// Returns whether a leader makes a snapshot. `lacks_space` returns `None` for a replica that is unreachable.
///
/// The leader frees no space while it offers a snapshot, so it makes only periodic offers to full followers. Those offers
/// are still needed, because a snapshot that omits deleted data may free the follower's disk. A group without a quorum
/// does not wait, unless the leader has to free space itself.
pub(crate) fn is_snapshot_due(
    leader: &Raft<impl Storage>,
    lacks_space: impl Fn(u64) -> Option<bool>,
    now: u64,
) -> bool {
    let first = leader.raft_log.first_index();
    let reachable = leader.prs().iter().filter(|(id, _)| lacks_space(**id).is_some());
    let (lagging, current): (Vec<_>, Vec<_>) = reachable.partition(|(_, progress)| progress.next_idx < first);
    let has_quorum = leader.prs().has_quorum(&current.iter().map(|(id, _)| **id).collect());
    let is_urgent = !has_quorum && lacks_space(leader.id) == Some(false);
    let are_all_full = !lagging.is_empty() && lagging.iter().all(|(id, _)| lacks_space(**id) == Some(true));
    is_urgent || !are_all_full || now % FULL_PERIOD_TICKS < FULL_WINDOW_TICKS
}

/// The snapshots that a replica offers to lagging followers, at most one per group.
#[derive(Default)]
pub(crate) struct SnapshotSources {
    sources: BTreeMap<u32, SnapshotSource>,
    /// The groups in which a follower needs a snapshot.
    requests: BTreeSet<u32>,
}

impl SnapshotSources {
    /// Records that a follower in this group needs a snapshot.
    pub(crate) fn request(&mut self, group: u32) {
        self.requests.insert(group);
    }

    /// Clears the requests, and returns the requested groups that have no snapshot yet.
    pub(crate) fn take_requests(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.requests).into_iter().filter(|id| !self.sources.contains_key(id)).collect()
    }

    pub(crate) fn insert(&mut self, group: u32, source: SnapshotSource) {
        self.sources.insert(group, source);
    }

    /// Returns whether no group has a snapshot.
    pub(crate) fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// Returns the index of a group's snapshot, if it has one.
    pub(crate) fn index(&self, group: u32) -> Option<u64> {
        self.sources.get(&group).map(|view| view.index)
    }

    /// Records a request for the page that starts at row `first`. Returns the group's snapshot if it is at `index`.
    pub(crate) fn pull(&mut self, group: u32, index: u64, first: u64, now: u64) -> Option<SnapshotSource> {
        let view = self.sources.get_mut(&group).filter(|view| view.index == index)?;
        // Only a request for a new page extends the snapshot's lifetime, so a follower that keeps
        // repeating one request cannot keep the snapshot in memory forever.
        if first >= view.pulled {
            view.used = now;
            view.pulled = first + 1;
        }
        Some(view.clone())
    }

    /// Discards the snapshots on which no follower is making progress, and returns their groups.
    pub(crate) fn remove_idle(&mut self, now: u64) -> Vec<u32> {
        let idle = self.sources.iter().filter(|(_, view)| now - view.used > SNAPSHOT_IDLE_TICKS);
        let idle: Vec<u32> = idle.map(|(id, _)| *id).collect();
        self.sources.retain(|id, _| !idle.contains(id));
        idle
    }
}

/// The leader's copy of a group's rows at one applied index.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// The group's membership at `index`.
    pub conf: ConfState,
    /// All rows of the group except its [`GroupRow`].
    pub rows: Arc<Vec<Row>>,
    /// The last tick at which a follower requested a page that had not been requested before.
    pub used: u64,
    /// One more than the highest row number at which a requested page starts. A request that starts at a
    /// lower row counts as a repeat.
    pub pulled: u64,
}

/// A request to read and send one snapshot page. The driver runs it outside the core's thread.
#[derive(Debug)]
pub struct ServePage {
    /// The replica that requested the page.
    pub to: u64,
    /// The Raft group that the snapshot belongs to.
    pub group: u32,
    /// The snapshot to read from.
    pub view: SnapshotSource,
    /// The position of the first requested row.
    pub from: u64,
}

impl ServePage {
    /// Builds the page. `part` reads the data at a location, given the key of the row that points at it.
    pub fn read(&self, mut part: impl FnMut(&[u8], Location) -> Result<Bytes, Error>) -> Result<Page, Error> {
        let mut page = Page {
            group: self.group,
            index: self.view.index,
            from: self.from,
            rows: vec![],
            total: self.view.rows.len() as u64,
        };
        let mut bytes = 0;
        for (key, value) in self.view.rows.iter().skip(self.from as usize) {
            let parts: Result<Vec<Bytes>, Error> =
                journal_locations(key, value)?.into_iter().map(|at| part(key, at)).collect();
            let parts = parts?;
            bytes += key.len() + value.len() + parts.iter().map(Bytes::len).sum::<usize>();
            page.rows.push(PageRow { key: key.clone(), value: value.clone(), parts });
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Ok(page)
    }
}

/// A follower's progress in fetching a snapshot.
#[derive(Debug)]
pub struct Fetch {
    /// The leader's snapshot message, which is passed to Raft once the fetch is complete.
    pub message: Message,
    /// The rows fetched so far, with locations in this replica's journal.
    pub rows: Vec<Row>,
    /// The rows whose data is currently being written to the journal.
    pub writing: Vec<PageRow>,
    /// For each part of those rows, its location if the journal already has it.
    present: Vec<Option<Location>>,
    /// The tick at which the last page was requested.
    requested_at: u64,
    total: Option<u64>,
    is_installing: bool,
    /// A number that distinguishes this fetch from the replica's other fetches.
    pub serial: u64,
}

impl Fetch {
    /// Starts fetching the snapshot that `message` announces.
    pub fn new(message: Message, serial: u64) -> Fetch {
        let rows = vec![];
        let writing = vec![];
        Fetch {
            message,
            rows,
            writing,
            present: vec![],
            requested_at: 0,
            total: None,
            is_installing: false,
            serial,
        }
    }

    /// Returns whether all pages have arrived and the snapshot is being written and passed to Raft.
    pub fn is_installing(&self) -> bool {
        self.is_installing
    }

    /// Returns the last entry that the snapshot includes.
    pub fn at(&self) -> EntryId {
        let metadata = self.message.get_snapshot().get_metadata();
        EntryId { index: metadata.index, term: metadata.term }
    }

    /// Returns a request for the next page, if `is_due` is set or the last request has timed out.
    pub fn pull(&mut self, group: u32, now: u64, is_due: bool) -> Option<Envelope> {
        let is_busy = !self.writing.is_empty() || self.is_installing;
        if is_busy || !(is_due || now.saturating_sub(self.requested_at) >= PULL_TICKS) {
            return None;
        }
        self.requested_at = now;
        Some(Envelope::Pull { group, index: self.at().index, from: self.rows.len() as u64 })
    }

    /// Accepts a page and returns the frames that store its new data. Returns `None` if the page is not the
    /// expected one, or is damaged.
    ///
    /// The data that `catalog` already has stays where it is, or a disk that is half full could not take a snapshot.
    /// No segment is recycled during a fetch, so those locations stay valid.
    pub fn take(&mut self, page: Page, catalog: &Catalog) -> Option<Vec<Frame>> {
        let is_next = page.index == self.at().index && page.from == self.rows.len() as u64;
        if !is_next
            || !self.writing.is_empty()
            || self.is_installing
            || self.total.is_some_and(|t| t != page.total)
        {
            return None;
        }
        // Reject a page whose data does not match the checksums in its rows. It will be requested again.
        let is_sound = page.rows.iter().all(|row| {
            journal_locations(&row.key, &row.value).is_ok_and(|named| {
                named.len() == row.parts.len()
                    && named
                        .iter()
                        .zip(&row.parts)
                        .all(|(at, part)| at.bytes as usize == part.len() && crc32c::crc32c(part) == at.crc)
            })
        });
        if !is_sound {
            tracing::error!("the data in a snapshot page does not match its checksums");
            return None;
        }
        self.total = Some(page.total);
        self.writing = page.rows;
        self.present = self.writing.iter().flat_map(|row| find_parts(row, catalog)).collect();
        let parts = self.writing.iter().flat_map(|row| &row.parts).zip(&self.present);
        Some(
            parts
                .filter(|(_, at)| at.is_none())
                .map(|(part, _)| bulk_frame(page.group, part.clone()))
                .collect(),
        )
    }

    /// Points the rows of the current page at `places`, where their data is now durable.
    pub fn page_written(&mut self, places: &[Location]) -> Result<(), Error> {
        if places.len() != self.present.iter().filter(|at| at.is_none()).count() {
            return Err(Error::Row("a snapshot page was written to the wrong number of locations".into()));
        }
        let mut written = places.iter().copied();
        let mut places =
            std::mem::take(&mut self.present).into_iter().map(|at| at.or_else(|| written.next()));
        for row in std::mem::take(&mut self.writing) {
            let value = relocated(&row.key, &row.value, |at| places.next().flatten().unwrap_or(at))?;
            self.rows.push((row.key, value));
        }
        Ok(())
    }

    /// Returns the frames that store the snapshot as a checkpoint, once all rows have arrived. Later calls
    /// return `None`.
    pub fn finish(&mut self, group: u32) -> Option<Vec<Frame>> {
        let is_whole = self.total == Some(self.rows.len() as u64) && self.writing.is_empty();
        if !is_whole || self.is_installing {
            return None;
        }
        self.is_installing = true;
        let EntryId { index, term } = self.at();
        let conf = self.message.get_snapshot().get_metadata().get_conf_state();
        let conf = conf.write_to_bytes().unwrap_or_default();
        let row = GroupRow { applied: index, term, conf };
        Some(checkpoint_frames(group, 0, &row, self.rows.iter().cloned()))
    }
}

/// Returns the location of each of a row's parts, if this replica's row with that key has the same bytes at the same
/// position. Data that cannot be read counts as missing, so the snapshot repairs it.
fn find_parts(row: &PageRow, catalog: &Catalog) -> Vec<Option<Location>> {
    let own =
        (!row.parts.is_empty()).then(|| catalog.stored_range(&row.key, &row.key, 1).ok()?.0.pop()).flatten();
    let own = own.and_then(|(key, value)| journal_locations(&key, &value).ok()).unwrap_or_default();
    let find = |(index, part): (usize, &Bytes)| {
        let at = *own.get(index).filter(|at| at.bytes as usize == part.len())?;
        catalog.read(&row.key, at).is_ok_and(|bytes| bytes == *part).then_some(at)
    };
    row.parts.iter().enumerate().map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::disk::Directory;
    use crate::journal::{Journal, JournalConfig};
    use crate::state::rows::MemRows;
    use crate::state::schema::{Key, decode, encode};
    use std::os::unix::fs::FileExt;

    #[test]
    fn full_follower_leaves_the_leader_time_to_free_space() {
        // Replica 1 leads, and the log starts at entry 2.
        let ticks = |lagging: &[u64], full: &[u64], unreachable: &[u64]| {
            let storage = raft::storage::MemStorage::new();
            let mut start = raft::eraftpb::Snapshot::default();
            start.mut_metadata().index = 1;
            start.mut_metadata().set_conf_state(ConfState::from((vec![1, 2, 3], vec![])));
            storage.wl().apply_snapshot(start).unwrap();
            let mut leader =
                Raft::new(&raft::Config::new(1), storage, &slog::Logger::root(slog::Discard, slog::o!()))
                    .unwrap();
            for id in 1..=3 {
                leader.mut_prs().get_mut(id).unwrap().next_idx = if lagging.contains(&id) { 1 } else { 2 };
            }
            let lacks_space = |id| (!unreachable.contains(&id)).then(|| full.contains(&id));
            (0..FULL_PERIOD_TICKS).filter(|now| is_snapshot_due(&leader, lacks_space, *now)).count() as u64
        };
        assert_eq!(ticks(&[2], &[], &[]), FULL_PERIOD_TICKS);
        assert_eq!(ticks(&[2, 3], &[1, 2], &[]), FULL_PERIOD_TICKS);
        assert!((1..FULL_PERIOD_TICKS / 2 - SNAPSHOT_IDLE_TICKS).contains(&ticks(&[2], &[2], &[])));
        assert_eq!(ticks(&[2], &[2], &[3]), FULL_PERIOD_TICKS, "the group has no quorum");
        assert_eq!(ticks(&[2, 3], &[2, 3], &[]), FULL_PERIOD_TICKS, "the group has no quorum");
        assert_eq!(ticks(&[2, 3], &[1, 2, 3], &[]), FULL_WINDOW_TICKS, "the leader must free space");
    }

    #[test]
    fn fetch_writes_only_the_data_that_is_missing_changed_or_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let config = JournalConfig { segment_bytes: 256 << 10, reserve_bytes: 0, in_background: false };
        let mut journal =
            Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |_| {}).unwrap();
        let catalog = Catalog::with_journal(Arc::new(MemRows::default()), journal.segments());
        let mut store = |data: &'static str| journal.append(&[bulk_frame(0, data.into())]).unwrap()[0];
        let own = [("same", "same"), ("changed", "earlier"), ("damaged", "damaged")].map(|(name, data)| {
            let at = store(data);
            catalog.begin().put(&Key::meta(name), &at);
            at
        });
        let names = ["missing", "same", "changed", "damaged"];
        let row =
            |name| PageRow { key: Key::meta(name).0, value: encode(&store(name)), parts: vec![name.into()] };
        let page = Page { rows: names.map(row).into(), group: 0, index: 0, from: 0, total: 4 };
        let segment = std::fs::File::options()
            .write(true)
            .open(dir.path().join(format!("{:016x}.seg", own[2].segment)));
        segment.unwrap().write_all_at(b"?", own[2].offset.into()).unwrap();

        let mut fetch = Fetch::new(Message::default(), 1);
        let frames = fetch.take(page, &catalog).unwrap();
        assert_eq!(
            Vec::from_iter(frames.iter().map(|frame| frame.data.clone())),
            ["missing", "changed", "damaged"]
        );
        fetch.page_written(&journal.append(&frames).unwrap()).unwrap();
        let places =
            Vec::from_iter(fetch.rows.iter().map(|(key, value)| decode::<Location>(key, value).unwrap()));
        assert_eq!(Vec::from_iter(places.iter().map(|at| journal.segments().read(*at).unwrap())), names);
        assert_eq!(places[1], own[0]);
    }
}
