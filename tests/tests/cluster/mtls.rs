//! Tests mutual TLS between real processes: a client without a certificate from the cluster's CA is refused,
//! and other clients are limited to their roles and label scopes.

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

async fn heddle(args: &[&str]) -> heddle_tests::CommandOutput {
    let mut command = Command::new(program());
    command.args(args);
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_admits_only_authorized_clients() {
    let dir = TempDir::new().unwrap();
    let tls = dir.path().join(TLS_DIR);
    let log = dir.path().join("audit.log");
    let audit = vec![("HEDDLE_AUDIT".to_string(), text(&log).to_string())];
    let components = ["replica-1", "replica-2", "replica-3", "replica-4", "coordinator"];
    let environment = components.map(|component| (component.to_string(), audit.clone())).into();
    let config = LocalConfig { nodes: 1, tls: Some(tls.clone()), environment, ..three_replicas(dir.path()) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let in_dir = ["--cluster", text(dir.path())];
    heddle(&[&in_dir[..], &["record", "builtin", "--name", "guest"]].concat()).await.expect(0);
    heddle(&[&in_dir[..], &["replay", "guest"]].concat()).await.expect(0);
    // A restarted replica can reconnect, and a new replica can join.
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
    // Refuse a client without credentials, a plaintext client, and a certificate from another CA.
    let output = heddle(&[&["--cluster", &coordinator], &get[..]].concat()).await.expect(2);
    assert!(output.err.contains("--tls DIR"), "{}", output.err);
    let plaintext = coordinator.replace("https", "http");
    let output = heddle(&[&["--cluster", &plaintext], &get[..]].concat()).await.expect(7);
    assert!(output.err.contains("https://"), "{}", output.err);
    let authority = dir.path().join("other-authority");
    let other = dir.path().join("other");
    heddle(&["certificate", "--authority", text(&authority), text(&other)]).await.expect(0);
    let output = get_with(&other).await.expect(7);
    assert!(output.err.contains("certificate"), "{}", output.err);
    // Make the client trust the cluster's CA, so that the refusal must come from the server.
    std::fs::copy(tls.join("ca.pem"), other.join("ca.pem")).unwrap();
    get_with(&other).await.expect(7);
    // A component that has credentials refuses to connect in plaintext.
    let args =
        ["--tls", text(&tls), "serve", "coordinator", "--listen", "127.0.0.1:0", "--replica", &plaintext];
    let output = heddle(&args).await.expect(2);
    assert!(output.err.contains("is unencrypted"), "{}", output.err);
    // An invalid key file is named in the error.
    std::fs::write(other.join("key.pem"), b"nothing").unwrap();
    let output = get_with(&other).await.expect(2);
    assert!(output.err.contains("key.pem"), "{}", output.err);
    check_roles(&cluster, dir.path()).await;
    check_every_method(&cluster, dir.path()).await;
    check_label_scopes(&cluster, dir.path()).await;
    check_audit_log(&log);
    check_renewal(&mut cluster, &tls).await;
    cluster.stop().await;
}

/// Checks that the roles in a certificate decide which commands its holder may run.
async fn check_roles(cluster: &LocalCluster, dir: &Path) {
    let authority = dir.join(TLS_DIR).join("authority");
    let coordinator = cluster.file().coordinator;
    let certificate = async |name: &str, more: &[&str]| {
        let out = dir.join(name);
        let authority = authority.to_str().unwrap();
        let args = [&["certificate", "--authority", authority], more, &[out.to_str().unwrap()]].concat();
        heddle(&args).await.expect(0);
        out
    };
    let run_as = async |user: &Path, args: &[&str]| {
        heddle(&[&["--tls", user.to_str().unwrap(), "--cluster", &coordinator], args].concat()).await
    };
    let reader = certificate("reader", &["--role", "reader"]).await;
    let recorder = certificate("recorder", &["--role", "recorder", "--role", "replayer"]).await;
    let operator = certificate("operator", &["--role", "operator"]).await;
    run_as(&recorder, &["record", "builtin", "--name", "guest"]).await.expect(0);
    run_as(&recorder, &["replay", "guest"]).await.expect(0);
    run_as(&reader, &["get", "recordings"]).await.expect(0);
    run_as(&reader, &["events", "guest", "-o", "name"]).await.expect(0);
    for (user, args, role) in [
        (&reader, &["record", "builtin", "--name", "other"][..], "recorder"),
        (&reader, &["replay", "guest"], "replayer"),
        (&recorder, &["delete", "recording", "guest"], "operator"),
        (&operator, &["replica", "drain", "3"], "admin"),
    ] {
        let output = run_as(user, args).await;
        assert!(
            output.code != 0 && output.err.contains(&format!("needs the role {role}")),
            "{args:?}: {}",
            output.err
        );
    }
    run_as(&operator, &["delete", "recording", "guest"]).await.expect(0);
    // An unauthenticated client can read `/healthz`, but not `/metrics`.
    let replica = &cluster.file().replicas[0];
    assert_eq!(page(&format!("{replica}/healthz"), None).await.0, 200);
    assert_eq!(page(&format!("{replica}/metrics"), None).await.0, 403);
    assert_eq!(page(&format!("{replica}/metrics"), Some(&reader)).await.0, 200);
}

/// Checks that a label-scoped user cannot list or access other recordings, even by id or block hash.
async fn check_label_scopes(cluster: &LocalCluster, dir: &Path) {
    let tls = dir.join(TLS_DIR);
    let file = cluster.file();
    let authority = tls.join("authority");
    let holder = dir.join("holder");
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
    let output = heddle(&[&args[..], &["--only", "team=kernel", "ann"]].concat()).await.expect(0);
    std::fs::write(holder.join("token"), &output.out).unwrap();
    assert!(
        !std::fs::read_to_string(&tokens).unwrap().contains(output.out.trim()),
        "the token must be stored only as a hash"
    );
    heddle(&[&args[..], &["ann"]].concat()).await.expect(2);
    let as_ann = async |args: &[&str]| {
        heddle(&[&["--tls", text(&holder), "--cluster", &file.coordinator], args].concat()).await
    };
    // The components reload the token file periodically.
    until("all components to accept the token", async || {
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
    let output = as_ann(&["record", "builtin", "--name", "other"]).await;
    assert!(
        output.code != 0
            && output.err.contains("limited to recordings with team=kernel; pass --label team=kernel"),
        "{}",
        output.err
    );
    let output = as_ann(&["scrub"]).await;
    assert!(output.code != 0 && output.err.contains("all recordings"), "{}", output.err);
    // Try to access another team's recording by its id and by the hashes of its blocks.
    let store = StoreClient::new(file.replicas.clone());
    let rows = store.list().await.unwrap();
    let row = |name: &str| {
        let manifest = rows.iter().map(|row| (row, Manifest::decode(&row.manifest).unwrap()));
        manifest.into_iter().find(|(_, manifest)| manifest.name == name).unwrap()
    };
    let (theirs, manifest) = row("firmware");
    let (own, _) = row("kernel");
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
    let requested = async |recording: &v1::RecordingRow, hash: Hash| {
        let request =
            v1::BlockHashes { hashes: vec![hash.to_vec().into()], recording: recording.recording.clone() };
        get_block(&file.replicas[0], &certificate, request).await
    };
    let own_root = Hash::from_slice(&own.snapshots[0].root).unwrap();
    assert_eq!(requested(own, own_root).await, "ok");
    assert!(
        requested(theirs, root).await.contains("limited to"),
        "a block was readable through another team's recording"
    );
    if root != own_root {
        assert!(
            requested(own, root).await.contains("no block"),
            "another team's block was readable through the user's own recording"
        );
    }
}

/// Requests blocks from a replica. Returns "ok" or the error message.
async fn get_block(replica: &str, tls: &Path, request: v1::BlockHashes) -> String {
    match call(replica, "heddle.v1.LogStore/GetBlocks", tls, Some(request.encode_to_vec())).await {
        (Some(0), _) => "ok".into(),
        (_, message) => message,
    }
}

/// Makes a gRPC call, and returns its status and message. It uses curl because a process can have only one
/// set of credentials.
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
    // Ignore the exit code, because curl reports an error for some of the ways in which gRPC ends a stream.
    let output = tokio::task::spawn_blocking(move || run(&mut command, &message)).await.unwrap();
    let field = |name: &str| {
        let line = output.out.lines().find_map(|line| line.strip_prefix(name));
        line.map(|value| value.trim().replace("%20", " "))
    };
    let status = field("grpc-status:").and_then(|status| status.parse().ok());
    (status, field("grpc-message:").unwrap_or_else(|| output.out.clone()))
}

/// The documented permissions: a service, some roles, and the methods that they may call. Only the cluster's
/// components may call the other methods.
const ALLOWED: [(&str, &[&str], &str); 13] = [
    (
        "LogStore",
        &["reader", "recorder", "replayer", "operator", "admin"],
        "Get GetMany List Search Read GetBlocks Replicas ProbeArchive",
    ),
    ("LogStore", &["recorder", "operator", "admin"], "Open Append Seal Adopt AddSnapshot Label Delete"),
    ("LogStore", &["recorder", "replayer", "operator", "admin"], "PinBlocks PutBlocks FindBlocks PutPack"),
    (
        "LogStore",
        &["operator", "admin"],
        "Scrub MetaScan MetaGet Locate ListPacks ReadPacks SetArchived Shelve ArchiveObjects",
    ),
    ("LogStore", &["admin"], "SetMember"),
    (
        "Coordinator",
        &["reader", "recorder", "replayer", "operator", "admin"],
        "Jobs Watch Nodes Info Batches Results Notes Findings",
    ),
    ("Coordinator", &["recorder", "operator", "admin"], "Recording"),
    ("Coordinator", &["replayer", "operator", "admin"], "Cancel Note AcceptFindings"),
    ("Coordinator", &["recorder", "replayer", "operator", "admin"], "Submit SubmitBatch Console"),
    ("Tunnel", &["reader", "recorder", "replayer", "operator", "admin"], "OpenTunnel"),
    ("Queries", &["reader", "recorder", "replayer", "operator", "admin"], "Query"),
    ("Policies", &["reader", "recorder", "replayer", "operator", "admin"], "ListPolicies"),
    ("Policies", &["operator", "admin"], "SetPolicy PlanPolicy ChangePolicy"),
];

/// Calls every gRPC method with every role, and compares the result with [`ALLOWED`].
async fn check_every_method(cluster: &LocalCluster, dir: &Path) {
    let authority = dir.join(TLS_DIR).join("authority");
    let file = cluster.file();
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
            // Send no request message, so that a permitted call has no effect. Also, curl loses a response
            // that arrives before it has sent the whole request.
            let path = format!("heddle.v1.{service}/{method}");
            let (status, output) = call(server, &path, &out, None).await;
            let is_allowed = ALLOWED.iter().any(|(allowed_service, roles, names)| {
                allowed_service == service
                    && roles.contains(&role)
                    && names.split(' ').any(|name| name == method)
            });
            let is_refused =
                status == Some(Code::PermissionDenied as u32) && output.contains("needs the role");
            assert_eq!(is_refused, !is_allowed, "{role} at {service}/{method}: {status:?} {output}");
        }
    }
}

/// Checks that the audit log has the users' calls, and not those of the cluster's components.
fn check_audit_log(log: &Path) {
    let text = std::fs::read_to_string(log).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |user: &str, method: &str, outcome: &str| {
        lines.iter().any(|line| {
            line["who"] == user
                && line["method"] == method
                && line["outcome"].as_str().unwrap().starts_with(outcome)
                && (outcome != "ok" || line["what"].is_string())
        })
    };
    assert!(has("ann", "LogStore/Open", "ok") && has("ann", "Coordinator/Submit", "ok"), "{text}");
    assert!(has("reader", "LogStore/FindBlocks", "PermissionDenied"), "{text}");
    assert!(has("operator", "LogStore/Delete", "ok"), "{text}");
    assert!(lines.iter().all(|line| line["unix_ms"].as_u64() > Some(0)));
    // The log must contain no successful `Lease` call. The nodes' calls succeed but are not audited, and the
    // users' calls were refused.
    assert!(!lines.iter().any(|line| line["method"] == "Coordinator/Lease" && line["outcome"] == "ok"));
}

/// Replaces the certificate files of a running cluster, and checks that new connections use the new
/// certificate.
async fn check_renewal(cluster: &mut LocalCluster, tls: &Path) {
    let authority = tls.join("authority");
    let store = StoreClient::new(cluster.file().replicas);
    let serial = |text: &str| text.lines().find(|line| line.starts_with("serial=")).unwrap().to_string();
    let address = cluster.file().replicas[0].replace("https://", "");
    let served_serial = async || {
        let mut command = Command::new("sh");
        let script = format!(
            "openssl s_client -connect {address} </dev/null 2>/dev/null | openssl x509 -noout -serial"
        );
        command.args(["-c", &script]);
        serial(&tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap().out)
    };
    let before = served_serial().await;
    let args = ["certificate", "--authority", authority.to_str().unwrap(), "--host", "localhost", "--host"];
    heddle(&[&args[..], &["127.0.0.1", tls.to_str().unwrap()]].concat()).await.expect(0);
    let mut requested = 0;
    until("the new certificate to be served", async || {
        store.list().await.unwrap();
        requested += 1;
        (served_serial().await != before).then_some(())
    })
    .await;
    assert!(requested > 0);
    // The other replicas, which kept running, accept a restarted replica.
    cluster.kill("replica-2").await.unwrap();
    cluster.start_component("replica-2").unwrap();
    until("all replicas to be reachable", async || {
        let rows = store.replicas().await;
        rows.iter().all(|row| row.role != "unreachable").then_some(())
    })
    .await;
}
