//! An issuer's public keys, which are either read from a file or fetched from the issuer.

use super::remote::{KeySet, Location, RemoteKeys, Source, https_url};
use super::{ISSUERS, Issuer, IssuerEntry, Problems, invalid, read_optional};
use crate::LinkError;
use crate::external_tls;
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::Jwk;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often an issuer's keys are fetched, unless its entry says otherwise.
const REFRESH: Duration = Duration::from_secs(300);

pub(super) enum Keys {
    File { name: String, keys: Arc<[Jwk]> },
    Remote(Arc<RemoteKeys>),
}

impl Keys {
    /// Returns the keys that an entry describes, or an error if the entry is invalid. Errors in the files that
    /// it names are added to `problems`. The `known` issuers supply the keys that were read or fetched before.
    pub fn read<'a>(
        dir: &Path,
        entry: &IssuerEntry,
        mut known: impl Iterator<Item = &'a Issuer>,
        problems: &mut Problems,
    ) -> Result<Keys, LinkError> {
        let issuer = &entry.issuer;
        let bad = |what: &str| invalid(dir, ISSUERS, format!("issuer {issuer}: {what}"));
        let location = match (&entry.keys, entry.discovery, &entry.jwks_uri) {
            (Some(_), false, None) if entry.ca_file.is_some() || entry.refresh_seconds.is_some() => {
                return Err(bad(r#""ca_file" and "refresh_seconds" need "discovery" or "jwks_uri""#));
            }
            (Some(name), false, None) => return Ok(Keys::from_file(dir, name, issuer, known, problems)),
            (None, true, None) => {
                let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
                let url = https_url(&url).filter(|url| url.query().is_none() && url.fragment().is_none());
                Location::Discovery(url.ok_or_else(|| bad("discovery needs an https URL as the issuer"))?)
            }
            (None, false, Some(url)) => {
                Location::KeySet(https_url(url).ok_or_else(|| bad(r#""jwks_uri" is not an https URL"#))?)
            }
            _ => return Err(bad(r#"set exactly one of "keys", "jwks_uri" and "discovery": true"#)),
        };
        let ca_file = entry.ca_file.as_ref().map(|name| dir.join(name));
        problems.files.extend(ca_file.as_deref().and_then(|path| external_tls::read_roots(path).err()));
        let refresh = entry.refresh_seconds.map_or(REFRESH, |secs| Duration::from_secs(secs.get().into()));
        let source = Source { issuer: issuer.clone(), location, ca_file, refresh };
        let same = known.find_map(|other| other.keys.remote().filter(|remote| remote.source == source));
        Ok(Keys::Remote(same.cloned().unwrap_or_else(|| Arc::new(RemoteKeys::new(source)))))
    }

    fn from_file<'a>(
        dir: &Path,
        name: &str,
        issuer: &str,
        mut known: impl Iterator<Item = &'a Issuer>,
        problems: &mut Problems,
    ) -> Keys {
        let keys = match read_file(dir, name) {
            Ok(keys) => {
                if keys.is_empty() {
                    problems.files.push(invalid(
                        dir,
                        name,
                        "the file is missing or has no usable key".into(),
                    ));
                }
                keys.into()
            }
            Err(error) => {
                problems.files.push(error);
                let previous = known.find_map(|other| match &other.keys {
                    Keys::File { name: file, keys } if other.name == issuer && file == name => {
                        Some(keys.clone())
                    }
                    _ => None,
                });
                previous.unwrap_or_default()
            }
        };
        Keys::File { name: name.into(), keys }
    }

    pub fn remote(&self) -> Option<&Arc<RemoteKeys>> {
        match self {
            Keys::Remote(remote) => Some(remote),
            Keys::File { .. } => None,
        }
    }

    /// Returns the keys that may have signed a token with this key id.
    pub fn candidates(&self, id: Option<&str>) -> Vec<DecodingKey> {
        let keys = match self {
            Keys::File { keys, .. } => keys.clone(),
            Keys::Remote(remote) => remote.keys(),
        };
        let matching = keys.iter().filter(|key| id.is_none() || key.common.key_id.as_deref() == id);
        matching.filter_map(|key| DecodingKey::from_jwk(key).ok()).collect()
    }
}

/// Reads a JWK set. A missing file has no keys.
fn read_file(dir: &Path, name: &str) -> Result<Vec<Jwk>, LinkError> {
    let Some(text) = read_optional(dir, name)? else { return Ok(vec![]) };
    let set: KeySet = serde_json::from_str(&text).map_err(|error| invalid(dir, name, error.to_string()))?;
    Ok(set.usable())
}
