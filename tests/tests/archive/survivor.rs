//! Follows the runbook after two of three disks are lost, with real processes.

use heddle_proto::{Hash, RecordingId};
use heddle_store::StoreClient;
use heddle_tests::stores::{Stores, free_port};
use heddle_tests::{Child, CommandOutput, append, page, program, run, until};
use std::fs;
use std::process::Command;
use tempfile::TempDir;

/// Three replicas, a coordinator and a node.
struct Site {
    stores: Stores,
    others: Vec<Child>,
    port: u16,
    dir: TempDir,
}

impl Site {
    /// Starts or restarts the coordinator and the node.
    async fn start_others(&mut self) {
        self.others.clear();
        let port = self.port;
        let node = format!(
            "node --name node --listen 127.0.0.1:{} --coordinator http://127.0.0.1:{port}",
            free_port()
        );
        for line in [format!("coordinator --listen 127.0.0.1:{port}"), node] {
            let replicas = self.stores.client().addresses().into_iter().map(|url| format!("--replica={url}"));
            let mut command = Command::new(program());
            self.others.push(Child::spawn(
                command.env("PATH", "/none").arg("serve").args(line.split(' ')).args(replicas),
            ));
        }
        until("the node", async || self.heddle("get nodes").out.contains("ready").then_some(())).await;
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        let line = line.replace("DIR", self.dir.path().to_str().unwrap());
        let cluster = format!("http://127.0.0.1:{}", self.port);
        run(Command::new(program()).env("HEDDLE_CLUSTER", cluster).args(line.split(' ')), b"")
    }

    #[track_caller]
    fn assert_prints(&self, line: &str, code: i32, text: &str) {
        let output = self.heddle(line).expect(code);
        assert!((output.out.clone() + &output.err).contains(text), "{line}: {} {}", output.out, output.err);
    }

    fn names(&self, selector: &str) -> Vec<String> {
        let mut names = Vec::from_iter(
            self.heddle(&format!("get recordings -l {selector} -o name")).out.lines().map(String::from),
        );
        names.sort();
        names
    }

    /// Records a guest that powers off, and shares no block with the others.
    fn record(&self, name: &str) {
        let power_off = [0x0010_02b7_u32, 0x0000_5337, 0x5553_0313, 0x0062_a023].map(u32::to_le_bytes);
        fs::write(self.dir.path().join("bios"), [power_off.as_flattened(), name.as_bytes()].concat())
            .unwrap();
        self.heddle(&format!("record builtin --bios DIR/bios --name {name}")).expect(0);
    }

