//! The error for a rejected certificate, which names the certificate and what is wrong with it.

use super::{CERTIFICATE, Credentials};
use parking_lot::Mutex;
use std::io;
use std::time::{Duration, Instant};
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};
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

    /// Logs a failed handshake, unless another was logged recently.
    pub(crate) fn warn(&self) {
        static LAST: Mutex<Option<Instant>> = Mutex::new(None);
        let mut last = LAST.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!("TLS handshake failed: {self}");
        }
    }
}

impl Credentials {
    /// Describes a handshake error, if a certificate caused it.
    pub(crate) fn explain(&self, error: &io::Error, peer: &str) -> Option<CertificateRejected> {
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
