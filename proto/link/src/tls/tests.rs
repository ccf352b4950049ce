//! Tests of reloading, revocation and handshake errors.

use super::*;
use crate::access::Role;
use crate::handshake;
use crate::io::{HTTP2_PREFACE, Io};
use crate::tokens::{self, ISSUERS, TOKENS};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use std::ops::Range;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::UnixTime;

/// Validity periods, in years.
const VALID: Range<i32> = 2000..2200;
const EXPIRED: Range<i32> = 2000..2001;
const FUTURE: Range<i32> = 2199..2200;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Returns a credentials directory with a new certificate.
    fn issue(&self, serial: u64, years: Range<i32>) -> TempDir {
        let dir = TempDir::new().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["localhost".to_string()]).unwrap();
        params.serial_number = Some(serial.into());
        params.not_before = date_time_ymd(years.start, 1, 1);
        params.not_after = date_time_ymd(years.end, 1, 1);
        write(&dir, CERTIFICATE, &params.signed_by(&key, &self.0).unwrap().pem());
        write(&dir, KEY, &key.serialize_pem());
        write(&dir, AUTHORITY, &self.0.pem());
        dir
    }

    fn crl(&self, number: u64, serials: &[u64]) -> String {
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date_time_ymd(2000, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2000, 1, 1),
            next_update: date_time_ymd(2200, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap().pem().unwrap()
    }
}

fn write(dir: &TempDir, name: &str, text: &str) {
    std::fs::write(dir.path().join(name), text).unwrap();
}

fn load(dir: &TempDir) -> Credentials {
    Credentials::load(dir.path()).unwrap()
}

/// Connects a client to a server, and returns the error of each side. An empty string means success.
async fn handshake(client: &Credentials, server: &Credentials) -> [String; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connecting = async {
        let mut io = handshake::connect(client, TcpStream::connect(address).await?, "localhost", 1).await?;
        io.write_all(&[HTTP2_PREFACE, b"request"].concat()).await?;
        assert_eq!(io.read_u8().await?, 7);
        io.shutdown().await
    };
    let accepting = async {
        let mut io = handshake::accept(server, listener.accept().await?.0).await?;
        io.write_u8(7).await?;
        let mut received = vec![];
        io.read_to_end(&mut received).await?;
        assert_eq!(received, [HTTP2_PREFACE, b"request"].concat(), "the preface is sent once");
        Ok(())
    };
    let (client, server): (std::io::Result<()>, std::io::Result<()>) = tokio::join!(connecting, accepting);
    [client, server].map(|result| result.err().map(|error| error.to_string()).unwrap_or_default())
}

#[tokio::test]
async fn both_sides_name_the_fault_of_a_certificate() {
    let ca = Authority::new("ca");
    let good = ca.issue(1, VALID);
    write(&good, REVOKED, &ca.crl(1, &[2]));
    let good = load(&good);
    assert_eq!(handshake(&good, &good).await, ["", ""]);
    for (dir, fault) in [
        (ca.issue(3, EXPIRED), "expired on Jan  1 00:00:00 2001"),
        (ca.issue(3, FUTURE), "is not valid until Jan  1 00:00:00 2199"),
        (ca.issue(2, VALID), "has been revoked"),
        (Authority::new("other").issue(3, VALID), "is not signed by a trusted certificate authority"),
        (Authority::new("ca").issue(3, VALID), "is not signed by a trusted certificate authority"),
    ] {
        write(&dir, AUTHORITY, &ca.0.pem());
        let bad = load(&dir);
        let own = format!("rejected the certificate {}: it {fault}", dir.path().join(CERTIFICATE).display());
        let [client, server] = handshake(&bad, &good).await;
        assert!(client.contains(&own), "{client}");
        assert!(server.starts_with("the certificate of the client") && server.contains(fault), "{server}");
        let [client, server] = handshake(&good, &bad).await;
        assert!(
            client.starts_with(&format!("the certificate of the server localhost:1 {fault}")),
            "{client}"
        );
        assert!(server.contains(&own), "{server}");
    }
}

/// Returns the client's and the server's end of an idle connection.
async fn open(client: &Credentials, server: &Credentials) -> [Io; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let accepting = async {
        let mut io = handshake::accept(server, listener.accept().await.unwrap().0).await.unwrap();
        io.read_exact(&mut [0; HTTP2_PREFACE.len()]).await.unwrap();
        io.write_u8(7).await.unwrap();
        io
    };
    let (connected, accepted) = tokio::join!(handshake::connect(client, stream, "localhost", 1), accepting);
    let mut connected = connected.unwrap();
    connected.read_u8().await.unwrap();
    [connected, accepted]
}

fn peer_certificate(io: &Io) -> &PeerCertificate {
    let Io::Tls { monitor: Some(monitor), .. } = io else { panic!("the peer has no certificate") };
    &monitor.certificate
}

