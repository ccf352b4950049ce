//! A batch on simulated nodes, whatever goes wrong. `HEDDLE_FULL=1` has a thousand of them, and more seeds.

use heddle_tests::sim::fleet::{Plan, run};

fn is_full() -> bool {
    std::env::var_os("HEDDLE_FULL").is_some()
}

#[test]
fn every_recording_has_one_result_whatever_goes_wrong() {
    let seeds = if is_full() { 500 } else { 25 };
    let (mut twice, mut replaced) = (0, 0);
    for seed in 0..seeds {
        let plan = Plan { seed, nodes: 20, recordings: 1500, lost_percent: 300.0, is_rough: true };
        let outcome = run(plan);
        twice += outcome.twice;
        replaced += outcome.replaced;
    }
    // Or nothing of it was tried.
    assert!(twice > 0 && replaced > 0, "{twice} {replaced}");
}

#[test]
fn the_same_seed_does_the_same() {
    let plan = Plan { seed: 7, nodes: 10, recordings: 300, lost_percent: 300.0, is_rough: true };
    assert_eq!(run(plan), run(plan));
}

#[test]
fn a_fleet_is_busy_to_the_end() {
    let (nodes, recordings) = if is_full() { (1000, 100_000) } else { (50, 5000) };
    for (lost_percent, most) in [(0.0, 1.05), (1.0, 1.2)] {
        let outcome = run(Plan { seed: 1, nodes, recordings, lost_percent, is_rough: false });
        let ratio = outcome.makespan_ms as f64 / outcome.bound_ms as f64;
        println!(
            "{recordings} recordings on {nodes} nodes, {lost_percent} % of them lost an hour: {ratio:.3} of the lower bound"
        );
        assert!(ratio <= most, "{ratio}: {outcome:?}");
    }
}
