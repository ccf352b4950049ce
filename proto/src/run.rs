//! A guest that nodes run and record: what is asked of them, and how a run went.

use crate::manifest::Image;
use crate::{EmulatorSpec, Hash, Manifest, RecordingId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a kernel that has failed prints: it may exit as one that has not.
pub const FAILURES: [&str; 7] = [
    "Kernel panic",
    "BUG: ",
    "Oops: ",
    "Oops [#",
    "WARNING: possible circular locking",
    "general protection fault",
    "Internal error: ",
];

/// The label of a recording that is nothing but a guest, for a batch to run.
pub const TEMPLATE: &str = "template";

/// The policy that decides which recordings of a repeated guest are kept. Failed runs are always kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keep {
    /// Keeps as many passing runs as failed runs, but at least two, because `heddle diff` compares a failed run with
    /// two passing runs.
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
    /// The decision is final, so that a long series never stores more than it keeps. A failure at the very end of a
    /// series may therefore have no passing run of its own.
    pub fn keeps_passing_run(self, failed: u32, passing_kept: u32) -> bool {
        match self {
            Keep::Fail => passing_kept < failed.max(2),
            Keep::All => true,
            Keep::FirstGood => passing_kept == 0,
        }
    }
}

/// What is typed at a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Typed {
    /// What was typed when it was recorded, when the guest is as far as it was then.
    #[default]
    AsRecorded,
    /// This, from the beginning.
    Text(Vec<u8>),
}

/// What nodes are to run. The guest is that of a recording.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GuestPlan {
    /// What the recordings are called, with their numbers behind it; without it, as the guest's recording.
    pub name: Option<String>,
    /// Their labels, beside those of the guest's recording.
    pub labels: BTreeMap<String, String>,
    /// The guest's recording is nothing but the guest: nobody has run it, and it goes with the batch.
    pub is_template: bool,
    /// There are many runs of one guest: they are numbered, and differ in seed and clock speed.
    pub is_repeated: bool,
    /// Files that take the place of those with these names.
    pub with: Vec<(String, Image)>,
    /// Somebody sits at its console, and sees whether it has failed.
    pub is_watched: bool,
    /// It ends, well, once it has printed this.
    pub until: Option<String>,
    /// What is typed.
    pub typed: Typed,
    /// The run has failed if its console has one of these; without any, [`FAILURES`].
    pub fail_on: Vec<String>,
    /// It has failed if it prints nothing for so many seconds.
    pub stall_seconds: Option<u32>,
    /// It has failed if it takes longer.
    pub timeout_seconds: Option<u32>,
    /// Which recordings stay.
    pub keep: Keep,
    /// Instructions between snapshots; without it, as the guest's recording.
    pub snapshot_every: Option<u64>,
}

/// How a run went.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Recorded {
    /// Its recording.
    pub recording: RecordingId,
    /// What that is called.
    pub name: String,
    /// Whether it stays.
    pub is_kept: bool,
    /// The guest's exit code.
    pub exit_code: u16,
    /// Why it counts as a failure, if it does.
    pub failure: Option<String>,
    /// Instructions executed.
    pub instructions: u64,
    /// Events recorded.
    pub events: u64,
    /// Digest of the last state, if there is one.
    pub digest: Option<Hash>,
    /// The end of what it printed.
    pub console: String,
    /// How long it took.
    pub seconds: f64,
}

impl GuestPlan {
    /// The text that says so, if what was printed shows a failure.
    pub fn failure_in<'a>(&'a self, printed: &str) -> Option<&'a str> {
        if self.is_watched && self.fail_on.is_empty() { None } else { failure_in(printed, &self.fail_on) }
    }

    /// Returns whether a node keeps the recording of run `number`, counted from 0.
    ///
    /// A node does not see the other runs, so it applies [`Keep::keeps_passing_run`] as if all earlier runs had passed.
    pub fn keeps(&self, number: u32, has_failed: bool) -> bool {
        has_failed || self.keep.keeps_passing_run(0, number)
    }
}

/// The first of these texts that was printed; without any, of [`FAILURES`].
pub fn failure_in<'a>(printed: &str, fail_on: &'a [String]) -> Option<&'a str> {
    let found = |text: &&str| printed.contains(*text);
    match fail_on.is_empty() {
        true => FAILURES.into_iter().find(found),
        false => fail_on.iter().map(String::as_str).find(found),
    }
}

/// Which of a guest's files a user means: by what it is (`kernel`, `initrd`, `drive0`), or by its own name.
pub fn slot_of(manifest: &Manifest, name: &str) -> Option<String> {
    let slots = slots(manifest);
    let by =
        |is_it: &dyn Fn(&Slot) -> bool| slots.iter().find(|slot| is_it(slot)).map(|slot| slot.id.clone());
    by(&|slot| slot.id == name || slot.role == name).or_else(|| by(&|slot| slot.image.name == name))
}

/// A file that a guest is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// Which.
    pub id: String,
    /// What for.
    pub role: String,
    /// What is there.
    pub image: Image,
}

/// The files that a guest is given.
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
            // `-kernel {file:0}` says what a file is for.
            let role = |number: usize| {
                let mark = format!("{{file:{number}}}");
                let at = spec.arguments.iter().position(|argument| *argument == mark)?;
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

/// The same for guests that have the same files.
pub fn files_key(manifest: &Manifest) -> u64 {
    let hashes: Vec<u8> = slots(manifest).iter().flat_map(|slot| slot.image.hash.0).collect();
    u64::from_le_bytes(*Hash::of(&hashes).0.first_chunk().expect("a hash is longer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a policy to runs that fail (`F`) or pass (`p`), and replaces each deleted run by `-`.
    fn kept(keep: &str, runs: &str) -> String {
        let keep = Keep::from_name(keep).unwrap();
        let (mut failed, mut passing_kept) = (0, 0);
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
