//! The details of a hunt's result that the released types have no fields for.
//!
//! They travel as the extra key `explanation` in the JSON of a [`TaskResult::Lockstep`], which older readers ignore.

use super::Reproduction;
use crate::v1;
use crate::verdict::{Finding, TaskResult};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The details of the instruction that a hunt blames, and the limits of its search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// Whether the instruction is certainly the first of the recording whose result differs.
    pub is_first: bool,
    /// The reason why it may not be the first. Without an instruction, the differences that the hunt could have missed.
    pub caveat: String,
    /// The instruction's encoding in hexadecimal, in memory order. It is empty if unknown.
    pub bytes: String,
    /// The registers that the instruction names or changes and the memory that it reads, with their values before it.
    pub operands: Vec<String>,
    /// The device that the instruction accesses, and the offset of the register.
    pub device: Option<String>,
    /// The memory to which the instruction has stored other values, with both values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<String>,
    /// Further remarks.
    pub notes: Vec<String>,
    /// A program that shows the difference on plain QEMU, if the hunt has asked for one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reproducer: Option<Reproduction>,
}

impl Explanation {
    /// Encodes a task's result as JSON, with the explanation if the task is a comparison.
    pub fn encode_result(result: &TaskResult, explanation: Option<&Explanation>) -> Vec<u8> {
        let encoded = match (result, explanation) {
            (TaskResult::Lockstep { .. }, Some(explanation)) => {
                let mut value = json!(result);
                value["lockstep"]["explanation"] = json!(explanation);
                serde_json::to_vec(&value)
            }
            _ => serde_json::to_vec(result),
        };
        encoded.expect("a task result has only string keys")
    }

    /// Returns the explanation in the output of [`Explanation::encode_result`], if there is one.
    pub fn from_result(encoded: &[u8]) -> Option<Explanation> {
        let mut value: Value = serde_json::from_slice(encoded).ok()?;
        serde_json::from_value(value.get_mut("lockstep")?.get_mut("explanation")?.take()).ok()
    }

    /// Returns the explanation of a hunt's `finding`. For a hunt without one, returns the caveats of all its comparisons.
    pub fn from_job(job: &v1::JobRow, finding: Option<&Finding>) -> Option<Explanation> {
        let has_finding = |task: &&v1::TaskRow| matches!(serde_json::from_slice(&task.verdict), Ok(TaskResult::Lockstep { finding: own, .. }) if own.as_ref() == finding);
        let all =
            job.tasks.iter().filter(has_finding).filter_map(|task| Explanation::from_result(&task.verdict));
        all.reduce(|mut merged, next| {
            if !merged.caveat.contains(&next.caveat) {
                merged.caveat = format!("{}; in another span, {}", merged.caveat, next.caveat);
            }
            merged
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_reader_ignores_the_explanation() {
        let result = TaskResult::Lockstep { finding: None, replayed_instructions: u64::MAX };
        let explanation = Explanation { caveat: "few registers".into(), ..Explanation::default() };
        let encoded = Explanation::encode_result(&result, Some(&explanation));
        assert_eq!(serde_json::from_slice::<TaskResult>(&encoded).unwrap(), result);
        assert_eq!(Explanation::from_result(&encoded), Some(explanation));
        assert_eq!(Explanation::from_result(&Explanation::encode_result(&result, None)), None);
    }
}
