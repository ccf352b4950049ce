//! Tests that hunts find every injected fault, and that replays match repeatedly under CPU load.

use heddle_replay_engine::rng::SeededRng;
use heddle_replay_engine::{Build, Fault};
use heddle_tests::{Child, Processes, count};
use rustix::process::{Pid, Signal};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

#[tokio::test(flavor = "multi_thread")]
async fn every_injected_fault_is_found_or_reported_as_masked() {
    let p = Processes::start(2, 10_000).await;
    let recorded = p
        .heddle(&["record", "builtin", "--name", "guest", "--snapshot-every", "20000000", "-o", "json"])
        .await
        .expect(0);
    let end = recorded.json()["instructions"].as_u64().unwrap();
    let mut exact = 0;
    let mut masked = 0;
    let first = std::env::var("HEDDLE_SEED").ok().and_then(|s| s.parse::<u64>().ok());
    let seeds = first.map_or(1..count(8, 100) + 1, |seed| seed..seed + 1);
    for seed in seeds {
        let mut rng = SeededRng::new(seed);
        let fault =
            Fault { icount: 1 + rng.below(end), register: 1 + rng.below(31) as u8, bit: rng.below(64) as u8 };
        let build = Build { fault: Some(fault), ..Build::default() }.to_string();
        let hunt = p.heddle(&["hunt", "guest", "--against", &build, "--timeout", "120", "-o", "json"]).await;
        assert_eq!(hunt.code, 3, "HEDDLE_SEED={seed} {fault:?}: {} {}", hunt.out, hunt.err);
        let report = hunt.json();
        assert_eq!(report["finding"]["icount"], fault.icount, "HEDDLE_SEED={seed} {fault:?}: {report}");
        assert!(!report["finding"]["instruction"].as_str().unwrap().is_empty());
        if report["finding"]["masked"].is_null() {
            assert_eq!(report["repeated"]["same"], true, "HEDDLE_SEED={seed}");
            exact += 1;
        } else {
            assert_eq!(report["finding"]["masked"]["from"], fault.icount, "HEDDLE_SEED={seed}");
            masked += 1;
        }
    }
    println!("{exact} faults found exactly, {masked} reported as masked, against {}", Build::default());
    p.cluster.stop().await;
}

/// A process that loads the CPU. It is killed on drop.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        // `stress` forks its workers, so kill its whole process group.
        let _ = rustix::process::kill_process_group(Pid::from_raw(self.0.id() as i32).unwrap(), Signal::KILL);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replays_match_under_cpu_load() {
    let p = Processes::start(2, 20_000).await;
    // Both cores are busy while recording and while replaying.
    let load = Child::try_spawn(
        Command::new("stress")
            .args(["--cpu", "2", "--timeout", "900"])
            .stdout(Stdio::null())
            .process_group(0),
    );
    let _load = Load(load.expect("cannot run `stress`: install it with `./test install`"));
    let recorded = p
        .heddle(&["record", "builtin", "--name", "guest", "--snapshot-every", "20000000", "-o", "json"])
        .await
        .expect(0)
        .json();
    let replays = count(4, 50);
    let mut ends = std::collections::HashSet::new();
    for _ in 0..replays {
        let replay = p.heddle(&["replay", "guest", "--spans", "6", "-o", "json"]).await.expect(0).json();
        assert_eq!(replay["verdict"], "match");
        // Each span ends at a snapshot, and matches only if its final digest equals the recorded one.
        let digests: Vec<String> =
            replay["spans"].as_array().unwrap().iter().map(|s| s["digest"].to_string()).collect();
        assert_eq!(digests.len(), 6);
        ends.insert(digests.join(" "));
        assert_eq!(replay["digest"], recorded["digest"]);
    }
    assert_eq!(ends.len(), 1, "digests at the snapshots differ between replays");
    println!("{replays} replays under load: {replays} matches");
    p.cluster.stop().await;
}
