//! Reads certificates and private keys from PEM files, and chooses the cryptography that uses them.

use crate::LinkError;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Returns the cryptography of every TLS connection. It has no post-quantum key exchange, because the provider
/// that has one would add a large C library to the first build.
#[expect(deprecated)]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// The validity period of a certificate or CRL. Periods are ordered by their end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Period {
    pub end_unix_secs: i64,
    pub start_unix_secs: i64,
}

/// The contents of a CA file.
#[derive(Clone)]
pub(crate) struct Authorities {
    pub roots: Arc<RootCertStore>,
    /// The period of the certificate that expires first.
    pub period: Option<Period>,
}

pub(crate) fn invalid_file(path: &Path, what: impl ToString) -> LinkError {
    LinkError::Credentials { path: path.to_path_buf(), what: what.to_string() }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, LinkError> {
    std::fs::read(path).map_err(LinkError::file("read", path))
}

/// Returns the certificates of a PEM file. There is at least one.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, LinkError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    let found = found.map_err(|error| invalid_file(path, error))?;
    if found.is_empty() {
        return Err(invalid_file(path, "not a PEM certificate: \"BEGIN CERTIFICATE\" is missing"));
    }
    Ok(found)
}

/// Reads the private key of `chain`, which was read from the file `certificate`.
pub(crate) fn read_key(
    path: &Path,
    chain: Vec<CertificateDer<'static>>,
    certificate: &Path,
) -> Result<CertifiedKey, LinkError> {
    let key = PrivateKeyDer::from_pem_slice(&read(path)?)
        .map_err(|error| invalid_file(path, format!("not a valid PEM private key: {error}")))?;
    let name = certificate.file_name().unwrap_or_default().display();
    CertifiedKey::from_der(chain, key, &crypto_provider())
        .map_err(|error| invalid_file(path, format!("the key does not match {name}: {error}")))
}

pub(crate) fn read_authorities(path: &Path) -> Result<Authorities, LinkError> {
    let certificates = read_certificates(path)?;
    let period = first_to_expire(&certificates);
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate).map_err(|error| invalid_file(path, error))?;
    }
    Ok(Authorities { roots: Arc::new(roots), period })
}

pub(crate) fn first_to_expire(certificates: &[CertificateDer<'_>]) -> Option<Period> {
    let parsed = certificates.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let periods = parsed.map(|(_, certificate)| Period {
        end_unix_secs: certificate.validity().not_after.timestamp(),
        start_unix_secs: certificate.validity().not_before.timestamp(),
    });
    periods.min()
}
