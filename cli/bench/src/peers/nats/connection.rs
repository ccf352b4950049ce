//! A minimal client for the NATS text protocol, with requests and acknowledged publishing.
//!
//! ```text
//! server: INFO {...}                             on connection, and when the cluster changes
//! client: CONNECT {...}   SUB <inbox>* 1   PING
//! server: PONG
//! client: PUB <subject> <reply> <bytes>\r\n<body>\r\n
//! server: MSG <reply> 1 <bytes>\r\n<body>\r\n
//! server: PING                                   periodically; the client must send PONG
//! server: -ERR '<reason>'                        the server may then close the connection
//! ```

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;

/// The JSON argument of the `CONNECT` command.
const CONNECT_OPTIONS: &str = concat!(
    r#"{"verbose":false,"pedantic":false,"headers":false,"no_responders":false,"echo":true,"#,
    r#""protocol":1,"lang":"rust","name":"heddle-bench","version":""#,
    env!("CARGO_PKG_VERSION"),
    r#""}"#,
);
/// The maximum length of a protocol line. The longest line, INFO, has about 600 bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// The maximum size of a received body. The client receives only replies, which have about 1 KB.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The size of the write buffer. Small messages share one write, and larger ones bypass the buffer.
const BUFFER_BYTES: usize = 128 << 10;
/// The timeout for a reply. It is short because JetStream ignores requests while it has no leader, so the
/// caller must retry.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that is subscribed to its own inbox.
pub(super) struct Connection {
    pub(super) incoming: Incoming,
    pub(super) outgoing: Outgoing,
    /// The prefix of the subjects on which replies arrive.
    pub(super) inbox: String,
}

impl Connection {
    /// Connects to a server and performs the handshake.
    pub(super) async fn open(address: SocketAddr) -> Result<Connection> {
        timeout(REPLY_TIMEOUT, Connection::handshake(address))
            .await
            .context("the NATS handshake timed out")?
    }

    async fn handshake(address: SocketAddr) -> Result<Connection> {
        let socket =
            TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        // Name the inbox after the local port, so that a late reply to a closed connection cannot reach a
        // newer connection.
        let inbox = format!("_INBOX.{}.", socket.local_addr()?.port());
        let (reading, writing) = socket.into_split();
        let incoming = Incoming { socket: BufReader::new(reading), line: String::new() };
        let outgoing = Outgoing { socket: BufWriter::with_capacity(BUFFER_BYTES, writing) };
        let mut connection = Connection { incoming, outgoing, inbox };
        let hello = format!("CONNECT {CONNECT_OPTIONS}\r\nSUB {}* 1\r\nPING\r\n", connection.inbox);
        connection.outgoing.write_text(&hello).await?;
        connection.outgoing.flush().await?;
        while !matches!(connection.incoming.next().await?, ServerMessage::Pong) {}
        Ok(connection)
    }

    /// Sends a request and returns its JSON reply. Only one request can be outstanding at a time.
    pub(super) async fn request(&mut self, subject: &str, body: &[u8]) -> Result<Value> {
        let reply = format!("{}answer", self.inbox);
        self.outgoing.publish(subject, &reply, body).await?;
        self.outgoing.flush().await?;
        let answer = timeout(REPLY_TIMEOUT, self.answer()).await;
        let answer = answer.with_context(|| format!("no answer to {subject}"))??;
        serde_json::from_slice(&answer).with_context(|| format!("cannot parse the reply to {subject}"))
    }

    async fn answer(&mut self) -> Result<Vec<u8>> {
        loop {
            match self.incoming.next().await? {
                ServerMessage::Message { body, .. } => return Ok(body),
                ServerMessage::Ping => {
                    self.outgoing.pong().await?;
                    self.outgoing.flush().await?;
                }
                ServerMessage::Pong => {}
            }
        }
    }
}

