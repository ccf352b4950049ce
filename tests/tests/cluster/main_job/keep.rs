//! Tests which recordings `record --repeat --keep fail` keeps.

use heddle_proto::Manifest;
use heddle_tests::{Processes, until};
use serde_json::Value;
use std::collections::BTreeSet;

const RUNS: usize = 16;

/// A guest that XORs all bytes of its device tree and exits with the lowest bit of the result. The device tree contains
/// the run's seed, so about half of the runs fail, and the same runs fail every time.
const GUEST: &[u32] = &[
    0x0065_c283, // 0x00: lbu t0, 6(a1)
    0x0082_9293, // 0x04: sll t0, t0, 0x8
    0x0075_c303, // 0x08: lbu t1, 7(a1)
    0x0062_e2b3, // 0x0c: or t0, t0, t1
    0x00b2_82b3, // 0x10: add t0, t0, a1
    0x0000_0393, // 0x14: li t2, 0
    0x0005_c303, // 0x18: lbu t1, 0(a1)
    0x0063_c3b3, // 0x1c: xor t2, t2, t1
    0x0015_8593, // 0x20: add a1, a1, 1
    0xfe55_9ae3, // 0x24: bne a1, t0, 0x18
    0x0013_f393, // 0x28: and t2, t2, 1
    0x0010_0337, // 0x2c: lui t1, 0x100
    0x0000_52b7, // 0x30: lui t0, 0x5
    0x5552_8293, // 0x34: add t0, t0, 1365
    0x0003_8663, // 0x38: beqz t2, 0x44
    0x0001_32b7, // 0x3c: lui t0, 0x13
    0x3332_8293, // 0x40: add t0, t0, 819
    0x0053_2023, // 0x44: sw t0, 0(t1)
    0x0000_006f, // 0x48: j 0x48
];

/// Records the guest `RUNS` times, one run at a time, and returns the command's standard output.
async fn record_repeatedly(p: &Processes, options: &[&str]) -> String {
    let guest = p.cluster.dir().join("guest");
    std::fs::write(&guest, GUEST.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>()).unwrap();
    let line = format!(
        "record builtin --memory 4M --name run --seed 1 --repeat {RUNS} --jobs 1 --keep fail -o json"
    );
    let arguments =
        [&Vec::from_iter(line.split(' '))[..], &["--bios", guest.to_str().unwrap()], options].concat();
    p.heddle(&arguments).await.expect(3).out
}

/// Collects the string that each JSON value has under the key `recording`.
fn names<'a>(runs: impl IntoIterator<Item = &'a Value>) -> BTreeSet<String> {
    runs.into_iter().map(|run| run["recording"].as_str().unwrap().to_string()).collect()
}

/// Checks that the command reported keeping every failed run, and as many passing runs as had failed by then
/// (at least two). Also checks that the store has only these runs.
async fn assert_kept(p: &Processes, failed: BTreeSet<String>, reported: BTreeSet<String>) {
    let mut expected = BTreeSet::new();
    let mut failures = 0;
    let mut passes = 0;
    for name in (1..=RUNS).map(|number| format!("run-{number}")) {
        if failed.contains(&name) {
            failures += 1;
        } else if passes < failures.max(2) {
            passes += 1;
        } else {
            continue;
        }
        expected.insert(name);
    }
    assert!(passes > 3 && expected.len() < RUNS, "this seed does not exercise the rule: {failed:?}");
    assert_eq!(reported, expected);
    until("the surplus runs to be deleted", async || {
        let rows = p.client.store.list().await.ok()?;
        let stored = rows.iter().map(|row| Manifest::decode(&row.manifest).unwrap().name);
        (stored.collect::<BTreeSet<_>>() == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_repeat_keeps_as_many_passing_runs_as_failed_runs() {
    let p = Processes::start(0, 10_000).await;
    let summary: Value = serde_json::from_str(&record_repeatedly(&p, &[]).await).unwrap();
    let kept = serde_json::from_value(summary["kept"].clone()).unwrap();
    assert_kept(&p, names(summary["failures"].as_array().unwrap()), kept).await;
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_repeat_keeps_as_many_passing_runs_as_failed_runs() {
    let p = Processes::start(1, 10_000).await;
    let output = record_repeatedly(&p, &["--on-cluster"]).await;
    let runs: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let failed = names(runs.iter().filter(|run| run["failure"].is_string()));
    assert_kept(&p, failed, names(runs.iter().filter(|run| run["is_kept"] == true))).await;
    p.cluster.stop().await;
}
