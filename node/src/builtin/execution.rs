//! Selects between the JIT and the interpreter, and confirms with the interpreter each divergence that the JIT finds.
//!
//! The interpreter defines the machine's behaviour, so its verdict is final. A recording that a faulty JIT made
//! therefore diverges, although a replay with the same JIT may match it.

use anyhow::Result;
use heddle_proto::manifest::MachineSpec;
use heddle_replay_engine::machine::loader::{self, Images, LoadError};
use heddle_replay_engine::machine::{Execution, Machine, MachineVersion};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_JIT_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes every machine that this process creates from now on use the interpreter.
pub fn disable_jit() {
    IS_JIT_DISABLED.store(true, Ordering::Relaxed);
}

/// Returns whether [`disable_jit`] has been called.
pub fn is_jit_disabled() -> bool {
    IS_JIT_DISABLED.load(Ordering::Relaxed)
}

fn selected() -> Execution {
    if is_jit_disabled() { Execution::Interpreter } else { Execution::Jit }
}

/// Creates a machine in its power-on state, which uses the JIT unless this process has disabled it.
pub fn build_machine(
    version: MachineVersion,
    spec: &MachineSpec,
    images: &Images,
) -> Result<Machine, LoadError> {
    let mut machine = loader::build(version, spec, images)?;
    machine.set_execution(selected());
    Ok(machine)
}

/// Logs how much of a recording or replay ran as native code.
pub(crate) fn log_native_instructions(count: u64) {
    tracing::debug!("the JIT executed {count} instructions");
}

/// One run of a replay.
pub(crate) struct Attempt<T> {
    pub(crate) result: T,
    pub(crate) is_match: bool,
    /// The number of instructions that ran as native code, or `None` if that is unknown.
    pub(crate) native_instructions: Option<u64>,
}

/// Calls `replay` with the selected execution. If that replay diverges after running native code, calls `replay` again
/// with the interpreter, and returns the second result.
pub(crate) async fn replay_confirmed<T, F: Future<Output = Result<Attempt<T>>>>(
    recording: impl Display,
    mut replay: impl FnMut(Execution) -> F,
) -> Result<T> {
    let execution = selected();
    // The block frees the first result before the second replay starts.
    {
        let first = replay(execution).await?;
        first.native_instructions.into_iter().for_each(log_native_instructions);
        if first.is_match || execution == Execution::Interpreter || first.native_instructions == Some(0) {
            return Ok(first.result);
        }
    }
    let second = replay(Execution::Interpreter).await?;
    if second.is_match {
        tracing::warn!(
            "recording {recording} diverged with the JIT but matches with the interpreter; this is a bug in the \
             JIT, so please report it, and use --interpret until it is fixed"
        );
    }
    Ok(second.result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Execution::{Interpreter, Jit};
    use std::future::ready;

    #[tokio::test]
    async fn interpreter_decides_after_native_code_diverges() {
        // Each case has the executions that match, the JIT's native instructions, and the expected replays.
        let cases: [(&[Execution], Option<u64>, &[Execution]); 5] = [
            (&[Jit, Interpreter], Some(9), &[Jit]),
            (&[Interpreter], Some(9), &[Jit, Interpreter]),
            (&[Interpreter], None, &[Jit, Interpreter]),
            (&[], Some(9), &[Jit, Interpreter]),
            (&[], Some(0), &[Jit]),
        ];
        for (matching, native, expected) in cases {
            let mut replays = vec![];
            let replay = |execution: Execution| {
                replays.push(execution);
                let native_instructions = if execution == Jit { native } else { Some(0) };
                let is_match = matching.contains(&execution);
                ready(Ok(Attempt { result: execution, is_match, native_instructions }))
            };
            let deciding = replay_confirmed("r", replay).await.unwrap();
            assert_eq!(replays, expected, "{matching:?} {native:?}");
            assert_eq!(Some(&deciding), expected.last());
        }
    }

    #[tokio::test]
    async fn unconfirmed_divergence_is_not_reported() {
        let replay = |execution: Execution| match execution {
            Jit => ready(Ok(Attempt { result: (), is_match: false, native_instructions: Some(9) })),
            _ => ready(Err(anyhow::anyhow!("cancelled"))),
        };
        assert_eq!(replay_confirmed("r", replay).await.unwrap_err().to_string(), "cancelled");
    }
}
