//! Turns a call of `OpenTunnel` into a byte stream.

use super::{DATA_BYTES_MAX, Unsupported, to_io_error};
use crate::channel::{Load, connect_for, is_certificate_error};
use crate::io::Io;
use heddle_proto::v1;
use heddle_proto::v1::tunnel_client::TunnelClient;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// Opens a tunnel to `address` on a new connection to the coordinator. Calls `on_answer` when the first bytes
/// arrive from the replica.
pub(super) async fn open(
    coordinator: &str,
    address: &str,
    load: Load,
    on_answer: impl FnOnce() + Send + 'static,
) -> io::Result<Io> {
    let mut client = TunnelClient::new(connect_for(coordinator, load).map_err(io::Error::other)?);
    let (requests, queued) = mpsc::channel(2);
    let first = v1::TunnelRequest { address: address.into(), ..Default::default() };
    let opened = client.open_tunnel(tokio_stream::once(first).chain(ReceiverStream::new(queued))).await;
    let replies = opened.map_err(|status| explain(coordinator, status))?.into_inner();
    let (stream, far_end) = tokio::io::duplex(2 * DATA_BYTES_MAX);
    let mut copying = JoinSet::new();
    copying.spawn(async move {
        let _connection = client;
        if let Err(error) = copy(far_end, requests, replies, on_answer).await {
            tracing::debug!(%error, "a tunnel broke");
        }
    });
    Ok(Io::Tunnel { stream, _copying: copying })
}

/// Copies bytes in both directions until one of them ends.
async fn copy(
    stream: DuplexStream,
    requests: mpsc::Sender<v1::TunnelRequest>,
    mut replies: Streaming<v1::TunnelReply>,
    on_answer: impl FnOnce(),
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let sending = async move {
        loop {
            let mut data = Vec::with_capacity(DATA_BYTES_MAX);
            if reader.read_buf(&mut data).await? == 0 {
                return io::Result::Ok(());
            }
            if requests.send(v1::TunnelRequest { data: data.into(), ..Default::default() }).await.is_err() {
                // The coordinator has stopped reading. Its last replies may still be on their way.
                return std::future::pending().await;
            }
        }
    };
    let receiving = async move {
        let mut on_answer = Some(on_answer);
        while let Some(reply) = replies.message().await.map_err(to_io_error)? {
            if let Some(on_answer) = on_answer.take() {
                on_answer();
            }
            writer.write_all(&reply.data).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        sent = sending => sent,
        received = receiving => received,
    }
}

fn explain(coordinator: &str, status: Status) -> io::Error {
    // With TLS, a server requires the role `part` for a method that it does not know.
    if status.code() == Code::Unimplemented || status.message().contains("needs the role part") {
        return io::Error::other(Unsupported(coordinator.into()));
    }
    if is_certificate_error(&status) {
        return to_io_error(status);
    }
    io::Error::other(format!("the tunnel through {coordinator} failed: {}", status.message()))
}
