//! Certificates that expire while replicas hold open connections to each other.

use heddle_cli::local::certificates::issue;
use heddle_link::tls::{AUTHORITY, CERTIFICATE, Credentials, KEY};
use heddle_proto::v1;
use heddle_proto::wire::ReplicaRole;
use heddle_store::StoreClient;
use heddle_tests::stores::free_port;
use heddle_tests::{Child, new_id, program, until};
use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};
use std::fs::{read_to_string, write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const HOST: &str = "127.0.0.1";

/// Replaces the certificate in `dir` with one that expires at `expiry`.
fn shorten(authority: &Path, dir: &Path, expiry: SystemTime) {
    let key = |path: &Path| KeyPair::from_pem(&read_to_string(path).unwrap()).unwrap();
    let ca = read_to_string(authority.join(AUTHORITY)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&ca, key(&authority.join("ca-key.pem"))).unwrap();
    let mut params = CertificateParams::new([HOST.to_string()]).unwrap();
    params.not_after = date_time_ymd(1970, 1, 1) + expiry.duration_since(UNIX_EPOCH).unwrap();
    write(dir.join(CERTIFICATE), params.signed_by(&key(&dir.join(KEY)), &issuer).unwrap().pem()).unwrap();
}

/// Returns the leader of each shard, if all shards have one among these replicas.
fn leaders(rows: &[v1::ReplicaRow]) -> Option<Vec<u64>> {
    let led = rows
        .iter()
        .flat_map(|row| row.shards.iter().filter(|shard| shard.role == ReplicaRole::Leader).map(|_| row.id));
    let led: Vec<u64> = led.collect();
    (led.len() > 1 && Some(led.len()) == rows.iter().map(|row| row.shards.len()).max()).then_some(led)
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_expired_certificate_is_replaced_and_rejoins_after_renewal() {
    let dir = tempfile::tempdir().unwrap();
    let authority = dir.path().join("ca");
    let tls = |id: u64| dir.path().join(format!("tls-{id}"));
    let renew = |id| issue(&authority, &tls(id), &[HOST.into()], &[], 1).unwrap();
    (0..=3).for_each(renew);
    Credentials::load(&tls(0)).unwrap().adopt();

    // All connections between the replicas start with certificates that are about to expire.
    let expiry = SystemTime::now() + Duration::from_secs(5);
    let addresses = [(); 3].map(|()| format!("{HOST}:{}", free_port()));
    let urls = addresses.clone().map(|address| format!("https://{address}"));
    let start = |(id, address): (u64, &String)| {
        shorten(&authority, &tls(id), expiry);
        let mut command = Command::new(program());
        command.arg("--tls").arg(tls(id)).args([
            "serve",
            "storage",
            "--id",
            &id.to_string(),
            "--listen",
            address,
        ]);
        command.arg("--dir").arg(dir.path().join(format!("replica-{id}")));
        for (id, url) in (1..).zip(&urls) {
            command.args(["--peer", &format!("{id}={url}")]);
        }
        Child::spawn(&mut command)
    };
    let _replicas: Vec<Child> = (1..).zip(&addresses).map(start).collect();
    let client = StoreClient::new(urls.to_vec());
    let expired = until("a leader", async || {
        // On an overloaded machine the certificates may expire before the first election.
        let fallback = (SystemTime::now() > expiry).then_some(1);
        leaders(&client.replicas().await).map(|leaders| leaders[0]).or(fallback)
    })
    .await;
    (1..=3).filter(|id| *id != expired).for_each(renew);

    let is_reachable = |row: &v1::ReplicaRow| row.role != ReplicaRole::Unreachable;
    until("the renewed replicas to lead all shards", async || {
        let rows: Vec<_> = client.replicas().await.into_iter().filter(is_reachable).collect();
        leaders(&rows).filter(|_| rows.len() == 2 && rows.iter().all(|row| row.id != expired))
    })
    .await;
    let recording = new_id();
    let manifest = br#"{"name":"after-expiry","created_unix_ms":1,"labels":{}}"#;
    client.open(recording, b"writer", manifest, false).await.unwrap();

    let applied = |rows: &[v1::ReplicaRow], id: u64| {
        let row = rows.iter().find(|row| row.id == id && is_reachable(row))?;
        Some(row.shards.iter().map(|shard| shard.applied).collect::<Vec<_>>())
    };
    renew(expired);
    until("the renewed replica to catch up", async || {
        let rows = client.replicas().await;
        (applied(&rows, expired)? == applied(&rows, expired % 3 + 1)?).then_some(())
    })
    .await;
    client.get(recording).await.unwrap();
}
