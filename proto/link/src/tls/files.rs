//! Reads the PEM files of a credentials directory. Each reader validates its own file, so that one invalid file
//! does not prevent the others from being used.

use super::{AUTHORITY, CERTIFICATE, KEY, REVOKED, TOKEN};
use crate::LinkError;
use std::cmp::Reverse;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime,
};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};
use tonic::codegen::http::HeaderValue;
use x509_parser::prelude::{CertificateRevocationList, FromDer, Validity, X509Certificate};

/// The environment variable that overrides the [`TOKEN`] file.
const TOKEN_VARIABLE: &str = "HEDDLE_TOKEN";

type Crl = CertificateRevocationListDer<'static>;

/// The last valid contents of each file.
#[derive(Clone)]
pub(super) struct Files {
    authorities: Arc<RootCertStore>,
    revocations: Vec<Crl>,
    identity: Identity,
}

/// How this process authenticates itself.
#[derive(Clone)]
enum Identity {
    Token(HeaderValue),
    Certificate { key: Arc<CertifiedKey>, validity: Validity },
}

/// The TLS configuration that is built from the credentials files.
#[derive(Clone)]
pub(super) struct Configs {
    pub client: Arc<ClientConfig>,
    /// `None` if this process has no certificate.
    pub server: Option<Arc<ServerConfig>>,
    /// The token that this process sends, if it has no certificate.
    pub token: Option<HeaderValue>,
    /// The validity period of this process's certificate.
    pub validity: Option<Validity>,
    /// Whether a CRL lists this process's certificate.
    pub is_revoked: bool,
    pub verifiers: Arc<Verifiers>,
}

/// Verifies the certificates of peers against the CAs and CRLs.
pub(super) struct Verifiers {
    pub clients: Arc<dyn ClientCertVerifier>,
    pub servers: Arc<WebPkiServerVerifier>,
}

impl Files {
    /// Reads all files, and fails if any of them is invalid.
    pub fn read(dir: &Path) -> Result<Files, LinkError> {
        let authorities = read_authorities(dir)?;
        let identity = read_identity(dir)?;
        Ok(Files { revocations: read_revocations(dir, &authorities)?, authorities, identity })
    }

    /// Reads each file again. An invalid file keeps its previous contents, and its error is returned.
    pub fn reload(&mut self, dir: &Path) -> Vec<LinkError> {
        let identity = match self.identity {
            // A process that has a certificate reads only the certificate again. Otherwise a server could
            // switch to a token while its certificate file is being replaced.
            Identity::Certificate { .. } => read_certificate(dir),
            Identity::Token(_) => read_identity(dir),
        };
        let results = [
            identity.map(|identity| self.identity = identity),
            read_authorities(dir).map(|authorities| self.authorities = authorities),
            read_revocations(dir, &self.authorities).map(|revocations| self.revocations = revocations),
        ];
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Builds the client and server configuration.
    pub fn configs(&self, dir: &Path) -> Result<Configs, LinkError> {
        let provider = Arc::new(ring::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(self.authorities.clone(), provider.clone())
            .with_crls(self.revocations.clone())
            // A CA need not publish a CRL.
            .allow_unknown_revocation_status()
            // Health probes and clients with a token have no certificate. The module `access` decides what
            // they may do.
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid(dir, REVOKED, error))?;
        let servers = server_verifier(dir, &self.authorities, &self.revocations)?;
        let verifiers = Arc::new(Verifiers { clients: clients.clone(), servers: servers.clone() });
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(dir, CERTIFICATE, error))?
            .with_webpki_verifier(servers);
        let finish = |mut client: ClientConfig| {
            client.alpn_protocols = vec![b"h2".to_vec()];
            Arc::new(client)
        };
        let (key, validity) = match &self.identity {
            Identity::Certificate { key, validity } => (key, validity),
            Identity::Token(token) => {
                let (client, token) = (finish(client.with_no_client_auth()), Some(token.clone()));
                return Ok(Configs {
                    client,
                    server: None,
                    token,
                    validity: None,
                    is_revoked: false,
                    verifiers,
                });
            }
        };
        let verified = clients.verify_client_cert(&key.cert[0], &key.cert[1..], UnixTime::now());
        let resolver = Arc::new(SingleCertAndKey::from(key.clone()));
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(dir, CERTIFICATE, error))?
            .with_client_cert_verifier(clients)
            .with_cert_resolver(resolver.clone());
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // Disable session resumption. A resumed session skips verification, so it would keep working after
        // either side's certificate became invalid.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Configs {
            client: finish(client.with_client_cert_resolver(resolver)),
            server: Some(Arc::new(server)),
            token: None,
            validity: Some(validity.clone()),
            is_revoked: matches!(verified, Err(Error::InvalidCertificate(CertificateError::Revoked))),
            verifiers,
        })
    }
}

