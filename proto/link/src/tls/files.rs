//! Reads the PEM files of a credentials directory. Each reader validates its own file, so that one invalid file
//! does not prevent the others from being used.

use super::{AUTHORITY, CERTIFICATE, KEY, REVOKED, TOKEN};
use crate::LinkError;
use crate::pem::{
    Authorities, Period, crypto_provider, first_to_expire, invalid_file, read, read_authorities,
    read_certificates, read_key,
};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};
use tonic::codegen::http::HeaderValue;
use x509_parser::prelude::{CertificateRevocationList, FromDer, GeneralName, Validity, X509Certificate};

/// The environment variable that overrides the [`TOKEN`] file.
const TOKEN_VARIABLE: &str = "HEDDLE_TOKEN";

type Crl = CertificateRevocationListDer<'static>;

/// The last valid contents of each file.
#[derive(Clone)]
pub(super) struct Files {
    authorities: Authorities,
    revocations: Revocations,
    identity: Identity,
}

/// The contents of the [`REVOKED`] file.
#[derive(Clone, Default)]
struct Revocations {
    /// The CRLs, newest first: the verifier consults only the first one that covers a certificate.
    lists: Vec<Crl>,
    /// Among the newest CRLs of the issuers, the period of the one with the earliest `nextUpdate` time.
    period: Option<Period>,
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
        let authorities = read_authorities(&dir.join(AUTHORITY))?;
        let identity = read_identity(dir)?;
        Ok(Files { revocations: read_revocations(dir, &authorities.roots)?, authorities, identity })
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
            read_authorities(&dir.join(AUTHORITY)).map(|authorities| self.authorities = authorities),
            read_revocations(dir, &self.authorities.roots).map(|revocations| self.revocations = revocations),
        ];
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Returns the name of each file that expires, and the validity period in it that ends first.
    pub fn periods(&self) -> Vec<(&'static str, Period)> {
        let own = match &self.identity {
            Identity::Certificate { key, .. } => first_to_expire(&key.cert),
            Identity::Token(_) => None,
        };
        let files =
            [(CERTIFICATE, own), (AUTHORITY, self.authorities.period), (REVOKED, self.revocations.period)];
        files.into_iter().filter_map(|(file, period)| Some((file, period?))).collect()
    }

    /// Returns the DNS names in this process's certificate.
    pub fn dns_names(&self) -> Vec<String> {
        let Identity::Certificate { key, .. } = &self.identity else { return vec![] };
        let Ok((_, certificate)) = X509Certificate::from_der(&key.cert[0]) else { return vec![] };
        let Ok(Some(names)) = certificate.subject_alternative_name() else { return vec![] };
        let dns_name = |name: &GeneralName| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        };
        names.value.general_names.iter().filter_map(dns_name).collect()
    }

    /// Builds the client and server configuration.
    pub fn configs(&self, dir: &Path) -> Result<Configs, LinkError> {
        let provider = Arc::new(crypto_provider());
        let clients =
            WebPkiClientVerifier::builder_with_provider(self.authorities.roots.clone(), provider.clone())
                .with_crls(self.revocations.lists.clone())
                // A CA need not publish a CRL.
                .allow_unknown_revocation_status()
                // Health probes and clients with a token have no certificate. The module `access` decides what
                // they may do.
                .allow_unauthenticated()
                .build()
                .map_err(|error| invalid(dir, REVOKED, error))?;
        let servers = server_verifier(dir, &self.authorities.roots, &self.revocations.lists)?;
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
                let client = finish(client.with_no_client_auth());
                let token = Some(token.clone());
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
    invalid_file(&dir.join(name), what)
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
    let path = dir.join(CERTIFICATE);
    let chain = read_certificates(&path)?;
    let (_, leaf) = X509Certificate::from_der(&chain[0]).map_err(|error| invalid(dir, CERTIFICATE, error))?;
    let validity = leaf.validity().clone();
    let key = read_key(&dir.join(KEY), chain, &path)?;
    Ok(Identity::Certificate { key: Arc::new(key), validity })
}

fn read_revocations(dir: &Path, authorities: &Arc<RootCertStore>) -> Result<Revocations, LinkError> {
    let pem = match read(&dir.join(REVOKED)) {
        Err(LinkError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
            return Ok(Revocations::default());
        }
        pem => pem?,
    };
    let mut lists = vec![];
    for list in Crl::pem_slice_iter(&pem) {
        let list = list.map_err(|error| invalid(dir, REVOKED, error))?;
        let (_, parsed) =
            CertificateRevocationList::from_der(&list).map_err(|error| invalid(dir, REVOKED, error))?;
        let version = (parsed.crl_number().cloned(), parsed.last_update());
        let start_unix_secs = parsed.last_update().timestamp();
        let period =
            parsed.next_update().map(|end| Period { end_unix_secs: end.timestamp(), start_unix_secs });
        let issuer = parsed.issuer().as_raw().to_vec();
        lists.push((Reverse(version), list, issuer, period));
    }
    if lists.is_empty() {
        return Err(invalid(dir, REVOKED, "not a PEM revocation list: \"BEGIN X509 CRL\" is missing"));
    }
    lists.sort_by(|a, b| a.0.cmp(&b.0));
    let mut issuers = HashSet::new();
    let newest = lists.iter().filter(|(_, _, issuer, _)| issuers.insert(issuer.clone()));
    let period = newest.filter_map(|(.., period)| *period).min();
    let lists: Vec<Crl> = lists.into_iter().map(|(_, list, ..)| list).collect();
    // The verifier rejects some well-formed CRLs, such as delta CRLs.
    server_verifier(dir, authorities, &lists)?;
    Ok(Revocations { lists, period })
}

fn server_verifier(
    dir: &Path,
    authorities: &Arc<RootCertStore>,
    revocations: &[Crl],
) -> Result<Arc<WebPkiServerVerifier>, LinkError> {
    WebPkiServerVerifier::builder_with_provider(authorities.clone(), Arc::new(crypto_provider()))
        .with_crls(revocations.to_vec())
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| invalid(dir, REVOKED, error))
}
