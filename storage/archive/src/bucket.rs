//! The operations that all object stores support: create if absent, read a range, list and delete.

mod directory;
mod service;
mod variables;

use crate::delete::Permit;
use crate::format::{seal, unseal};
use crate::location::Location;
use crate::names::{Name, OWNERS};
use crate::rate;
use crate::request::{Failure, RequestError, failure_of};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use directory::Directory;
use service::Service;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The number of attempts to read an object that arrives corrupt. If all attempts fail, the stored object is
/// considered corrupt, not the transfer.
pub(crate) const READS: u32 = 4;

/// The objects below one URL. Clones share connections.
#[derive(Clone, Debug)]
pub struct Bucket {
    backend: Backend,
    bytes_per_second: Option<u64>,
}

#[derive(Clone, Debug)]
enum Backend {
    Directory(Directory),
    Service(Arc<Service>),
}

/// An item of a backend's listing.
struct Found {
    name: String,
    bytes: u64,
    modified: SystemTime,
    is_file: bool,
}

/// One of Heddle's objects in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The object's name.
    pub name: Name,
    /// The object's length.
    pub bytes: u64,
    /// The time since the object was written, by this machine's clock.
    pub age: Duration,
}

/// The contents of a folder, sorted into Heddle's objects and other files.
pub(crate) struct Listing<T> {
    /// The part of each of Heddle's objects that the caller keeps, in any order.
    pub objects: Vec<T>,
    /// The temporary files of uploads that are running or were interrupted.
    pub temporary: Vec<ListedObject>,
    /// The names of files that Heddle did not create.
    pub foreign: Vec<String>,
    keep: fn(ListedObject) -> Option<T>,
    started: SystemTime,
}

impl<T> Listing<T> {
    fn new(keep: fn(ListedObject) -> Option<T>) -> Listing<T> {
        Listing { objects: vec![], temporary: vec![], foreign: vec![], keep, started: SystemTime::now() }
    }

    fn add(&mut self, item: Found) {
        let bytes = item.bytes;
        let age = self.started.duration_since(item.modified).unwrap_or_default();
        match Name::parse(&item.name).filter(|_| item.is_file) {
            Some(name @ Name::Temporary(..)) => self.temporary.push(ListedObject { name, bytes, age }),
            Some(name) => self.objects.extend((self.keep)(ListedObject { name, bytes, age })),
            None => self.foreign.push(item.name),
        }
    }
}

impl Bucket {
    /// Opens the [`Location`] at a URL.
    pub fn open(url: &str) -> Result<Bucket> {
        let backend = match Location::parse(url)? {
            Location::Directory(root) => {
                ensure!(root.is_dir(), "{url}: this machine has no such directory; is its disk mounted?");
                Backend::Directory(Directory { root })
            }
            Location::Service { scheme, bucket, prefix } => {
                Backend::Service(Arc::new(Service::open(&scheme, &bucket, prefix)?))
            }
        };
        Ok(Bucket { backend, bytes_per_second: None })
    }

    /// Like [`Bucket::open`], but first creates the directory of a `file:` URL.
    pub fn open_or_create(url: &str) -> Result<Bucket> {
        if let Location::Directory(path) = Location::parse(url)? {
            std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        }
        Bucket::open(url)
    }

    /// Limits the rate of uploads and downloads.
    pub fn with_rate_limit(self, bytes_per_second: Option<u64>) -> Bucket {
        Bucket { bytes_per_second, ..self }
    }

    /// Creates an object and checks that it was stored correctly. Never overwrites: returns false if the object
    /// already exists with the same bytes, and an error if it has other bytes.
    pub async fn create(&self, name: &Name, bytes: Bytes) -> Result<bool> {
        let key = name.to_string();
        let upload = self.throttle(bytes.clone()).await;
        let (created, is_checked) = match &self.backend {
            Backend::Directory(directory) => {
                (blocking(directory, move |dir| dir.create(&key, &upload)).await, false)
            }
            Backend::Service(service) => (service.create(&key, upload).await, service.checks_uploads),
        };
        let is_new = created.with_context(|| format!("cannot write {name}"))?;
        if !is_new || !is_checked {
            self.get_checked(name, |stored| (stored == bytes).then_some(stored)).await?;
        }
        Ok(is_new)
    }

    /// Creates an object that holds a line of text and its hash.
    pub async fn create_sealed(&self, name: &Name, text: &[u8]) -> Result<()> {
        self.create(name, seal(text)).await.map(drop)
    }

    /// Returns the text of an object that [`Bucket::create_sealed`] wrote.
    pub async fn get_sealed(&self, name: &Name) -> Result<Bytes> {
        self.get_checked(name, |sealed| unseal(&sealed).map(|text| sealed.slice_ref(text))).await
    }

