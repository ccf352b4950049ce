//! Mutual TLS between components: this process's credentials, and the CAs that it trusts.
//!
//! A process belongs to one cluster, so it has one set of credentials. They are set once at startup, and
//! every `https://` address and TCP listener uses them. Server names are checked against the certificate, as
//! in HTTPS. The files are reloaded periodically, and changes also apply to open connections. A process that
//! is only a client may present a token instead of a certificate.

mod files;
mod peer;
mod rejection;
#[cfg(test)]
mod tests;
mod upkeep;

pub use crate::pem::crypto_provider;
pub(crate) use peer::{PeerCertificate, PeerMonitor};
pub(crate) use rejection::CertificateRejected;
pub(crate) use upkeep::start_upkeep;

use crate::access::Peer;
use crate::tokens::Tokens;
use crate::{LinkError, metrics};
use files::{Configs, Files};
use opentelemetry::KeyValue;
use parking_lot::{Mutex, MutexGuard};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tonic::codegen::http::HeaderValue;
use x509_parser::time::ASN1Time;

/// The name of the CA certificate file in a credentials directory.
pub const AUTHORITY: &str = "ca.pem";
/// The name of the file with this process's certificate, followed by any intermediate certificates.
pub const CERTIFICATE: &str = "cert.pem";
/// The name of the file with the certificate's private key.
pub const KEY: &str = "key.pem";
/// The name of the optional file with certificate revocation lists.
pub const REVOKED: &str = "crl.pem";
/// The name of the file with the bearer token of a client that has no certificate.
pub const TOKEN: &str = "token";
/// How often the credentials files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The TLS credentials of a process.
pub struct Credentials {
    dir: PathBuf,
    loaded: Arc<Mutex<Loaded>>,
}

struct Loaded {
    files: Files,
    configs: Configs,
    /// The tokens that callers may present instead of a certificate.
    tokens: Arc<Tokens>,
    versions: Vec<FileVersion>,
    /// The errors of the last attempt to read the files.
    errors: Vec<String>,
    last_checked: Instant,
}

/// The metadata that shows whether a file has changed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    name: OsString,
    inode: u64,
    bytes: u64,
    ctime_secs: i64,
    ctime_nanos: i64,
}

static INSTALLED: OnceLock<Credentials> = OnceLock::new();

impl Credentials {
    /// Reads the PEM files [`AUTHORITY`], [`CERTIFICATE`], [`KEY`] and the optional [`REVOKED`] from `dir`.
    /// If there is no certificate, reads [`TOKEN`] instead.
    pub fn load(dir: &Path) -> Result<Credentials, LinkError> {
        let versions = versions(dir);
        let files = Files::read(dir)?;
        let configs = files.configs(dir)?;
        let (tokens, problems) = Tokens::read(dir, &Tokens::default());
        if let Some(error) = problems.files.into_iter().next() {
            return Err(error);
        }
        let tokens = Arc::new(tokens);
        let last_checked = Instant::now();
        let mut loaded = Loaded { files, configs, tokens, versions, errors: vec![], last_checked };
        loaded.report(&problems.grants);
        Ok(Credentials { dir: dir.to_path_buf(), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Installs these credentials for the whole process. Has no effect if credentials are already installed.
    pub fn adopt(self) {
        let _already_set = INSTALLED.set(self);
    }

    /// Returns the credentials that were installed for this process, if any.
    pub fn ours() -> Option<&'static Credentials> {
        INSTALLED.get()
    }

    /// Returns another handle to the same credentials.
    fn share(&self) -> Credentials {
        Credentials { dir: self.dir.clone(), loaded: self.loaded.clone() }
    }

    fn now(&self) -> MutexGuard<'_, Loaded> {
        self.as_of(RELOAD_INTERVAL)
    }

    /// Returns the credentials, after checking the files if the last check is at least `age` old.
    fn as_of(&self, age: Duration) -> MutexGuard<'_, Loaded> {
        let mut loaded = self.loaded.lock();
        if loaded.last_checked.elapsed() >= age {
            loaded.last_checked = Instant::now();
            let versions = versions(&self.dir);
            // An error may be transient, so a failed reload is retried even if nothing has changed.
            if versions != loaded.versions || !loaded.errors.is_empty() {
                loaded.versions = versions;
                loaded.reload(&self.dir);
            }
        }
        loaded
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        self.now().configs.client.clone()
    }

    pub(crate) fn server(&self) -> Option<Arc<ServerConfig>> {
        self.now().configs.server.clone()
    }

