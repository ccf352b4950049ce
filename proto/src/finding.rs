//! Findings: the divergences of a batch, grouped by cause.
//!
//! The coordinator stores a JSON list of [`Finding`]s under [`notes::FINDINGS`](crate::wire::notes::FINDINGS) when a
//! batch ends, and copies the list to [`notes::ACCEPTED`](crate::wire::notes::ACCEPTED) when a user accepts it.

mod coverage;

pub use coverage::{Coverage, Gap, InvalidShare, Share};

use crate::{RecordingId, v1};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// The identity of a finding. Divergences with different causes are different findings, even in different batches.
///
/// Accepted findings are matched by these values, so their text must never change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause {
    /// The kind of divergence, such as `state` or `wrong icount`.
    pub kind: String,
    /// The last instruction before the states differed, disassembled. `None` unless a hunt (a search for the
    /// first differing instruction) found it.
    pub instruction: Option<String>,
    /// The names of the registers, the devices' fields, the memory and the disks that differed, without their values.
    pub differs: Vec<String>,
    /// The device and the offset that the instruction accessed. Without an instruction, the device whose output differed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The program counter at which the replay noticed the divergence. `None` if the exact instruction is
    /// known from a hunt.
    pub pc: Option<u64>,
}

impl Cause {
    /// Returns the instruction without its operands, such as `rcrb` or `lock cmpxchgq`. Findings are shown in groups by this,
    /// but it is no part of their identity.
    pub fn operation(&self) -> Option<String> {
        const PREFIXES: [&str; 8] = ["lock", "rep", "repe", "repz", "repne", "repnz", "bnd", "notrack"];
        // The disassembly of some targets starts with the encoding.
        let is_encoding = |word: &&str| word.len() == 8 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        let words = Vec::from_iter(self.instruction.as_ref()?.split_whitespace().skip_while(is_encoding));
        let mnemonic = words.iter().position(|word| !PREFIXES.contains(word))?;
        Some(words[..=mnemonic].join(" "))
    }

    /// Returns [`Cause::differs`] without repetitions and remarks.
    pub fn distinct_differs(&self) -> Vec<&str> {
        let mut seen = HashSet::new();
        self.differs
            .iter()
            .map(String::as_str)
            .filter(|name| !is_remark(name) && seen.insert(*name))
            .collect()
    }
}

/// Returns whether a hunt's difference is a sentence such as "side B ended" or "and 3 more", or the first word of one.
pub fn is_remark(difference: &str) -> bool {
    matches!(difference.split(' ').next(), Some("side" | "and"))
}

/// The point at which the replay of a recording noticed a divergence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occurrence {
    /// The recording.
    pub id: RecordingId,
    /// The instruction count in that recording.
    pub icount: u64,
    /// The details that tell this divergence from others with the same cause. Release 0.5.0 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Evidence>,
    /// The hunt that has found the divergence, if it is not the usual one for a span of the replay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// How much of the recording the batch has compared. Releases before 0.9.0 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
}

/// The details of a divergence that distinguish two faults with the same [`Cause`].
///
/// Accepted findings are matched by these values, so the way in which they are derived must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// A hash of what the replay found in place of the recorded event, such as the wrong checksum.
    pub symptom: String,
    /// A hash of the name of the emulator build that diverged.
    pub emulator: String,
    /// The instruction count at which the replay started. Releases before 0.9.0 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// The first difference, if a hunt has located it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

