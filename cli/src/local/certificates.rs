//! `heddle certificate` and `heddle token`: issue credentials for a cluster's components and users.
//!
//! The built-in certificate authority (CA) is for clusters without a certificate manager. PEM files from any
//! other CA work too.

use crate::args::{Certificate, Token};
use crate::exit::{USAGE, coded};
use crate::output::counted;
use crate::output::file::apply_user_umask;
use crate::output::replacement::{Replacement, remove_abandoned};
use anyhow::{Context, Result};
use heddle_link::access::{ONLY, Role};
use heddle_link::caller::LabelScope;
use heddle_link::tls::{AUTHORITY, CERTIFICATE, KEY};
use heddle_link::tokens;
use heddle_proto::Hash;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use std::io::Write;
use std::net::IpAddr;
use std::path::Path;
use time::{Duration, OffsetDateTime};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

/// The file name of the CA's private key, which is stored next to the CA's certificate.
const AUTHORITY_KEY: &str = "ca-key.pem";
/// The validity of the CA's certificate, which must outlast the certificates that the CA signs.
const AUTHORITY_DAYS: i64 = 3650;
/// The tolerated clock difference between machines. Certificates are backdated by this amount.
const CLOCK_SKEW: Duration = Duration::HOUR;

/// Issues a certificate for a component or a user. Creates the CA first if it does not exist.
pub fn run(command: &Certificate) -> Result<()> {
    let only: Vec<String> = parse_label_scope(&command.scope)?
        .iter()
        .map(|(key, value)| format!("{ONLY}{key}={value}"))
        .collect();
    let authority = &command.authority;
    let name = command.name.clone().unwrap_or_else(|| default_name(&command.out));
    refuse_foreign_files(authority, &command.out)?;
    issue_to(authority, &command.out, &name, &command.hosts, &command.roles, &only, command.days)?;
    let scope = describe_scope(&command.scope);
    if is_client(&command.roles) {
        let roles: Vec<String> = command.roles.iter().map(ToString::to_string).collect();
        let out = command.out.display();
        let roles = roles.join(", ");
        eprintln!(
            "{out}: issued a user certificate with the role {roles}{scope}, valid for {}; use it with --tls {out}",
            counted(command.days, "day")
        );
        return Ok(());
    }
    for host in command.hosts.iter().filter(|host| !is_valid_host(host)) {
        eprintln!(
            "heddle: warning: --host {host:?} is not a host name or an IP address, so no client will accept the \
             certificate for it; run the command again with only the host, without a scheme, a port or brackets"
        );
    }
    eprintln!(
        "{}: issued a certificate for {}{scope}, valid for {}; start the server with --tls {}",
        command.out.display(),
        command.hosts.join(", "),
        counted(command.days, "day"),
        command.out.display()
    );
    Ok(())
}

/// Returns the clause that describes the `--scope` options in a confirmation.
fn describe_scope(scope: &[String]) -> String {
    if scope.is_empty() { String::new() } else { format!(", limited to recordings with {}", scope.join(",")) }
}

/// Returns whether `host` is an IP address, or a DNS name that may start with a wildcard.
fn is_valid_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
    };
    let ends_in_number = name.rsplit('.').next().is_some_and(|last| last.chars().all(|c| c.is_ascii_digit()));
    host.parse::<IpAddr>().is_ok() || (name.split('.').all(is_label) && !ends_in_number)
}

/// Writes a key and a certificate for `hosts` (DNS names or IP addresses) to the directory `out`. The CA in
/// the directory `authority` signs the certificate, and is created if it does not exist.
///
/// A certificate that has roles, none of which is `part`, is valid only for clients. Its holder cannot
/// impersonate a server of the cluster.
pub fn issue(authority: &Path, out: &Path, hosts: &[String], roles: &[Role], days: i64) -> Result<()> {
    let name = if is_client(roles) { default_name(out) } else { "heddle part".into() };
    issue_to(authority, out, &name, hosts, roles, &[], days)
}

