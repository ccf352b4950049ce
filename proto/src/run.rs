//! Describes a guest that the cluster's nodes run and record, and the result of such a run.

mod details;
mod failure;
mod options;
mod outcome;

pub use details::{ChangedLines, ConsoleComparison, FailureKind, RunDetails};
pub use failure::RunFailure;
pub use options::{Cue, RunOptions, RunPlan};
pub use outcome::RunOutcome;
pub(crate) use outcome::beside_labels;

use crate::manifest::Image;
use crate::{EmulatorSpec, Hash, Manifest, RecordingId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Messages that Linux prints when it has failed. The exit code is not enough, because a failed kernel can
/// still exit with 0.
pub const FAILURES: [&str; 7] = [
    "Kernel panic",
    "BUG: ",
    "Oops: ",
    "Oops [#",
    "WARNING: possible circular locking",
    "general protection fault",
    "Internal error: ",
];

/// The key of the label that marks a recording as a template. A template has no events. It only stores the
/// configuration and files of a guest, so that a batch can run that guest.
pub const TEMPLATE: &str = "template";

/// The key of the label that all recordings of one local `--repeat` command share.
pub const SERIES: &str = "series";

/// The key of the label that all recordings of one `heddle exec` share.
pub const EXEC: &str = "exec";

/// The key of the label that names the job in which a node has made a recording.
pub const JOB: &str = "job";

/// The key of the label that names the test which started a guest.
pub const TEST: &str = "test";

/// The key of the label of a rerun whose console output a user has yet to accept. Its value is the short id of the original
/// recording. Removing the label accepts the output.
pub const CHANGED_FROM: &str = "changed-from";

/// The key of the label that identifies the way in which such a rerun's console differs from the original's. It stays when
/// the user accepts the output, so that later reruns with the same difference pass.
pub const CONSOLE_CHANGE: &str = "heddle.console-change";

/// The policy that decides which recordings of a repeated guest are kept. Failed runs are always kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keep {
    /// Keeps one passing run for each failed run. At least two passing runs are kept, because `heddle diff`
    /// needs two to compare with a failed run.
    #[default]
    Fail,
    /// Keeps every run.
    All,
    /// Keeps the first passing run.
    FirstGood,
}

impl Keep {
    /// Returns the policy with this name, as `--keep` spells it.
    pub fn from_name(name: &str) -> Option<Keep> {
        match name {
            "fail" => Some(Keep::Fail),
            "all" => Some(Keep::All),
            "first-good" => Some(Keep::FirstGood),
            _ => None,
        }
    }

    /// Returns whether to keep a run that has just passed, given how many runs have failed so far and how many passing
    /// runs were already kept.
    ///
    /// The decision is made once, right after each run, so that a long series never stores recordings that it
    /// later deletes. If runs fail at the very end of a series, fewer passing runs than failed runs may
    /// therefore be kept.
    pub fn keeps_passing_run(self, failed: u32, passing_kept: u32) -> bool {
        match self {
            Keep::Fail => passing_kept < failed.max(2),
            Keep::All => true,
            Keep::FirstGood => passing_kept == 0,
        }
    }
}

/// The input that a guest receives on its console.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Typed {
    /// Sends the console input of the original recording again. Each piece of input is sent when the guest
    /// reaches the instruction count at which that piece was recorded.
    #[default]
    AsRecorded,
    /// Sends these bytes as soon as the guest starts.
    Text(Vec<u8>),
}

/// Instructions for a node that runs a guest and records it. The guest's machine and files come from an
/// existing recording, the source recording.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GuestPlan {
    /// The name of the new recordings, followed by the run number if the guest is repeated. Defaults to the
    /// name of the source recording.
    pub name: Option<String>,
    /// Labels to add to the labels of the source recording.
    pub labels: BTreeMap<String, String>,
    /// Whether the source recording is a template, which has no events and is deleted when the batch ends.
    pub is_template: bool,
    /// Whether the same guest runs many times. The runs are then numbered, and differ in seed and CPU speed.
    pub is_repeated: bool,
    /// Replacement files, each with the name of the file that it replaces. See [`slot_of`] for the names.
    pub with: Vec<(String, Image)>,
    /// Whether a user is watching the console. The node then does not search the output for [`FAILURES`].
    pub is_watched: bool,
    /// Console text that stops the guest with exit code 0.
    pub until: Option<String>,
    /// The input to send to the guest's console.
    pub typed: Typed,
    /// Console messages that make the run fail. Defaults to [`FAILURES`] if empty.
    pub fail_on: Vec<String>,
    /// The run fails if the guest prints nothing for this many seconds.
    pub stall_seconds: Option<u32>,
    /// The run fails if it takes longer than this many seconds.
    pub timeout_seconds: Option<u32>,
    /// The policy that decides which of the new recordings are kept.
    pub keep: Keep,
    /// The number of instructions between snapshots. Defaults to the interval of the source recording.
    pub snapshot_every: Option<u64>,
}

/// The result of running and recording a guest on a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Recorded {
    /// The id of the new recording.
    pub recording: RecordingId,
    /// The name of the new recording.
    pub name: String,
    /// Whether the recording was kept. If false, it was deleted after the run.
    pub is_kept: bool,
    /// The guest's exit code.
    pub exit_code: u16,
    /// The reason why the run failed, or `None` if it passed.
    pub failure: Option<String>,
    /// The number of instructions that the guest executed.
    pub instructions: u64,
    /// The number of events that were recorded.
    pub events: u64,
    /// The digest of the guest's final state, if it could be taken.
    pub digest: Option<Hash>,
    /// The end of the guest's console output.
    pub console: String,
    /// The duration of the run in seconds.
    pub seconds: f64,
}