/// The first difference of a divergence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The first instruction count at which the states differ.
    pub icount: u64,
    /// For each item of [`Cause::differs`], the number of the wrong bit, or `None` unless exactly one bit is wrong.
    pub bits: Vec<Option<u32>>,
    /// A hash of everything that differs, with the values. Releases before 0.9.0 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub values: Option<String>,
    /// Whether the cause is too vague to identify the fault elsewhere. An acceptance then covers only this position.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    /// Whether the hunt could not compare the whole states after the instruction, so that more may differ than it has named.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Occurrence {
    /// Returns the first difference, if it is known.
    pub fn origin(&self) -> Option<&Origin> {
        self.evidence.as_ref()?.origin.as_ref()
    }

    /// Returns the instruction count of the first difference, or else the one at which the replay noticed it.
    pub fn position(&self) -> u64 {
        self.origin().map_or(self.icount, |origin| origin.icount)
    }

    /// Returns whether the batch has compared enough of the recording for it to pass, once its findings are accepted.
    pub fn is_compared(&self) -> bool {
        self.coverage.is_some_and(|coverage| coverage.is_enough)
    }
}

/// Whether a finding shows a real defect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Classification {
    /// Nothing suggests that the divergence is spurious.
    // Releases before 0.9.0 stored `cantjudge` for divergences near the start of a log.
    #[default]
    #[serde(rename = "defect", alias = "cantjudge")]
    Defect,
    /// A second replay gave a different result, so the cause may be nondeterminism or a faulty host.
    #[serde(rename = "unsure")]
    Flaky,
}

/// The divergences of a batch that have the same cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The shared cause.
    #[serde(flatten)]
    pub cause: Cause,
    /// Whether the finding shows a real defect.
    #[serde(rename = "standing")]
    pub classification: Classification,
    /// Whether an accepted finding covers all of these divergences. It is false in stored findings and set on each read.
    #[serde(rename = "known")]
    pub is_known: bool,
    /// The names of the affected recordings, shortest recording first.
    pub recordings: Vec<String>,
    /// The instruction count of the divergence in the shortest recording.
    pub icount: u64,
    /// The emulator version that replayed the shortest affected recording, or `None` if that version also
    /// made the recording. When the coordinator stores a finding, it omits this field and stores `next`
    /// instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub against: Option<String>,
    /// The command that investigates the finding. [`Finding::to_view`] sets it, so every stored finding has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Every divergence with this cause, starting with the shortest recording.
    #[serde(rename = "places")]
    pub occurrences: Vec<Occurrence>,
}

impl Finding {
    /// Returns whether the recording has a divergence with this cause.
    pub fn affects(&self, recording: RecordingId) -> bool {
        self.occurrences.iter().any(|occurrence| occurrence.id == recording)
    }

    /// Returns whether two findings have the same cause, and hunts have not shown them to corrupt different bits.
    pub fn is_same_fault(&self, other: &Finding) -> bool {
        fn bits(finding: &Finding) -> HashSet<&[Option<u32>]> {
            finding.occurrences.iter().filter_map(|occurrence| Some(&occurrence.origin()?.bits[..])).collect()
        }
        if self.cause != other.cause {
            return false;
        }
        let ours = bits(self);
        let theirs = bits(other);
        ours.is_empty() || theirs.is_empty() || !ours.is_disjoint(&theirs)
    }

    /// Returns the `heddle hunt` command line that locates the divergence in the shortest recording.
    pub fn next_step(&self) -> String {
        if let Some(next) = &self.next {
            return next.clone();
        }
        // Several recordings can have the same name, so the command uses the id.
        let id = self.occurrences.first().map(|first| first.id.short()).unwrap_or_default();
        match &self.against {
            Some(against) => format!("heddle hunt {id} --against {}", shell_quote(against)),
            None => format!("heddle hunt {id}"),
        }
    }

    /// Returns a copy of the finding with `next` set and `against` cleared. The coordinator stores findings
    /// in this form, and JSON output shows it. Clients of release 0.5.0 can read only this form.
    pub fn to_view(&self) -> Finding {
        Finding { against: None, next: Some(self.next_step()), ..self.clone() }
    }
}

