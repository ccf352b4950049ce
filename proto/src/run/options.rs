//! The options that decide when a run ends and whether it passed. A recording keeps them, so that a rerun can apply
//! them again.

use super::GuestPlan;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The end conditions and the scheduling seed of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunOptions {
    /// Console text that ends the run. The run fails if the guest ends without printing it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    /// Console messages that make the run fail.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fail_on: Vec<String>,
    /// The run fails if the guest prints nothing for this many seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stall_seconds: Option<u32>,
    /// The run fails if it takes longer than this many seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    /// The run fails if the guest executes more instructions than this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_instructions: Option<u64>,
    /// The exit codes that mean success. If the list is empty, only 0 does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub success_codes: Vec<u16>,
    /// The exit code of a guest whose exit device cannot report 0. A rerun accepts this code unless
    /// `success_codes` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original_code: Option<u16>,
    /// Whether a user stopped this run. QEMU's log does not tell that apart from a stop after a failure.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_interrupted: bool,
    /// The seed of chaos scheduling, or `None` if chaos scheduling is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chaos_seed: Option<u64>,
    /// The point at which a user stopped the original run. A rerun ends there too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_at: Option<Cue>,
}

/// A point in a run, described by the console output that precedes it. Unlike an icount, it is still meaningful
/// after the guest's files have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cue {
    /// The console text to wait for. If it is empty, only `offset` applies.
    pub text: String,
    /// The number of times that the text must appear.
    pub count: u64,
    /// The number of instructions that follow the last appearance.
    pub offset: u64,
}

impl RunOptions {
    /// The label that holds a recording's options as JSON. Every release copies labels when it exports, archives or
    /// reruns a recording, whereas it would drop a new field of the manifest.
    pub const LABEL: &str = "heddle.run-options";

    /// Reads the options from a recording's labels. Returns the defaults if there are none.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> RunOptions {
        labels.get(Self::LABEL).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Stores the options in a recording's labels. Default options need no label.
    pub fn write_to(&self, labels: &mut BTreeMap<String, String>) {
        if *self == RunOptions::default() {
            labels.remove(Self::LABEL);
        } else {
            labels.insert(
                Self::LABEL.into(),
                serde_json::to_string(self).expect("the options have string keys"),
            );
        }
    }

    /// Returns these options, with each option that is not set taken from `original`.
    pub fn or(self, original: RunOptions) -> RunOptions {
        fn or<T>(list: Vec<T>, fallback: Vec<T>) -> Vec<T> {
            if list.is_empty() { fallback } else { list }
        }
        RunOptions {
            stop_at: self.stop_at.or(original.stop_at).filter(|_| self.until.is_none()),
            until: self.until.or(original.until),
            fail_on: or(self.fail_on, original.fail_on),
            stall_seconds: self.stall_seconds.or(original.stall_seconds),
            timeout_seconds: self.timeout_seconds.or(original.timeout_seconds),
            max_instructions: self.max_instructions.or(original.max_instructions),
            success_codes: or(self.success_codes, original.success_codes),
            original_code: self.original_code.or(original.original_code),
            was_interrupted: false,
            chaos_seed: self.chaos_seed.or(original.chaos_seed),
        }
    }

    /// Returns whether the user has named the text or the exit codes that mean success.
    pub fn defines_success(&self) -> bool {
        self.until.is_some() || !self.success_codes.is_empty()
    }

    /// Returns whether a guest that exits with `code` has succeeded.
    pub fn is_success(&self, code: u16) -> bool {
        match self.success_codes[..] {
            [] => code == self.original_code.unwrap_or(0),
            _ => self.success_codes.contains(&code),
        }
    }
}

/// A [`GuestPlan`] with the settings that were added after release 0.5.0. Both are sent as one JSON object in
/// `BatchPlan.guest`, so an older node reads the part that it knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The guest, and the end conditions that every release knows.
    #[serde(flatten)]
    pub guest: GuestPlan,
    /// The options that override those of the source recording. It is `None` in the plan of an older client, which
    /// also does not expect [`RunDetails`](super::RunDetails).
    #[serde(default)]
    pub options: Option<RunOptions>,
    /// Console text that must appear before each line of the input is sent.
    #[serde(default)]
    pub prompt: Option<String>,
    /// Regular expressions for console text that a rerun does not compare.
    #[serde(default)]
    pub ignore: Vec<String>,
    /// Whether a rerun fails if its console output has changed.
    #[serde(default)]
    pub fail_on_diff: bool,
}

impl RunPlan {
    /// Creates a plan, and copies the options that older nodes know into `guest`.
    pub fn new(guest: GuestPlan, options: RunOptions) -> RunPlan {
        let guest = GuestPlan {
            until: options.until.clone(),
            fail_on: options.fail_on.clone(),
            stall_seconds: options.stall_seconds,
            timeout_seconds: options.timeout_seconds,
            ..guest
        };
        RunPlan { guest, options: Some(options), ..RunPlan::default() }
    }

    /// Returns the options that override those of the source recording.
    pub fn overrides(&self) -> RunOptions {
        self.options.clone().unwrap_or_else(|| RunOptions {
            until: self.guest.until.clone(),
            fail_on: self.guest.fail_on.clone(),
            stall_seconds: self.guest.stall_seconds,
            timeout_seconds: self.guest.timeout_seconds,
            ..RunOptions::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_survive_in_labels_and_defaults_need_no_label() {
        let options =
            RunOptions { until: Some("a \"b\"\n".into()), chaos_seed: Some(u64::MAX), ..Default::default() };
        let mut labels = BTreeMap::new();
        options.write_to(&mut labels);
        assert_eq!(RunOptions::from_labels(&labels), options);
        RunOptions::default().write_to(&mut labels);
        assert!(labels.is_empty());
    }

    #[test]
    fn success_codes_replace_zero() {
        let options = RunOptions { success_codes: vec![33], original_code: Some(35), ..Default::default() };
        assert_eq!([0, 33, 35].map(|code| options.is_success(code)), [false, true, false]);
        assert!(RunOptions::default().is_success(0));
    }

    #[test]
    fn plans_are_readable_across_releases() {
        let options = RunOptions { until: Some("done".into()), stall_seconds: Some(5), ..Default::default() };
        let json = serde_json::to_vec(&RunPlan::new(GuestPlan::default(), options.clone())).unwrap();
        let old: GuestPlan = serde_json::from_slice(&json).unwrap();
        let new: RunPlan = serde_json::from_slice(&serde_json::to_vec(&old).unwrap()).unwrap();
        assert_eq!((new.overrides(), new.options), (options, None));
    }
}