/// Returns the last component of the directory `out`, resolving a path such as `.` first.
fn default_name(out: &Path) -> String {
    let resolved = std::fs::canonicalize(out).unwrap_or_default();
    out.file_name().or(resolved.file_name()).map_or("heddle".into(), |name| name.to_string_lossy().into())
}

/// Issues a certificate like [`issue`], with the holder's name and label scope.
fn issue_to(
    authority: &Path,
    out: &Path,
    name: &str,
    hosts: &[String],
    roles: &[Role],
    only: &[String],
    days: i64,
) -> Result<()> {
    let (authority_pem, issuer) = load_or_create_ca(authority)?;
    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a private key")?;
    let mut params = params(name, if is_client(roles) { &[] } else { hosts }, days)?;
    if !roles.is_empty() {
        // rcgen allows only one organizational unit in a name, so the roles and labels are joined with
        // commas.
        let words: Vec<String> = roles.iter().map(ToString::to_string).chain(only.iter().cloned()).collect();
        let unit = words.join(",");
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !is_client(roles) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let certificate = params.signed_by(&key, &issuer).context("cannot sign the certificate")?;
    make_dir(out)?;
    write(&out.join(KEY), &key.serialize_pem(), true)?;
    write(&out.join(CERTIFICATE), &certificate.pem(), false)?;
    // Keep an existing CA bundle file if it contains this CA. The file may list other CAs too, for example
    // during a CA rotation.
    if read(&out.join(AUTHORITY)).is_ok_and(|bundle| bundle.contains(authority_pem.trim())) {
        return Ok(());
    }
    write(&out.join(AUTHORITY), &authority_pem, false)
}

/// Fails if writing new credentials to the directory `out` would overwrite anything other than earlier
/// credentials from the same CA.
fn refuse_foreign_files(authority: &Path, out: &Path) -> Result<()> {
    let key_path = authority.join(AUTHORITY_KEY);
    let signer = if key_path.exists() { read_key(&key_path)?.subject_public_key_info() } else { vec![] };
    let text = |path: &Path| read(path).unwrap_or_default();
    let certificate = text(&out.join(CERTIFICATE));
    let bundle = text(&out.join(AUTHORITY));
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
            let path = path.display();
            let authority = authority.display();
            let text = format!(
                "{path} does not come from the CA in {authority}, and would be overwritten: move it away, \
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

/// Generates a token, prints it, and appends its hash to the token file that the servers read.
pub fn run_token(command: &Token) -> Result<()> {
    let only = parse_label_scope(&command.scope)?;
    if command.name.is_empty() || command.name.contains(char::is_whitespace) || command.name.starts_with('#')
    {
        return Err(coded(
            USAGE,
            format!("invalid token name {:?}: use one word that does not start with #", command.name),
        ));
    }
    let path = &command.file;
    let mut text = if path.exists() { read(path)? } else { String::new() };
    if text.lines().any(|line| line.split_whitespace().next() == Some(&command.name)) {
        let text =
            format!("{} already has a token in {}: delete its line first", command.name, path.display());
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
        "added the token's hash to {}; to use the token, set HEDDLE_TOKEN and pass --tls with a directory that contains {AUTHORITY}",
        path.display()
    );
    Ok(())
}

/// Parses the `--scope` options into a label scope. Commas and spaces are rejected because the scope is stored
/// as a comma-separated list.
fn parse_label_scope(only: &[String]) -> Result<LabelScope> {
    let label = |text: &String| {
        let parts = text.split_once('=').filter(|(key, _)| !key.is_empty());
        let parts = parts.filter(|_| !text.contains(|c: char| c == ',' || c.is_whitespace()));
        let (key, value) = parts.ok_or_else(|| {
            coded(USAGE, format!("--scope {text:?}: expected KEY=VALUE, without spaces and commas"))
        })?;
        Ok((key.to_string(), value.to_string()))
    };
    only.iter().map(label).collect()
}

/// Returns whether a certificate with these roles is for a user rather than a component of the cluster.
fn is_client(roles: &[Role]) -> bool {
    !roles.is_empty() && !roles.contains(&Role::Part)
}

/// Returns the PEM certificate and the issuer of the CA in `dir`. Creates the CA if it does not exist.
fn load_or_create_ca(dir: &Path) -> Result<(String, Issuer<'static, KeyPair>)> {
    let certificate_path = dir.join(AUTHORITY);
    let key_path = dir.join(AUTHORITY_KEY);
    if certificate_path.exists() && !key_path.exists() {
        let certificate = certificate_path.display();
        let key = key_path.display();
        let text = format!(
            "the private key of the CA {certificate} is missing: put the key back as {key}, or choose \
             another directory for a new CA"
        );
        return Err(coded(USAGE, text));
    }
    if !certificate_path.exists() {
        // If the CA's key exists but its certificate is missing, reuse the key, so that the certificates
        // signed with it stay valid.
        let key = if key_path.exists() {
            read_key(&key_path)?
        } else {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .context("cannot generate the CA's private key")?;
            make_dir(dir)?;
            write(&key_path, &key.serialize_pem(), true)?;
            key
        };
        let mut params = params("heddle authority", &[], AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).context("cannot sign the CA's certificate")?;
        write(&certificate_path, &certificate.pem(), false)?;
    }
    let certificate = read(&certificate_path)?;
    let key = read_key(&key_path)?;
    let issuer = Issuer::from_ca_cert_pem(&certificate, key)
        .with_context(|| format!("{} is not a valid PEM certificate", certificate_path.display()))?;
    Ok((certificate, issuer))
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn read_key(path: &Path) -> Result<KeyPair> {
    KeyPair::from_pem(&read(path)?)
        .with_context(|| format!("{} is not a valid PEM private key", path.display()))
}

fn params(name: &str, hosts: &[String], days: i64) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).context("invalid host name or IP address")?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + Duration::days(days);
    Ok(params)
}

/// Creates `dir` with the user's usual permissions. Certificates are public, and private keys have their own
/// stricter mode.
fn make_dir(dir: &Path) -> Result<()> {
    if dir.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    apply_user_umask(dir, 0o777)
}

/// Writes a file atomically. A secret file is readable only by its owner.
fn write(path: &Path, text: &str, is_secret: bool) -> Result<()> {
    let context = || format!("cannot write {}", path.display());
    remove_abandoned(&path.with_file_name("."));
    let replacement = Replacement::by_rename(path).with_context(context)?;
    replacement.file().write_all(text.as_bytes()).with_context(context)?;
    if !is_secret {
        apply_user_umask(replacement.path(), 0o666)?;
    }
    replacement.commit().with_context(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_replace_a_ca_whose_key_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let authority = dir.path().join("secret");
        let server = dir.path().join("part");
        let hosts = ["localhost".to_string()];
        issue(&authority, &server, &hosts, &[], 1).unwrap();
        let path = authority.join(AUTHORITY);
        let certificate = std::fs::read(&path).unwrap();
        let key = authority.join(AUTHORITY_KEY);
        let elsewhere = dir.path().join("elsewhere");
        std::fs::rename(&key, &elsewhere).unwrap();
        let error = issue(&authority, &server, &hosts, &[], 1).unwrap_err().to_string();
        assert!(error.contains("put the key back"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), certificate);
        std::fs::rename(&elsewhere, &key).unwrap();
        issue(&authority, &server, &hosts, &[], 1).unwrap();
        // With only the key left, the CA's certificate is recreated for the same key.
        let original_key = std::fs::read(&key).unwrap();
        std::fs::remove_file(&path).unwrap();
        issue(&authority, &server, &hosts, &[], 1).unwrap();
        assert_eq!(std::fs::read(&key).unwrap(), original_key);
        assert_eq!(std::fs::read(&path).unwrap(), std::fs::read(server.join(AUTHORITY)).unwrap());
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

    #[test]
    fn recognizes_invalid_hosts() {
        for host in ["localhost", "store-1.example.org", "*.example.org", "my_host", "127.0.0.1", "::1"] {
            assert!(is_valid_host(host), "{host}");
        }
        for host in ["127.0.0.1:21400", "https://a.example", "[::1]", "a,b", "", "a..b", "-a", "10.0.0.256"] {
            assert!(!is_valid_host(host), "{host}");
        }
    }
}
