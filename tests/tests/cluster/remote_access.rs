//! Tests a client that can reach only one published address of a cluster with TLS.
//!
//! ```text
//!   host 2: the client  ---->  hub: a TCP load balancer  ---->  host 1: replicas, coordinators, a node
//! ```
//!
//! Packets between the two hosts are dropped. Replica 1 has a loopback address, at which the client finds a replica
//! of another cluster with the same certificate authority.

use heddle_link::tls::Credentials;
use heddle_link::tunnel::{Mode, Tunnel};
use heddle_proto::v1::tunnel_client::TunnelClient;
use heddle_proto::{Manifest, v1};
use heddle_store::StoreClient;
use heddle_tests::gated_guest::GatedGuest;
use heddle_tests::gdb::Session;
use heddle_tests::network::Network;
use heddle_tests::{Child, CommandOutput, count, program, run, until};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

const INSIDE: u64 = 1;
const OUTSIDE: u64 = 2;
const PUBLISHED: &str = "https://10.77.0.100:7400";
const COORDINATORS: [&str; 2] = ["10.77.0.1:7401", "10.77.0.1:7402"];
const FOUNDER: &str = "https://127.0.0.1:7001";
const ADDED: &str = "https://10.77.0.1:7002";

struct Site<'a> {
    network: &'a Network,
    dir: &'a Path,
}

impl Site<'_> {
    /// Returns a `heddle` command that runs on `host` with the credentials of `user`.
    fn command(&self, host: u64, user: &str, line: &str) -> Command {
        let mut command = self.network.command(host, &program());
        command.current_dir(self.dir).env("XDG_DATA_HOME", self.dir.join("data")).env_remove("HEDDLE_TUNNEL");
        command.env("HEDDLE_CLUSTER", PUBLISHED).args(["--tls", user]).args(line.split_whitespace());
        command
    }

    fn serve(&self, host: u64, line: &str) -> Child {
        let mut command = self.command(host, "part", &format!("serve {line}"));
        Child::spawn(command.env_remove("HEDDLE_CLUSTER").stdin(Stdio::null()))
    }

    /// Starts a coordinator. The election of a standby takes seconds, so only the full run uses standbys.
    fn coordinator(&self, index: usize) -> Child {
        let listen = COORDINATORS[index];
        let standby = if count(0, 1) == 1 { "--standby" } else { "" };
        let line =
            format!("coordinator --listen {listen} --replica {FOUNDER} {standby} --audit-log audit.log");
        self.serve(INSIDE, &line)
    }

    async fn outside(&self, user: &str, line: &str) -> CommandOutput {
        finish(self.command(OUTSIDE, user, line)).await
    }

    /// Returns the number of tunnels that the coordinators have opened for `user`.
    fn tunnels_of(&self, user: &str) -> usize {
        let log = std::fs::read_to_string(self.dir.join("audit.log")).unwrap();
        log.lines()
            .filter(|line| line.contains("OpenTunnel") && line.contains(&format!("\"{user}\"")))
            .count()
    }
}

async fn finish(mut command: Command) -> CommandOutput {
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

/// Passes each connection on to the first coordinator that accepts it.
async fn balance(listener: TcpListener) {
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            for address in COORDINATORS {
                if let Ok(mut server) = TcpStream::connect(address).await {
                    client.set_nodelay(true).and(server.set_nodelay(true)).unwrap();
                    let _ended = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                    return;
                }
            }
        });
    }
}

/// Opens a tunnel that sends nothing and stays open.
async fn open_tunnel(address: &str) -> Result<Streaming<v1::TunnelReply>, Status> {
    let first = v1::TunnelRequest { address: address.into(), ..Default::default() };
    let mut client = TunnelClient::new(heddle_link::channel::connect(PUBLISHED).unwrap());
    Ok(client.open_tunnel(tokio_stream::once(first).chain(tokio_stream::pending())).await?.into_inner())
}

#[test]
fn client_works_through_one_address() {
    let Some(guest) = GatedGuest::new() else { return };
    let Some(network) = Network::new(2) else { return };
    network.partition(INSIDE, OUTSIDE);
    let dir = TempDir::new().unwrap();
    for line in [
        "--host 127.0.0.1 --host 10.77.0.1 --host 10.77.0.100 part",
        "--role admin admin",
        "--role reader insider",
        "--role recorder --role replayer --only team=a scoped",
    ] {
        let mut command = Command::new(program());
        command.current_dir(dir.path()).args(["certificate", "--authority", "ca"]).args(line.split(' '));
        run(&mut command, b"").expect(0);
    }
    Credentials::load(&dir.path().join("admin")).unwrap().adopt();
    let site = Site { network: &network, dir: dir.path() };
    network.block_on(async || {
        tokio::spawn(balance(TcpListener::bind("10.77.0.100:7400").await.unwrap()));
        let founder = format!("storage --id 1 --shards 1 --listen 127.0.0.1:7001 --peer 1={FOUNDER} --dir");
        let _founder = site.serve(INSIDE, &format!("{founder} founder"));
        let _other_cluster = site.serve(OUTSIDE, &format!("{founder} other"));
        let mut coordinator = site.coordinator(0);
        let node = format!("node --name n --listen 127.0.0.1:7500 --replica {FOUNDER} --qemu /bin/false");
        let _node =
            site.serve(INSIDE, &format!("{node} --coordinator https://{}", COORDINATORS.join(",https://")));
        let store =
            StoreClient::new(vec![FOUNDER.into()]).with_tunnel(Tunnel::new(PUBLISHED, Mode::Auto).unwrap());
        until("the cluster to start", async || store.list().await.ok()).await;

        let _successor = recording_survives_failover(&site, &store, &guest, &mut coordinator).await;
        label_scope_holds(&site, &store).await;
        modes_choose_the_path(&site).await;
        only_members_are_dialed(&site).await;
    });
}

