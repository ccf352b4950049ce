//! An object store, as far as all services do the same: create what is not there, read by range, list, delete.

use crate::format::{object_number, seal, unseal};
use crate::rate;
use crate::request::{Failed, PATIENCE, again, is_broken_off};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode, PutOptions, RetryConfig};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio_stream::StreamExt;

/// How long a service may be silent, unless the variable says other seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_VARIABLE: &str = "HEDDLE_ARCHIVE_TIMEOUT";
/// A whole request may take so many times as long: an object has some 16 MiB.
const TIMEOUTS_A_REQUEST: u32 = 15;
/// An upload of more bytes may take all that time, as a service is silent until it has the last of them.
const SMALL_BYTES: usize = 1 << 20;

/// Bytes that are wrong so many times are wrong in the archive, and not on their way.
pub(crate) const READS: u32 = 4;

/// A place for objects. Clones share its connections.
#[derive(Clone, Debug)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// The same, for large uploads.
    uploader: Arc<dyn ObjectStore>,
    prefix: String,
    /// The service compares what it was sent with a checksum that was sent, too.
    checks_uploads: bool,
    /// Bytes that may be sent or read in a second.
    rate: Option<u64>,
}

/// An object that was listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its name, below the bucket's prefix.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// How long ago it was made, by this machine's clock.
    pub age: Duration,
}

impl Listed {
    /// Its number, if it is an object with data.
    pub fn number(&self) -> Option<u64> {
        object_number(self.name.rsplit('/').next()?)
    }
}

fn directory(behind_scheme: &str) -> &std::path::Path {
    std::path::Path::new(behind_scheme.strip_prefix("//").unwrap_or(behind_scheme))
}

fn timeout() -> Result<Duration> {
    let Ok(text) = std::env::var(TIMEOUT_VARIABLE) else { return Ok(TIMEOUT) };
    let seconds = text.trim_end_matches('s').parse().ok().filter(|seconds| (1..=3600).contains(seconds));
    seconds
        .map(Duration::from_secs)
        .with_context(|| format!("{TIMEOUT_VARIABLE}={text}: expected 1 to 3600 seconds"))
}

/// A client that gives a request up after so much silence, or so much time in all.
fn client(scheme: &str, url: &str, silence: Duration, whole: Duration) -> Result<Arc<dyn ObjectStore>> {
    // The three builders have the same methods, and no trait.
    macro_rules! built {
        ($builder:expr, $key:path) => {
            Arc::new(
                $builder
                    .with_url(url)
                    .with_config($key(ClientConfigKey::ReadTimeout), format!("{}s", silence.as_secs()))
                    .with_config($key(ClientConfigKey::Timeout), format!("{}s", whole.as_secs()))
                    .with_retry(RetryConfig { retry_timeout: PATIENCE, ..RetryConfig::default() })
                    .build()
                    .with_context(|| format!("open {url}"))?,
            )
        };
    }
    Ok(match scheme {
        "s3" => built!(
            AmazonS3Builder::from_env().with_checksum_algorithm(Checksum::SHA256),
            AmazonS3ConfigKey::Client
        ),
        "gs" => built!(GoogleCloudStorageBuilder::from_env(), GoogleConfigKey::Client),
        "az" => built!(MicrosoftAzureBuilder::from_env(), AzureConfigKey::Client),
        _ => bail!("{url}: an archive is at file:, s3://, gs:// or az://"),
    })
}