#[tokio::test]
async fn both_ends_close_a_connection_whose_peer_is_no_longer_trusted() {
    let ca = Authority::new("ca");
    let next_ca = Authority::new("next");
    for (file, text, fault) in [
        (REVOKED, ca.crl(2, &[1]), "has been revoked"),
        (AUTHORITY, next_ca.0.pem(), "is not signed by a trusted"),
    ] {
        let dir = ca.issue(1, VALID);
        let credentials = load(&dir);
        let mut ends = open(&credentials, &credentials).await;

        // Changes that do not affect the peer leave the connection open.
        write(&dir, AUTHORITY, &(ca.0.pem() + &next_ca.0.pem()));
        write(&dir, REVOKED, &ca.crl(1, &[2]));
        drop(credentials.as_of(Duration::ZERO));
        assert!(ends.iter().all(|end| peer_certificate(end).check().is_ok()));

        write(&dir, file, &text);
        drop(credentials.as_of(Duration::ZERO));
        for end in &mut ends {
            assert!(peer_certificate(end).check().unwrap_err().to_string().contains(fault));
            let read = tokio::time::timeout(Duration::from_secs(30), end.read_u8()).await.unwrap();
            assert!(read.unwrap_err().to_string().contains(fault));
        }
    }
}

#[tokio::test]
async fn a_cached_verification_ends_when_the_certificate_expires() {
    let dir = Authority::new("ca").issue(1, VALID);
    let credentials = load(&dir);
    let expiry = date_time_ymd(VALID.end, 1, 1).unix_timestamp() as u64;
    let at = |secs| UnixTime::since_unix_epoch(Duration::from_secs(secs));
    for end in open(&credentials, &credentials).await {
        peer_certificate(&end).check_at(at(expiry)).unwrap();
        let error = peer_certificate(&end).check_at(at(expiry + 1)).unwrap_err().to_string();
        assert!(error.contains("expired on Jan  1 00:00:00 2200"), "{error}");
    }
}

#[test]
fn detects_that_the_own_certificate_is_unusable() {
    let ca = Authority::new("ca");
    for (serial, years, expected) in [
        (1, VALID, None),
        (1, EXPIRED, Some("expired on Jan  1 00:00:00 2001 +00:00")),
        (1, FUTURE, Some("is not valid until Jan  1 00:00:00 2199 +00:00")),
        (2, VALID, Some("has been revoked")),
    ] {
        let dir = ca.issue(serial, years);
        write(&dir, REVOKED, &ca.crl(1, &[2]));
        assert_eq!(load(&dir).certificate_fault().as_deref(), expected);
    }
}

#[tokio::test]
async fn uses_the_highest_crl_number_of_each_issuer() {
    let a = Authority::new("a");
    let b = Authority::new("b");
    let server = a.issue(1, VALID);
    write(&server, AUTHORITY, &(a.0.pem() + &b.0.pem()));
    // The older CRL suspends certificate 2, and the newer CRL no longer lists it.
    let mut lists = [a.crl(9, &[2]), b.crl(1, &[]), a.crl(256, &[3]), b.crl(2, &[4])];
    for _ in 0..2 {
        write(&server, REVOKED, &lists.concat());
        for (ca, serial, is_revoked) in [(&a, 2, false), (&a, 3, true), (&b, 3, false), (&b, 4, true)] {
            let client = ca.issue(serial, VALID);
            write(&client, AUTHORITY, &a.0.pem());
            let [error, _] = handshake(&load(&client), &load(&server)).await;
            assert_eq!((error.contains("revoked"), error.is_empty()), (is_revoked, !is_revoked), "{error}");
        }
        lists.reverse();
    }
}

#[tokio::test]
async fn an_invalid_file_does_not_block_reloading_the_others() {
    let _telemetry = crate::telemetry::start();
    let ca = Authority::new("ca");
    let [revoked_first, revoked_later, good] = [2, 3, 4].map(|serial| ca.issue(serial, VALID));
    let token = |name: &str| tokens::line(name, &[Role::Reader], name, &Default::default()) + "\n";
    let issuers = r#"[{"issuer": "i", "audience": "a", "keys": "keys.json", "grants": []}]"#;
    for broken in [AUTHORITY, CERTIFICATE, KEY, REVOKED, TOKENS, ISSUERS, "keys.json"] {
        let dir = ca.issue(1, VALID);
        write(&dir, REVOKED, &ca.crl(1, &[2]));
        write(&dir, TOKENS, &(token("ann") + &token("bob")));
        write(&dir, ISSUERS, issuers);
        write(&dir, "keys.json", r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AA"}]}"#);
        let server = load(&dir);
        assert!(server.identify_token("bob").is_ok());

        write(&dir, REVOKED, &ca.crl(2, &[2, 3]));
        write(&dir, TOKENS, &token("ann"));
        write(&dir, broken, &format!("invalid\n{}", token("ann")));
        drop(server.as_of(Duration::ZERO));
        assert!(server.identify_token("ann").is_ok() && server.identify_token("bob").is_err(), "{broken}");
        let is_revoked = async |client| handshake(&load(client), &server).await[0].contains("revoked");
        assert!(is_revoked(&revoked_first).await, "{broken}");
        assert_eq!(is_revoked(&revoked_later).await, broken != REVOKED, "{broken}");
        assert_eq!(handshake(&load(&good), &server).await, ["", ""], "{broken}");
        let metrics = crate::telemetry::text();
        let series = format!("heddle_credentials_reload_failures_total{{file=\"{broken}\"}}");
        assert!(metrics.contains(&series), "{metrics}");
    }
}

#[test]
fn a_new_token_works_directly_after_a_check_of_the_files() {
    let dir = Authority::new("ca").issue(1, VALID);
    let server = load(&dir);
    assert!(server.identify_token("ann").is_err());
    write(&dir, TOKENS, &tokens::line("ann", &[Role::Reader], "ann", &Default::default()));
    assert!(server.identify_token("ann").is_ok());
}
