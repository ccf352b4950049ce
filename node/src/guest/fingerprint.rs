//! Detects whether two runs of a guest executed differently.

use super::supervisor::Supervised;
use super::transcript::{End, Transcript};
use crate::control::console::GuestEnd;
use crate::delivery::Recorded;
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::run::RunOptions;
use heddle_proto::{Hash, Manifest};
use heddle_store::StoreClient;

/// Returns a hash of what a guest did in a run. It leaves out what differs between runs even if the guest does the
/// same: the host's clock, the delay with which the guest is stopped, and a random seed that the guest may never read.
#[boxed]
pub async fn fingerprint(
    store: &StoreClient,
    recorded: &Recorded,
    supervised: &Supervised,
) -> Result<String> {
    let manifest =
        Manifest::decode(&store.get(recorded.id).await.context("cannot look up the run")?.manifest)?;
    let mut run = Transcript::read(store, recorded.id).await?;
    run.set_console(supervised.console.clone(), supervised.output_icounts.clone());
    run.end_at(&RunOptions::from_labels(&manifest.labels).until.unwrap_or_default());
    if run.end != End::ByGuest && recorded.guest_end != GuestEnd::Reset && recorded.cutoff.is_none() {
        run.instructions = run.icounts.last().copied().unwrap_or(0);
    }
    run.inputs.retain(|(icount, _)| *icount <= run.instructions);
    run.interruptions.retain(|icount| *icount <= run.instructions);
    // The final state shows differences that change neither the output nor the icounts. With several harts, such
    // differences are so likely that the seed does not matter.
    let has_comparable_state = run.end == End::ByGuest
        && manifest.builtin().is_some_and(|(machine, _)| machine.seed.is_none() || machine.harts > 1);
    let digest = recorded.digest.filter(|_| has_comparable_state);
    let facts = serde_json::to_vec(&(
        run.instructions,
        &run.inputs,
        &run.interruptions,
        &run.icounts,
        Hash::of(&run.console),
        digest,
    ))?;
    Ok(Hash::of(&facts).to_string()[..16].into())
}
