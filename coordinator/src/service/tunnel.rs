//! Forwards connections to the store's replicas for clients that can reach only the coordinator.
//!
//! The coordinator opens a plain TCP connection and copies bytes. It never presents its own credentials on that
//! connection, so the replica sees the client's certificate or token.

mod members;
mod slots;

use super::stop::StopSignal;
use heddle_link::access::Peer;
use heddle_link::caller::Caller;
use heddle_link::channel::dial_url;
use heddle_link::tunnel::{DATA_BYTES_MAX, REPLICA_INSTANCES_KEY};
use heddle_proto::v1;
use heddle_proto::v1::tunnel_server::Tunnel;
use heddle_store::StoreClient;
use members::Members;
use slots::Slots;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// The maximum number of open tunnels. Further ones are refused, and their clients retry. A command uses up to one
/// tunnel for each replica, and a recorder up to two.
const TUNNELS_MAX: usize = 1024;
/// The time within which a client must name a replica, and the coordinator must know the store's members.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A tunnel is closed if its replica accepts no data for this long. The coordinator does not read from the client
/// meanwhile, so it might not notice that the client has left.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

type Replies = mpsc::Sender<Result<v1::TunnelReply, Status>>;

/// The state that all tunnels share.
#[derive(Clone)]
pub(super) struct Tunnels {
    members: watch::Receiver<Members>,
    slots: Slots,
    stop: StopSignal,
}

impl Tunnels {
    /// Starts following the store's membership.
    pub(super) fn start(store: &StoreClient, stop: StopSignal) -> Tunnels {
        let (sender, members) = watch::channel(Members::default());
        tokio::spawn(members::follow(store.clone(), sender));
        Tunnels { members, slots: Slots::new(TUNNELS_MAX), stop }
    }

    /// Adds the replicas' instance ids to a response, so that the client can tell whether it reaches them directly.
    pub(super) fn with_instances<T>(&self, mut response: Response<T>) -> Response<T> {
        if let Ok(list) = self.members.borrow().instances().join(",").parse() {
            response.metadata_mut().insert(REPLICA_INSTANCES_KEY, list);
        }
        response
    }

    /// Returns the id of the member at `address`.
    async fn member_at(&self, address: &str) -> Result<u64, Status> {
        let mut members = self.members.clone();
        if timeout(OPEN_TIMEOUT, members.wait_for(Members::is_known)).await.is_err() {
            return Err(Status::unavailable("the coordinator is waiting for the store's list of members"));
        }
        let id = members.borrow().id_at(address);
        id.ok_or_else(|| {
            Status::permission_denied(format!(
                "{address:.256} is not the address of a member of the store; `heddle get replicas` lists the members"
            ))
        })
    }
}

#[tonic::async_trait]
impl Tunnel for Tunnels {
    type OpenTunnelStream = ReceiverStream<Result<v1::TunnelReply, Status>>;

    async fn open_tunnel(
        &self,
        request: Request<Streaming<v1::TunnelRequest>>,
    ) -> Result<Response<Self::OpenTunnelStream>, Status> {
        let user = match request.extensions().get::<Peer>() {
            Some(Peer::Known { name, .. }) => Some(name.clone()),
            _ => None,
        };
        let slot = self.slots.take(user)?;
        let caller = Caller::of(&request);
        let mut requests = request.into_inner();
        let first = timeout(OPEN_TIMEOUT, requests.message()).await.unwrap_or(Ok(None))?;
        let first = first
            .filter(|first| !first.address.is_empty())
            .ok_or_else(|| Status::invalid_argument("the first message of a tunnel must name a replica"))?;
        caller.touches(format_args!("{:.256}", first.address));
        let id = self.member_at(&first.address).await?;
        let replica = dial_url(&first.address).await.map_err(|error| {
            Status::unavailable(format!("the coordinator cannot connect to {}: {error}", first.address))
        })?;
        let (replies, stream) = mpsc::channel(2);
        let stop = self.stop.clone();
        let mut members = self.members.clone();
        tokio::spawn(async move {
            let _slot = slot;
            tokio::select! {
                result = copy(first, requests, replica, &replies) => tracing::debug!(?result, "a tunnel closed"),
                () = replies.closed() => {}
                _ = stop.raised() => {}
                _ = async { members.wait_for(|members| members.is_removed(id)).await.is_ok() } => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Copies bytes in both directions until one of them ends. Each direction reads only as fast as it can write.
async fn copy(
    first: v1::TunnelRequest,
    mut requests: Streaming<v1::TunnelRequest>,
    mut replica: TcpStream,
    replies: &Replies,
) -> io::Result<()> {
    let (mut reader, mut writer) = replica.split();
    let to_replica = async {
        let mut next = Some(first);
        while let Some(request) = next {
            timeout(STALL_TIMEOUT, writer.write_all(&request.data)).await??;
            next = requests.message().await.map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    let to_client = async {
        while let Ok(room) = replies.reserve().await {
            let mut data = Vec::with_capacity(DATA_BYTES_MAX);
            if reader.read_buf(&mut data).await? == 0 {
                break;
            }
            room.send(Ok(v1::TunnelReply { data: data.into() }));
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = to_replica => ended,
        ended = to_client => ended,
    }
}
