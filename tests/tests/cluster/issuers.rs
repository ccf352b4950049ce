//! Tests that a component fetches the keys of token issuers, and the metrics about its credentials.

use crate::external_server::{Replica, add_tls, credentials, serve};
use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Redirect};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use heddle_link::tls::Credentials;
use heddle_tests::{page, program, run, until};
use parking_lot::Mutex;
use rcgen::{KeyPair, date_time_ymd};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;
use tempfile::TempDir;

const DISCOVERY: &str = "/.well-known/openid-configuration";

/// A signing key and its id.
struct Key(&'static str, KeyPair);

impl Key {
    fn new(id: &'static str) -> Key {
        Key(id, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
    }

    fn token(&self, issuer: &str) -> String {
        // A component must ignore `jku`, the URL of the key set according to the token itself.
        let header = json!({ "alg": "ES256", "kid": self.0, "jku": format!("{issuer}/from-token") });
        let claims = json!({ "iss": issuer, "aud": "heddle", "sub": "job", "exp": u32::MAX });
        let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let random = SystemRandom::new();
        let key =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &self.1.serialize_der(), &random)
                .unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(key.sign(&random, message.as_bytes()).unwrap()))
    }

    /// Returns a key set that contains only this key.
    fn set(&self) -> Value {
        let part = |from| URL_SAFE_NO_PAD.encode(&self.1.public_key_raw()[from..from + 32]);
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "kid": self.0, "x": part(1), "y": part(33) }] })
    }
}

