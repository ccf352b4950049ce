//! Turns the journal of one surviving replica into that of a cluster with this replica as its only member.
//!
//! The survivor applies all of its entries, including those that it does not know to be committed, because the lost
//! majority may have acknowledged them. It then writes a checkpoint with the new membership. After a crash, the whole
//! operation can be repeated.

use crate::error::Error;
use crate::journal::{Journal, bulk_frame};
use crate::raft::log::FIRST;
use crate::raft::upgrade::IDENTITY_KEY;
use crate::raft::{Core, Group};
use crate::state::catalog::Catalog;
use crate::state::maintenance::{self, Checkpoint, Job};
use crate::state::schema::{DesiredState, GroupRow, Key, MemberRow};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, EntryType};
use std::collections::{BTreeMap, BTreeSet};

/// The amount by which the coordinator's epoch rises. This fences a coordinator that is still running, even if it took
/// over after the survivor's last entry, because its memory may be ahead of the store.
const EPOCH_STEP: u64 = 1_000_000;

/// Makes the replica the only member, at `address`. `notes` returns the metadata values to add, given the final rows.
/// The replica must be opened again afterwards.
pub fn make_sole_member(
    core: Core,
    journal: &mut Journal,
    address: &str,
    notes: impl FnOnce(&Catalog) -> Result<Vec<(String, Vec<u8>)>, Error>,
) -> Result<(), Error> {
    let catalog = core.catalog();
    let me = core.groups()[0].node.raft.id;
    let conf = ConfState::from((vec![me], vec![])).write_to_bytes();
    let conf = conf.map_err(|error| Error::Row(error.to_string()))?;
    let mut groups = vec![];
    for group in core.groups() {
        apply_whole_log(group, catalog)?;
        // The checkpoint lies beyond the end of the log, so it replaces the log and the membership changes in it.
        let applied = group.node.store().last().max(FIRST.index) + 1;
        let row = GroupRow { applied, term: group.node.raft.term + 1, conf: conf.clone() };
        catalog.begin().put(&Key::group(group.id), &row);
        groups.push((group.id, row));
        // Shard 0 may have stopped before it placed a recording, or after it had forgotten it.
        catalog.visit(Key::span_of(group.id, b'r', &[]), |key, _| {
            let placement = Key::placement(Key::id_of(key));
            if catalog.get(&placement)? != Some(group.id) {
                catalog.begin().put(&placement, &group.id);
            }
            Ok(())
        })?;
    }

    let members = catalog.members()?;
    for id in core.active_members().iter().flatten().chain(members.keys()) {
        let address = members.get(id).map(|row| row.address.clone()).unwrap_or_default();
        catalog.begin().put(&Key::member(*id), &MemberRow { address, desired_state: DesiredState::Removed });
    }
    catalog
        .begin()
        .put(&Key::member(me), &MemberRow { address: address.into(), desired_state: DesiredState::Member });
    let epoch = catalog.get::<u64>(&Key::epoch())?.unwrap_or(0);
    catalog.begin().put(&Key::epoch(), &(epoch + EPOCH_STEP));
    for (key, _) in catalog.meta(IDENTITY_KEY, "")? {
        catalog.begin().remove(Key::meta(&key).0)?;
    }
    for (key, value) in notes(catalog)? {
        let places = journal.append(&[bulk_frame(0, value.into())])?;
        catalog.begin().put(&Key::meta(&key), &places[0]);
    }

    let segments = journal.segments();
    let checkpoint = Checkpoint {
        number: catalog.get::<u64>(&Key::checkpoint())?.unwrap_or(0) + 1,
        groups,
        scan_from: segments.current(),
        carried: BTreeMap::new(),
        unused: vec![],
    };
    let job = Job {
        changes: catalog.freeze().expect("no maintenance job has started"),
        snapshots: vec![],
        victims: BTreeSet::new(),
        checkpoint: Some(checkpoint),
        releases_pool: false,
    };
    maintenance::run(&job, catalog, &segments, journal).map(drop)
}

/// Applies the commands of all entries that the group has not applied yet.
fn apply_whole_log(group: &Group, catalog: &Catalog) -> Result<(), Error> {
    let log = group.node.store();
    for index in group.applied.index + 1..=log.last() {
        let entry = log.entry(index)??;
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            group.apply_commands(&entry, &mut catalog.begin())?;
        }
    }
    Ok(())
}
