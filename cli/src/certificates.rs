//! Certificates for a cluster's parts and its users: an authority of its own, and what it signs.
//!
//! For clusters without a certificate manager; any other authority's PEM files serve as well.

use crate::args::{Certificate, Token};
use crate::exit::{USAGE, coded};
use crate::process::open_to_readers;
use crate::replacement::{Replacement, remove_abandoned};
use anyhow::{Context, Result};
use heddle_link::access::{ONLY, Role};
use heddle_link::caller::Only;
use heddle_link::tls::{AUTHORITY, CERTIFICATE, KEY};
use heddle_link::tokens;
use heddle_proto::Hash;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use std::io::Write;
use std::path::Path;
use time::{Duration, OffsetDateTime};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

/// The authority's private key, beside its certificate.
const AUTHORITY_KEY: &str = "ca-key.pem";
/// An authority outlives what it signs.
const AUTHORITY_DAYS: i64 = 3650;
/// Clocks of two machines may differ so much.
const SKEW: Duration = Duration::HOUR;

/// `heddle certificate`: makes the authority if there is none, and one part's credentials.
pub fn run(command: &Certificate) -> Result<()> {
    let only: Vec<String> =
        labels(&command.only)?.iter().map(|(key, value)| format!("{ONLY}{key}={value}")).collect();
    let authority = &command.authority;
    let name = command.name.clone().unwrap_or_else(|| default_name(&command.out));
    refuse_foreign_files(authority, &command.out)?;
    issue_to(authority, &command.out, &name, &command.hosts, &command.roles, &only, command.days)?;
    if is_client(&command.roles) {
        let roles: Vec<String> = command.roles.iter().map(ToString::to_string).collect();
        let (out, roles) = (command.out.display(), roles.join(", "));
        eprintln!("{out}: for a user with the role {roles}, {} days; name it by --tls {out}", command.days);
        return Ok(());
    }
    eprintln!(
        "{}: for {}, {} days; start the part with --tls {}",
        command.out.display(),
        command.hosts.join(", "),
        command.days,
        command.out.display()
    );
    Ok(())
}

/// Writes the credentials of a part that is reached as `hosts` (names or IP addresses) to
/// `out`, signed by the authority in `authority`, which is made if it is not there.
///
/// One with roles, none of which is a part's, calls and does not serve: nobody can pretend by it to be the
/// cluster.
pub fn issue(authority: &Path, out: &Path, hosts: &[String], roles: &[Role], days: i64) -> Result<()> {
    let name = if is_client(roles) { default_name(out) } else { "heddle part".into() };
    issue_to(authority, out, &name, hosts, roles, &[], days)
}

/// Returns the name of the directory, also for a path such as `.`.
fn default_name(out: &Path) -> String {
    let resolved = std::fs::canonicalize(out).unwrap_or_default();
    out.file_name().or(resolved.file_name()).map_or("heddle".into(), |name| name.to_string_lossy().into())
}

