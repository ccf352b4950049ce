//! Raft's messages between replicas: two streams a peer, so that votes and
//! heartbeats never wait behind bulk.

use crate::addresses::Addresses;
use crate::catalog::Catalog;
use crate::core::{Envelope, Input};
use crate::error::Error;
use crate::install::{Page, PageRow};
use crate::journal::{DATA_BYTES_MAX, Segments};
use crate::known_peers::KnownPeers;
use crate::levels::{LEVEL, highest};
use crate::life::Life;
use crate::mend;
use crate::replica::Handle;
use crate::schema::{Key, VALUE_BYTES_MAX};
use bytes::Bytes;
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, connect};
use heddle_proto::v1;
use heddle_proto::v1::raft_transport_client::RaftTransportClient;
use heddle_proto::v1::raft_transport_server::RaftTransport;
use heddle_proto::v1::{GroupMessage, RaftAck, RaftBatch};
use heddle_store::replica_id::number;
use parking_lot::{Mutex, MutexGuard};
use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

/// Messages that wait for a peer, and for each group some more: heartbeats of all groups come at once.
/// What is beyond it is dropped, and Raft sends again.
const QUEUE: usize = 256;
const QUEUE_OF_GROUP: usize = 8;
/// A batch is closed once it is this long.
const BATCH_BYTES: usize = 1 << 20;
/// Pause before a broken stream is opened anew.
const RECONNECT: Duration = Duration::from_millis(100);
/// A peer whose release is too old is looked at again after so long.
const TOO_OLD: Duration = Duration::from_secs(10);

type Streams = [mpsc::Sender<(u32, Envelope)>; 2];

/// Who a replica is to the others.
pub(crate) struct Identity {
    pub cluster: u64,
    pub me: u64,
    pub incarnation: u64,
    /// It was started as one of a new cluster's first members.
    pub founds: bool,
    pub life: Arc<Life>,
}

/// The ways out to all peers. Clones share them.
#[derive(Clone)]
pub struct Outbound(Arc<Shared>);

struct Shared {
    way: Arc<Way>,
    runtime: tokio::runtime::Handle,
    queue: usize,
    streams: Mutex<HashMap<u64, (Vec<String>, Streams)>>,
}

/// What the tasks that send have in common.
struct Way {
    identity: Identity,
    catalog: Catalog,
    groups: u32,
    replica: Handle,
    addresses: Arc<Addresses>,
}

impl Outbound {
    /// The ways out of a replica with so many groups. Needs a tokio runtime.
    pub(crate) fn new(
        identity: Identity,
        addresses: Arc<Addresses>,
        replica: Handle,
        catalog: Catalog,
        groups: u32,
    ) -> Outbound {
        let outbound = Outbound(Arc::new(Shared {
            way: Arc::new(Way { identity, catalog, groups, replica, addresses }),
            runtime: tokio::runtime::Handle::current(),
            queue: QUEUE + QUEUE_OF_GROUP * groups as usize,
            streams: Mutex::default(),
        }));
        outbound.update();
        outbound
    }

    /// Follows the addresses that are known now.
    pub fn update(&self) {
        let wanted = self.0.way.addresses.wanted();
        let mut streams = self.0.streams.lock();
        // Who knows that it is out may have nothing to say, and so would not hear it: it greets all anew.
        let is_out = self.0.way.addresses.is_removed(self.0.way.identity.me);
        streams.retain(|id, (addresses, _)| wanted.get(id) == Some(addresses) && !is_out);
        for (id, addresses) in wanted.into_iter().filter(|(id, _)| *id != self.0.way.identity.me) {
            streams.entry(id).or_insert_with(|| {
                let started = [0, 1].map(|_| self.start(id, &addresses));
                (addresses, started)
            });
        }
    }

    fn start(&self, id: u64, addresses: &[String]) -> mpsc::Sender<(u32, Envelope)> {
        let (sender, messages) = mpsc::channel(self.0.queue);
        self.0.runtime.spawn(send_to(self.0.way.clone(), id, addresses.to_vec(), messages));
        sender
    }

    /// The cluster's id and this replica's.
    pub fn identity(&self) -> (u64, u64) {
        (self.0.way.identity.cluster, self.0.way.identity.me)
    }

    /// All addresses, kept up to date.
    pub fn addresses(&self) -> &Arc<Addresses> {
        &self.0.way.addresses
    }

    /// Whether this replica may vote and acknowledge.
    pub(crate) fn takes_part(&self) -> bool {
        self.0.way.identity.life.takes_part()
    }