    pub(crate) async fn get_checked<T>(&self, name: &Name, check: impl Fn(Bytes) -> Option<T>) -> Result<T> {
        for _ in 0..READS {
            if let Some(value) = check(self.get(name).await?) {
                return Ok(value);
            }
        }
        bail!("{name} does not have the expected contents")
    }

    /// Returns whether an object exists.
    pub async fn has(&self, name: &Name) -> Result<bool> {
        let key = name.to_string();
        let length = match &self.backend {
            Backend::Directory(directory) => blocking(directory, move |dir| dir.length(&key)).await,
            Backend::Service(service) => service.length(&key).await,
        };
        match length {
            Err(error) if error.failure == Failure::Missing => Ok(false),
            result => result.map(|_| true).with_context(|| format!("cannot check whether {name} exists")),
        }
    }

    /// Reads a whole object.
    pub async fn get(&self, name: &Name) -> Result<Bytes> {
        self.read(name, None).await
    }

    /// Reads a range of an object. Returns fewer bytes if the object ends inside or before the range.
    pub async fn get_range(&self, name: &Name, from: u64, bytes: u64) -> Result<Bytes> {
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        self.read(name, Some(from..from + bytes)).await
    }

    async fn read(&self, name: &Name, range: Option<Range<u64>>) -> Result<Bytes> {
        let key = name.to_string();
        let bytes = match &self.backend {
            Backend::Directory(directory) => blocking(directory, move |dir| dir.get(&key, range)).await,
            Backend::Service(service) => service.get(&key, range).await,
        };
        Ok(self.throttle(bytes.with_context(|| format!("cannot read {name}"))?).await)
    }

    /// Lists Heddle's objects in a folder, sorted by name.
    pub async fn list(&self, folder: &str) -> Result<Vec<ListedObject>> {
        let mut objects = self.scan(folder, Some).await?.objects;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Lists everything in a folder. The folder may have millions of objects, so `keep` reduces each as it arrives.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        folder: &str,
        keep: fn(ListedObject) -> Option<T>,
    ) -> Result<Listing<T>> {
        let key = folder.to_string();
        let listing = match &self.backend {
            Backend::Directory(directory) => {
                let mut listing = Listing::new(keep);
                blocking(directory, move |dir| {
                    dir.list(&key, &mut |item| listing.add(item)).map(|()| listing)
                })
                .await
            }
            Backend::Service(service) => service.list(&key, keep).await,
        };
        listing.with_context(|| format!("cannot list the folder {folder}/"))
    }

    /// Deletes an object if it exists. Only the module `delete` can construct the permit.
    pub(crate) async fn delete(&self, name: &Name, _: Permit) -> Result<()> {
        let key = name.to_string();
        let result = match &self.backend {
            Backend::Directory(directory) => blocking(directory, move |dir| dir.delete(&key)).await,
            Backend::Service(service) => service.delete(&key).await,
        };
        match result {
            Err(error) if error.failure == Failure::Missing => Ok(()),
            result => result.with_context(|| format!("cannot delete {name}")),
        }
    }

    /// Decides whether a failed read means that an object is missing or corrupt. If so, returns a description
    /// of the damage. Otherwise returns the error, because missing permissions, an offline storage class or
    /// an outage do not mean that data is lost.
    pub(crate) async fn damage(&self, error: anyhow::Error) -> Result<String> {
        match failure_of(&error) {
            Some(Failure::Refused | Failure::Offline) => return Err(error),
            Some(Failure::Missing | Failure::Other) => drop(self.list(OWNERS).await?),
            None => {}
        }
        Ok(format!("{error:#}"))
    }

    /// Like [`Bucket::damage`], but a persistent server error is returned as an error and does not count as
    /// damage. Use this if the caller skips damaged objects, because after a server error the object may soon
    /// be readable again.
    pub(crate) async fn certain_damage(&self, error: anyhow::Error) -> Result<String> {
        match failure_of(&error) {
            Some(Failure::Other) => Err(error),
            _ => self.damage(error).await,
        }
    }

    async fn throttle(&self, bytes: Bytes) -> Bytes {
        if let Some(rate) = self.bytes_per_second {
            rate::wait(bytes.len(), rate).await;
        }
        bytes
    }
}

async fn blocking<T: Send + 'static>(
    directory: &Directory,
    operation: impl FnOnce(&Directory) -> io::Result<T> + Send + 'static,
) -> Result<T, RequestError> {
    let directory = directory.clone();
    let operation = move || {
        let with_root =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", directory.root.display()));
        operation(&directory).map_err(with_root)
    };
    Ok(tokio::task::spawn_blocking(operation).await.map_err(io::Error::other)??)
}
