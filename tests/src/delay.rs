//! An HTTP/2 proxy that delays one gRPC request until after its client has retried it.

use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// A proxy in front of one server.
pub struct DelayingProxy {
    /// The address for clients.
    pub url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_armed: bool,
    held: Option<Held>,
}

/// A held request, whose end the server has not received yet.
struct Held {
    frames: Vec<u8>,
    stream: u32,
    server: OwnedWriteHalf,
    /// The streams on which the server has answered.
    answered: mpsc::UnboundedReceiver<u32>,
}

impl DelayingProxy {
    /// Starts a proxy for the server at a local port.
    pub async fn start(port: u16) -> DelayingProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, port, shared.clone()));
            }
        });
        DelayingProxy { url, state }
    }

    /// Holds back the next request that has a non-empty message, and breaks its client's connection.
    pub fn hold_next(&self) {
        self.state.lock().unwrap().is_armed = true;
    }

    /// Delivers the held request, and waits until the server has answered it.
    pub async fn deliver(&self) {
        let mut held = self.state.lock().unwrap().held.take().expect("a request is held");
        held.server.write_all(&held.frames).await.unwrap();
        while held.answered.recv().await.expect("the server answers") != held.stream {}
    }
}

async fn forward(client: TcpStream, port: u16, state: Arc<Mutex<State>>) -> io::Result<()> {
    /// The length of the prefix of a gRPC message.
    const PREFIX_BYTES: usize = 5;
    let server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let (mut from_client, to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let to_client = Arc::new(tokio::sync::Mutex::new(to_client));
    let (answers, answered) = mpsc::unbounded_channel();
    let replies = to_client.clone();
    tokio::spawn(async move {
        while let Ok(frame) = read_frame(&mut from_server).await {
            let _ = replies.lock().await.write_all(&frame).await;
            if frame[3] == HEADERS {
                let _ = answers.send(stream_of(&frame));
            }
        }
    });
    let mut preface = [0; PREFACE_BYTES];
    from_client.read_exact(&mut preface).await?;
    to_server.write_all(&preface).await?;
    loop {
        let mut frame = read_frame(&mut from_client).await?;
        let has_message = frame[3] == DATA && frame.len() > HEADER_BYTES + PREFIX_BYTES;
        if !has_message || !std::mem::take(&mut state.lock().unwrap().is_armed) {
            to_server.write_all(&frame).await?;
            continue;
        }
        let stream = stream_of(&frame);
        let mut frames = frame.clone();
        while stream_of(&frame) != stream || frame[4] & END_STREAM == 0 {
            frame = read_frame(&mut from_client).await?;
            frames.extend(&frame);
        }
        state.lock().unwrap().held = Some(Held { frames, stream, server: to_server, answered });
        return to_client.lock().await.shutdown().await;
    }
}

async fn read_frame(from: &mut OwnedReadHalf) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    from.read_exact(&mut frame).await?;
    frame.resize(HEADER_BYTES + u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize, 0);
    from.read_exact(&mut frame[HEADER_BYTES..]).await?;
    Ok(frame)
}

fn stream_of(frame: &[u8]) -> u32 {
    u32::from_be_bytes([frame[5], frame[6], frame[7], frame[8]])
}