    /// Where its tasks run.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.0.runtime
    }

    /// Sends a message; what finds no room is dropped.
    pub fn send(&self, to: u64, envelope: Envelope) {
        // Empty appends too: one that overtook entries would be refused as a gap.
        let (group, is_bulk) = match &envelope {
            Envelope::Raft { group, message } => (*group, message.get_msg_type() == MessageType::MsgAppend),
            Envelope::Pull { group, .. } => (*group, false),
            Envelope::Page(page) => (page.group, true),
        };
        let streams = self.0.streams.lock();
        if let Some((_, streams)) = streams.get(&to) {
            let _ = streams[usize::from(is_bulk)].try_send((group, envelope));
        }
    }
}

/// A message for the wire, and about how many bytes it has. Entries' data travels beside
/// Raft's message, so that it is copied once.
pub fn encode(group: u32, envelope: Envelope) -> Option<(GroupMessage, usize)> {
    let mut out = GroupMessage { group, ..GroupMessage::default() };
    let bytes = match envelope {
        Envelope::Raft { mut message, .. } => {
            let entries = message.mut_entries().iter_mut();
            out.entries = entries.map(|entry| std::mem::take(&mut entry.data)).collect();
            out.raft = message.write_to_bytes().ok()?.into();
            out.raft.len() + out.entries.iter().map(Bytes::len).sum::<usize>()
        }
        Envelope::Pull { index, from, .. } => {
            out.pull = Some(v1::Pull { index, from });
            16
        }
        Envelope::Page(page) => {
            let rows: Vec<v1::PageRow> = page
                .rows
                .into_iter()
                .map(|row| v1::PageRow { key: row.key.into(), value: row.value.into(), parts: row.parts })
                .collect();
            let bytes = rows.iter().flat_map(|row| &row.parts).map(Bytes::len).sum::<usize>();
            out.page = Some(v1::Page { index: page.index, from: page.from, rows, total: page.total });
            bytes
        }
    };
    Some((out, bytes))
}

/// Why an exchange with a peer has ended.
enum Ended {
    /// Nobody sends any more.
    Done,
    /// The peer refuses this replica, and says why.
    Refused(String),
    /// The peer is not there.
    Away,
    /// The peer was there.
    Lost,
}

/// Sends what comes to a peer, wherever it is.
async fn send_to(
    way: Arc<Way>,
    peer: u64,
    addresses: Vec<String>,
    mut messages: mpsc::Receiver<(u32, Envelope)>,
) {
    let mut channels: Vec<(&String, Channel)> = vec![];
    for address in &addresses {
        match connect(address) {
            Ok(channel) => channels.push((address, channel)),
            Err(error) => tracing::error!(peer, "cannot be reached: {error}"),
        }
    }
    let mut at = 0;
    while !channels.is_empty() && !messages.is_closed() {
        let (address, channel) = &channels[at % channels.len()];
        match exchange(&way, (peer, address), channel.clone(), &mut messages).await {
            Ended::Done => return,
            Ended::Refused(why) => return way.replica.send(Input::Refused(why)),
            Ended::Away => at += 1,
            Ended::Lost => {}
        }
        way.replica.send(Input::Unreachable(peer));
        tokio::time::sleep(RECONNECT).await;
        while messages.try_recv().is_ok() {}
    }
}

