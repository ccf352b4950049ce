//! Carries messages between replicas. Each peer has two streams, so that votes and heartbeats never queue
//! behind bulk data.

use crate::journal::DATA_BYTES_MAX;
use crate::raft::addresses::Addresses;
use crate::raft::admission::{Admission, Introduction, Reaction, Verdict};
use crate::raft::handle::Handle;
use crate::raft::{Envelope, Input, Page, PageRow};
use crate::server::batch_stream::send_batches;
use crate::server::known_peers::{KnownPeers, SUPERSEDED};
use crate::server::run_history::ReplicaRun;
use crate::state::catalog::Catalog;
use crate::state::levels::{LEVEL, highest_level};
use crate::state::schema::{Key, VALUE_BYTES_MAX};
use bytes::Bytes;
use heddle_link::channel::{Channel, Load, connect_for};
use heddle_proto::v1;
use heddle_proto::v1::log_store_client::LogStoreClient;
use heddle_proto::v1::raft_transport_client::RaftTransportClient;
use heddle_proto::v1::{GroupMessage, RaftBatch};
use heddle_store::replica_id::number;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::{Code, Request, Status};

/// The base capacity of each stream's queue. Messages that do not fit are dropped, and Raft resends them.
const QUEUE: usize = 256;
/// The additional queue capacity for each group, because all groups send their heartbeats at once.
const QUEUE_PER_GROUP: usize = 8;
/// A batch of messages is sent once it reaches this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The delay before reconnecting a broken stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The time for which one of a peer's several addresses may ignore a greeting. The bulk stream would otherwise wait for
/// minutes at a frozen process.
const GREETING_TIMEOUT: Duration = Duration::from_secs(6);
/// The delay before reconnecting to a peer whose release is too old for the cluster.
const OLD_PEER_DELAY: Duration = Duration::from_secs(10);
/// The delay before greeting a replica of another cluster again.
const STRANGER_DELAY: Duration = Duration::from_secs(1);

type Streams = [mpsc::Sender<(u32, Envelope)>; 2];

/// The identity that a replica presents to its peers.
pub(crate) struct Identity {
    pub cluster: u64,
    pub me: u64,
    pub known: Arc<KnownPeers>,
    /// Whether the replica is one of the cluster's initial members.
    pub is_founder: bool,
    pub run: Arc<ReplicaRun>,
}

/// A shared handle to the outgoing streams to all peers.
#[derive(Clone)]
pub struct Outbound(Arc<Shared>);

struct Shared {
    context: Arc<SendContext>,
    runtime: tokio::runtime::Handle,
    queue: usize,
    streams: Mutex<HashMap<u64, (Vec<String>, Streams)>>,
}

/// The state that all sending tasks share.
struct SendContext {
    identity: Identity,
    catalog: Catalog,
    groups: u32,
    replica: Handle,
    addresses: Arc<Addresses>,
}

impl Outbound {
    /// Starts the streams for a replica with `groups` Raft groups. Must be called within a tokio runtime.
    pub(crate) fn new(
        identity: Identity,
        addresses: Arc<Addresses>,
        replica: Handle,
        catalog: Catalog,
        groups: u32,
    ) -> Outbound {
        let outbound = Outbound(Arc::new(Shared {
            context: Arc::new(SendContext { identity, catalog, groups, replica, addresses }),
            runtime: tokio::runtime::Handle::current(),
            queue: QUEUE + QUEUE_PER_GROUP * groups as usize,
            streams: Mutex::default(),
        }));
        outbound.update();
        outbound
    }

    /// Starts and stops streams to match the currently known peer addresses.
    pub fn update(&self) {
        let wanted = self.0.context.addresses.candidates();
        let mut streams = self.0.streams.lock();
        // A replica learns that its removal is complete when a peer rejects its connection. A removed replica
        // may have nothing to send, so force it to reconnect and receive that rejection.
        let is_out = self.0.context.addresses.is_removed(self.0.context.identity.me);
        streams.retain(|id, (addresses, _)| wanted.get(id) == Some(addresses) && !is_out);
        for (id, addresses) in wanted.into_iter().filter(|(id, _)| *id != self.0.context.identity.me) {
            streams.entry(id).or_insert_with(|| {
                let started = [Load::Light, Load::Heavy].map(|load| self.start(id, &addresses, load));
                (addresses, started)
            });
        }
    }

    fn start(&self, id: u64, addresses: &[String], load: Load) -> mpsc::Sender<(u32, Envelope)> {
        let (sender, messages) = mpsc::channel(self.0.queue);
        self.0.runtime.spawn(send_to(self.0.context.clone(), id, addresses.to_vec(), load, messages));
        sender
    }

