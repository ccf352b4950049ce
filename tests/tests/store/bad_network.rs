//! Records and replays with real processes under partitions, loss, delay, a slow link and `kill -9`. The test takes
//! about a minute, or half an hour with `--full`.

use heddle_cli::local::DEFAULT_SHARDS;
use heddle_proto::run::RunOutcome;
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::placement::placement;
use heddle_tests::gated_guest::{GatedGuest, GatedRecorder};
use heddle_tests::network::{Network, Quality, Wire};
use heddle_tests::{Child, CommandOutput, count, new_id, program, seed, until};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The hosts, after the three replicas.
const COORDINATOR: u64 = 4;
const NODE: u64 = 5;
const RECORDERS: u64 = 6;
const LEASE_SECONDS: u64 = 4;
const DISK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(u64),
    Isolate(u64),
    Cut(u64, u64),
    CutOneWay(u64, u64),
}

/// Returns a fault that must fail no request.
fn minor_fault(random: &mut StdRng) -> Fault {
    let replica = random.random_range(1..=3);
    let other = (replica + random.random_range(0..2)) % 3 + 1;
    let all = [
        Fault::Kill(replica),
        Fault::Isolate(replica),
        Fault::Cut(replica, other),
        Fault::CutOneWay(replica, other),
        Fault::Cut(RECORDERS, replica),
    ];
    all[random.random_range(0..all.len())]
}

/// Returns faults that a running guest must survive.
fn outage(random: &mut StdRng) -> Vec<Fault> {
    match random.random_range(0..6) {
        0 => vec![Fault::Kill(1), Fault::Kill(2), Fault::Kill(3)],
        1 => vec![Fault::Cut(1, 2), Fault::Cut(2, 3), Fault::Cut(1, 3)],
        2 => vec![Fault::Kill(COORDINATOR), Fault::Kill(NODE)],
        3 => vec![Fault::Isolate(COORDINATOR), minor_fault(random)],
        _ => vec![Fault::Isolate(RECORDERS), minor_fault(random)],
    }
}

#[test]
fn guests_and_recordings_survive_a_bad_network() {
    let (Some(guest), Some(mut network)) = (GatedGuest::with_sleep(100), Network::new(NODE)) else { return };
    let seed = seed();
    let Some(wire) = network.add_wired_host(seed) else { return };
    network.block_on(async || Site::new(&network).run(&guest, &wire, StdRng::seed_from_u64(seed)).await);
}

struct Site<'a> {
    network: &'a Network,
    store: StoreClient,
    servers: BTreeMap<u64, Child>,
    dir: TempDir,
}

