//! Simulates a batch on nodes that fail. `./test --full` uses 1,000 nodes and more seeds.

use heddle_tests::is_full;
use heddle_tests::sim::fleet::{Plan, run};

#[test]
fn every_recording_gets_one_result_despite_failures() {
    let seeds = if is_full() { 500 } else { 12 };
    let mut twice = 0;
    let mut replaced = 0;
    for seed in 0..seeds {
        let plan = Plan { seed, nodes: 20, recordings: 1500, lost_percent: 300.0, injects_faults: true };
        let outcome = run(plan);
        twice += outcome.duplicate_reports;
        replaced += outcome.replaced;
    }
    // If either count is zero, the simulation did not exercise the failure handling.
    assert!(twice > 0 && replaced > 0, "{twice} {replaced}");
}

#[test]
fn simulation_is_deterministic() {
    let plan = Plan { seed: 7, nodes: 10, recordings: 300, lost_percent: 300.0, injects_faults: true };
    assert_eq!(run(plan), run(plan));
}

#[test]
fn batch_finishes_close_to_the_lower_bound() {
    let (nodes, recordings) = if is_full() { (1000, 100_000) } else { (50, 5000) };
    for (lost_percent, max_ratio) in [(0.0, 1.05), (1.0, 1.2)] {
        let outcome = run(Plan { seed: 1, nodes, recordings, lost_percent, injects_faults: false });
        let ratio = outcome.makespan_ms as f64 / outcome.bound_ms as f64;
        println!(
            "{recordings} recordings on {nodes} nodes, {lost_percent}% of nodes lost per hour: {ratio:.3} times the lower bound"
        );
        assert!(ratio <= max_ratio, "{ratio}: {outcome:?}");
    }
}
