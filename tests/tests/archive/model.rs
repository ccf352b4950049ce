//! A model-based test of the archive and backups.
//!
//! It runs the real commands against a real cluster, in an order chosen from a seed, and mixes them with operator
//! accidents. The object store is a mock, because the test must be able to crash the clients at any request. After
//! every step, each recording that no one deleted must read back whole, and no foreign object may have changed. That
//! includes the recordings that a rule has moved to the trash.
//!
//! A failure prints the steps and the seed. `HEDDLE_SEED=N` repeats the same choices; object names are random, so an
//! accident may then hit another object.

mod accidents;
mod commands;
mod expected;
mod policies;
pub mod recordings;
mod retention;
mod world;

use expected::Model;
use heddle_tests::{count, seed};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng, rngs::StdRng};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Record,
    /// Archives a recording in two pushes, so that compaction stores the second push's object as a delta
    /// against the first.
    RecordInTwoParts,
    Push,
    Pull,
    Label,
    Hold,
    ReleaseHold,
    Delete,
    /// Applies a retention rule.
    Expire,
    Sweep,
    Compact,
    Backup,
    /// A policy archives one recording, and then sweeps and compacts the archive.
    PolicyPush,
    /// A policy archives one recording to free the disk, preferably from the trash, while its regular run sweeps.
    DiskPush,
    PolicyExpire,
    PolicyBackup,
    /// Sets one of the standing policies, which overlap.
    EditPolicy,
    DeletePolicy,
    /// Changes a label that the standing policies select by.
    Regroup,
    RunPolicies,
    /// The deletion of one policy exposes a recording to another.
    Expose,
    JumpClock,
    /// `heddle undelete`. The other steps called "undelete" bring back objects.
    TakeOutOfTrash,
    Purge,
    /// `heddle archive take-over` on the cluster's own archive.
    Resync,
    /// `heddle restore` into a scratch cluster.
    RestoreBackup,
    /// The cluster is lost, and a new one takes its archive over.
    TakeOver,
    /// A second cluster takes the archive over and sweeps it, and the first one takes it back.
    TakeOverAndBack,
    CopyCluster,
    RollBack,
    UndeleteOne,
    UndeleteAll,
    /// Brings back the newest recording's deleted, uncompacted objects one at a time, and compacts the
    /// archive after each.
    UndeleteEachAndCompact,
    LoseObject,
    AddForeignFiles,
    /// Another cluster's backup appears at the backup's location, as if the wrong disk were mounted.
    SwapBackupDisk,
    RefuseDeletes,
    AllowDeletes,
    /// The next command crashes at a random request.
    Crash,
}

use Step::*;

/// Fixed sequences of steps, called episodes. In each, an operator accident precedes the commands that it
/// could break. Every run includes each episode once.
const EPISODES: [&[Step]; 16] = [
    &[AllowDeletes, Resync, Expose, DiskPush, Sweep, TakeOver, Record, Crash, DiskPush, Purge, Sweep],
    &[AllowDeletes, RecordInTwoParts, Compact, UndeleteEachAndCompact, UndeleteAll, Compact],
    &[AllowDeletes, CopyCluster, Record, Push, Backup, RollBack, Sweep, Backup, Resync],
    &[Record, Push, Hold, TakeOver, Expire, Sweep],
    &[Record, Push, CopyCluster, Hold, Backup, RollBack, Expire, Delete, Sweep, Backup, Resync],
    &[AllowDeletes, AddForeignFiles, Record, Push, Sweep, Backup],
    &[Backup, SwapBackupDisk, RestoreBackup],
    &[RefuseDeletes, Record, Push, Delete, Sweep, Compact, Backup, Record, Push, AllowDeletes, Sweep],
    &[Record, Push, Backup, LoseObject, LoseObject, Sweep, Compact],
    &[Record, Crash, Push, Push, Crash, Compact, Delete, Crash, Sweep, Crash, Backup],
    &[Record, Push, Compact, TakeOverAndBack, Sweep],
    &[Record, PolicyPush, CopyCluster, Hold, RollBack, PolicyExpire, Resync],
    &[AllowDeletes, Record, PolicyPush, PolicyBackup, PolicyExpire, Crash, PolicyBackup],
    &[AllowDeletes, Resync, Expose, Backup, JumpClock, Sweep, PolicyBackup, RestoreBackup, TakeOutOfTrash],
    &[AllowDeletes, Expose, Sweep, Compact, TakeOver, Sweep, Backup, TakeOutOfTrash, Regroup, RunPolicies],
    &[
        Record,
        Regroup,
        Push,
        EditPolicy,
        EditPolicy,
        RunPolicies,
        CopyCluster,
        Regroup,
        RollBack,
        RunPolicies,
        Purge,
    ],
];