async fn exchange(
    way: &Way,
    (peer, peer_address): (u64, &str),
    channel: Channel,
    messages: &mut mpsc::Receiver<(u32, Envelope)>,
) -> Ended {
    let Identity { cluster, me, incarnation, founds, life } = &way.identity;
    let mut client = RaftTransportClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let greeting = v1::GreetRequest {
        cluster: *cluster,
        from: *me,
        to: peer,
        incarnation: *incarnation,
        life: Some(life.greeting()),
        address: way.addresses.configured().get(me).cloned().unwrap_or_default(),
        founds: *founds,
        level: LEVEL,
    };
    let mut is_old = false;
    match client.greet(greeting).await {
        Ok(reply) => way.replica.send(Input::Reads(peer, reply.into_inner().level)),
        // A release of before, which may take part while nothing is here that it can't read.
        Err(status) if status.code() == Code::Unimplemented => {
            if highest(&way.catalog, way.groups).is_ok_and(|level| level > 0) {
                tracing::error!(
                    peer = number(peer),
                    "the replica runs a release that is too old: it gets nothing"
                );
                tokio::time::sleep(TOO_OLD).await;
                return Ended::Away;
            }
            way.replica.send(Input::Reads(peer, 0));
            is_old = true;
        }
        Err(status) if status.code() == Code::FailedPrecondition => {
            return Ended::Refused(status.message().into());
        }
        // It knows of a later life of this directory.
        Err(status) if status.code() == Code::DataLoss => {
            life.refused();
            return Ended::Refused(status.message().into());
        }
        // One that was started with the wrong names is told so. Later it may be the peer's that are wrong.
        Err(status) if status.code() == Code::InvalidArgument && life.is_new() => {
            return Ended::Refused(status.message().into());
        }
        Err(_) => return Ended::Away,
    }
    way.addresses.reached(peer, peer_address);
    if let Err(error) = life.let_in_by(peer) {
        tracing::error!(%error, "that this copy was let in can't be noted");
        return Ended::Lost;
    }
    let (sender, batches) = mpsc::channel::<RaftBatch>(4);
    let stream = client.stream(ReceiverStream::new(batches));
    let pump = async {
        while let Some(first) = messages.recv().await {
            if is_old && !highest(&way.catalog, way.groups).is_ok_and(|level| level == 0) {
                return Ended::Lost;
            }
            let mut batch = RaftBatch {
                cluster: *cluster,
                from: *me,
                to: peer,
                messages: vec![],
                incarnation: *incarnation,
                life: life.name(),
            };
            let mut bytes = 0;
            let mut next = Some(first);
            while let Some((group, envelope)) = next {
                if let Some((encoded, length)) = encode(group, envelope) {
                    bytes += length;
                    batch.messages.push(encoded);
                }
                next = if bytes < BATCH_BYTES { messages.try_recv().ok() } else { None };
            }
            if sender.send(batch).await.is_err() {
                return Ended::Lost;
            }
        }
        Ended::Done
    };
    // The stream's answer comes only when it has broken.
    tokio::select! {
        _ = stream => Ended::Lost,
        ended = pump => ended,
    }
}

/// Begins the refusal of a replica that is out of every group, for good.
pub(crate) const REMOVED: &str = "removed from the cluster";

/// The receiving end.
pub struct TransportService {
    /// The cluster's id.
    pub cluster: u64,
    /// This replica's id.
    pub me: u64,
    /// Where messages go.
    pub replica: Handle,
    /// Who is who.
    pub known: Arc<KnownPeers>,
    /// Who is where.
    pub addresses: Arc<Addresses>,
    /// Rows.
    pub catalog: Catalog,
    /// Bytes.
    pub segments: Segments,
    /// How many groups there are.
    pub groups: u32,
    /// Who has said what it reads, since this replica has started.
    pub greeted: Arc<Mutex<BTreeSet<u64>>>,
}

#[tonic::async_trait]
impl RaftTransport for TransportService {
    async fn greet(&self, request: Request<v1::GreetRequest>) -> Result<Response<v1::GreetReply>, Status> {
        let request = request.into_inner();
        self.check_ends(request.cluster, request.to)?;
        let peer = request.from;
        if self.addresses.is_removed(peer) {
            return Err(Status::failed_precondition(format!("{REMOVED}: replica {}", number(peer))));
        }
        if request.founds && self.addresses.is_stranger(peer) {
            return Err(Status::failed_precondition(format!(
                "replica {} is no member of this cluster: start it with --join, and take it in by \
                 `heddle replica add`",
                number(peer)
            )));
        }
        let level =
            highest(&self.catalog, self.groups).map_err(|error| Status::internal(error.to_string()))?;
        if request.level < level {
            return Err(Status::failed_precondition(format!(
                "replica {} reads level {}, and the cluster is at level {level}: start it with a release as new \
                 as the others'",
                number(peer),
                request.level
            )));
        }
        let life = request.life.unwrap_or_default();
        self.known.greet(peer, request.incarnation, &life)?;
        self.addresses.tell(peer, &request.address);
        self.greeted().insert(peer);
        self.replica.send(Input::Reads(peer, request.level));
        Ok(Response::new(v1::GreetReply { level: LEVEL }))
    }