impl Site<'_> {
    fn new(network: &Network) -> Site<'_> {
        let store = StoreClient::new((1..=3).map(|host| url(network, host)).collect());
        Site { network, store, servers: BTreeMap::new(), dir: TempDir::new().unwrap() }
    }

    async fn run(&mut self, guest: &GatedGuest, wire: &Wire, mut random: StdRng) {
        let end = Instant::now() + Duration::from_secs(count(40, 1800));
        self.repair().await;
        let mut rounds = 0;
        while Instant::now() < end || rounds < 2 {
            let delay = Duration::from_millis(random.random_range(5..=50));
            let quality = Quality { bits_per_second: 4e6, delay, loss: random.random_range(0.0..0.02) };
            let (minor, outage) = match rounds {
                0 => (Fault::Kill(3), vec![Fault::Isolate(RECORDERS)]),
                1 => (Fault::Cut(1, 2), outage(&mut random)),
                _ => (minor_fault(&mut random), outage(&mut random)),
            };
            eprintln!("round {rounds}: {quality:?}, {minor:?}, then {outage:?}");
            wire.set(quality);
            let mut recorders = self.start_guests(guest, rounds, &mut random);
            tokio::time::sleep(Duration::from_millis(random.random_range(0..3000))).await;
            self.inject(minor);
            self.use_every_shard().await;
            if rounds > 0 {
                self.replay(rounds - 1).await;
            }
            self.wait_for_guests(rounds, &mut recorders).await;
            self.repair().await;

            outage.iter().for_each(|fault| self.inject(*fault));
            let length = Duration::from_secs(random.random_range(2 * LEASE_SECONDS..=count(9, 40)));
            let ending = recorders.map(|recorder| {
                let remaining = length.mul_f64(random.random_range(0.0..1.2));
                tokio::spawn(async move {
                    tokio::time::sleep(remaining).await;
                    recorder.release().await
                })
            });
            tokio::time::sleep(length).await;
            self.repair().await;
            for recorder in ending {
                self.upload_rest(&recorder.await.unwrap().expect(0)).await;
            }
            self.check_recordings(rounds).await;
            rounds += 1;
        }
        self.replay(rounds - 1).await;
        let (sent, stored) = (wire.sent_bytes(), self.stored_bytes().await);
        eprintln!("{rounds} rounds; the recorders sent {sent} bytes for {stored} bytes of data");
        assert!(stored > rounds * 2 * DISK_BYTES as u64 && sent <= 3 * stored);
    }

    fn command(&self, host: u64, line: &str) -> Command {
        let mut command = self.network.command(host, &program());
        command.args(line.split(' ')).current_dir(&self.dir).env("XDG_DATA_HOME", self.dir.path());
        command.env("HEDDLE_CLUSTER", url(self.network, COORDINATOR)).stdin(Stdio::null());
        command
    }

    async fn heddle(&self, host: u64, line: &str) -> CommandOutput {
        let mut command = self.command(host, line);
        tokio::task::spawn_blocking(move || heddle_tests::run(&mut command, b"")).await.unwrap()
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Kill(host) => drop(self.servers.remove(&host)),
            Fault::Isolate(host) => self.network.isolate(host),
            Fault::Cut(a, b) => self.network.partition(a, b),
            Fault::CutOneWay(from, to) => self.network.partition_one_way(from, to),
        }
    }

    /// Heals the network, starts the killed servers, and waits until the cluster is healthy.
    async fn repair(&mut self) {
        self.network.heal();
        for host in 1..=NODE {
            let mut server = self.servers.remove(&host).unwrap_or_else(|| self.start_server(host));
            assert_eq!(server.try_wait(), None, "the server on host {host} has ended");
            self.servers.insert(host, server);
        }
        until("every replica to know every leader", async || {
            let shards = self.store.replicas().await.into_iter().flat_map(|replica| replica.shards);
            (shards.filter(|shard| shard.leader != 0).count() as u32 == 3 * (DEFAULT_SHARDS + 1))
                .then_some(())
        })
        .await;
        until("the node", async || self.heddle(NODE, "get nodes").await.out.contains("ready").then_some(()))
            .await;
    }

    fn start_server(&self, host: u64) -> Child {
        let addresses = self.store.addresses();
        let replicas = format!("--replica {}", addresses.join(" --replica "));
        let role = match host {
            COORDINATOR => format!("coordinator {replicas} --lease-ms {}", LEASE_SECONDS * 1000),
            NODE => format!("node --name worker {replicas} --coordinator {}", url(self.network, COORDINATOR)),
            _ => {
                let peers =
                    String::from_iter((1..).zip(addresses).map(|(id, url)| format!(" --peer {id}={url}")));
                format!("storage --id {host} --dir replica-{host}{peers}")
            }
        };
        let line = format!("serve {role} --with-parent --listen {}:7000", self.network.address(host));
        let log = File::options().create(true).append(true).open(self.dir.path().join(format!("{host}.log")));
        Child::spawn(self.command(host, &line).env_remove("HEDDLE_CLUSTER").stderr(log.unwrap()))
    }

    /// Starts `record` and `exec`, each with a disk that the store does not have.
    fn start_guests(&self, guest: &GatedGuest, round: u64, random: &mut StdRng) -> [GatedRecorder; 2] {
        for name in ["a.img", "b.img"] {
            let mut disk = vec![0; DISK_BYTES];
            random.fill_bytes(&mut disk);
            std::fs::write(self.dir.path().join(name), disk).unwrap();
        }
        let record = format!("record builtin --label round={round} --snapshot-every 50M --drive a.img");
        let exec = self.command(RECORDERS, &format!("exec --label round={round}"));
        let disk = ["-drive", "file=b.img,format=raw,if=virtio"];
        [guest.record(self.command(RECORDERS, &record)), guest.run_on_qemu(exec, &disk)]
    }

    async fn wait_for_guests(&self, round: u64, recorders: &mut [GatedRecorder]) {
        until("both guests to run", async || {
            recorders.iter_mut().for_each(GatedRecorder::assert_running);
            tokio::time::sleep(Duration::from_millis(100)).await;
            (self.rows(round).await.iter().filter(|row| row.committed_events > 0).count() == 2).then_some(())
        })
        .await;
    }

    async fn use_every_shard(&self) {
        for shard in 1..=DEFAULT_SHARDS {
            let id =
                std::iter::repeat_with(new_id).find(|id| placement(*id, DEFAULT_SHARDS) == shard).unwrap();
            let epoch = self.store.open(id, b"writer", b"{}", false).await.unwrap().epoch;
            self.store.seal(id, epoch, 0, Hash::ZERO, true).await.unwrap();
            self.store.delete(id).await.unwrap();
        }
    }

    async fn upload_rest(&self, recorder: &CommandOutput) {
        if let Some((_, line)) = recorder.err.split_once("upload the rest with: heddle ") {
            eprintln!("{}", self.heddle(RECORDERS, line.trim()).await.expect(0).err);
        }
    }

    async fn rows(&self, round: u64) -> Vec<v1::RecordingRow> {
        let labels = [("round".into(), round.to_string())].into();
        self.store.find(v1::ListRequest { labels, ..Default::default() }).await.unwrap()
    }

    async fn check_recordings(&self, round: u64) {
        let rows = self.rows(round).await;
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.state)), ["sealed"; 2]);
        let (key, passed) = RunOutcome::Passed.to_label();
        for row in rows {
            assert_eq!(Manifest::decode(&row.manifest).unwrap().labels.get(&key), Some(&passed));
        }
    }

    async fn replay(&self, round: u64) {
        self.heddle(NODE, &format!("replay -l round={round}")).await.expect(0);
    }

    /// Returns the size of all logs and packs. A pack that recordings share counts once.
    async fn stored_bytes(&self) -> u64 {
        let mut logs = 0;
        let mut packs = HashMap::new();
        for row in self.store.list().await.unwrap() {
            let id = RecordingId::from_slice(&row.recording).unwrap();
            logs += row.bytes_stored;
            for place in self.store.packs(id).await.unwrap().0 {
                let name = Hash::from_slice(&place.pack).unwrap();
                packs.insert(name, self.store.read_packs(id, &[name]).await.unwrap()[0].len() as u64);
            }
        }
        logs + packs.values().sum::<u64>()
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        for host in (1..=NODE).filter(|_| std::thread::panicking()) {
            let log =
                std::fs::read_to_string(self.dir.path().join(format!("{host}.log"))).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            eprintln!("log of host {host}:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

fn url(network: &Network, host: u64) -> String {
    format!("http://{}:7000", network.address(host))
}