impl Bucket {
    /// Opens a directory (`file:` and a path), `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or
    /// `az://CONTAINER/PREFIX`. Credentials and endpoints come from the environment, as `AWS_ACCESS_KEY_ID`.
    pub fn open(url: &str) -> Result<Bucket> {
        // The first one stays: others of this process may have chosen it.
        let _chosen = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        let (scheme, rest) = url.split_once(':').with_context(|| format!("{url:?} is no URL"))?;
        if scheme == "file" {
            let path = directory(rest);
            ensure!(path.is_absolute(), "{url}: expected file: and a whole path");
            ensure!(path.is_dir(), "{url}: this machine has no such directory; is its disk mounted?");
            let store = Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true));
            return Ok(Bucket {
                uploader: store.clone(),
                store,
                prefix: String::new(),
                checks_uploads: false,
                rate: None,
            });
        }
        let place = rest.strip_prefix("//").filter(|place| !place.is_empty());
        let place = place.with_context(|| format!("{url}: expected {scheme}://BUCKET/PREFIX"))?;
        let prefix = place.split_once('/').map_or("", |(_, prefix)| prefix).trim_matches('/');
        let silence = timeout()?;
        let whole = silence * TIMEOUTS_A_REQUEST;
        Ok(Bucket {
            store: client(scheme, url, silence, whole)?,
            uploader: client(scheme, url, whole, whole)?,
            prefix: prefix.into(),
            checks_uploads: scheme == "s3",
            rate: None,
        })
    }

    /// Opens a place, and makes it first if it is a directory.
    pub fn make(url: &str) -> Result<Bucket> {
        if let Some(path) = url.strip_prefix("file:").map(directory).filter(|path| path.is_absolute()) {
            std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        }
        Bucket::open(url)
    }

    /// The same, but nothing is sent or read faster than so.
    pub fn held_to(self, bytes_per_second: Option<u64>) -> Bucket {
        Bucket { rate: bytes_per_second, ..self }
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    /// Creates an object, whose bytes are there as they were sent once this returns. It may be there already, with
    /// the same bytes: whether it was made now.
    pub async fn create(&self, name: &str, bytes: Bytes) -> Result<bool> {
        let bytes = self.paced(bytes).await;
        let path = self.path(name);
        let options = PutOptions { mode: PutMode::Create, ..Default::default() };
        let store = if bytes.len() > SMALL_BYTES { &self.uploader } else { &self.store };
        let put = || async {
            match store.put_opts(&path, bytes.clone().into(), options.clone()).await {
                Ok(_) => Ok(true),
                // Also by an attempt whose answer was lost.
                Err(Error::AlreadyExists { .. }) => Ok(false),
                // A service says that before it has read the bytes, and hangs up: the answer can be lost each time.
                Err(error) if is_broken_off(&error) && self.store.head(&path).await.is_ok() => Ok(false),
                Err(error) => Err(error),
            }
        };
        let is_new = match again(put).await {
            Ok(is_new) => is_new,
            Err(Failed(Error::NotImplemented { .. })) => {
                bail!(
                    "this service can't create an object only if there is none: it is no place for an archive"
                )
            }
            Err(error) => return Err(error).with_context(|| format!("write {name}")),
        };
        if !is_new || !self.checks_uploads {
            self.get_checked(name, |there| (there == bytes).then_some(there)).await?;
        }
        Ok(is_new)
    }

    /// Creates an object of a text and its hash.
    pub async fn create_sealed(&self, name: &str, text: &[u8]) -> Result<()> {
        self.create(name, seal(text)).await.map(drop)
    }

    /// The text of such an object.
    pub async fn get_sealed(&self, name: &str) -> Result<Bytes> {
        self.get_checked(name, |sealed| unseal(&sealed).map(|text| sealed.slice_ref(text))).await
    }

    async fn get_checked(&self, name: &str, check: impl Fn(Bytes) -> Option<Bytes>) -> Result<Bytes> {
        for _ in 0..READS {
            if let Some(bytes) = check(self.get(name).await?) {
                return Ok(bytes);
            }
        }
        bail!("{name} has other bytes than were written")
    }

    async fn paced(&self, bytes: Bytes) -> Bytes {
        if let Some(rate) = self.rate {
            rate::wait(bytes.len(), rate).await;
        }
        bytes
    }

    /// Whether there is such an object.
    pub async fn has(&self, name: &str) -> Result<bool> {
        let path = self.path(name);
        match again(|| async { self.store.head(&path).await }).await {
            Ok(_) => Ok(true),
            Err(Failed(Error::NotFound { .. })) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("look for {name}")),
        }
    }

    /// An object, whole.
    pub async fn get(&self, name: &str) -> Result<Bytes> {
        let path = self.path(name);
        let read = again(|| async { self.store.get(&path).await?.bytes().await }).await;
        Ok(self.paced(read.with_context(|| format!("read {name}"))?).await)
    }

    /// Bytes of an object: fewer, if it ends before.
    pub async fn get_range(&self, name: &str, from: u64, bytes: u64) -> Result<Bytes> {
        let path = self.path(name);
        let range = again(|| async { self.store.get_range(&path, from..from + bytes).await }).await;
        Ok(self.paced(range.with_context(|| format!("read {name}"))?).await)
    }

    /// All objects whose names begin with `folder` and a slash.
    pub async fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let path = self.path(folder);
        let listed =
            again(|| async { self.store.list(Some(&path)).collect::<Result<Vec<_>, _>>().await }).await;
        let (mut found, now) = (vec![], SystemTime::now());
        for object in listed.with_context(|| format!("list {folder}"))? {
            let name = object.location.as_ref();
            let name = name.strip_prefix(&self.prefix).unwrap_or(name).trim_start_matches('/');
            let age = now.duration_since(SystemTime::from(object.last_modified)).unwrap_or_default();
            found.push(Listed { name: name.into(), bytes: object.size, age });
        }
        Ok(found)
    }

    /// Deletes an object. One that is gone already is fine.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        match again(|| async { self.store.delete(&path).await }).await {
            Ok(()) | Err(Failed(Error::NotFound { .. })) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("delete {name}")),
        }
    }
}
