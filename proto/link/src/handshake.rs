//! The TLS handshake of a client and of a server, with errors that name the certificate and what is wrong with it.

use crate::io::{HTTP2_PREFACE, Io};
use crate::tls::{Credentials, PeerMonitor};
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Performs the client's handshake, and waits until the server has accepted the connection.
pub(crate) async fn connect(
    credentials: &Credentials,
    stream: impl Into<Io>,
    host: &str,
    port: u16,
) -> io::Result<Io> {
    let stream: Io = stream.into();
    let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    let peer = format!("the server {host}:{port}");
    let connecting = async {
        let mut stream = TlsConnector::from(credentials.client()).connect(name.clone(), stream).await?;
        // In TLS 1.3 the client finishes before the server has checked its certificate, and the HTTP/2
        // library would report the server's alert as a closed connection. Send the preface here and wait
        // for the reply, which is either the server's settings or the alert.
        let sent = async { stream.write_all(HTTP2_PREFACE).await.and(stream.flush().await) }.await;
        // Read before checking the result of the write, because the server's TLS alert explains a failure
        // better than the write error does.
        stream.fill_buf().await?;
        let monitor =
            PeerMonitor::new(credentials, stream.get_ref().1.peer_certificates(), Some(name), peer.clone());
        sent.map(|()| Io::Tls { stream: Box::new(stream.into()), preface_left: HTTP2_PREFACE.len(), monitor })
    };
    connecting.await.map_err(|error| match credentials.explain(&error, &peer) {
        Some(rejected) => io::Error::other(rejected),
        None => error,
    })
}

/// Performs the server's handshake, and logs a warning if a certificate is rejected.
pub(crate) async fn accept(credentials: &Credentials, stream: TcpStream) -> io::Result<Io> {
    let config = credentials.server().ok_or_else(|| io::Error::other("this process has no certificate"))?;
    let peer = format!("the client {}", stream.peer_addr()?);
    match TlsAcceptor::from(config).accept(Io::Tcp(stream)).await {
        Ok(stream) => {
            let monitor = PeerMonitor::new(credentials, stream.get_ref().1.peer_certificates(), None, peer);
            Ok(Io::Tls { stream: Box::new(stream.into()), preface_left: 0, monitor })
        }
        Err(error) => {
            let Some(rejected) = credentials.explain(&error, &peer) else { return Err(error) };
            rejected.warn();
            Err(io::Error::other(rejected))
        }
    }
}
