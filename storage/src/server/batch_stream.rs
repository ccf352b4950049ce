//! Calls `RaftTransport.Stream` with an encoder that copies each batch only once.
//!
//! The generated client encodes into a small buffer and doubles it as needed. Each doubling copies the entries
//! that are already encoded, so a batch of many entries would be copied about twice.

use crate::raft::admission::Introduction;
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX};
use heddle_proto::v1::{RaftAck, RaftBatch};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

const PATH: &str = "/heddle.v1.RaftTransport/Stream";

/// Sends batches to a peer until `batches` is closed or the stream breaks.
pub(super) async fn send_batches(
    channel: Channel,
    own: Introduction,
    batches: mpsc::Receiver<RaftBatch>,
) -> Result<(), Status> {
    let mut client = Grpc::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(ReceiverStream::new(batches));
    own.attach(request.metadata_mut());
    client.client_streaming(request, PathAndQuery::from_static(PATH), BatchCodec).await.map(drop)
}

struct BatchCodec;

impl Codec for BatchCodec {
    type Encode = RaftBatch;
    type Decode = RaftAck;
    type Encoder = BatchCodec;
    type Decoder = BatchCodec;

    fn encoder(&mut self) -> BatchCodec {
        BatchCodec
    }

    fn decoder(&mut self) -> BatchCodec {
        BatchCodec
    }
}

impl Encoder for BatchCodec {
    type Item = RaftBatch;
    type Error = Status;

    fn encode(&mut self, batch: RaftBatch, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(batch.encoded_len());
        batch.encode(out).map_err(|error| Status::internal(format!("cannot encode a Raft batch: {error}")))
    }
}

impl Decoder for BatchCodec {
    type Item = RaftAck;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<RaftAck>, Status> {
        let ack = RaftAck::decode(bytes);
        ack.map(Some).map_err(|error| Status::internal(format!("cannot decode a peer's reply: {error}")))
    }
}