/// Records, replays and debugs. Returns the coordinator that has taken over.
async fn recording_survives_failover(
    site: &Site<'_>,
    store: &StoreClient,
    guest: &GatedGuest,
    coordinator: &mut Child,
) -> Child {
    let line = "record builtin --name guest --label team=a -o json";
    let mut recorder = guest.record(site.command(OUTSIDE, "scoped", line));
    let row = async || store.list().await.unwrap().pop();
    let before = until("committed events", async || row().await.filter(|row| row.committed_events > 0)).await;
    coordinator.kill();
    assert!(before.state == "recording" && recorder.exit_status().is_none());
    let successor = site.coordinator(1);
    until("more instructions to be committed", async || {
        row().await.filter(|row| row.committed_icount > before.committed_icount + 20_000_000)
    })
    .await;
    let recorded = recorder.release().await.expect(0).json();
    let after = row().await.unwrap();
    assert_eq!(after.state, "sealed");
    assert_eq!(recorded["events"], after.committed_events);
    let replayed = site.outside("scoped", "replay guest -o json").await.expect(0).json();
    assert_eq!(replayed["verdict"], "match");
    assert_eq!(replayed["digest"], recorded["digest"]);
    let debug = site.command(OUTSIDE, "scoped", "");
    let session =
        tokio::task::spawn_blocking(move || Session::start(debug, "guest", 1000, &[])).await.unwrap();
    assert_eq!(session.startup["icount"], 1000);
    successor
}

async fn label_scope_holds(site: &Site<'_>, store: &StoreClient) {
    let record = "record builtin --until round --name foreign --label team=b";
    let refused = site.outside("scoped", record).await;
    assert!(
        refused.code != 0 && refused.err.contains("limited to recordings with team=a"),
        "{}",
        refused.err
    );
    site.outside("admin", record).await.expect(0);
    assert_eq!(site.outside("scoped", "get recordings -o name").await.expect(0).out, "guest\n");
    let rows = store.list().await.unwrap();
    let mut manifests = rows.iter().map(|row| Manifest::decode(&row.manifest).unwrap());
    let id = manifests.find(|manifest| manifest.name == "foreign").unwrap().id;
    assert_ne!(site.outside("scoped", &format!("events {id}")).await.code, 0);
    site.outside("admin", &format!("events {id}")).await.expect(0);
}

async fn modes_choose_the_path(site: &Site<'_>) {
    let list = async |host, mode: &str| {
        let mut command = site.command(host, "insider", "get recordings -o name");
        command.env("HEDDLE_TUNNEL", mode);
        finish(command).await
    };
    assert!(list(OUTSIDE, "sometimes").await.expect(2).err.contains("auto, always or never"));
    let direct = list(OUTSIDE, "never").await.expect(0);
    assert_eq!(direct.out.trim(), "", "the direct path leads to the other cluster");
    assert_eq!(site.tunnels_of("insider"), 0);
    assert!(list(INSIDE, "always").await.expect(0).out.contains("guest"));
    assert_ne!(site.tunnels_of("insider"), 0);
    // On a loaded host, the direct connection may be so slow that the client tries a tunnel too.
    until("a client inside the cluster to use no tunnel", async || {
        let before = site.tunnels_of("insider");
        assert!(list(INSIDE, "auto").await.expect(0).out.contains("guest"));
        (site.tunnels_of("insider") == before).then_some(())
    })
    .await;
    // A replica stands in for a coordinator that does not know the method.
    let line = "storage --id 1 --shards 1 --listen 10.77.0.1:7003 --peer 1=https://10.77.0.1:7003 --dir old";
    let _old = site.serve(INSIDE, line);
    let tunnel = Tunnel::new("https://10.77.0.1:7003", Mode::Always).unwrap();
    let store = StoreClient::new(vec![FOUNDER.into()]).with_tunnel(tunnel).with_retry_timeout(Duration::ZERO);
    until("the advice to upgrade", async || {
        store.list().await.unwrap_err().to_string().contains("upgrade it to release 0.6.0").then_some(())
    })
    .await;
}

async fn only_members_are_dialed(site: &Site<'_>) {
    let stranger = std::net::TcpListener::bind("10.77.0.100:0").unwrap();
    let stranger_url = format!("https://{}", stranger.local_addr().unwrap());
    let line =
        format!("storage --id 2 --dir added --listen 10.77.0.1:7002 --peer 2={ADDED} --join {FOUNDER}");
    let _added = site.serve(INSIDE, &line);
    for address in [&stranger_url, ADDED] {
        assert_eq!(open_tunnel(address).await.unwrap_err().code(), Code::PermissionDenied, "{address}");
    }
    site.outside("admin", &format!("replica add 2={ADDED}")).await.expect(0);
    // The client's packets to this replica are dropped silently.
    until("the client to reach the new replica", async || {
        let table = site.outside("admin", "get replicas").await.expect(0).out;
        (table.contains("replica-2") && !table.contains("unreachable")).then_some(())
    })
    .await;
    open_tunnel(ADDED).await.unwrap();
    site.outside("admin", "replica remove 2").await.expect(0);
    until("the removed replica to be refused", async || {
        open_tunnel(ADDED).await.err().filter(|status| status.code() == Code::PermissionDenied)
    })
    .await;
    stranger.set_nonblocking(true).unwrap();
    assert_eq!(stranger.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}
