//! Tests what a rolling update relies on: `/availablez`, standbys that forward, and advertised addresses.

use heddle_proto::v1;
use heddle_tests::stores::free_port;
use heddle_tests::{Child, CommandOutput, Processes, new_id, page, pages, program, run, until};
use rustix::process::Signal;
use std::fs::File;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A directory in which servers and clients run, with one storage replica.
struct Site {
    store: Option<Server>,
    dir: TempDir,
    has_tls: bool,
}

/// A server process, which is killed when it is dropped.
struct Server {
    child: Child,
    port: u16,
    url: String,
}

impl Site {
    /// With TLS, all servers share a certificate that has no IP address, as in the Helm chart.
    async fn start(has_tls: bool) -> Site {
        let mut site = Site { store: None, dir: TempDir::new().unwrap(), has_tls: false };
        if has_tls {
            site.heddle("certificate --ca-dir ca --host localhost --host cluster.test tls").await.expect(0);
            site.has_tls = true;
        }
        let port = free_port();
        let line = format!("storage --id 1 --dir store --shards 1 --peer 1={}", site.url(port));
        site.store = Some(site.serve("127.0.0.1", port, &line));
        site
    }

    fn url(&self, port: u16) -> String {
        format!("{}://localhost:{port}", if self.has_tls { "https" } else { "http" })
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program());
        command.current_dir(self.dir.path()).env("XDG_DATA_HOME", self.dir.path()).args(line.split(' '));
        // A node that is killed while it runs a guest leaves temporary files behind.
        command.env("TMPDIR", self.dir.path());
        if self.has_tls && !line.contains("--tls ") {
            command.args(["--tls", "tls"]);
        }
        command
    }

    async fn heddle(&self, line: &str) -> CommandOutput {
        let mut command = self.command(line);
        tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
    }

    fn serve(&self, ip: &str, port: u16, line: &str) -> Server {
        let mut command = self.command(&format!("serve {line} --listen {ip}:{port}"));
        command.args(self.store.iter().flat_map(|store| ["--replica", &store.url]));
        let log = File::create(self.dir.path().join(format!("{port}.log"))).unwrap();
        Server { child: Child::spawn(command.stderr(log)), port, url: self.url(port) }
    }

    fn coordinator(&self, options: &str) -> Server {
        self.serve("0.0.0.0", free_port(), &format!("coordinator {options}"))
    }

    fn log(&self, server: &Server) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("{}.log", server.port))).unwrap()
    }
}

