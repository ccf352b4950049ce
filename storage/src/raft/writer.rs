//! Group commit: combines the pending frames of all Raft groups and background jobs into one journal sync.

use crate::error::Error;
use crate::journal::{Frame, Journal, Location};
use crate::raft::WriteToken;
use std::collections::VecDeque;

/// The approximate maximum size of one group commit, in bytes.
const COMMIT_BYTES: usize = 8 << 20;

/// Identifies the party to notify when frames become durable.
#[derive(Debug)]
pub enum Waiter<T> {
    /// The replica's core. Each token is paired with the number of frames that it covers.
    Core(Vec<(WriteToken, usize)>),
    /// Another writer, such as a maintenance job or a repair.
    Other(T),
}

/// The writes that one group commit made durable.
#[derive(Debug)]
pub struct Durable<T> {
    /// The core's write tokens, each with the locations of its frames.
    pub tokens: Vec<(WriteToken, Vec<Location>)>,
    /// The other waiters, each with the locations of its frames.
    pub others: Vec<(T, Vec<Location>)>,
}

/// A first-in, first-out queue of frames in front of the journal.
#[derive(Debug)]
pub struct Writer<T> {
    /// The journal that the frames are written to.
    pub journal: Journal,
    queue: VecDeque<QueuedWrite<T>>,
}

type QueuedWrite<T> = (Vec<Frame>, Waiter<T>);

impl<T> Writer<T> {
    /// Creates a writer with an empty queue.
    pub fn new(journal: Journal) -> Writer<T> {
        Writer { journal, queue: VecDeque::new() }
    }

    /// Queues frames for a later group commit.
    pub fn push(&mut self, frames: Vec<Frame>, waiter: Waiter<T>) {
        self.queue.push_back((frames, waiter));
    }

    /// Returns whether the queue is empty.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Writes queued frames with one sync. Returns [`Error::Full`], and leaves the queue unchanged, if there
    /// is no space for any of them.
    pub fn commit(&mut self) -> Result<Durable<T>, Error> {
        let mut bytes = 0;
        let fits = |part: &&QueuedWrite<T>| {
            let is_first = bytes == 0;
            bytes += bytes_of(part).max(1);
            is_first || bytes <= COMMIT_BYTES
        };
        let count = self.queue.iter().take_while(fits).count();
        let parts = self.queue.drain(..count).collect();
        match self.write(parts) {
            Err(full @ Error::Full { .. }) => {
                let parts = self.take_what_fits();
                if parts.is_empty() { Err(full) } else { self.write(parts) }
            }
            done => done,
        }
    }

    /// Dequeues the writes that fit in the current segment. The core's writes keep their order, but they may
    /// overtake other writes that do not fit.
    fn take_what_fits(&mut self) -> Vec<QueuedWrite<T>> {
        let mut taken = vec![];
        let mut left = VecDeque::new();
        let mut bytes = 0;
        let mut is_blocked = false;
        for part in self.queue.drain(..) {
            let total = bytes + bytes_of(&part);
            if !is_blocked && total <= COMMIT_BYTES && (total == 0 || self.journal.fits(total)) {
                bytes = total;
                taken.push(part);
            } else {
                is_blocked |= matches!(part.1, Waiter::Core(_));
                left.push_back(part);
            }
        }
        self.queue = left;
        taken
    }

    /// Appends `parts` to the journal. On failure, puts them back at the front of the queue.
    fn write(&mut self, mut parts: Vec<QueuedWrite<T>>) -> Result<Durable<T>, Error> {
        let frames: Vec<Frame> = parts.iter().flat_map(|(frames, _)| frames).cloned().collect();
        let places = match self.journal.append(&frames) {
            Ok(places) => places,
            Err(error) => {
                while let Some(part) = parts.pop() {
                    self.queue.push_front(part);
                }
                return Err(error);
            }
        };
        let mut places = places.into_iter();
        let mut durable = Durable { tokens: vec![], others: vec![] };
        for (frames, waiter) in parts {
            let mut own: Vec<Location> = places.by_ref().take(frames.len()).collect();
            match waiter {
                Waiter::Core(marks) => {
                    for (mark, count) in marks {
                        let rest = own.split_off(count.min(own.len()));
                        durable.tokens.push((mark, own));
                        own = rest;
                    }
                }
                Waiter::Other(other) => durable.others.push((other, own)),
            }
        }
        Ok(durable)
    }
}

fn bytes_of<T>((frames, _): &QueuedWrite<T>) -> usize {
    frames.iter().map(Frame::bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::disk::Directory;
    use crate::journal::{FrameKind, JournalConfig};
    use bytes::Bytes;
    use std::sync::Arc;

    const SEGMENT: u64 = 256 << 10;

    fn frame(bytes: usize) -> Frame {
        Frame { kind: FrameKind::Bulk, group: 0, term: 0, index: 0, data: Bytes::from(vec![1; bytes]) }
    }

    fn core(commit: u64) -> Waiter<&'static str> {
        Waiter::Core(vec![(WriteToken::Commit { group: 0, commit }, 1)])
    }

    fn commits(durable: &Durable<&'static str>) -> Vec<u64> {
        let commit = |(mark, _): &(WriteToken, Vec<Location>)| match mark {
            WriteToken::Commit { commit, .. } => *commit,
            other => panic!("{other:?}"),
        };
        durable.tokens.iter().map(commit).collect()
    }

    #[test]
    fn oversized_background_write_does_not_block_the_core_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let open = |reserve_bytes| {
            let config = JournalConfig { segment_bytes: SEGMENT, reserve_bytes, in_background: false };
            Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |_| {}).unwrap()
        };
        drop(open(0));
        // Reserve more disk space than exists, so that the journal cannot create another segment.
        let mut writer = Writer::new(open(u64::MAX >> 1));
        writer.push(vec![frame(150_000), frame(150_000)], Waiter::Other("checkpoint"));
        writer.push(vec![frame(1000)], core(1));
        writer.push(vec![frame(1000)], Waiter::Other("repair"));
        writer.push(vec![frame(150_000), frame(150_000)], core(2));
        writer.push(vec![frame(1000)], core(3));
        let durable = writer.commit().unwrap();
        assert_eq!(commits(&durable), [1], "commit 3 must not overtake commit 2");
        let others: Vec<&str> = durable.others.iter().map(|(other, _)| *other).collect();
        assert_eq!(others, ["repair"]);
        assert!(matches!(writer.commit(), Err(Error::Full { .. })));
        assert!(!writer.is_idle());
        // Once there is space again, all remaining frames are written in order.
        writer.journal = open(0);
        let durable = writer.commit().unwrap();
        assert_eq!(commits(&durable), [2, 3]);
        assert!(durable.others.iter().any(|(other, _)| *other == "checkpoint") && writer.is_idle());
    }
}
