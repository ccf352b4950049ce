//! Mutual TLS between real processes: who has no certificate of the cluster's authority gets
//! no word out of it.

use heddle_cli::local::{LocalCluster, LocalConfig, TLS_DIR};
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_tests::{page, program, run, three_replicas, until};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use tonic::Code;

async fn heddle(args: &[&str]) -> heddle_tests::Said {
    let mut command = Command::new(program());
    command.args(args);
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_mutual_tls_works_and_is_closed_to_others() {
    let dir = TempDir::new().unwrap();
    let tls = dir.path().join(TLS_DIR);
    let log = dir.path().join("who-did-what");
    let audit = vec![("HEDDLE_AUDIT".to_string(), text(&log).to_string())];
    let parts = ["replica-1", "replica-2", "replica-3", "replica-4", "coordinator"];
    let environment = parts.map(|part| (part.to_string(), audit.clone())).into();
    let config = LocalConfig { nodes: 1, tls: Some(tls.clone()), environment, ..three_replicas(dir.path()) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let in_dir = ["--cluster", text(dir.path())];
    heddle(&[&in_dir[..], &["record", "builtin", "--name", "guest"]].concat()).await.expect(0);
    heddle(&[&in_dir[..], &["replay", "guest"]].concat()).await.expect(0);
    // A part that comes back is let in again, and one that is new joins.
    cluster.kill("replica-2").await.unwrap();
    cluster.start_component("replica-2").unwrap();
    let (_, url) = cluster.add_replica(1).unwrap();
    heddle(&[&in_dir[..], &["replica", "add", &format!("4={url}")]].concat()).await.expect(0);

    let coordinator = cluster.file().coordinator;
    assert!(coordinator.starts_with("https://"), "{coordinator}");
    let get = ["get", "recordings"];
    let get_with = async |tls: &Path| {
        heddle(&[&["--tls", text(tls), "--cluster", &coordinator], &get[..]].concat()).await
    };
    get_with(&tls).await.expect(0);
    // No credentials; in clear; of another authority.
    let said = heddle(&[&["--cluster", &coordinator], &get[..]].concat()).await.expect(2);
    assert!(said.err.contains("--tls DIR"), "{}", said.err);
    let in_clear = coordinator.replace("https", "http");
    let said = heddle(&[&["--cluster", &in_clear], &get[..]].concat()).await.expect(7);
    assert!(said.err.contains("https://"), "{}", said.err);
    let (authority, other) = (dir.path().join("other-authority"), dir.path().join("other"));
    heddle(&["certificate", "--authority", text(&authority), text(&other)]).await.expect(0);
    let said = get_with(&other).await.expect(7);
    assert!(said.err.contains("certificate"), "{}", said.err);
    // Ours by its authority's file, so that only the server can refuse it.
    std::fs::copy(tls.join("ca.pem"), other.join("ca.pem")).unwrap();
    get_with(&other).await.expect(7);
    // A part with credentials does not talk in clear.
    let args =
        ["--tls", text(&tls), "serve", "coordinator", "--listen", "127.0.0.1:0", "--replica", &in_clear];
    let said = heddle(&args).await.expect(2);
    assert!(said.err.contains("in clear"), "{}", said.err);
    // A file that is none.
    std::fs::write(other.join("key.pem"), b"nothing").unwrap();
    let said = get_with(&other).await.expect(2);
    assert!(said.err.contains("key.pem"), "{}", said.err);
    roles(&cluster, dir.path()).await;
    every_method(&cluster, dir.path()).await;
    limits(&cluster, dir.path()).await;
    who_did_what(&log);
    renewal(&mut cluster, &tls).await;
    cluster.stop().await;
}

/// A certificate says what its holder may do.
async fn roles(cluster: &LocalCluster, dir: &Path) {
    let (authority, coordinator) = (dir.join(TLS_DIR).join("authority"), cluster.file().coordinator);
    let certificate = async |name: &str, more: &[&str]| {
        let out = dir.join(name);
        let authority = authority.to_str().unwrap();
        let args = [&["certificate", "--authority", authority], more, &[out.to_str().unwrap()]].concat();
        heddle(&args).await.expect(0);
        out
    };
    let run_as = async |who: &Path, args: &[&str]| {
        heddle(&[&["--tls", who.to_str().unwrap(), "--cluster", &coordinator], args].concat()).await
    };
    let reader = certificate("reader", &["--role", "reader"]).await;
    let recorder = certificate("recorder", &["--role", "recorder", "--role", "replayer"]).await;
    let operator = certificate("operator", &["--role", "operator"]).await;
    run_as(&recorder, &["record", "builtin", "--name", "guest"]).await.expect(0);
    run_as(&recorder, &["replay", "guest"]).await.expect(0);
    run_as(&reader, &["get", "recordings"]).await.expect(0);
    run_as(&reader, &["events", "guest", "-o", "name"]).await.expect(0);
    for (who, args, role) in [
        (&reader, &["record", "builtin", "--name", "other"][..], "recorder"),
        (&reader, &["replay", "guest"], "replayer"),
        (&recorder, &["delete", "recording", "guest"], "operator"),
        (&operator, &["replica", "drain", "3"], "admin"),
    ] {
        let said = run_as(who, args).await;
        assert!(
            said.code != 0 && said.err.contains(&format!("needs the role {role}")),
            "{args:?}: {}",
            said.err
        );
    }
    run_as(&operator, &["delete", "recording", "guest"]).await.expect(0);
    // Who shows nothing sees whether a part lives, and no more.
    let replica = &cluster.file().replicas[0];
    assert_eq!(page(&format!("{replica}/healthz"), None).await.0, 200);
    assert_eq!(page(&format!("{replica}/metrics"), None).await.0, 403);
    assert_eq!(page(&format!("{replica}/metrics"), Some(&reader)).await.0, 200);
}

/// Who is limited to some recordings sees and touches no others, whatever it knows of them.
async fn limits(cluster: &LocalCluster, dir: &Path) {
    let (tls, file) = (dir.join(TLS_DIR), cluster.file());
    let (authority, holder) = (tls.join("authority"), dir.join("holder"));
    std::fs::create_dir(&holder).unwrap();
    std::fs::copy(tls.join("ca.pem"), holder.join("ca.pem")).unwrap();
    let operator = ["--tls", text(&tls), "--cluster", &file.coordinator];
    for team in ["kernel", "firmware"] {
        let label = format!("team={team}");
        heddle(&[&operator[..], &["record", "builtin", "--name", team, "--label", &label]].concat())
            .await
            .expect(0);
    }
    let tokens = tls.join("tokens");
    let args = ["token", "--file", text(&tokens), "--role", "recorder", "--role", "replayer"];
    let said = heddle(&[&args[..], &["--only", "team=kernel", "ann"]].concat()).await.expect(0);
    std::fs::write(holder.join("token"), &said.out).unwrap();
    assert!(!std::fs::read_to_string(&tokens).unwrap().contains(said.out.trim()), "it is kept as a hash");
    heddle(&[&args[..], &["ann"]].concat()).await.expect(2);
    let as_ann = async |args: &[&str]| {
        heddle(&[&["--tls", text(&holder), "--cluster", &file.coordinator], args].concat()).await
    };
    // The parts read the file again by and by.
    until("the token to be known to all parts", async || {
        for _ in 0..6 {
            if as_ann(&["get", "recordings"]).await.code != 0 {
                return None;
            }
        }
        Some(())
    })
    .await;
    let listed = as_ann(&["get", "recordings", "-o", "name"]).await.expect(0).out;
    assert!(listed.contains("kernel") && !listed.contains("firmware"), "{listed}");
    as_ann(&["replay", "kernel"]).await.expect(0);
    as_ann(&["record", "builtin", "--name", "more", "--label", "team=kernel"]).await.expect(0);
    let said = as_ann(&["record", "builtin", "--name", "other"]).await;
    assert!(said.code != 0 && said.err.contains("limited to recordings with team=kernel"), "{}", said.err);
    let said = as_ann(&["scrub"]).await;
    assert!(said.code != 0 && said.err.contains("all recordings"), "{}", said.err);
    // By what it knows of another's recording: its id, and hashes of its blocks.
    let store = StoreClient::new(file.replicas.clone());
    let rows = store.list().await.unwrap();
    let row = |name: &str| {
        let manifest = rows.iter().map(|row| (row, Manifest::decode(&row.manifest).unwrap()));
        manifest.into_iter().find(|(_, manifest)| manifest.name == name).unwrap()
    };
    let ((theirs, manifest), (own, _)) = (row("firmware"), row("kernel"));
    let id = |row: &v1::RecordingRow| RecordingId::from_slice(&row.recording).unwrap().to_string();
    for args in
        [&["events", &id(theirs)][..], &["replay", &id(theirs)], &["describe", "recording", &id(theirs)]]
    {
        assert!(as_ann(args).await.code != 0, "{args:?}");
    }
    let certificate = dir.join("limited");
    let args = ["certificate", "--authority", text(&authority), "--role", "reader", "--only", "team=kernel"];
    heddle(&[&args[..], &[text(&certificate)]].concat()).await.expect(0);
    let root = theirs.snapshots.first().map_or_else(
        || panic!("{} has no snapshots", manifest.name),
        |snapshot| Hash::from_slice(&snapshot.root).unwrap(),
    );
    let asked = async |of: &v1::RecordingRow, hash: Hash| {
        let request = v1::BlockHashes { hashes: vec![hash.to_vec().into()], recording: of.recording.clone() };
        get_block(&file.replicas[0], &certificate, request).await
    };
    let own_root = Hash::from_slice(&own.snapshots[0].root).unwrap();
    assert_eq!(asked(own, own_root).await, "ok");
    assert!(asked(theirs, root).await.contains("limited to"), "of another's recording");
    if root != own_root {
        assert!(asked(own, root).await.contains("no block"), "by one's own recording");
    }
}

/// What a replica answers to a request for blocks.
async fn get_block(replica: &str, tls: &Path, request: v1::BlockHashes) -> String {
    match call(replica, "heddle.v1.LogStore/GetBlocks", tls, Some(request.encode_to_vec())).await {
        (Some(0), _) => "ok".into(),
        (_, message) => message,
    }
}

/// The status and message of a call, by curl: this process has credentials already.
async fn call(server: &str, method: &str, tls: &Path, request: Option<Vec<u8>>) -> (Option<u32>, String) {
    let mut command = Command::new("curl");
    command.args(["-sS", "--http2", "--max-time", "10", "-D", "-", "-o", "/dev/null", "-X", "POST"]);
    let mut message = vec![];
    if let Some(request) = request {
        message.push(0);
        message.extend((request.len() as u32).to_be_bytes());
        message.extend(request);
        command.args(["--data-binary", "@-"]);
    }
    command.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
    for (flag, file) in [("--cacert", "ca.pem"), ("--cert", "cert.pem"), ("--key", "key.pem")] {
        command.arg(flag).arg(tls.join(file));
    }
    command.arg(format!("{server}/{method}"));
    // Curl is not content with all streams that gRPC ends.
    let said = tokio::task::spawn_blocking(move || run(&mut command, &message)).await.unwrap();
    let field = |name: &str| {
        let line = said.out.lines().find_map(|line| line.strip_prefix(name));
        line.map(|value| value.trim().replace("%20", " "))
    };
    let status = field("grpc-status:").and_then(|status| status.parse().ok());
    (status, field("grpc-message:").unwrap_or_else(|| said.out.clone()))
}

/// Who may call what, as the page on roles has it. What is not here is the parts' own.
const ALLOWED: [(&str, &[&str], &str); 9] = [
    (
        "LogStore",
        &["reader", "recorder", "replayer", "operator", "admin"],
        "Get List Read GetBlocks Replicas ProbeArchive",
    ),
    ("LogStore", &["recorder", "operator", "admin"], "Open Append Seal Adopt AddSnapshot Label Delete"),
    ("LogStore", &["recorder", "replayer", "operator", "admin"], "PinBlocks PutBlocks FindBlocks PutPack"),
    (
        "LogStore",
        &["operator", "admin"],
        "Scrub MetaScan ListPacks ReadPacks SetArchived Shelve ArchiveObjects",
    ),
    ("LogStore", &["admin"], "SetMember"),
    (
        "Coordinator",
        &["reader", "recorder", "replayer", "operator", "admin"],
        "Jobs Watch Nodes Info Batches Results Notes Findings",
    ),
    ("Coordinator", &["recorder", "operator", "admin"], "Recording"),
    ("Coordinator", &["replayer", "operator", "admin"], "Submit Cancel Note AcceptFindings"),
    ("Coordinator", &["recorder", "replayer", "operator", "admin"], "SubmitBatch Console"),
];

/// Every role at every method.
async fn every_method(cluster: &LocalCluster, dir: &Path) {
    let (authority, file) = (dir.join(TLS_DIR).join("authority"), cluster.file());
    let methods = FileDescriptorSet::decode(heddle_proto::DESCRIPTORS).unwrap().file.into_iter();
    let methods = methods.flat_map(|file| file.service).flat_map(|service| {
        let name = service.name.unwrap();
        service.method.into_iter().map(move |method| (name.clone(), method.name.unwrap()))
    });
    let methods: Vec<(String, String)> = methods.filter(|(service, _)| service != "Node").collect();
    assert!(methods.len() > 40, "{methods:?}");
    for role in ["reader", "recorder", "replayer", "operator", "admin"] {
        let out = dir.join(format!("only-{role}"));
        let args = ["certificate", "--authority", text(&authority), "--role", role, text(&out)];
        heddle(&args).await.expect(0);
        for (service, method) in &methods {
            let server = if service == "Coordinator" { &file.coordinator } else { &file.replicas[0] };
            // No message does nothing where it is let in; and curl loses an answer that comes before it has sent all.
            let path = format!("heddle.v1.{service}/{method}");
            let (status, said) = call(server, &path, &out, None).await;
            let is_allowed = ALLOWED.iter().any(|(of, roles, names)| {
                of == service && roles.contains(&role) && names.split(' ').any(|name| name == method)
            });
            let is_refused = status == Some(Code::PermissionDenied as u32) && said.contains("needs the role");
            assert_eq!(is_refused, !is_allowed, "{role} at {service}/{method}: {status:?} {said}");
        }
    }
}

/// A line for what each user did, and none for the parts.
fn who_did_what(log: &Path) {
    let text = std::fs::read_to_string(log).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |who: &str, method: &str, outcome: &str| {
        lines.iter().any(|line| {
            line["who"] == who
                && line["method"] == method
                && line["outcome"].as_str().unwrap().starts_with(outcome)
                && (outcome != "ok" || line["what"].is_string())
        })
    };
    assert!(has("ann", "LogStore/Open", "ok") && has("ann", "Coordinator/Submit", "ok"), "{text}");
    assert!(has("reader", "LogStore/FindBlocks", "PermissionDenied"), "{text}");
    assert!(has("operator", "LogStore/Delete", "ok"), "{text}");
    assert!(lines.iter().all(|line| line["unix_ms"].as_u64() > Some(0)));
    // Users were refused it; the nodes, which lease all the time, are parts.
    assert!(!lines.iter().any(|line| line["method"] == "Coordinator/Lease" && line["outcome"] == "ok"));
}

/// Each part's files are replaced under load: the next connections have what they hold then.
async fn renewal(cluster: &mut LocalCluster, tls: &Path) {
    let authority = tls.join("authority");
    let store = StoreClient::new(cluster.file().replicas);
    let serial = |text: &str| text.lines().find(|line| line.starts_with("serial=")).unwrap().to_string();
    let address = cluster.file().replicas[0].replace("https://", "");
    let shown = async || {
        let mut command = Command::new("sh");
        let script = format!(
            "openssl s_client -connect {address} </dev/null 2>/dev/null | openssl x509 -noout -serial"
        );
        command.args(["-c", &script]);
        serial(&tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap().out)
    };
    let before = shown().await;
    let args = ["certificate", "--authority", authority.to_str().unwrap(), "--host", "localhost", "--host"];
    heddle(&[&args[..], &["127.0.0.1", tls.to_str().unwrap()]].concat()).await.expect(0);
    let mut asked = 0;
    until("the new certificate to be shown", async || {
        store.list().await.unwrap();
        asked += 1;
        (shown().await != before).then_some(())
    })
    .await;
    assert!(asked > 0);
    // A part that comes back is let in by the others, which were not started again.
    cluster.kill("replica-2").await.unwrap();
    cluster.start_component("replica-2").unwrap();
    until("all replicas", async || {
        let rows = store.replicas().await;
        rows.iter().all(|row| row.role != "unreachable").then_some(())
    })
    .await;
}