    /// Returns the identity with which this replica greets its peers.
    pub(crate) fn identity(&self) -> &Identity {
        &self.0.context.identity
    }

    /// Returns the shared table of replica addresses.
    pub fn addresses(&self) -> &Arc<Addresses> {
        &self.0.context.addresses
    }

    /// Returns whether this replica may vote and acknowledge entries.
    pub(crate) fn may_participate(&self) -> bool {
        self.0.context.identity.run.may_participate()
    }

    /// Returns the runtime that the sending tasks run on.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.0.runtime
    }

    /// Queues a message for a peer, or drops it if the queue is full.
    pub fn send(&self, to: u64, envelope: Envelope) {
        // Send appends without entries on the bulk stream too. On the other stream, such an append could
        // overtake earlier entries, and the follower would reject it.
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

/// Encodes a message, and returns it with its approximate size in bytes. The data of entries is sent
/// separately from the Raft message, so that it is copied only once.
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

/// The reason why a connection to a peer ended.
enum Ended {
    /// The queue of outgoing messages was closed.
    Done,
    /// The peer rejected this replica for the given reason.
    Refused(String),
    /// The peer is not available at this address, so the next address should be tried.
    Unavailable,
    /// The replica at this address may belong to another cluster. The text is its answer.
    Stranger(String),
    /// The peer was reached, but the connection broke.
    Lost,
}

/// Forwards queued messages to a peer, trying its addresses in turn and reconnecting after failures.
async fn send_to(
    context: Arc<SendContext>,
    peer: u64,
    addresses: Vec<String>,
    load: Load,
    mut messages: mpsc::Receiver<(u32, Envelope)>,
) {
    let mut channels: Vec<(&String, Channel)> = vec![];
    for address in &addresses {
        match connect_for(address, load) {
            Ok(channel) => channels.push((address, channel)),
            Err(error) => tracing::error!(peer, "cannot connect to the peer: {error}"),
        }
    }
    let timeout = if channels.len() > 1 { GREETING_TIMEOUT } else { Duration::MAX };
    let mut at = 0;
    let mut disregarded = None;
    while !channels.is_empty() && !messages.is_closed() {
        let (address, channel) = &channels[at % channels.len()];
        let greeted = tokio::time::timeout(timeout, greet(&context, peer, channel.clone())).await;
        let ended = match greeted.unwrap_or(Err(Ended::Unavailable)) {
            Ok(level) => exchange(&context, (peer, address), level, channel.clone(), &mut messages).await,
            Err(ended) => ended,
        };
        match ended {
            Ended::Done => return,
            Ended::Refused(why) => return context.replica.send(Input::Refused(why)),
            Ended::Unavailable => at += 1,
            Ended::Stranger(answer) => {
                if disregarded.as_ref() != Some(&answer) {
                    tracing::warn!(
                        address,
                        answer,
                        "ignoring a replica that is not known to belong to this cluster"
                    );
                }
                disregarded = Some(answer);
                at += 1;
                tokio::time::sleep(STRANGER_DELAY).await;
            }
            Ended::Lost => {}
        }
        context.replica.send(Input::Unreachable(peer));
        tokio::time::sleep(RECONNECT_DELAY).await;
        while messages.try_recv().is_ok() {}
    }
}

/// Greets a peer. Returns its feature level if this replica may send it Raft messages.
async fn greet(context: &SendContext, peer: u64, channel: Channel) -> Result<u32, Ended> {
    let Identity { cluster, me, known, is_founder, run: life } = &context.identity;
    let round = known.inspect(Admission::round);
    let own = known.inspect(Admission::own);
    let mut request = Request::new(v1::GreetRequest {
        cluster: *cluster,
        from: *me,
        to: peer,
        incarnation: own.incarnation,
        life: Some(life.greeting()),
        address: context.addresses.configured().get(me).cloned().unwrap_or_default(),
        founds: *is_founder,
        level: LEVEL,
    });
    own.attach(request.metadata_mut());
    let (theirs, level, status) = match RaftTransportClient::new(channel.clone()).greet(request).await {
        Ok(reply) => (Introduction::of(reply.metadata()), reply.get_ref().level, Status::ok("accepted")),
        Err(status) => (Introduction::of(status.metadata()), 0, status),
    };
    let verdict = match status.code() {
        Code::Ok => Verdict::Accepted,
        // Release 0.4.0 has no `Greet` RPC. It may participate while all groups are at feature level 0.
        Code::Unimplemented => {
            // A proxy or another component answers in the same way, and must not count as a founder.
            if LogStoreClient::new(channel).replicas(v1::ReplicasRequest {}).await.is_err() {
                return Err(Ended::Unavailable);
            }
            if highest_level(&context.catalog, context.groups).is_ok_and(|level| level > 0) {
                tracing::error!(
                    peer = number(peer),
                    "not replicating to a peer whose release is too old; upgrade it"
                );
                tokio::time::sleep(OLD_PEER_DELAY).await;
                return Err(Ended::Unavailable);
            }
            Verdict::Accepted
        }
        Code::FailedPrecondition | Code::DataLoss => Verdict::Refused,
        // The peer expected a different cluster or replica id. If this replica is new, its own configuration
        // is probably wrong, so stop. Otherwise the peer may be the misconfigured one, so keep retrying.
        Code::InvalidArgument if life.is_new() && !own.standing.has_cluster() => Verdict::Refused,
        Code::InvalidArgument => return Err(Ended::Stranger(status.message().into())),
        _ => Verdict::Deferred,
    };
    match known.update(|admission| admission.handle_answer(peer, round, theirs, verdict)) {
        Ok(Reaction::Connect) => Ok(level),
        Ok(Reaction::Retry) | Err(_) => Err(Ended::Unavailable),
        Ok(Reaction::Disregard) => Err(Ended::Stranger(status.message().into())),
        Ok(Reaction::Stop) => {
            // The peer has seen this replica run more recently than this data directory records, so the directory
            // is an outdated copy.
            if status.code() == Code::DataLoss {
                life.record_rejection();
            }
            Err(Ended::Refused(status.message().into()))
        }
        Ok(Reaction::Yield) => {
            known.record_superseded();
            Err(Ended::Refused(SUPERSEDED.into()))
        }
    }
}

/// Sends messages to a peer that has accepted the greeting and has the feature level `level`.
async fn exchange(
    context: &SendContext,
    (peer, peer_address): (u64, &str),
    level: u32,
    channel: Channel,
    messages: &mut mpsc::Receiver<(u32, Envelope)>,
) -> Ended {
    let Identity { cluster, me, known, run: life, .. } = &context.identity;
    context.replica.send(Input::PeerLevel(peer, level));
    let is_old = level == 0;
    context.addresses.record_reached(peer, peer_address);
    if let Err(error) = life.record_acceptance(peer) {
        tracing::error!(%error, "this replica's data directory is a copy, and the peers have accepted it, but saving that fact failed");
        return Ended::Lost;
    }
    let (sender, batches) = mpsc::channel::<RaftBatch>(4);
    let mut introduction = known.own();
    let own = *introduction.borrow_and_update();
    let stream = send_batches(channel, own, batches);
    let pump = async {
        while let Some(first) = messages.recv().await {
            if is_old && !highest_level(&context.catalog, context.groups).is_ok_and(|level| level == 0) {
                return Ended::Lost;
            }
            let mut batch = RaftBatch {
                cluster: *cluster,
                from: *me,
                to: peer,
                messages: vec![],
                incarnation: own.incarnation,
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
    // The RPC returns only when the stream has broken.
    tokio::select! {
        _ = stream => Ended::Lost,
        // The next stream carries the identity that the cluster has just got.
        _ = introduction.changed() => Ended::Lost,
        ended = pump => ended,
    }
}

/// The prefix of the error that rejects a removed replica. Other releases match on this text.
pub(crate) const REMOVED: &str = "removed from the cluster";

/// Decodes a message from peer `from`, and rejects anything that would make raft-rs panic.
pub fn decode(message: GroupMessage, from: u64, to: u64, groups: u32) -> Result<Envelope, Status> {
    let bad = |what: &str| Status::invalid_argument(format!("invalid Raft message: {what}"));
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
            let key = row.key.to_vec();
            let value = row.value.to_vec();
            is_of_group.then_some(PageRow { key, value, parts: row.parts })
        };
        let rows: Option<Vec<PageRow>> = page.rows.into_iter().map(row).collect();
        let rows = rows.ok_or_else(|| bad("a snapshot row is too long or belongs to another group"))?;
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
        return Err(bad("the number of entries differs from the number of payloads"));
    }
    for (entry, data) in decoded.mut_entries().iter_mut().zip(message.entries) {
        entry.data = data;
    }
    if decoded.from != from || decoded.to != to {
        return Err(bad("a message names a different sender or recipient than its batch"));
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
        return Err(bad("the entries have an unknown type or are not consecutive"));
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
        return Err(bad("a read index request does not have exactly one entry"));
    }
    if is_local {
        return Err(bad("the message has a type that Raft never sends between replicas"));
    }
    Ok(Envelope::Raft { group, message: Box::new(decoded) })
}
