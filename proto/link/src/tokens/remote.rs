//! Fetches an issuer's public keys over HTTPS, either from a configured URL or through OpenID Connect
//! discovery. Every URL comes from the configuration or from the issuer, and never from a token.

use crate::error::chain;
use crate::external_tls::{self, ConfigError};
use crate::metrics;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, KeyAlgorithm, PublicKeyUse};
use opentelemetry::KeyValue;
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;

/// The time limit of one fetch, including discovery.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a discovery document or a key set.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of redirects to follow for one document. The fetch fails if there are more.
const REDIRECTS_MAX: usize = 3;
/// The delay before a failed fetch is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Anyone can send a token with an unknown key. Such tokens cause at most this many fetches in a row, and
/// then one per [`DEMAND_INTERVAL`].
const DEMAND_BURST: u32 = 3;
const DEMAND_INTERVAL: Duration = Duration::from_secs(5);

/// Where and how often to fetch an issuer's keys.
#[derive(PartialEq)]
pub(super) struct Source {
    pub issuer: String,
    pub location: Location,
    /// The CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    pub refresh: Duration,
}

#[derive(PartialEq)]
pub(super) enum Location {
    /// The URL of the discovery document, which names the URL of the key set.
    Discovery(Url),
    /// The URL of the key set.
    KeySet(Url),
}

/// The keys that an issuer published at the last successful fetch.
pub(super) struct RemoteKeys {
    pub source: Source,
    cache: Mutex<Cache>,
    /// Locked for the duration of a fetch, so that only one runs at a time.
    schedule: Arc<tokio::sync::Mutex<Schedule>>,
}

#[derive(Default)]
struct Cache {
    keys: Arc<[Jwk]>,
    /// The error of the last fetch, if it failed.
    error: Option<String>,
}

struct Schedule {
    /// When the last fetch started.
    last_start: Option<Instant>,
    /// When the fetches that tokens have caused so far stop counting towards the rate limit.
    demand_until: Instant,
}

/// A JWK set, as issuers publish it.
#[derive(Deserialize)]
pub(super) struct KeySet {
    keys: Vec<serde_json::Value>,
}

impl KeySet {
    /// Returns the keys, without those of unknown types or algorithms.
    pub fn usable(&self) -> Vec<Jwk> {
        let is_known = |key: &Jwk| {
            !matches!(key.algorithm, AlgorithmParameters::Other(_))
                && key.common.key_algorithm != Some(KeyAlgorithm::UNKNOWN_ALGORITHM)
        };
        self.keys.iter().filter_map(|key| Jwk::deserialize(key).ok()).filter(is_known).collect()
    }
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Tls(#[from] ConfigError),
    #[error("{}", chain(.0))]
    Request(#[from] reqwest::Error),
    #[error("the issuer did not answer within {FETCH_TIMEOUT:?}")]
    Timeout,
    #[error("{0} returned the status {1}")]
    Status(Url, StatusCode),
    #[error("{0} is larger than {DOCUMENT_BYTES_MAX} bytes")]
    TooLarge(Url),
    #[error("{0} is invalid: {1:.200}")]
    Invalid(Url, String),
}

/// Parses an `https://` URL without a user name or password, which would appear in the log.
pub(super) fn https_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    (url.scheme() == "https" && url.username().is_empty() && url.password().is_none()).then_some(url)
}

impl RemoteKeys {
    /// Returns an empty set of keys. Nothing is fetched yet.
    pub fn new(source: Source) -> RemoteKeys {
        let schedule = Schedule { last_start: None, demand_until: Instant::now() };
        RemoteKeys { source, cache: Mutex::default(), schedule: Arc::new(schedule.into()) }
    }

    pub fn keys(&self) -> Arc<[Jwk]> {
        self.cache.lock().keys.clone()
    }

    /// Returns whether the last fetch failed.
    pub fn is_failing(&self) -> bool {
        self.cache.lock().error.is_some()
    }

    /// Starts a fetch in the background if the periodic one is due.
    pub fn fetch_if_due(self: &Arc<Self>) {
        let Ok(schedule) = self.schedule.clone().try_lock_owned() else { return };
        let refresh = self.source.refresh;
        let interval = if self.is_failing() { refresh.min(RETRY_DELAY) } else { refresh };
        if schedule.last_start.is_none_or(|start| start.elapsed() >= interval) {
            self.start_fetch(schedule);
        }
    }

    /// Fetches the keys for a token whose key is unknown, unless the rate limit forbids it. Concurrent callers
    /// share a fetch. `is_known` tells whether a fetch that was already running has found the key.
    pub async fn fetch_on_demand(self: &Arc<Self>, is_known: impl Fn() -> bool) {
        let asked = Instant::now();
        let mut schedule = self.schedule.clone().lock_owned().await;
        let is_current = schedule.last_start.is_some_and(|start| start >= asked);
        if !is_current && !is_known() && schedule.admit_demand(Instant::now()) {
            let _ = self.start_fetch(schedule).await;
        }
    }