impl GuestPlan {
    /// Returns the failure message that the console output contains, if any.
    pub fn failure_in<'a>(&'a self, printed: &str) -> Option<&'a str> {
        if self.is_watched && self.fail_on.is_empty() { None } else { failure_in(printed, &self.fail_on) }
    }

    /// Returns whether a node keeps the recording of run `number`, counted from 0.
    ///
    /// A node does not know the results of the other runs. It therefore assumes that all earlier runs passed
    /// when it calls [`Keep::keeps_passing_run`].
    pub fn keeps(&self, number: u32, has_failed: bool) -> bool {
        has_failed || self.keep.keeps_passing_run(0, number)
    }
}

/// Returns the first message of `fail_on` that occurs in the console output. If `fail_on` is empty, searches
/// for [`FAILURES`].
pub fn failure_in<'a>(printed: &str, fail_on: &'a [String]) -> Option<&'a str> {
    let found = |text: &&str| printed.contains(*text);
    match fail_on.is_empty() {
        true => FAILURES.into_iter().find(found),
        false => fail_on.iter().map(String::as_str).find(found),
    }
}

/// Returns the id of the guest file (the [`Slot`]) that a user means by `name`. The name is a slot id
/// (`drive0`), the file's purpose (`kernel`, `initrd`), or its file name.
pub fn slot_of(manifest: &Manifest, name: &str) -> Option<String> {
    let slots = slots(manifest);
    let find =
        |matches: &dyn Fn(&Slot) -> bool| slots.iter().find(|slot| matches(slot)).map(|slot| slot.id.clone());
    find(&|slot| slot.id == name || slot.role == name).or_else(|| find(&|slot| slot.image.name == name))
}

/// One of the files that a guest starts with, such as its kernel or a disk image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// The id of the slot, unique within the guest: `kernel`, `drive0` or `file1`, for example.
    pub id: String,
    /// The purpose of the file, such as `kernel`, `initrd` or `drive`.
    pub role: String,
    /// The name and contents of the file.
    pub image: Image,
}

/// Returns all files that the guest of a recording starts with.
pub fn slots(manifest: &Manifest) -> Vec<Slot> {
    let slot = |id: String, role: &str, image: &Image| Slot { id, role: role.into(), image: image.clone() };
    match &manifest.emulator {
        EmulatorSpec::Builtin { machine, .. } => {
            let files = [
                ("bios", &machine.bios),
                ("kernel", &machine.kernel),
                ("initrd", &machine.initrd),
                ("dtb", &machine.dtb),
            ];
            let files =
                files.into_iter().filter_map(|(id, image)| Some(slot(id.into(), id, image.as_ref()?)));
            let drives = machine.drives.iter().enumerate();
            let drives = drives.map(|(number, image)| slot(format!("drive{number}"), "drive", image));
            files.chain(drives).collect()
        }
        EmulatorSpec::Qemu(spec) => {
            // The QEMU option before a file gives the file's purpose: `-kernel {file:0}` makes file 0 the
            // kernel.
            let role = |number: usize| {
                let placeholder = format!("{{file:{number}}}");
                let at = spec.arguments.iter().position(|argument| *argument == placeholder)?;
                spec.arguments.get(at.checked_sub(1)?)?.strip_prefix('-')
            };
            let files = spec.files.iter().enumerate();
            let files = files
                .map(|(number, image)| slot(format!("file{number}"), role(number).unwrap_or("file"), image));
            let disks = spec.disks.iter().enumerate();
            let disks = disks.map(|(number, disk)| slot(format!("drive{number}"), "drive", &disk.image));
            files.chain(disks).collect()
        }
    }
}

/// Returns a hash of the contents of a guest's files. Guests with the same files have the same key.
pub fn files_key(manifest: &Manifest) -> u64 {
    let hashes: Vec<u8> = slots(manifest).iter().flat_map(|slot| slot.image.hash.0).collect();
    u64::from_le_bytes(*Hash::of(&hashes).0.first_chunk().expect("a hash has at least 8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a policy to runs that fail (`F`) or pass (`p`), and replaces each deleted run by `-`.
    fn kept(keep: &str, runs: &str) -> String {
        let keep = Keep::from_name(keep).unwrap();
        let mut failed = 0;
        let mut passing_kept = 0;
        let decide = |run| {
            match run {
                'F' => failed += 1,
                _ if keep.keeps_passing_run(failed, passing_kept) => passing_kept += 1,
                _ => return '-',
            }
            run
        };
        runs.chars().map(decide).collect()
    }

    #[test]
    fn keep_policies_select_passing_runs() {
        for (keep, runs, expected) in [
            ("fail", "pppp", "pp--"),
            ("fail", "pppF", "pp-F"),
            ("fail", "FFFFppppp", "FFFFpppp-"),
            ("fail", "pppFFpFpp", "pp-FF-Fp-"),
            ("first-good", "FpFpp", "FpF--"),
            ("all", "pFppp", "pFppp"),
        ] {
            assert_eq!(kept(keep, runs), expected, "--keep {keep}");
        }
    }
}