    async fn stream(&self, request: Request<Streaming<RaftBatch>>) -> Result<Response<RaftAck>, Status> {
        let mut batches = request.into_inner();
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            self.check_ends(batch.cluster, batch.to)?;
            // A release that does not greet. The cluster may have moved on since its last batch.
            if batch.life == 0 && !self.greeted().contains(&batch.from) {
                let level = highest(&self.catalog, self.groups);
                if level.map_err(|error| Status::internal(error.to_string()))? > 0 {
                    return Err(Status::failed_precondition(
                        "this release is older than the cluster's level",
                    ));
                }
                self.replica.send(Input::Reads(batch.from, 0));
            }
            if self.addresses.is_removed(batch.from) {
                return Err(Status::unavailable(REMOVED));
            }
            self.known.check(batch.from, batch.incarnation, batch.life)?;
            for message in batch.messages {
                let envelope = decode(message, batch.from, self.me, self.groups)?;
                self.replica.send(Input::Message(batch.from, envelope));
            }
        }
        Ok(Response::new(RaftAck {}))
    }

    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<v1::FetchReply>, Status> {
        let request = request.into_inner();
        if request.cluster != self.cluster {
            return Err(Status::invalid_argument("this is another cluster"));
        }
        let internal = |error: Error| Status::data_loss(error.to_string());
        let parts = mend::parts(&self.catalog, &self.segments, &request.key).map_err(internal)?;
        let parts = parts.ok_or_else(|| Status::not_found("no such row"))?;
        Ok(Response::new(v1::FetchReply { parts }))
    }
}

impl TransportService {
    fn greeted(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.greeted.lock()
    }

    fn check_ends(&self, cluster: u64, to: u64) -> Result<(), Status> {
        if (cluster, to) == (self.cluster, self.me) {
            return Ok(());
        }
        let (mine, me, to) = (self.cluster, number(self.me), number(to));
        if (cluster, to) == (mine, me) {
            return Err(Status::unavailable(format!("replica {me} was replaced")));
        }
        Err(Status::invalid_argument(format!(
            "this is replica {me} of cluster {mine:x}, not {to} of {cluster:x}"
        )))
    }
}

/// Decodes a message of peer `from` and checks all that raft-rs would panic on.
pub fn decode(message: GroupMessage, from: u64, to: u64, groups: u32) -> Result<Envelope, Status> {
    let bad = |what: &str| Status::invalid_argument(format!("raft message: {what}"));
    let group = message.group;
    if group >= groups {
        return Err(bad("unknown group"));
    }
    if let Some(pull) = message.pull {
        return Ok(Envelope::Pull { group, index: pull.index, from: pull.from });
    }
    if let Some(page) = message.page {
        let row = |row: v1::PageRow| {
            let is_short = row.value.len() <= VALUE_BYTES_MAX
                && row.parts.iter().all(|part| part.len() <= DATA_BYTES_MAX);
            let is_of_group = Key::group_of(&row.key) == group && is_short;
            let (key, value) = (row.key.to_vec(), row.value.to_vec());
            is_of_group.then_some(PageRow { key, value, parts: row.parts })
        };
        let rows: Option<Vec<PageRow>> = page.rows.into_iter().map(row).collect();
        let rows = rows.ok_or_else(|| bad("a row of another group, or too long"))?;
        return Ok(Envelope::Page(Page {
            group,
            index: page.index,
            from: page.from,
            rows,
            total: page.total,
        }));
    }
    let mut decoded = Message::parse_from_bytes(&message.raft).map_err(|e| bad(&e.to_string()))?;
    if decoded.entries.len() != message.entries.len() {
        return Err(bad("entries and their data differ in number"));
    }
    for (entry, data) in decoded.mut_entries().iter_mut().zip(message.entries) {
        entry.data = data;
    }
    if decoded.from != from || decoded.to != to {
        return Err(bad("sender or receiver differ from the batch's"));
    }
    let known = |kind| {
        [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2].contains(&kind)
    };
    let numbered = decoded.entries.iter().enumerate();
    let ordered =
        numbered.into_iter().all(|(i, entry)| decoded.index.checked_add(i as u64 + 1) == Some(entry.index));
    let is_append = decoded.get_msg_type() == MessageType::MsgAppend;
    if decoded.entries.iter().any(|entry| entry.data.len() > DATA_BYTES_MAX) {
        return Err(bad("an entry is too long"));
    }
    if !decoded.entries.iter().all(|entry| known(entry.get_entry_type())) || (is_append && !ordered) {
        return Err(bad("entries of unknown types or with gaps"));
    }
    let is_local = matches!(
        decoded.get_msg_type(),
        MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgPropose
    );
    let is_read = decoded.get_msg_type() == MessageType::MsgReadIndex;
    if is_read && decoded.entries.len() != 1 {
        return Err(bad("a read index has one entry"));
    }
    if is_local {
        return Err(bad("this type never travels"));
    }
    Ok(Envelope::Raft { group, message: Box::new(decoded) })
}