    /// Leaves a recording as it is on a survivor whose other shards have not received its blocks.
    async fn lose_blocks(&self, name: &str) {
        let store = self.stores.client();
        let id: RecordingId = self.heddle(&format!("get recordings {name} -o json")).json()["id"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let row = store.get(id).await.unwrap();
        let mut chunks = store.read(id, 0, 0).await.unwrap();
        let mut last = Hash::ZERO;
        for chunk in &mut chunks {
            *chunk = heddle_archive::format::rechained(chunk, last).unwrap();
            last = chunk.id();
        }
        store.delete(id).await.unwrap();
        let epoch = store.open(id, b"writer", &row.manifest, false).await.unwrap().epoch;
        append(&store, epoch, &chunks).await.unwrap();
        store.seal(id, epoch, row.committed_events, last, false).await.unwrap();
    }

    async fn wait_for_page(&mut self, replica: usize, path: &str, code: u16, text: &str) {
        let url = format!("http://127.0.0.1:{}/{path}", self.stores.ports[replica - 1]);
        let process = self.stores.replica(replica);
        until(&format!("/{path} of replica {replica}"), async || {
            assert!(process.child.try_wait().is_none(), "replica {replica} exited: {}", process.stderr());
            Some(page(&url, None).await).filter(|page| page.0 == code && page.1.contains(text))
        })
        .await;
    }

    async fn assert_stops(&mut self, replica: usize, text: &str) {
        let status = self.stores.replica(replica).ended().await;
        let log = self.stores.replica(replica).stderr();
        assert!(!status.success() && log.contains(text), "{status}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_recovered_from_a_lagging_survivor() {
    let mut site =
        Site { stores: Stores::new(3), others: vec![], port: free_port(), dir: TempDir::new().unwrap() };
    site.start_others().await;
    ["archived", "backed-up", "held"].iter().for_each(|name| site.record(name));
    for line in ["archive set file:DIR/archive", "archive push archived", "backup DIR/backup"] {
        site.heddle(line).expect(0);
    }
    site.record("exported");
    site.heddle("export exported --to DIR/exports").expect(0);
    for name in ["archived", "backed-up", "exported"] {
        site.lose_blocks(name).await;
    }
    // A read through replica 3 waits until it has all of this.
    StoreClient::new(vec![site.stores.client().addresses().remove(2)]).list().await.unwrap();
    site.stores.stop(3).await;
    site.stores.start(3, &["--recover"]);
    site.assert_stops(3, "refusing to recover").await;
    site.record("late");
    for line in ["label held legal-hold=case-7", "archive push held", "archive push late"] {
        site.heddle(line).expect(0);
    }

    let old_identity = site.stores.identity(3).unwrap();
    site.others.clear();
    for replica in [1, 2] {
        site.stores.kill(replica);
        fs::rename(site.stores.dir(replica), site.stores.dir(replica + 10)).unwrap();
    }
    [1, 2].into_iter().for_each(|replica| site.stores.start(replica, &[]));
    site.wait_for_page(1, "readyz", 503, "because it has not met replica 3 yet").await;
    let recover = ["--recover=outage", "--survivor=3"];
    for replica in [1, 2, 3] {
        site.stores.kill(replica);
        site.stores.start(replica, &recover);
    }
    for replica in [3, 1, 2] {
        site.wait_for_page(replica, "availablez", 200, "").await;
    }
    let identity = site.stores.identity(3).unwrap();
    assert_ne!(identity, old_identity);
    assert!(site.stores.dir(3).join("before-recovery-1/journal/0000000000000001.seg").exists());
    site.start_others().await;
    finish_recovery(&site);

    // The option has no second effect, even while the other replicas are down.
    (1..=3).for_each(|replica| site.stores.kill(replica));
    site.stores.start(3, &recover);
    site.wait_for_page(3, "readyz", 503, "no leader").await;
    assert_eq!([1, 2, 3].map(|replica| site.stores.identity(replica)), [Some(identity); 3]);

    for replica in [1, 2] {
        fs::remove_dir_all(site.stores.dir(replica)).unwrap();
        fs::rename(site.stores.dir(replica + 10), site.stores.dir(replica)).unwrap();
    }
    site.stores.start(1, &["--replace"]);
    site.assert_stops(1, "Keep this directory").await;
    site.stores.kill(3);
    site.stores.start(1, &[]);
    site.assert_stops(1, "Keep this directory").await;
    // Even if the operator starts the old cluster again, it cannot change the archive or the backup.
    [1, 2].into_iter().for_each(|replica| site.stores.start(replica, &["--trust-copy"]));
    site.start_others().await;
    site.assert_prints("archive sweep", 1, "another cluster has taken the archive");
    site.assert_prints("backup DIR/backup", 1, "holds the backup of another cluster");
}

fn finish_recovery(site: &Site) {
    assert_eq!(site.names("!legal-hold"), ["archived", "backed-up", "exported", "held"]);
    for line in [
        "delete recording held",
        "archive apply -l name=exported --delete-after 0s",
        "archive sweep",
        "backup DIR/backup",
        "archive push exported",
    ] {
        let output = site.heddle(line);
        assert!(
            output.code != 0 && (output.out + &output.err).contains("are paused"),
            "{line}: {}",
            output.err
        );
    }
    site.assert_prints("replica resume-deletions", 2, "has not passed yet");
    site.assert_prints("replica check-recovery", 5, "checked 5 recordings: 3 whole, 2 incomplete");
    assert_eq!(site.names("heddle.incomplete"), ["backed-up", "exported"]);
    assert_eq!(site.names("legal-hold"), ["held"]);
    site.assert_prints("backup DIR/backup", 1, "the backup has the complete recording");
    site.assert_prints("archive push exported", 1, "it lost blocks");
    site.heddle("label backed-up keep=yes").expect(0);
    site.heddle("restore DIR/backup").expect(0);
    assert_eq!(site.names("keep"), ["backed-up"]);
    let export = fs::read_dir(site.dir.path().join("exports")).unwrap().next().unwrap().unwrap().path();
    site.heddle(&format!("import {}", export.display())).expect(0);
    site.heddle("backup DIR/backup").expect(0);
    site.assert_prints("replica check-recovery", 0, "5 whole, 0 incomplete");
    for line in [
        "replay -l name",
        "replica resume-deletions",
        "delete recording late",
        "archive sweep",
        "backup DIR/backup",
    ] {
        site.heddle(line).expect(0);
    }
}
