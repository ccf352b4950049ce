//! The TLS handshake of a client and of a server, with errors that name the certificate and what is wrong with it.

use super::{CERTIFICATE, Credentials, PeerMonitor};
use crate::io::{HTTP2_PREFACE, Io};
use parking_lot::Mutex;
use std::io;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::time::ASN1Time;

/// A server logs at most one certificate failure per interval, because clients retry many times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const UNTRUSTED: &str = "is not signed by a trusted certificate authority";

/// One side of a connection rejected the other's certificate.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CertificateRejected(pub(crate) String);

impl CertificateRejected {
    /// Finds the rejection among the causes of an error.
    pub(crate) fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a CertificateRejected> {
        std::iter::successors(Some(error), |error| error.source())
            .find_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
    }
}

impl Credentials {
    /// Performs the client's handshake, and waits until the server has accepted the connection.
    pub(crate) async fn connect(&self, stream: impl Into<Io>, host: &str, port: u16) -> io::Result<Io> {
        let stream: Io = stream.into();
        let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
        let peer = format!("the server {host}:{port}");
        let connecting = async {
            let mut stream = TlsConnector::from(self.client()).connect(name.clone(), stream).await?;
            // In TLS 1.3 the client finishes before the server has checked its certificate, and the HTTP/2
            // library would report the server's alert as a closed connection. Send the preface here and wait
            // for the reply, which is either the server's settings or the alert.
            let sent = async { stream.write_all(HTTP2_PREFACE).await.and(stream.flush().await) }.await;
            // Read before checking the result of the write, because the server's TLS alert explains a failure
            // better than the write error does.
            stream.fill_buf().await?;
            let monitor =
                PeerMonitor::new(self, stream.get_ref().1.peer_certificates(), Some(name), peer.clone());
            sent.map(|()| Io::Tls {
                stream: Box::new(stream.into()),
                preface_left: HTTP2_PREFACE.len(),
                monitor,
            })
        };
        connecting.await.map_err(|error| match self.explain(&error, &peer) {
            Some(rejected) => io::Error::other(rejected),
            None => error,
        })
    }

    /// Performs the server's handshake, and logs a warning if a certificate is rejected.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Io> {
        let config = self.server().ok_or_else(|| io::Error::other("this process has no certificate"))?;
        let peer = format!("the client {}", stream.peer_addr()?);
        match TlsAcceptor::from(config).accept(Io::Tcp(stream)).await {
            Ok(stream) => {
                let monitor = PeerMonitor::new(self, stream.get_ref().1.peer_certificates(), None, peer);
                Ok(Io::Tls { stream: Box::new(stream.into()), preface_left: 0, monitor })
            }
            Err(error) => {
                let Some(rejected) = self.explain(&error, &peer) else { return Err(error) };
                warn(&rejected);
                Err(io::Error::other(rejected))
            }
        }
    }

    /// Describes a handshake error, if a certificate caused it.
    fn explain(&self, error: &io::Error, peer: &str) -> Option<CertificateRejected> {
        let text = match error.get_ref()?.downcast_ref::<Error>()? {
            Error::InvalidCertificate(error) => format!("the certificate of {peer} {}", describe(error)),
            Error::AlertReceived(alert) => {
                let fault = match alert {
                    // TLS uses this alert both for an expired certificate and for one that is not valid yet.
                    AlertDescription::CertificateExpired => self.certificate_fault().unwrap_or_else(|| {
                        "has expired or is not valid yet according to the peer's clock".into()
                    }),
                    AlertDescription::CertificateRevoked => "has been revoked".into(),
                    // The peer sends `DecryptError` if it trusts a CA that has the issuer's name but a
                    // different key, because the signature check then fails.
                    AlertDescription::UnknownCA | AlertDescription::DecryptError => UNTRUSTED.into(),
                    AlertDescription::BadCertificate
                    | AlertDescription::UnsupportedCertificate
                    | AlertDescription::CertificateUnknown => {
                        format!("is not valid for this connection (TLS alert {alert:?})")
                    }
                    _ => return None,
                };
                format!(
                    "{peer} rejected the certificate {}: it {fault}",
                    self.dir.join(CERTIFICATE).display()
                )
            }
            _ => return None,
        };
        Some(CertificateRejected(text))
    }
}

/// Describes `error` in words that can follow "the certificate".
pub(super) fn describe(error: &CertificateError) -> String {
    let date = |time: &UnixTime| {
        let date = ASN1Time::from_timestamp(time.as_secs() as i64);
        date.map_or_else(|_| format!("Unix time {}", time.as_secs()), |date| date.to_string())
    };
    match error {
        CertificateError::Expired => "has expired".into(),
        CertificateError::ExpiredContext { not_after, .. } => format!("expired on {}", date(not_after)),
        CertificateError::NotValidYet => "is not valid yet".into(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid until {}", date(not_before))
        }
        CertificateError::Revoked => "has been revoked".into(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => UNTRUSTED.into(),
        other => format!("is invalid: {other}"),
    }
}

fn warn(rejected: &CertificateRejected) {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock();
    if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
        *last = Some(Instant::now());
        tracing::warn!("TLS handshake failed: {rejected}");
    }
}
