//! Verifies the peer's certificate for as long as a connection is open. The handshake alone is not enough: the
//! certificate may later expire or be revoked, or its CA may be removed.
//!
//! The connection is then closed. That ends its streams, and makes the peer reconnect: it either presents a renewed
//! certificate or learns the reason from the failed handshake.

use super::Credentials;
use super::files::Verifiers;
use super::rejection::{CertificateRejected, describe};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

/// How often an open connection checks the peer's certificate, whether or not calls arrive.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The certificate that the peer presented in the handshake.
pub(crate) struct PeerCertificate {
    credentials: Credentials,
    /// The certificate chain, starting with the peer's own certificate.
    chain: Vec<CertificateDer<'static>>,
    /// The expected name of the server, or `None` if the peer is a client.
    server_name: Option<ServerName<'static>>,
    /// A description of the peer for error messages.
    peer: String,
    verified: Mutex<Option<Verified>>,
}

/// A successful verification. It holds until the credentials are reloaded or a certificate of the chain expires.
struct Verified {
    by: Arc<Verifiers>,
    until_unix_secs: u64,
}

/// Checks a connection's [`PeerCertificate`] periodically.
pub(crate) struct PeerMonitor {
    pub certificate: Arc<PeerCertificate>,
    timer: Interval,
}

impl PeerCertificate {
    /// Returns an error if a handshake would reject the certificate now.
    pub(crate) fn check(&self) -> Result<(), CertificateRejected> {
        self.check_at(UnixTime::now())
    }

    pub(super) fn check_at(&self, now: UnixTime) -> Result<(), CertificateRejected> {
        let Some((leaf, intermediates)) = self.chain.split_first() else { return Ok(()) };
        let by = self.credentials.now().configs.verifiers.clone();
        let mut verified = self.verified.lock();
        if verified
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(&last.by, &by) && now.as_secs() <= last.until_unix_secs)
        {
            return Ok(());
        }
        let result = match &self.server_name {
            Some(name) => by.servers.verify_server_cert(leaf, intermediates, name, &[], now).map(drop),
            None => by.clients.verify_client_cert(leaf, intermediates, now).map(drop),
        };
        result.map_err(|error| {
            let fault = match error {
                Error::InvalidCertificate(error) => describe(&error),
                other => format!("is invalid: {other}"),
            };
            CertificateRejected(format!("the certificate of {} {fault}", self.peer))
        })?;
        *verified = Some(Verified { by, until_unix_secs: self.next_expiry(now) });
        Ok(())
    }

    /// Returns when the next certificate of the chain expires. The chain may include unused, expired ones.
    fn next_expiry(&self, now: UnixTime) -> u64 {
        let expiries = self.chain.iter().filter_map(|certificate| {
            let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
            u64::try_from(certificate.validity().not_after.timestamp()).ok()
        });
        expiries.filter(|expiry| *expiry >= now.as_secs()).min().unwrap_or(0)
    }
}

impl PeerMonitor {
    /// Returns `None` if the peer presented no certificate.
    pub(crate) fn new(
        credentials: &Credentials,
        chain: Option<&[CertificateDer<'static>]>,
        server_name: Option<ServerName<'static>>,
        peer: String,
    ) -> Option<PeerMonitor> {
        let chain = chain?.to_vec();
        let credentials = credentials.share();
        let certificate =
            PeerCertificate { credentials, chain, server_name, peer, verified: Mutex::new(None) };
        let mut timer = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Some(PeerMonitor { certificate: Arc::new(certificate), timer })
    }

    /// Checks the certificate if a check is due, and schedules a wakeup for the next one.
    pub(crate) fn check_if_due(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.timer.poll_tick(cx).is_ready() {
            if let Err(rejected) = self.certificate.check() {
                // Only a server logs this. A client reports the failure of its calls instead.
                if self.certificate.server_name.is_none() {
                    tracing::warn!("closing a connection: {rejected}");
                }
                return Err(io::Error::other(rejected));
            }
        }
        Ok(())
    }
}