/// Like [`issue`], with the holder's name and label scope.
fn issue_to(
    authority: &Path,
    out: &Path,
    name: &str,
    hosts: &[String],
    roles: &[Role],
    only: &[String],
    days: i64,
) -> Result<()> {
    let (authority_pem, issuer) = authority_of(authority)?;
    let key = KeyPair::generate().context("make a key")?;
    let mut params = params(name, if is_client(roles) { &[] } else { hosts }, days)?;
    if !roles.is_empty() {
        // rcgen has one unit in a name.
        let words: Vec<String> = roles.iter().map(ToString::to_string).chain(only.iter().cloned()).collect();
        let unit = words.join(",");
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !is_client(roles) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let certificate = params.signed_by(&key, &issuer).context("sign the certificate")?;
    make_dir(out)?;
    write(&out.join(KEY), &key.serialize_pem(), true)?;
    write(&out.join(CERTIFICATE), &certificate.pem(), false)?;
    // A bundle may list other authorities as well, for example during a rotation.
    if read(&out.join(AUTHORITY)).is_ok_and(|bundle| bundle.contains(authority_pem.trim())) {
        return Ok(());
    }
    write(&out.join(AUTHORITY), &authority_pem, false)
}

/// Fails if issuing into `out` would overwrite anything but earlier credentials of the same authority.
fn refuse_foreign_files(authority: &Path, out: &Path) -> Result<()> {
    let key_path = authority.join(AUTHORITY_KEY);
    let signer = if key_path.exists() { read_key(&key_path)?.subject_public_key_info() } else { vec![] };
    let text = |path: &Path| read(path).unwrap_or_default();
    let (certificate, bundle) = (text(&out.join(CERTIFICATE)), text(&out.join(AUTHORITY)));
    let authority_pem = text(&authority.join(AUTHORITY));

    let is_our_certificate = SubjectPublicKeyInfo::from_der(&signer).is_ok_and(|(_, signer)| {
        is_certificate(&certificate, |found| found.verify_signature(Some(&signer)).is_ok())
    });
    let is_our_key = read_key(&out.join(KEY)).is_ok_and(|key| {
        is_certificate(&certificate, |found| found.public_key().raw == key.subject_public_key_info())
    });
    let is_our_authority = is_certificate(&bundle, |found| found.public_key().raw == signer)
        || (!authority_pem.is_empty() && bundle.contains(authority_pem.trim()));
    for (name, is_ours) in
        [(CERTIFICATE, is_our_certificate), (KEY, is_our_key), (AUTHORITY, is_our_authority)]
    {
        let path = out.join(name);
        if !is_ours && path.metadata().is_ok_and(|found| found.len() > 0) {
            let (path, authority) = (path.display(), authority.display());
            let text = format!(
                "{path} does not come from the authority in {authority}, and would be overwritten: move it away, \
                 or use another directory"
            );
            return Err(coded(USAGE, text));
        }
    }
    Ok(())
}

/// Returns whether `text` holds exactly one certificate, and that certificate passes `check`.
fn is_certificate(text: &str, check: impl Fn(&X509Certificate) -> bool) -> bool {
    let blocks: Vec<_> = Pem::iter_from_buffer(text.as_bytes()).take(2).collect();
    matches!(&blocks[..], [Ok(pem)] if pem.parse_x509().is_ok_and(|found| check(&found)))
}

/// `heddle token`: makes a token, and has the parts know it.
pub fn run_token(command: &Token) -> Result<()> {
    let only = labels(&command.only)?;
    if command.name.is_empty() || command.name.contains(char::is_whitespace) || command.name.starts_with('#')
    {
        return Err(coded(USAGE, format!("{:?} is no name for a token: use one word", command.name)));
    }
    let path = &command.file;
    let mut text = if path.exists() { read(path)? } else { String::new() };
    if text.lines().any(|line| line.split_whitespace().next() == Some(&command.name)) {
        let text = format!("{} has a token in {}: delete its line first", command.name, path.display());
        return Err(coded(USAGE, text));
    }
    let token = format!("heddle_{}", Hash(rand::random()));
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    text += &format!("{}\n", tokens::line(&command.name, &command.roles, &token, &only));
    write(path, &text, true)?;
    println!("{token}");
    eprintln!(
        "{} knows it by its hash; its holder sets HEDDLE_TOKEN, and names a directory with {AUTHORITY} by --tls",
        path.display()
    );
    Ok(())
}

/// Labels that limit somebody. They travel in a list with commas.
fn labels(only: &[String]) -> Result<Only> {
    let label = |text: &String| {
        let parts = text.split_once('=').filter(|(key, _)| !key.is_empty());
        let parts = parts.filter(|_| !text.contains(|c: char| c == ',' || c.is_whitespace()));
        let (key, value) = parts.ok_or_else(|| {
            coded(USAGE, format!("--only {text:?}: expected KEY=VALUE, without spaces and commas"))
        })?;
        Ok((key.to_string(), value.to_string()))
    };
    only.iter().map(label).collect()
}

fn is_client(roles: &[Role]) -> bool {
    !roles.is_empty() && !roles.contains(&Role::Part)
}

fn authority_of(dir: &Path) -> Result<(String, Issuer<'static, KeyPair>)> {
    let (certificate_path, key_path) = (dir.join(AUTHORITY), dir.join(AUTHORITY_KEY));
    if certificate_path.exists() && !key_path.exists() {
        let (certificate, key) = (certificate_path.display(), key_path.display());
        let text = format!(
            "{certificate} is an authority whose key is not beside it: put the key back as {key}, or name \
             another directory for a new authority"
        );
        return Err(coded(USAGE, text));
    }
    if !certificate_path.exists() {
        // A key alone goes on: what it has signed stays good.
        let key = if key_path.exists() {
            read_key(&key_path)?
        } else {
            let key = KeyPair::generate().context("make the authority's key")?;
            make_dir(dir)?;
            write(&key_path, &key.serialize_pem(), true)?;
            key
        };
        let mut params = params("heddle authority", &[], AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).context("sign the authority's certificate")?;
        write(&certificate_path, &certificate.pem(), false)?;
    }
    let (certificate, key) = (read(&certificate_path)?, read_key(&key_path)?);
    let issuer = Issuer::from_ca_cert_pem(&certificate, key)
        .with_context(|| format!("{} holds no certificate", certificate_path.display()))?;
    Ok((certificate, issuer))
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

fn read_key(path: &Path) -> Result<KeyPair> {
    KeyPair::from_pem(&read(path)?).with_context(|| format!("{} holds no key", path.display()))
}

fn params(name: &str, hosts: &[String], days: i64) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).context("a host's name or address")?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    params.not_before = now - SKEW;
    params.not_after = now + Duration::days(days);
    Ok(params)
}