fn invalid(dir: &Path, name: &str, what: impl ToString) -> LinkError {
    LinkError::Credentials { path: dir.join(name), what: what.to_string() }
}

fn read(dir: &Path, name: &str) -> Result<Vec<u8>, LinkError> {
    let path = dir.join(name);
    std::fs::read(&path).map_err(LinkError::file("read", &path))
}

/// Returns the certificates of a PEM file. There is at least one.
fn read_certificates(dir: &Path, name: &str) -> Result<Vec<CertificateDer<'static>>, LinkError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(dir, name)?).collect();
    let found = found.map_err(|error| invalid(dir, name, error))?;
    if found.is_empty() {
        return Err(invalid(dir, name, "not a PEM certificate: \"BEGIN CERTIFICATE\" is missing"));
    }
    Ok(found)
}

fn read_authorities(dir: &Path) -> Result<Arc<RootCertStore>, LinkError> {
    let mut authorities = RootCertStore::empty();
    for certificate in read_certificates(dir, AUTHORITY)? {
        authorities.add(certificate).map_err(|error| invalid(dir, AUTHORITY, error))?;
    }
    Ok(Arc::new(authorities))
}

fn read_identity(dir: &Path) -> Result<Identity, LinkError> {
    // A certificate takes precedence over `HEDDLE_TOKEN`, because that variable may be meant for another
    // cluster.
    if dir.join(CERTIFICATE).exists() {
        return read_certificate(dir);
    }
    let path = dir.join(TOKEN);
    let token = match std::env::var(TOKEN_VARIABLE) {
        Ok(token) if !token.trim().is_empty() => token,
        _ if path.exists() => std::fs::read_to_string(&path).map_err(LinkError::file("read", &path))?,
        _ => return read_certificate(dir),
    };
    let value = HeaderValue::try_from(format!("Bearer {}", token.trim()));
    let mut value = value.map_err(|error| invalid(dir, TOKEN, format!("invalid token: {error}")))?;
    value.set_sensitive(true);
    Ok(Identity::Token(value))
}

/// Reads the certificate and its key, which are only valid as a pair.
fn read_certificate(dir: &Path) -> Result<Identity, LinkError> {
    let chain = read_certificates(dir, CERTIFICATE)?;
    let (_, leaf) = X509Certificate::from_der(&chain[0]).map_err(|error| invalid(dir, CERTIFICATE, error))?;
    let validity = leaf.validity().clone();
    let key = PrivateKeyDer::from_pem_slice(&read(dir, KEY)?)
        .map_err(|error| invalid(dir, KEY, format!("not a valid PEM private key: {error}")))?;
    let key = CertifiedKey::from_der(chain, key, &ring::default_provider())
        .map_err(|error| invalid(dir, KEY, format!("the key does not match {CERTIFICATE}: {error}")))?;
    Ok(Identity::Certificate { key: Arc::new(key), validity })
}

/// Returns the CRLs, newest first: the verifier consults only the first one that covers a certificate.
fn read_revocations(dir: &Path, authorities: &Arc<RootCertStore>) -> Result<Vec<Crl>, LinkError> {
    let pem = match read(dir, REVOKED) {
        Err(LinkError::File { source, .. }) if source.kind() == ErrorKind::NotFound => return Ok(vec![]),
        pem => pem?,
    };
    let mut lists = vec![];
    for list in Crl::pem_slice_iter(&pem) {
        let list = list.map_err(|error| invalid(dir, REVOKED, error))?;
        let (_, parsed) =
            CertificateRevocationList::from_der(&list).map_err(|error| invalid(dir, REVOKED, error))?;
        let version = (parsed.crl_number().cloned(), parsed.last_update());
        lists.push((Reverse(version), list));
    }
    if lists.is_empty() {
        return Err(invalid(dir, REVOKED, "not a PEM revocation list: \"BEGIN X509 CRL\" is missing"));
    }
    lists.sort_by(|a, b| a.0.cmp(&b.0));
    let lists: Vec<Crl> = lists.into_iter().map(|(_, list)| list).collect();
    // The verifier rejects some well-formed CRLs, such as delta CRLs.
    server_verifier(dir, authorities, &lists)?;
    Ok(lists)
}

fn server_verifier(
    dir: &Path,
    authorities: &Arc<RootCertStore>,
    revocations: &[Crl],
) -> Result<Arc<WebPkiServerVerifier>, LinkError> {
    WebPkiServerVerifier::builder_with_provider(authorities.clone(), Arc::new(ring::default_provider()))
        .with_crls(revocations.to_vec())
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| invalid(dir, REVOKED, error))
}
