//! Runs the store's simulation. It must find no violation in the real code, and must detect each injected
//! fault.

use heddle_storage::state::apply::InjectedFault;
use heddle_tests::count;
use heddle_tests::sim::run;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs `count` seeds on two threads. Returns the violations by seed, and how often each kind of event
/// occurred.
fn seeds(
    count: u64,
    fault: InjectedFault,
    stop_at_first: bool,
) -> (BTreeMap<u64, String>, BTreeMap<String, u64>) {
    let next = AtomicU64::new(0);
    let found = Mutex::new(BTreeMap::new());
    let seen = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= count || (stop_at_first && !found.lock().unwrap().is_empty()) {
                        return;
                    }
                    let outcome = run(seed, fault);
                    for (event, n) in outcome.seen {
                        *seen.lock().unwrap().entry(event.to_string()).or_default() += n;
                    }
                    if let Some(violation) = outcome.violation {
                        found.lock().unwrap().insert(seed, violation);
                    }
                }
            });
        }
    });
    (found.into_inner().unwrap(), seen.into_inner().unwrap())
}

#[test]
fn no_seed_violates_an_invariant() {
    let count = count(100, 4000);
    let (found, seen) = seeds(count, InjectedFault::None, false);
    let shown: Vec<String> =
        found.iter().take(5).map(|(seed, violation)| format!("seed {seed}: {violation}")).collect();
    let again =
        "to repeat one seed, run cargo run --release -p heddle-tests --bin sim -- --seeds 1 --from SEED";
    assert!(found.is_empty(), "{} of {count} seeds: {}; {again}", found.len(), shown.join("\n"));
    println!("{count} seeds: {seen:?}");
    // The simulation proves nothing unless every kind of fault and recovery occurred.
    for event in [
        "crashes",
        "failed disks",
        "full disks",
        "partitions",
        "replicas added",
        "replicas removed",
        "bit rot injections",
        "repairs",
        "replicas replaced",
        "packs",
        "merges",
        "links cut in one direction",
        "wiped disks",
        "foundings",
        "recoveries",
        "upgraded clusters",
    ] {
        assert!(seen.get(event).is_some_and(|n| *n > 0), "no {event}");
    }
    assert!(seen["checks during a snapshot transfer"] > 0);
}

#[test]
fn simulation_is_deterministic() {
    for seed in 1000..1006 {
        let one = run(seed, InjectedFault::None);
        let two = run(seed, InjectedFault::None);
        assert_eq!(one, two, "seed {seed}");
        assert!(one.answered > 50, "seed {seed}: {} operations", one.answered);
    }
}

#[test]
fn every_injected_fault_is_found() {
    for fault in [
        InjectedFault::AckBeforeFsync,
        InjectedFault::VoteNotPersisted,
        InjectedFault::CommitOfOldTerm,
        InjectedFault::SnapshotOverNewerLog,
        InjectedFault::ReferenceDroppedEarly,
        InjectedFault::DamageTakenForTail,
        InjectedFault::FoundedByMajority,
    ] {
        let (found, _) = seeds(400, fault, true);
        let (seed, violation) = found.first_key_value().unwrap_or_else(|| panic!("{fault:?} was not found"));
        println!("{fault:?}: seed {seed}: {violation}");
    }
}