/// Certificates are for everybody to read; keys have a mode of their own.
fn make_dir(dir: &Path) -> Result<()> {
    if dir.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    open_to_readers(dir, 0o777)
}

/// Writes a file that is whole at its name; a secret one for its owner's eyes alone.
fn write(path: &Path, text: &str, is_secret: bool) -> Result<()> {
    let context = || format!("write {}", path.display());
    remove_abandoned(&path.with_file_name("."));
    let replacement = Replacement::by_rename(path).with_context(context)?;
    replacement.file().write_all(text.as_bytes()).with_context(context)?;
    if !is_secret {
        open_to_readers(replacement.path(), 0o666)?;
    }
    replacement.commit().with_context(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_whose_key_is_elsewhere_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, part) = (dir.path().join("secret"), dir.path().join("part"));
        let hosts = ["localhost".to_string()];
        issue(&authority, &part, &hosts, &[], 1).unwrap();
        let path = authority.join(AUTHORITY);
        let certificate = std::fs::read(&path).unwrap();
        let (key, elsewhere) = (authority.join(AUTHORITY_KEY), dir.path().join("elsewhere"));
        std::fs::rename(&key, &elsewhere).unwrap();
        let error = issue(&authority, &part, &hosts, &[], 1).unwrap_err().to_string();
        assert!(error.contains("put the key back"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), certificate);
        std::fs::rename(&elsewhere, &key).unwrap();
        issue(&authority, &part, &hosts, &[], 1).unwrap();
        // The key alone makes the same authority again.
        let whole = std::fs::read(&key).unwrap();
        std::fs::remove_file(&path).unwrap();
        issue(&authority, &part, &hosts, &[], 1).unwrap();
        assert_eq!(std::fs::read(&key).unwrap(), whole);
        assert_eq!(std::fs::read(&path).unwrap(), std::fs::read(part.join(AUTHORITY)).unwrap());
    }

    #[test]
    fn renews_only_credentials_of_the_same_authority() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, other_ca, ours, other] =
            ["ca", "other-ca", "ours", "other"].map(|name| dir.path().join(name));
        issue(&ca, &ours, &[], &[], 1).unwrap();
        issue(&other_ca, &other, &[], &[], 1).unwrap();
        assert!(refuse_foreign_files(&dir.path().join("new"), &ours).is_err());
        for name in [KEY, CERTIFICATE, AUTHORITY] {
            refuse_foreign_files(&ca, &ours).unwrap();
            std::fs::copy(other.join(name), ours.join(name)).unwrap();
            let error = refuse_foreign_files(&ca, &ours).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
            issue(&ca, &ours, &[], &[], 1).unwrap();
        }

        let bundle = read(&other.join(AUTHORITY)).unwrap() + &read(&ca.join(AUTHORITY)).unwrap();
        std::fs::write(ours.join(AUTHORITY), &bundle).unwrap();
        std::fs::write(ours.join("key.part"), "a user's").unwrap();
        refuse_foreign_files(&ca, &ours).unwrap();
        issue(&ca, &ours, &[], &[], 1).unwrap();
        assert_eq!(read(&ours.join(AUTHORITY)).unwrap(), bundle);
        assert!(ours.join("key.part").exists());
    }
}
