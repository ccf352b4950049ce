//! Applies `record --repeat --keep` on a cluster.
//!
//! The policy depends on the outcomes of all runs, which only the coordinator sees. The coordinator therefore rewrites
//! the batch's guest plan so that nodes keep every run, and moves the user's policy to a key of its own. Nodes and
//! coordinators of release 0.5.0 ignore that key, so they keep too many runs, never too few.

use heddle_proto::run::Keep;
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use serde_json::{Map, Value, json};

/// The JSON key of the keep policy that nodes apply. It holds `GuestPlan::keep`.
const NODE_POLICY: &str = "keep";
/// The JSON key of the keep policy that the coordinator applies.
const COORDINATOR_POLICY: &str = "coordinator_keep";

/// Returns the batch's `--keep` policy, which the coordinator must apply, and rewrites the plan so that nodes
/// keep every run. Calling this again on the rewritten plan returns the same policy.
pub(super) fn take_policy(plan: &mut v1::BatchPlan) -> Keep {
    if plan.kind != JobKind::Record {
        return Keep::All;
    }
    // Edit the JSON rather than a `GuestPlan`, to preserve the keys that a newer client may have added.
    let Ok(mut guest) = serde_json::from_slice::<Map<String, Value>>(&plan.guest) else { return Keep::All };
    let policy = |key| serde_json::from_value::<Keep>(guest.get(key)?.clone()).ok();
    match policy(NODE_POLICY) {
        None => Keep::All,
        Some(Keep::All) => policy(COORDINATOR_POLICY).unwrap_or(Keep::All),
        Some(keep) => {
            guest.insert(NODE_POLICY.into(), json!(Keep::All));
            guest.insert(COORDINATOR_POLICY.into(), json!(keep));
            plan.guest = Value::Object(guest).to_string().into();
            keep
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::run::GuestPlan;

    #[test]
    fn nodes_keep_every_run_and_the_policy_is_preserved() {
        for keep in [Keep::Fail, Keep::FirstGood, Keep::All] {
            let guest = GuestPlan { keep, snapshot_every: Some(u64::MAX), ..GuestPlan::default() };
            let mut plan = v1::BatchPlan {
                kind: JobKind::Record.into(),
                guest: serde_json::to_vec(&guest).unwrap().into(),
                ..Default::default()
            };
            assert_eq!([take_policy(&mut plan), take_policy(&mut plan)], [keep; 2]);
            let for_nodes: GuestPlan = serde_json::from_slice(&plan.guest).unwrap();
            assert_eq!(for_nodes, GuestPlan { keep: Keep::All, ..guest });
        }
    }
}