/// A message from the server that the client must handle.
pub(super) enum ServerMessage {
    /// A message for this connection's inbox.
    Message { subject: String, body: Vec<u8> },
    /// A keepalive, which the client must answer with PONG.
    Ping,
    /// Confirmation that the server has processed everything before the client's PING.
    Pong,
}

/// The receiving half of a connection.
pub(super) struct Incoming {
    socket: BufReader<OwnedReadHalf>,
    line: String,
}

impl Incoming {
    /// Reads the next message. Fails if the server reports an error.
    pub(super) async fn next(&mut self) -> Result<ServerMessage> {
        loop {
            self.line.clear();
            (&mut self.socket)
                .take(LINE_BYTES_MAX)
                .read_line(&mut self.line)
                .await
                .context("cannot read from NATS")?;
            ensure!(self.line.ends_with('\n'), "NATS closed the connection");
            let line = self.line.trim_end();
            match line.split_once(' ').unwrap_or((line, "")) {
                ("MSG", words) => {
                    let (subject, bytes) = parse_msg_header(words)?;
                    let subject = subject.to_string();
                    ensure!(
                        bytes <= BODY_BYTES_MAX,
                        "NATS sent {bytes} bytes, but the limit is {BODY_BYTES_MAX}"
                    );
                    let mut body = vec![0; bytes + 2];
                    self.socket.read_exact(&mut body).await.context("cannot read from NATS")?;
                    ensure!(
                        body.ends_with(b"\r\n"),
                        "a NATS message is longer than its declared {bytes} bytes"
                    );
                    body.truncate(bytes);
                    return Ok(ServerMessage::Message { subject, body });
                }
                ("PING", _) => return Ok(ServerMessage::Ping),
                ("PONG", _) => return Ok(ServerMessage::Pong),
                ("INFO" | "+OK", _) => {}
                _ => bail!("unexpected line from NATS: {line}"),
            }
        }
    }
}

/// Parses `SUBJECT SID [REPLY] BYTES`, and returns the subject and the length. JetStream's acknowledgements
/// have an empty reply field, which leaves two consecutive spaces.
fn parse_msg_header(words: &str) -> Result<(&str, usize)> {
    let mut words = words.split_ascii_whitespace();
    let subject = words.next().context("a NATS message has no subject")?;
    let bytes = words.next_back().context("a NATS message has no length")?;
    Ok((subject, bytes.parse().context("a NATS message has an invalid length")?))
}

/// The sending half of a connection. Data is buffered until `flush` is called or the buffer is full.
pub(super) struct Outgoing {
    socket: BufWriter<OwnedWriteHalf>,
}

impl Outgoing {
    /// Publishes a message and asks the receiver to respond on the subject `reply`.
    pub(super) async fn publish(&mut self, subject: &str, reply: &str, body: &[u8]) -> Result<()> {
        self.write_text(&format!("PUB {subject} {reply} {}\r\n", body.len())).await?;
        self.socket.write_all(body).await.context("cannot write to NATS")?;
        self.write_text("\r\n").await
    }

    /// Answers a PING from the server.
    pub(super) async fn pong(&mut self) -> Result<()> {
        self.write_text("PONG\r\n").await
    }

    /// Sends the buffered data.
    pub(super) async fn flush(&mut self) -> Result<()> {
        self.socket.flush().await.context("cannot write to NATS")
    }

    async fn write_text(&mut self, text: &str) -> Result<()> {
        self.socket.write_all(text.as_bytes()).await.context("cannot write to NATS")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_msg_header_with_or_without_reply() {
        for words in ["_INBOX.7.1 1 27", "_INBOX.7.1 1  27", "_INBOX.7.1 1 $JS.ACK.x 27"] {
            assert_eq!(parse_msg_header(words).unwrap(), ("_INBOX.7.1", 27));
        }
        for words in ["", "_INBOX.7.1", "_INBOX.7.1 1 x", "_INBOX.7.1 1 -1"] {
            assert!(parse_msg_header(words).is_err());
        }
    }
}
