//! Objects in S3, Google Cloud Storage or Azure Blob Storage.

use super::variables::check_environment;
use super::{Found, ListedObject, Listing};
use crate::request::{RETRY_TIMEOUT, RequestError, is_interrupted, with_retries};
use anyhow::{Context, Result};
use bytes::Bytes;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode, PutOptions, RetryConfig};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt;

/// The default time to wait for the next byte of a response.
const TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_VARIABLE: &str = "HEDDLE_ARCHIVE_TIMEOUT";
/// The timeout of a whole request, as a multiple of the read timeout. It is long enough to transfer an object
/// of about 16 MiB.
const TIMEOUTS_PER_REQUEST: u32 = 15;
/// An upload above this size gets no read timeout, because the service sends nothing until it has the last
/// byte.
const SMALL_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Service {
    client: Arc<dyn ObjectStore>,
    upload_client: Arc<dyn ObjectStore>,
    prefix: String,
    /// Whether the service compares each upload with a checksum that the client sends.
    pub checks_uploads: bool,
}

impl Service {
    /// Connects to a bucket. Credentials and endpoints come from the environment, for example
    /// `AWS_ACCESS_KEY_ID`.
    pub(super) fn open(scheme: &str, bucket: &str, prefix: String) -> Result<Service> {
        // Ignore the result, because this fails only if the process has already installed a TLS crypto
        // provider.
        let _ = heddle_link::tls::crypto_provider().install_default();
        let url = format!("{scheme}://{bucket}");
        let read_timeout = timeout()?;
        check_environment(scheme).with_context(|| format!("cannot open {url}"))?;
        let request_timeout = read_timeout * TIMEOUTS_PER_REQUEST;
        Ok(Service {
            client: client(scheme, &url, read_timeout, request_timeout)?,
            upload_client: client(scheme, &url, request_timeout, request_timeout)?,
            prefix,
            checks_uploads: scheme == "s3",
        })
    }

    /// Returns the key of an object. `Path::from` percent-encodes characters such as `é` and `#`. This
    /// encoding must not change, because the keys in existing archives use it.
    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    pub(super) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, RequestError> {
        let path = self.path(name);
        let options = PutOptions { mode: PutMode::Create, ..Default::default() };
        let client = if bytes.len() > SMALL_BYTES { &self.upload_client } else { &self.client };
        with_retries(|| async {
            match client.put_opts(&path, bytes.clone().into(), options.clone()).await {
                Ok(_) => Ok(true),
                Err(Error::AlreadyExists { .. }) => Ok(false),
                // A service may answer "already exists" and disconnect before it has read the upload. The
                // client then sees only a broken connection on every attempt, so check whether the object
                // exists.
                Err(error) if is_interrupted(&error) && self.client.head(&path).await.is_ok() => Ok(false),
                Err(error) => Err(error),
            }
        })
        .await
    }

    pub(super) async fn length(&self, name: &str) -> Result<u64, RequestError> {
        let path = self.path(name);
        Ok(with_retries(|| self.client.head(&path)).await?.size)
    }

    pub(super) async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, RequestError> {
        let path = self.path(name);
        with_retries(|| async {
            let Some(range) = range.clone() else { return self.client.get(&path).await?.bytes().await };
            match self.client.get_range(&path, range).await {
                Err(error) if error.to_string().contains("416 Range Not Satisfiable") => Ok(Bytes::new()),
                result => result,
            }
        })
        .await
    }

    pub(super) async fn list<T>(
        &self,
        folder: &str,
        keep: fn(ListedObject) -> Option<T>,
    ) -> Result<Listing<T>, RequestError> {
        let root = self.path("");
        let folder = self.path(folder);
        with_retries(|| async {
            let mut listing = Listing::new(keep);
            let mut objects = self.client.list(Some(&folder));
            while let Some(object) = objects.try_next().await? {
                let name =
                    object.location.prefix_match(&root).map(|parts| Path::from_iter(parts).to_string());
                // Web consoles create an empty object to represent a folder.
                if let Some(name) = name.filter(|name| name.contains('/')) {
                    listing.add(Found {
                        name,
                        bytes: object.size,
                        modified: object.last_modified.into(),
                        is_file: true,
                    });
                }
            }
            Ok(listing)
        })
        .await
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), RequestError> {
        let path = self.path(name);
        with_retries(|| self.client.delete(&path)).await
    }
}

fn timeout() -> Result<Duration> {
    let Ok(text) = std::env::var(TIMEOUT_VARIABLE) else { return Ok(TIMEOUT) };
    let seconds = text.trim_end_matches('s').parse().ok().filter(|seconds| (1..=3600).contains(seconds));
    seconds
        .map(Duration::from_secs)
        .with_context(|| format!("{TIMEOUT_VARIABLE}={text}: expected 1 to 3600 seconds"))
}

fn client(scheme: &str, url: &str, read: Duration, request: Duration) -> Result<Arc<dyn ObjectStore>> {
    // The three builders have the same methods but share no trait.
    macro_rules! build {
        ($builder:expr, $key:path) => {
            Arc::new(
                $builder
                    .with_url(url)
                    .with_config($key(ClientConfigKey::ReadTimeout), format!("{}s", read.as_secs()))
                    .with_config($key(ClientConfigKey::Timeout), format!("{}s", request.as_secs()))
                    .with_retry(RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() })
                    .build()
                    .with_context(|| format!("cannot open {url}"))?,
            )
        };
    }
    Ok(match scheme {
        "s3" => build!(
            AmazonS3Builder::from_env().with_checksum_algorithm(Checksum::SHA256),
            AmazonS3ConfigKey::Client
        ),
        // Heddle deletes one object at a time, and not every compatible service has Google's batch endpoint.
        "gs" => build!(
            GoogleCloudStorageBuilder::from_env().with_disable_bulk_delete(true),
            GoogleConfigKey::Client
        ),
        _ => build!(MicrosoftAzureBuilder::from_env(), AzureConfigKey::Client),
    })
}