/// The options of a batch of replays. They are sent as JSON in the field `BatchPlan.guest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayOptions {
    /// The maximum number of new divergences for which the coordinator searches for the first differing
    /// instruction. The coordinator searches the shortest recordings first. With 0, it searches for none at all.
    pub hunts: usize,
    /// The maximum number of accepted differences in one span after which the comparison goes on.
    pub restarts: u32,
}

impl Default for ReplayOptions {
    fn default() -> ReplayOptions {
        ReplayOptions { hunts: 20, restarts: 8 }
    }
}

impl ReplayOptions {
    /// Reads the options from a plan. Returns the defaults if the plan has no valid options.
    pub fn from_plan(plan: &v1::BatchPlan) -> ReplayOptions {
        serde_json::from_slice(&plan.guest).unwrap_or_default()
    }

    /// Writes the options into the plan of a batch of replays.
    pub fn write_to(self, plan: &mut v1::BatchPlan) {
        plan.guest = serde_json::to_vec(&self).expect("the options are plain numbers").into();
    }
}

/// Replaces control characters by escape sequences, so that the text is safe to print on a terminal.
pub fn escape_controls(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.into() }).collect()
}

/// Quotes a word for a POSIX shell, unless it needs no quoting.
pub fn shell_quote(word: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.,:/+@%=".contains(c);
    if !word.is_empty() && word.chars().all(is_safe) {
        return word.into();
    }
    format!("'{}'", escape_controls(word).replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const ID: RecordingId = RecordingId([0xab; 16]);

    fn released(standing: &str) -> Value {
        json!({
            "kind": "state", "instruction": "addi a0, a0, 1", "differs": ["a0"], "pc": null, "standing": standing,
            "known": false, "recordings": ["boot"], "icount": 9, "places": [{ "id": ID, "icount": 10 }],
            "next": format!("heddle hunt {} --against 'my qemu'", ID.short()),
        })
    }

    #[test]
    fn released_findings_round_trip() {
        for (standing, read) in [("defect", "defect"), ("unsure", "unsure"), ("cantjudge", "defect")] {
            let finding: Finding = serde_json::from_value(released(standing)).unwrap();
            assert_eq!(serde_json::to_value(finding.to_view()).unwrap(), released(read));
        }
    }

    #[test]
    fn view_derives_the_next_step() {
        let finding: Finding = serde_json::from_value(released("defect")).unwrap();
        let computed = Finding { next: None, against: Some("my qemu".into()), ..finding };
        assert!(serde_json::to_value(&computed).unwrap().get("next").is_none());
        assert_eq!(serde_json::to_value(computed.to_view()).unwrap(), released("defect"));
        assert_eq!(Finding { against: None, ..computed }.next_step(), format!("heddle hunt {}", ID.short()));
    }

    #[test]
    fn distinct_differs_omit_remarks() {
        let finding: Finding = serde_json::from_value(released("defect")).unwrap();
        let differs = ["side", "a0", "page", "page", "and"].map(String::from).into();
        assert_eq!(Cause { differs, ..finding.cause }.distinct_differs(), ["a0", "page"]);
    }

    #[test]
    fn operation_omits_the_operands() {
        for (instruction, operation) in [
            ("rcrb $9, %bl", Some("rcrb")),
            ("lock cmpxchgq %rcx, (%rdi)", Some("lock cmpxchgq")),
            ("38600000 li r3, 0", Some("li")),
            ("", None),
        ] {
            let cause = Cause {
                kind: "state".into(),
                instruction: Some(instruction.into()),
                differs: vec![],
                device: None,
                pc: None,
            };
            assert_eq!(cause.operation().as_deref(), operation);
        }
    }

    #[test]
    fn plan_without_options_hunts_twenty() {
        let mut plan = v1::BatchPlan::default();
        assert_eq!(ReplayOptions::from_plan(&plan).hunts, 20);
        ReplayOptions { hunts: 0, ..ReplayOptions::default() }.write_to(&mut plan);
        assert_eq!(ReplayOptions::from_plan(&plan).hunts, 0);
    }
}
