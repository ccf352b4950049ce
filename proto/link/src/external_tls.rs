//! TLS for connections to servers outside the cluster, such as a telemetry collector or a token issuer. These
//! connections never use the cluster's own credentials.

use crate::LinkError;
use crate::pem::{crypto_provider, read_authorities, read_certificates, read_key};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::client::WantsClientCert;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{self, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

/// The reason why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error(transparent)]
    File(#[from] LinkError),
    #[error("cannot load the system's CA certificates ({0}); install them or configure a CA file")]
    SystemRoots(rustls::Error),
}

/// Returns a configuration that trusts the CAs in the PEM file `ca`, or the system's CAs if there is no file.
/// `identity` is the paths of a client certificate and its key.
pub(crate) fn client_config(
    ca: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, ConfigError> {
    let builder = with_roots(ca)?;
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let key = read_key(key, read_certificates(certificate)?, certificate)?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))))
}

/// Returns a configuration that trusts no server. An HTTP client that only uses `http://` still needs a
/// configuration, and this one works on a host without CA certificates.
pub(crate) fn unused_config() -> ClientConfig {
    builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

/// Reads a PEM file of CA certificates.
pub(crate) fn read_roots(path: &Path) -> Result<RootCertStore, LinkError> {
    read_authorities(path).map(|authorities| Arc::unwrap_or_clone(authorities.roots))
}

fn with_roots(ca: Option<&Path>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, ConfigError> {
    if let Some(path) = ca {
        return Ok(builder().with_root_certificates(read_roots(path)?));
    }
    let system = rustls_platform_verifier::Verifier::new(Arc::new(crypto_provider()));
    let system = system.map_err(ConfigError::SystemRoots)?;
    Ok(builder().dangerous().with_custom_certificate_verifier(Arc::new(system)))
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
}
