//! Runs the simulation for one seed, in which the clients and the cluster take turns.

use super::client::SimClient;
use super::lost_disks;
use super::world::{CLIENTS, SimReport, World};
use heddle_storage::state::apply::InjectedFault;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// Runs the simulation for one seed, with an optional bug injected into the store.
pub fn run(seed: u64, planted: InjectedFault) -> SimReport {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut world = World::new(seed, &mut rng, planted);
    let mut seen = BTreeMap::new();
    let simulation = std::panic::AssertUnwindSafe(|| {
        // Only the part that can find an injected bug runs.
        if planted != InjectedFault::FoundedByMajority {
            simulate(&mut world, &mut rng);
        }
        if matches!(planted, InjectedFault::None | InjectedFault::FoundedByMajority) {
            seen = lost_disks::run(seed, planted);
        }
    });
    if let Err(panic) = std::panic::catch_unwind(simulation) {
        let message = panic.downcast_ref::<String>().cloned();
        let message = message.or_else(|| panic.downcast_ref::<&str>().map(|message| message.to_string()));
        world.violation(format!("panicked: {}", message.unwrap_or_default()));
    }
    let mut report = world.into_report();
    report.seen.extend(seen);
    report
}

fn simulate(world: &mut World, rng: &mut ChaCha8Rng) {
    let mut clients: Vec<SimClient> = (0..CLIENTS).map(|_| SimClient::new(rng)).collect();
    while let Some(slot) = world.run_until_client(rng) {
        let client = &mut clients[slot];
        if !client.is_done() {
            client.act(world, rng);
        }
        let late = world.is_ending();
        if client.is_done() {
            // Start no new clients near the end of the run.
            if late {
                continue;
            }
            *client = if rng.random_bool(0.3) { client.rival(rng) } else { SimClient::new(rng) };
        }
        if !late || client.is_deleting() {
            world.schedule_client(slot, rng.random_range(5..40));
        }
        for index in 0..world.replicas.len() {
            world.process_outputs(index, rng);
        }
    }
    world.finish();
}