    /// Fetches in a separate task, so that a caller who disconnects does not cancel the fetch.
    fn start_fetch(self: &Arc<Self>, mut schedule: OwnedMutexGuard<Schedule>) -> JoinHandle<()> {
        schedule.last_start = Some(Instant::now());
        let this = self.clone();
        tokio::spawn(async move {
            let fetched = tokio::time::timeout(FETCH_TIMEOUT, this.source.fetch()).await;
            this.store(fetched.unwrap_or(Err(FetchError::Timeout)));
            drop(schedule);
        })
    }

    /// Replaces the keys, or keeps them if the fetch failed. Logs an error only if it is new.
    fn store(&self, fetched: Result<Vec<Jwk>, FetchError>) {
        let issuer = &self.source.issuer;
        // A success adds 0, so that the series exists before the first failure.
        metrics::meter()
            .u64_counter("heddle.issuer.key.fetch.failures")
            .with_description("Failed attempts to fetch the public keys of a token issuer")
            .build()
            .add(fetched.is_err().into(), &[KeyValue::new("issuer", issuer.clone())]);
        let mut cache = self.cache.lock();
        match fetched {
            Ok(keys) => {
                if cache.error.is_some() || *cache.keys != *keys {
                    tracing::info!(keys = keys.len(), "fetched the keys of the issuer {issuer}");
                }
                *cache = Cache { keys: keys.into(), error: None };
            }
            Err(error) => {
                let error = error.to_string();
                if cache.error.as_ref() != Some(&error) {
                    let effect = match cache.keys.len() {
                        0 => "its tokens are refused until a fetch succeeds",
                        _ => "the previous keys stay in use",
                    };
                    tracing::warn!("cannot fetch the keys of the issuer {issuer}: {error}; {effect}");
                }
                cache.error = Some(error);
            }
        }
    }
}

impl Schedule {
    /// Counts a fetch that a token asks for, or returns false if it would exceed the rate limit.
    fn admit_demand(&mut self, now: Instant) -> bool {
        let until = self.demand_until.max(now) + DEMAND_INTERVAL;
        let is_admitted = until <= now + DEMAND_INTERVAL * DEMAND_BURST;
        if is_admitted {
            self.demand_until = until;
        }
        is_admitted
    }
}

impl Source {
    async fn fetch(&self) -> Result<Vec<Jwk>, FetchError> {
        // Each fetch builds its own client, so that a changed CA file takes effect.
        let client = Client::builder()
            .tls_backend_preconfigured(external_tls::client_config(self.ca_file.as_deref(), None)?)
            // This also applies to redirects.
            .https_only(true)
            .redirect(Policy::limited(REDIRECTS_MAX))
            .user_agent(concat!("heddle/", env!("CARGO_PKG_VERSION")))
            .build()?;
        let url = match &self.location {
            Location::Discovery(url) => self.discover(&client, url).await?,
            Location::KeySet(url) => url.clone(),
        };
        let mut keys = get::<KeySet>(&client, &url).await?.usable();
        keys.retain(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption));
        Ok(keys)
    }

    /// Returns the URL of the key set that the discovery document at `url` names.
    async fn discover(&self, client: &Client, url: &Url) -> Result<Url, FetchError> {
        #[derive(Deserialize)]
        struct Document {
            issuer: String,
            jwks_uri: String,
        }
        let Document { issuer, jwks_uri } = get(client, url).await?;
        let invalid = |what| FetchError::Invalid(url.clone(), what);
        if issuer != self.issuer {
            return Err(invalid(format!("it describes a different issuer, {issuer:?}")));
        }
        https_url(&jwks_uri).ok_or_else(|| invalid(format!("its jwks_uri {jwks_uri:?} is not an https URL")))
    }
}

/// Downloads and parses a JSON document.
async fn get<T: DeserializeOwned>(client: &Client, url: &Url) -> Result<T, FetchError> {
    let mut response = client.get(url.clone()).send().await?;
    if !response.status().is_success() {
        return Err(FetchError::Status(url.clone(), response.status()));
    }
    let mut body = vec![];
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > DOCUMENT_BYTES_MAX {
            return Err(FetchError::TooLarge(url.clone()));
        }
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body).map_err(|error| FetchError::Invalid(url.clone(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_fetches_that_tokens_cause() {
        let start = Instant::now();
        let mut schedule = Schedule { last_start: None, demand_until: start };
        for (secs, expected) in [(0, 3), (4, 0), (5, 1), (15, 2), (3600, 3)] {
            let now = start + Duration::from_secs(secs);
            assert_eq!((0..100).filter(|_| schedule.admit_demand(now)).count(), expected, "at {secs} s");
        }
    }
}