    /// Returns an error if peers will reject this process's certificate.
    pub(crate) fn check_certificate(&self) -> Result<(), String> {
        let path = self.dir.join(CERTIFICATE);
        self.certificate_fault()
            .map_or(Ok(()), |fault| Err(format!("its certificate {} {fault}", path.display())))
    }

    /// Returns why this process's certificate is not valid now, or `None` if it is valid. The text is meant
    /// to follow the words "the certificate", as in "has been revoked".
    fn certificate_fault(&self) -> Option<String> {
        let loaded = self.now();
        let now = ASN1Time::now().timestamp();
        let validity = loaded.configs.validity.as_ref()?;
        if now > validity.not_after.timestamp() {
            Some(format!("expired on {}", validity.not_after))
        } else if now < validity.not_before.timestamp() {
            Some(format!("is not valid until {}", validity.not_before))
        } else {
            loaded.configs.is_revoked.then(|| "has been revoked".into())
        }
    }

    /// Returns the DNS names for which this process's certificate is valid. A name may start with `*.`.
    pub fn dns_names(&self) -> Vec<String> {
        self.now().files.dns_names()
    }

    /// Returns whether the credentials include a certificate, which a server requires.
    pub fn can_serve(&self) -> bool {
        self.server().is_some()
    }

    /// Returns the holder of a token, or the reason why the token is invalid. If the token's issuer may have
    /// rotated its keys, this waits for them to be fetched.
    pub(crate) async fn authenticate(&self, token: &str) -> Result<Peer, String> {
        let peer = self.identify_token(token);
        if peer.is_ok() {
            return peer;
        }
        let tokens = self.now().tokens.clone();
        tokens.fetch_keys_for(token).await;
        // Use the current files, because they may have changed during the fetch.
        let tokens = self.now().tokens.clone();
        tokens.peer(token)
    }

    /// Like [`Self::authenticate`], but fetches no keys. An unknown token triggers an early reload, so that a
    /// newly created token works at once.
    fn identify_token(&self, token: &str) -> Result<Peer, String> {
        // Clone the token list, so that the lock is not held while a signature is verified.
        let tokens = |age| self.as_of(age).tokens.clone();
        tokens(RELOAD_INTERVAL).peer(token).or_else(|_| {
            let current = versions(&self.dir);
            let has_changed = current != self.loaded.lock().versions;
            tokens(if has_changed { Duration::ZERO } else { RELOAD_INTERVAL }).peer(token)
        })
    }

    /// Returns the `Authorization` header for outgoing calls, if this process authenticates with a token.
    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.now().configs.token.clone()
    }
}

impl Loaded {
    /// Reloads each file separately, so that one invalid file cannot keep a revocation in another file from
    /// taking effect.
    fn reload(&mut self, dir: &Path) {
        let mut errors = self.files.reload(dir);
        errors.extend(self.files.configs(dir).map(|configs| self.configs = configs).err());
        let (tokens, problems) = Tokens::read(dir, &self.tokens);
        self.tokens = Arc::new(tokens);
        errors.extend(problems.files.into_iter().chain(problems.grants));
        if errors.is_empty() {
            tracing::info!(dir = %dir.display(), "reloaded the credentials");
        }
        self.report(&errors);
    }

    /// Counts the errors of an attempt to read the files, and logs those that are new.
    fn report(&mut self, errors: &[LinkError]) {
        for error in errors {
            if let LinkError::File { path, .. } | LinkError::Credentials { path, .. } = error {
                let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                metrics::meter()
                    .u64_counter("heddle.credentials.reload.failures")
                    .with_description("Errors while reading a file of the --tls directory")
                    .build()
                    .add(1, &[KeyValue::new("file", file)]);
            }
            if !self.errors.contains(&error.to_string()) {
                tracing::warn!("invalid credentials file: {error}");
            }
        }
        self.errors = errors.iter().map(ToString::to_string).collect();
    }
}

/// Returns the version of each file. It follows symlinks, which Kubernetes swaps to update a mounted Secret.
fn versions(dir: &Path) -> Vec<FileVersion> {
    let version = |entry: std::fs::DirEntry| {
        let file = std::fs::metadata(entry.path()).ok()?;
        Some(FileVersion {
            name: entry.file_name(),
            inode: file.ino(),
            bytes: file.len(),
            ctime_secs: file.ctime(),
            ctime_nanos: file.ctime_nsec(),
        })
    };
    let mut files: Vec<_> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(version).collect();
    files.sort_unstable();
    files
}

/// Returns the URL scheme of this process's listeners: `https` if it has credentials, otherwise `http`.
pub fn scheme() -> &'static str {
    if Credentials::ours().is_some() { "https" } else { "http" }
}