/// The individual steps that are chosen at random between the fixed sequences in [`EPISODES`]. A step that is
/// listed more than once is chosen more often.
const SINGLE_STEPS: [Step; 39] = [
    DiskPush,
    Record,
    Record,
    Push,
    Push,
    PolicyPush,
    PolicyExpire,
    PolicyBackup,
    EditPolicy,
    EditPolicy,
    DeletePolicy,
    Regroup,
    Regroup,
    RunPolicies,
    TakeOutOfTrash,
    Purge,
    Pull,
    Label,
    Label,
    Hold,
    ReleaseHold,
    Delete,
    Expire,
    Sweep,
    Sweep,
    Compact,
    Backup,
    Resync,
    CopyCluster,
    RollBack,
    UndeleteOne,
    UndeleteOne,
    UndeleteAll,
    LoseObject,
    RefuseDeletes,
    AllowDeletes,
    Crash,
    Crash,
    Crash,
];

fn plan(random: &mut StdRng, single_steps: u64) -> Vec<Step> {
    let mut episodes: Vec<Vec<Step>> = EPISODES.iter().map(|episode| episode.to_vec()).collect();
    for _ in 0..single_steps {
        // Insert most of the random steps between two episodes (fixed sequences of steps), and some in the
        // middle of an episode.
        let step = *SINGLE_STEPS.choose(random).unwrap();
        let at = random.random_range(0..episodes.len());
        match random.random_bool(0.1) {
            true => {
                let position = random.random_range(0..episodes[at].len());
                episodes[at].insert(position, step);
            }
            false => episodes.push(vec![step]),
        }
    }
    episodes.shuffle(random);
    [&[Record, Push][..], &episodes.concat(), &[AllowDeletes, Resync, Sweep, Backup, TakeOver]].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_accidents_never_lose_a_recording() {
    let first = seed();
    for seed in (0..count(1, 40)).map(|run| first.wrapping_add(run)) {
        eprintln!("HEDDLE_SEED={seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let steps = plan(&mut random, 50);
        let mut model = Model::start(random).await;
        for step in steps {
            model.take(step).await;
            model.check().await;
        }
        model.finish().await;
    }
}

impl Model {
    async fn take(&mut self, step: Step) {
        self.world.log.push(format!("{step:?}"));
        match step {
            Record => self.record().await,
            RecordInTwoParts => self.record_in_two_parts().await,
            Push => self.push().await,
            Pull => self.pull().await,
            Label => self.label().await,
            Hold => self.hold().await,
            ReleaseHold => self.release_hold().await,
            Delete => self.delete(false).await,
            Expire => self.delete(true).await,
            Sweep => self.clean_up(&["archive", "sweep", "--older-than", "0s"]).await,
            Compact => self.clean_up(&["archive", "compact", "--level", "1"]).await,
            Backup => self.backup().await,
            PolicyPush => self.push_by_policy().await,
            DiskPush => self.push_for_disk().await,
            PolicyExpire => self.expire_by_policy().await,
            PolicyBackup => self.backup_by_policy().await,
            EditPolicy => self.edit_policy().await,
            DeletePolicy => self.delete_policy(),
            Regroup => self.regroup().await,
            RunPolicies => self.run_policies().await,
            Expose => self.expose_recording().await,
            JumpClock => self.jump_clock().await,
            TakeOutOfTrash => self.undelete_recording(),
            Purge => self.purge().await,
            Resync => self.restore_archive(&[]).await,
            RestoreBackup => self.restore_backup().await,
            TakeOver => self.take_over().await,
            TakeOverAndBack => self.take_over_and_back().await,
            CopyCluster => self.copy_cluster().await,
            RollBack => self.roll_back().await,
            UndeleteOne => self.undelete(1),
            UndeleteAll => self.undelete(usize::MAX),
            UndeleteEachAndCompact => self.undelete_each_and_compact().await,
            LoseObject => self.lose_object().await,
            AddForeignFiles => self.add_foreign_files(),
            SwapBackupDisk => self.swap_backup_disk().await,
            RefuseDeletes => self.world.google.state().refuses_deletes = true,
            AllowDeletes => self.world.google.state().refuses_deletes = false,
            Crash => self.world.crash_after = Some(self.random.random_range(1..40)),
        }
    }
}