/// A web server for issuers, and the credentials directory of a component.
struct Setup {
    dir: TempDir,
    tls: PathBuf,
    url: String,
    plain_url: String,
    /// The document at each path. A string is the target of a redirect, and other paths fail.
    documents: Arc<Mutex<BTreeMap<String, Value>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Setup {
    async fn new() -> Setup {
        let dir = TempDir::new().unwrap();
        let tls = credentials(dir.path(), "component");
        let server = credentials(dir.path(), "issuer");
        std::fs::copy(server.join("ca.pem"), tls.join("issuer-ca.pem")).unwrap();
        let documents: Arc<Mutex<BTreeMap<String, Value>>> = Arc::default();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let served = documents.clone();
        let log = requests.clone();
        let answer = move |uri: Uri| {
            log.lock().push(uri.path().into());
            std::future::ready(match served.lock().get(uri.path()) {
                Some(Value::String(target)) => Redirect::temporary(target).into_response(),
                Some(document) => document.to_string().into_response(),
                None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
            })
        };
        let plain_url = serve(Router::new().fallback(answer)).await;
        let url = add_tls(&plain_url, &server, false).await;
        Setup { dir, tls, url, plain_url, documents, requests }
    }

    fn publish(&self, path: &str, document: Value) {
        self.documents.lock().insert(path.into(), document);
    }

    /// Writes `issuers.json`. Each entry gets an audience and a grant.
    fn configure(&self, mut entries: Value) {
        for entry in entries.as_array_mut().unwrap() {
            entry["audience"] = json!("heddle");
            entry["grants"] = json!([{ "claims": { "sub": "job" }, "roles": ["reader"] }]);
        }
        std::fs::write(self.tls.join("issuers.json"), entries.to_string()).unwrap();
    }

    async fn start(&self) -> Replica {
        let replica =
            Replica::start(Command::new(program()).arg("--tls").arg(&self.tls), self.dir.path(), "https");
        let url = format!("{}/healthz", replica.url);
        until("the replica to start", async || (page(&url, None).await.0 == 200).then_some(())).await;
        replica
    }

    /// Waits until the replica reports the series with a value that satisfies `is_expected`.
    async fn metric(&self, replica: &Replica, series: &str, is_expected: impl Fn(Option<f64>) -> bool) {
        until(series, async || {
            let (status, text) = page(&format!("{}/metrics", replica.url), Some(&self.tls)).await;
            let value = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
            (status == 200 && is_expected(value)).then_some(())
        })
        .await;
    }

    async fn failed_fetch(&self, replica: &Replica, issuer: &str) {
        let series = format!("heddle_issuer_key_fetch_failures_total{{issuer=\"{issuer}\"}}");
        self.metric(replica, &series, |failures| failures >= Some(1.0)).await;
    }
}

/// Requests the metrics with a token. Returns the reason if the request is refused.
async fn refusal(replica: &Replica, token: &str) -> Option<String> {
    let mut command = Command::new("curl");
    // The name of the scheme is case-insensitive.
    command.args(["-sk", "-w", "%{http_code}", "-H", &format!("Authorization: bearer {token}")]);
    command.arg(format!("{}/metrics", replica.url));
    let output = tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap().expect(0);
    (!output.out.ends_with("200")).then_some(output.out)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_key_works_at_the_first_request() {
    let setup = Setup::new().await;
    let issuer = &setup.url;
    let old = Key::new("old");
    let new = Key::new("new");
    setup.configure(json!([{ "issuer": issuer, "discovery": true, "ca_file": "issuer-ca.pem" }]));
    // The component starts while the issuer is down.
    let replica = setup.start().await;
    setup.failed_fetch(&replica, issuer).await;
    setup.publish(DISCOVERY, json!({ "issuer": issuer, "jwks_uri": format!("{issuer}/keys") }));
    setup.publish("/keys", old.set());
    assert_eq!(refusal(&replica, &old.token(issuer)).await, None);

    setup.publish("/keys", new.set());
    setup.requests.lock().clear();
    let token = new.token(issuer);
    let concurrent = tokio::join!(refusal(&replica, &token), refusal(&replica, &token));
    assert_eq!(concurrent, (None, None));
    assert!(refusal(&replica, &new.token(&format!("{issuer}/unlisted"))).await.is_some());
    assert_eq!(*setup.requests.lock(), [DISCOVERY, "/keys"]);

    // The old key is withdrawn, and its tokens cause a limited number of fetches.
    setup.requests.lock().clear();
    let start = Instant::now();
    for _ in 0..10 {
        assert!(refusal(&replica, &old.token(issuer)).await.unwrap().contains("not known"));
    }
    let fetches = setup.requests.lock().len() as u64 / 2;
    assert!(fetches <= 4 + start.elapsed().as_secs() / 5, "{fetches} fetches");
}

#[tokio::test(flavor = "multi_thread")]
async fn fetched_keys_outlast_an_outage_but_not_their_withdrawal() {
    let setup = Setup::new().await;
    let key = Key::new("key");
    let url = format!("{}/keys", setup.url);
    setup.publish("/keys", key.set());
    setup.configure(
        json!([{ "issuer": "ci", "jwks_uri": url, "ca_file": "issuer-ca.pem", "refresh_seconds": 1 }]),
    );
    let replica = setup.start().await;
    let token = key.token("ci");
    assert_eq!(refusal(&replica, &token).await, None);

    setup.publish("/keys", json!({ "error": "maintenance" }));
    setup.failed_fetch(&replica, "ci").await;
    // An unknown token reloads the changed directory, which must keep the fetched keys.
    std::fs::write(setup.tls.join("tokens"), "").unwrap();
    assert!(
        refusal(&replica, &Key::new("other").token("ci")).await.unwrap().contains("cannot fetch the keys")
    );
    assert_eq!(refusal(&replica, &token).await, None);
    assert_eq!(replica.log().matches("cannot fetch the keys").count(), 1, "{}", replica.log());

    setup.publish("/keys", json!({ "keys": [] }));
    until("the withdrawn key to be dropped", async || refusal(&replica, &token).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_from_an_unsafe_source_are_not_used() {
    let setup = Setup::new().await;
    let key = Key::new("key");
    let keys = format!("{}/keys", setup.url);
    let plain_keys = format!("{}/keys", setup.plain_url);
    let mut large = key.set();
    large["padding"] = json!("x".repeat(1 << 20));
    setup.publish("/keys", key.set());
    setup.publish("/large", large);
    setup.publish("/moved", json!(keys));
    setup.publish("/downgrade", json!(plain_keys));
    let at = |path: &str| format!("{}/{path}", setup.url);
    // The issuer, the name in its discovery document, its key set, the trusted CA, and the expected error.
    let cases = [
        ("good/", "good/", at("moved"), "issuer-ca.pem", None),
        ("renamed", "other", keys.clone(), "issuer-ca.pem", Some("a different issuer")),
        ("plain", "plain", plain_keys.clone(), "issuer-ca.pem", Some("is not an https URL")),
        ("redirect", "redirect", at("downgrade"), "issuer-ca.pem", Some("redirect")),
        ("big", "big", at("large"), "issuer-ca.pem", Some("is larger than")),
        ("untrusted", "untrusted", keys.clone(), "ca.pem", Some("invalid peer certificate")),
    ];
    let entries = cases.iter().map(|(issuer, name, keys, ca, _)| {
        let path = format!("/{}{DISCOVERY}", issuer.trim_end_matches('/'));
        setup.publish(&path, json!({ "issuer": at(name), "jwks_uri": keys }));
        json!({ "issuer": at(issuer), "discovery": true, "ca_file": ca })
    });
    setup.configure(entries.collect());
    let replica = setup.start().await;
    for (issuer, .., error) in cases {
        assert_eq!(refusal(&replica, &key.token(&at(issuer))).await.is_some(), error.is_some(), "{issuer}");
        let log = replica.log();
        let logged = log.lines().find_map(|line| line.split_once(&format!("issuer {}: ", at(issuer))));
        assert_eq!(
            logged.is_some_and(|(_, cause)| error.is_none_or(|error| cause.contains(error))),
            error.is_some(),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_an_invalid_key_source() {
    let setup = Setup::new().await;
    let secure = &setup.url;
    let plain = &setup.plain_url;
    for (entry, expected) in [
        (json!({ "issuer": secure }), "set exactly one of"),
        (json!({ "issuer": secure, "discovery": true, "keys": "keys.json" }), "set exactly one of"),
        (json!({ "issuer": plain, "discovery": true }), "needs an https URL"),
        (json!({ "issuer": secure, "jwks_uri": plain }), "is not an https URL"),
        (json!({ "issuer": secure, "keys": "keys.json", "ca_file": "ca.pem" }), "need \"discovery\""),
        (json!({ "issuer": secure, "discovery": true, "ca_file": "missing.pem" }), "missing.pem"),
        (json!({ "issuer": secure, "discovery": true, "refresh_seconds": 0 }), "nonzero"),
    ] {
        setup.configure(json!([entry]));
        let error = Credentials::load(&setup.tls).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_the_earliest_expiry_of_each_file() {
    let setup = Setup::new().await;
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(2001, 1, 1);
    let old_ca = rcgen::CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();
    let crl = |number: u64, year| {
        let params = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2000, 1, 1),
            next_update: date_time_ymd(year, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(&old_ca).unwrap().pem().unwrap()
    };
    let ca = std::fs::read_to_string(setup.tls.join("ca.pem")).unwrap();
    std::fs::write(setup.tls.join("ca.pem"), ca + &old_ca.pem()).unwrap();
    // The superseded CRL does not count.
    std::fs::write(setup.tls.join("crl.pem"), crl(1, 2002) + &crl(2, 2100)).unwrap();
    let replica = setup.start().await;
    let series = |file| format!("heddle_certificate_expiry_timestamp_seconds{{file=\"{file}\"}}");
    let start_of = |year| Some(date_time_ymd(year, 1, 1).unix_timestamp() as f64);
    setup.metric(&replica, &series("ca.pem"), |time| time == start_of(2001)).await;
    setup.metric(&replica, &series("crl.pem"), |time| time == start_of(2100)).await;
    // The start belongs to the certificate or CRL that expires first. 1975 is the default of rcgen.
    let start = |file| format!("heddle_certificate_start_timestamp_seconds{{file=\"{file}\"}}");
    setup.metric(&replica, &start("ca.pem"), |time| time == start_of(1975)).await;
    setup.metric(&replica, &start("crl.pem"), |time| time == start_of(2000)).await;
    let days_left = |time: f64| (time - heddle_link::clock::unix_ms() as f64 / 1000.0) / 86_400.0;
    setup
        .metric(&replica, &series("cert.pem"), |time| {
            time.is_some_and(|time| days_left(time).round() == 365.0)
        })
        .await;

    std::fs::remove_file(setup.tls.join("crl.pem")).unwrap();
    until("the series of the deleted CRL to disappear", async || {
        // An unknown token makes the component reload its files early.
        refusal(&replica, "unknown").await;
        let (status, text) = page(&format!("{}/metrics", replica.url), Some(&setup.tls)).await;
        (status == 200 && !text.contains(&series("crl.pem"))).then_some(())
    })
    .await;
}
