//! Parses the URL of an archive, so that different spellings of one location compare equal.

use anyhow::{Context, Result, ensure};
use std::path::{Component, Path, PathBuf};

/// The URL schemes of object stores.
pub const SERVICES: [&str; 3] = ["s3", "gs", "az"];

/// The location of an archive or a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// An absolute path.
    Directory(PathBuf),
    /// A prefix in an object store.
    Service {
        /// One of [`SERVICES`].
        scheme: String,
        /// The bucket or container.
        bucket: String,
        /// The prefix, without empty segments.
        prefix: String,
    },
}

impl Location {
    /// Parses `file:/DIR`, `file:///DIR` or `SCHEME://BUCKET/PREFIX`.
    pub fn parse(url: &str) -> Result<Location> {
        let expected = || format!("{url:?} is not an archive URL: expected file:/DIR, s3://, gs:// or az://");
        let (scheme, rest) = url.split_once(':').with_context(expected)?;
        if scheme == "file" {
            let path = Path::new(rest.strip_prefix("//").unwrap_or(rest));
            ensure!(path.is_absolute(), "{url}: expected an absolute path after file:");
            return Ok(Location::Directory(path.into()));
        }
        ensure!(SERVICES.contains(&scheme), expected());
        let rest = rest.strip_prefix("//").unwrap_or_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(!bucket.is_empty(), "{url}: expected {scheme}://BUCKET/PREFIX");
        let segments: Vec<&str> = prefix.split('/').filter(|segment| !segment.is_empty()).collect();
        Ok(Location::Service { scheme: scheme.into(), bucket: bucket.into(), prefix: segments.join("/") })
    }

    fn contains(&self, inner: &Location) -> bool {
        match (self, inner) {
            (Location::Directory(outer), Location::Directory(inner)) => inner.starts_with(outer),
            (
                Location::Service { scheme, bucket, prefix },
                Location::Service { scheme: inner_scheme, bucket: inner_bucket, prefix: inner_prefix },
            ) => {
                scheme == inner_scheme
                    && bucket == inner_bucket
                    && Path::new(inner_prefix).starts_with(prefix)
            }
            _ => false,
        }
    }

    fn resolved(self) -> Location {
        match self {
            Location::Directory(path) => Location::Directory(resolve(&path)),
            service => service,
        }
    }
}

/// Returns whether two URLs name the same location. Follows the symbolic links of this machine.
pub fn is_same(a: &str, b: &str) -> bool {
    match (Location::parse(a), Location::parse(b)) {
        (Ok(a), Ok(b)) => a.resolved() == b.resolved(),
        _ => a == b,
    }
}

/// Returns whether one of two different locations is inside the other. Follows the symbolic links of this machine.
pub fn is_nested(a: &str, b: &str) -> bool {
    let (Ok(a), Ok(b)) = (Location::parse(a), Location::parse(b)) else { return false };
    let a = a.resolved();
    let b = b.resolved();
    a != b && (a.contains(&b) || b.contains(&a))
}

/// Like `canonicalize`, but also accepts a path that does not exist.
fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(resolved.pop()),
            component => resolved.push(component),
        }
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_location_are_the_same() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).unwrap();
        let dir = dir.path().display();
        let url = format!("file:{dir}/archive");
        for other in
            ["file://DIR/archive", "file:DIR//archive/", "file:DIR/./x/../archive", "file:DIR/link/archive"]
        {
            assert!(is_same(&url, &other.replace("DIR", &dir.to_string())), "{other}");
        }
        assert!(is_same("s3://bucket/team/a", "s3://bucket//team/a/") && is_same("gs://b", "gs://b/"));
        assert!(!is_same(&url, &format!("{url}2")));
        for other in ["s3://bucket/team/A", "s3://bucket/team", "gs://bucket/team/a", "s3://other/team/a"] {
            assert!(!is_same("s3://bucket/team/a", other), "{other}");
        }
    }

    #[test]
    fn nesting_compares_whole_segments_in_both_directions() {
        for (a, b, expected) in [
            ("s3://b/a", "s3://b//a/data/", true),
            ("s3://b", "s3://b/a", true),
            ("file:/missing/a", "file:/missing/x/../a/b", true),
            ("s3://b/a", "s3://b/a/", false),
            ("s3://b/a", "s3://b/ab", false),
            ("s3://b/a", "s3://c/a/b", false),
            ("s3://b/a", "gs://b/a/b", false),
            ("file:/missing/a", "file:/missing/ab", false),
        ] {
            assert_eq!((is_nested(a, b), is_nested(b, a)), (expected, expected), "{a} and {b}");
        }
    }

    #[test]
    fn rejects_invalid_urls() {
        for url in
            ["", "/mnt/archive", "file:archive", "s3:bucket", "s3://", "s3:///prefix", "ftp://host/dir"]
        {
            assert!(Location::parse(url).is_err(), "{url}");
        }
    }
}