/// Waits until `path` answers with `status` and a body that contains `text`.
async fn wait_for(url: &str, path: &str, status: u16, text: &str) {
    until(&format!("{url}{path} to answer {status} {text}"), async || {
        let answer = page(&format!("{url}{path}"), None).await;
        let is_wanted = answer.0 == status && answer.1.contains(text);
        if !is_wanted {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        is_wanted.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_forwards_tls_and_takes_over_from_a_stopped_leader() {
    let site = Site::start(true).await;
    let options = "--standby --forward --node-tls-name cluster.test";
    let leader = site.coordinator(options);
    wait_for(&leader.url, "/readyz", 200, "ready").await;
    let standby = site.coordinator(options);
    wait_for(&standby.url, "/availablez", 200, "available").await;
    // curl offers both HTTP/2 and HTTP/1.1, so the standby answers it.
    wait_for(&standby.url, "/readyz", 503, &format!("stands by for https://127.0.0.1:{}", leader.port)).await;

    let node = site.serve("0.0.0.0", free_port(), &format!("node --name n --coordinator {}", standby.url));
    wait_for(&node.url, "/availablez", 200, "available").await;
    let cluster = format!("--cluster {}", standby.url);
    let nodes = site.heddle(&format!("{cluster} get nodes -o json")).await.expect(0).json();
    assert_eq!(nodes[0]["address"], format!("https://127.0.0.1:{}", node.port));
    let record = format!("{cluster} record builtin --on-cluster --until round");
    let recorded = site.heddle(&record).await.expect(0);
    assert!(recorded.out.contains("round"), "no console output: {}", recorded.err);

    // The leader sees the client's certificate, not the standby's.
    site.heddle("certificate --ca-dir ca --role reader ann").await.expect(0);
    let refused = site.heddle(&format!("--tls ann {cluster} cancel job-1")).await;
    assert!(refused.err.contains(r#""ann" has the role reader"#), "{}", refused.err);

    // A browser stays on the standby, which asks the leader with the user's role instead of its own.
    let source = format!("{}/api/recordings/{}/source?pc=0x0", standby.url, new_id());
    let overview = format!("{}/api/overview", standby.url);
    let ann = site.dir.path().join("ann");
    assert!(page(&overview, Some(&ann)).await.1.contains(r#""nodes":[{"name":"n""#));
    assert_eq!(page(&source, Some(&ann)).await, (403, "this query needs the role replayer\n".into()));
    assert_eq!((page(&overview, None).await.0, page(&standby.url, None).await.0), (401, 200));

    leader.child.signal(Signal::TERM);
    wait_for(&standby.url, "/readyz", 200, "ready").await;
    assert_eq!(page(&overview, Some(&ann)).await.0, 200);
    assert!(!site.log(&standby).contains("heartbeat has stopped"), "the leader did not resign");
    site.heddle(&format!("{cluster} get nodes")).await.expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_certificate_must_have_the_expected_name() {
    let site = Site::start(true).await;
    let coordinator = site.coordinator("--node-tls-name other.test");
    let line = format!("node --name n --coordinator {}", coordinator.url);
    let node = site.serve("127.0.0.1", free_port(), &line);
    wait_for(&node.url, "/availablez", 200, "available").await;
    // The guest is the instruction `j .`, so it is still running when the coordinator connects to its console.
    std::fs::write(site.dir.path().join("wait.bin"), 0x6f_u32.to_le_bytes()).unwrap();
    let record = format!("--cluster {} record builtin --on-cluster --bios wait.bin", coordinator.url);
    let log = site.dir.path().join("record.log");
    let mut command = site.command(&record);
    command.stdin(Stdio::null()).stderr(File::create(&log).unwrap());
    let mut client = Child::spawn(&mut command);
    until("the certificate error", async || {
        let errors = std::fs::read_to_string(&log).unwrap();
        assert!(client.try_wait().is_none(), "the client has exited: {errors}");
        errors.contains("the certificate of the server other.test").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_advertises_a_dns_name_is_verified_by_that_name() {
    let site = Site::start(true).await;
    let coordinator = site.coordinator("--node-tls-name other.test");
    let port = free_port();
    let line = format!("node --name n --coordinator {} --advertise {}", coordinator.url, site.url(port));
    let node = site.serve("127.0.0.1", port, &line);
    wait_for(&node.url, "/availablez", 200, "available").await;
    let record = format!("--cluster {} record builtin --on-cluster --until round", coordinator.url);
    let recorded = site.heddle(&record).await.expect(0);
    assert!(recorded.out.contains("round"), "no console output: {}", recorded.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_connection_closes_when_the_leader_changes() {
    let site = Site::start(false).await;
    let leader = site.coordinator("--standby");
    wait_for(&leader.url, "/availablez", 200, "available").await;
    let standby = site.coordinator("--standby --forward");
    wait_for(&standby.url, "/availablez", 200, "available").await;
    let mut client = tokio::net::TcpStream::connect(("127.0.0.1", standby.port)).await.unwrap();
    // Send the preface in two parts, followed by empty settings.
    client.set_nodelay(true).unwrap();
    client.write_all(b"PRI * HTTP").await.unwrap();
    site.heddle(&format!("--cluster {} get nodes", standby.url)).await.expect(0);
    client.write_all(b"/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    client.read_u8().await.unwrap();
    // A frozen leader never closes the connection itself.
    leader.child.signal(Signal::STOP);
    let closed = tokio::time::timeout(Duration::from_secs(60), client.read_to_end(&mut vec![])).await.is_ok();
    assert!(closed && site.log(&standby).contains("heartbeat has stopped"), "{}", site.log(&standby));
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_that_cannot_forward_is_unavailable() {
    let site = Site::start(false).await;
    // The leader's address belongs to the standby, which must not forward to itself.
    let port = free_port();
    let leader = site.coordinator(&format!("--standby --address {}", site.url(port)));
    wait_for(&leader.url, "/readyz", 200, "ready").await;
    let standby = site.serve("127.0.0.1", port, "coordinator --standby --forward");
    wait_for(&standby.url, "/availablez", 503, "another process answers there").await;
    let both = format!("--cluster {},{} get nodes", standby.url, leader.url);
    site.heddle(&both).await.expect(0);
    let without_forward = site.coordinator("--standby");
    wait_for(&without_forward.url, "/availablez", 503, "stands by for").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_that_has_lost_the_store_is_unavailable() {
    let site = Site::start(false).await;
    let leader = site.coordinator("--standby");
    wait_for(&leader.url, "/readyz", 200, "ready").await;
    let standby = site.coordinator("--standby --forward");
    wait_for(&standby.url, "/availablez", 200, "available").await;
    site.store.as_ref().unwrap().child.signal(Signal::STOP);
    wait_for(&standby.url, "/availablez", 503, "the coordinator is waiting for the store").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_is_available_only_as_a_voter_that_has_caught_up() {
    let mut p = Processes::start(0, 3_600_000).await;
    let replicas = p.cluster.file().replicas;
    let store = p.client.store.clone();
    for url in &replicas {
        wait_for(url, "/availablez", 200, "available").await;
    }
    let shards = async |url: &str| {
        let reply = store.at(url).unwrap().replicas(v1::ReplicasRequest {}).await.ok()?;
        Some(reply.into_inner().me?.shards)
    };

    // Neither writes nor leadership transfers make a replica unavailable.
    let mut seed = 0;
    let writes = async {
        loop {
            seed += 1;
            store.put_blocks(new_id(), pages(seed, 16)).await.unwrap();
            for url in &replicas {
                assert_eq!(page(&format!("{url}/availablez"), None).await, (200, "available\n".into()));
            }
        }
    };
    tokio::select! {
        () = writes => {}
        drained = p.heddle(&["replica", "drain", "3"]) => drop(drained.expect(0)),
    }

    p.cluster.kill("replica-3").await.unwrap();
    store.put_blocks(new_id(), pages(0, 2048)).await.unwrap();
    let committed = shards(&replicas[0]).await.unwrap();
    p.cluster.start_component("replica-3").unwrap();
    let (_, joining) = p.cluster.add_replica(1).unwrap();
    wait_for(&replicas[2], "/availablez", 200, "available").await;
    let restarted = until("the replica's status", async || shards(&replicas[2]).await).await;
    for (before, now) in committed.iter().zip(restarted) {
        assert!(now.applied >= before.committed, "{now:?} lags behind {before:?}");
    }

    wait_for(&joining, "/availablez", 503, "the replica is not a voter in shard 0\n").await;
    p.heddle(&["replica", "add", &format!("4={joining}")]).await.expect(0);
    wait_for(&joining, "/availablez", 200, "available").await;

    if heddle_tests::count(0, 1) == 1 {
        p.cluster.kill("replica-2").await.unwrap();
        p.cluster.kill("replica-3").await.unwrap();
        let lagging =
            "the replica has not caught up with the leader of every shard, or a shard has no leader\n";
        wait_for(&replicas[0], "/availablez", 503, lagging).await;
        p.cluster.start_component("replica-3").unwrap();
        wait_for(&replicas[0], "/availablez", 200, "available").await;
    }
    p.cluster.stop().await;
}
