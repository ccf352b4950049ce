//! Runs simulated clusters: `cargo run --release -p heddle-tests --bin sim -- --seeds 1000`.
#![forbid(unsafe_code)]

use heddle_storage::state::apply::InjectedFault;
use heddle_tests::sim::run;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

const USAGE: &str = "sim [--seeds N] [--from SEED] [--planted ack-before-fsync|vote-not-persisted|\
commit-of-old-term|snapshot-over-newer-log|reference-dropped-early|damage-taken-for-tail|founded-by-majority] \
[--threads N]";

fn parse_fault(name: &str) -> Option<InjectedFault> {
    Some(match name {
        "ack-before-fsync" => InjectedFault::AckBeforeFsync,
        "vote-not-persisted" => InjectedFault::VoteNotPersisted,
        "commit-of-old-term" => InjectedFault::CommitOfOldTerm,
        "snapshot-over-newer-log" => InjectedFault::SnapshotOverNewerLog,
        "reference-dropped-early" => InjectedFault::ReferenceDroppedEarly,
        "damage-taken-for-tail" => InjectedFault::DamageTakenForTail,
        "founded-by-majority" => InjectedFault::FoundedByMajority,
        _ => return None,
    })
}

fn main() -> std::process::ExitCode {
    let mut seeds = 100;
    let mut from = 0;
    let mut fault = InjectedFault::None;
    let mut threads = 2;
    let mut arguments = std::env::args().skip(1);
    while let Some(name) = arguments.next() {
        let value = arguments.next().unwrap_or_default();
        let number = value.parse::<u64>();
        match (name.as_str(), number) {
            ("--seeds", Ok(n)) => seeds = n,
            ("--from", Ok(n)) => from = n,
            ("--threads", Ok(n)) => threads = n.clamp(1, 64),
            ("--planted", _) if parse_fault(&value).is_some() => {
                fault = parse_fault(&value).unwrap_or_default();
            }
            _ => {
                eprintln!("{USAGE}");
                return std::process::ExitCode::from(2);
            }
        }
    }
    // `run` catches panics and reports them as violations with their seed, so silence the default hook.
    if seeds > 1 {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let started = Instant::now();
    let next = AtomicU64::new(from);
    let answered = AtomicU64::new(0);
    let failed = Mutex::new(vec![]);
    let seen: Mutex<BTreeMap<&str, u64>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + seeds {
                        return;
                    }
                    let outcome = run(seed, fault);
                    answered.fetch_add(outcome.answered, Ordering::Relaxed);
                    if let Ok(mut seen) = seen.lock() {
                        outcome.seen.iter().for_each(|(name, n)| *seen.entry(name).or_default() += n);
                    }
                    if let Some(violation) = outcome.violation {
                        println!("seed {seed}: {violation}");
                        if let Ok(mut failed) = failed.lock() {
                            failed.push(seed);
                        }
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap_or_default();
    println!(
        "{seeds} seeds, {} operations answered, {} failed, {:.1} s",
        answered.into_inner(),
        failed.len(),
        started.elapsed().as_secs_f64()
    );
    for (name, n) in seen.into_inner().unwrap_or_default() {
        println!("  {n} {name}");
    }
    std::process::ExitCode::from(u8::from(!failed.is_empty()))
}
