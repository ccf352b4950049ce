//! The messages that replicas send to each other.

use bytes::Bytes;
use raft::eraftpb::Message;

/// A message between two replicas.
#[derive(Clone, Debug)]
pub enum Envelope {
    /// A message of the Raft protocol.
    Raft {
        /// The Raft group that the message belongs to.
        group: u32,
        /// The raft-rs message.
        message: Box<Message>,
    },
    /// A request for the next page of a Raft snapshot.
    Pull {
        /// The Raft group that the snapshot belongs to.
        group: u32,
        /// The snapshot's index.
        index: u64,
        /// The number of the first requested row.
        from: u64,
    },
    /// A page of a Raft snapshot, in reply to `Pull`.
    Page(Page),
}

/// A row in a snapshot page, together with the data that it points at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRow {
    /// The row's key.
    pub key: Vec<u8>,
    /// The row's value, with the locations that are valid in the leader's journal.
    pub value: Vec<u8>,
    /// The data at each of the row's journal locations, in order.
    pub parts: Vec<Bytes>,
}

/// A consecutive range of the rows of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The Raft group that the snapshot belongs to.
    pub group: u32,
    /// The snapshot's index.
    pub index: u64,
    /// The position of the page's first row in the snapshot.
    pub from: u64,
    /// The rows in this page.
    pub rows: Vec<PageRow>,
    /// The number of rows in the whole snapshot.
    pub total: u64,
}
