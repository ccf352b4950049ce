//! Records one run of a stored guest on this node.

use super::judge::Conditions;
use super::original::Original;
use super::screen::{GuestConsole, GuestConsoles};
use super::supervisor::{Supervised, Supervisor, Typing};
use crate::backend::{Recording, Rerun};
use crate::control::console::{Console, Watermarks};
use crate::control::input_script::SharedScript;
use crate::control::{Control, chaos};
use crate::delivery::Recorded;
use anyhow::{Context, Result, ensure};
use heddle_link::temporary::Temporary;
use heddle_proto::run::{RunOptions, RunPlan, Typed};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// The interval between checks for the cancellation of the task.
const CANCEL_POLL: Duration = Duration::from_millis(100);

/// Runs the guest of one task.
pub struct Runner<'a> {
    /// The recording or template that holds the guest.
    pub source: &'a Recording,
    /// The run to repeat, or `None` if `source` is a template.
    pub original: Option<&'a Original>,
    /// The plan of the task's batch.
    pub plan: &'a RunPlan,
    /// The options of the run, which the new recording keeps.
    pub options: RunOptions,
    /// The QEMU build that runs the guest instead of the recording's own.
    pub against: Option<&'a str>,
    /// The id of the task's job.
    pub job: &'a str,
    /// The zero-based index of the job in its batch.
    pub number: u32,
    /// The consoles to which users can attach.
    pub screens: &'a GuestConsoles,
    /// The task's cancellation flag.
    pub control: &'a Control,
}

/// A finished run.
pub struct FinishedRun {
    /// The new recording.
    pub recorded: Recorded,
    /// The outcome and the console output.
    pub supervised: Supervised,
}

impl Runner<'_> {
    /// Runs the guest as the plan specifies.
    pub async fn run(&self) -> Result<FinishedRun> {
        self.record(false).await
    }

    /// Runs the guest with its original files and emulator.
    pub async fn control_run(&self) -> Result<FinishedRun> {
        ensure!(!self.is_cancelled(), "the task was cancelled");
        self.record(true).await
    }

    /// Deletes the recording of a run.
    pub async fn delete(&self, run: &FinishedRun) -> Result<()> {
        let deleted = self.source.context.store.delete_as(run.recorded.id, &run.recorded.token).await;
        deleted.context("cannot delete the run's unneeded recording")
    }

    /// Returns whether the task has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.control.cancel.load(Ordering::Relaxed)
    }

    async fn record(&self, is_control: bool) -> Result<FinishedRun> {
        let dir =
            Temporary::new("heddle-guest-").context("cannot create a temporary directory for the guest")?;
        let (typed, input) = mpsc::channel(16);
        let (stop_sender, stop) = mpsc::unbounded_channel();
        // Only a watched guest takes input from a user. Any other guest must be able to see that none will come.
        let input = if self.plan.guest.is_watched { input } else { mpsc::channel(1).1 };
        let screen = Arc::new(GuestConsole::new(typed, stop_sender.clone(), self.plan.guest.is_watched));
        let registration = self.screens.register(self.job, screen.clone());
        let console = Console { input, output: Box::new(move |bytes| screen.print(bytes)), stop };

        let conditions = self.conditions();
        let typing = self.typing();
        let watermarks = Watermarks::default();
        let script = typing.as_ref().filter(|typing| typing.is_exact).map(|typing| typing.script.clone());
        let rerun = Rerun {
            plan: &self.plan.guest,
            options: &self.options,
            max_instructions: conditions.options.max_instructions,
            script,
            against: self.against,
            is_control,
            number: self.number,
            job: self.job,
            dir: dir.path(),
        };
        let (supervisor, console) = Supervisor::start(conditions, typing, console, &watermarks);
        let mut recording = self.source.backend().record(self.source, &rerun, console, watermarks);
        let recorded = loop {
            tokio::select! {
                recorded = &mut recording => break recorded?,
                // Sending fails only if the recording has already ended.
                () = tokio::time::sleep(CANCEL_POLL) => drop(self.is_cancelled().then(|| stop_sender.send(1))),
            }
        };
        if self.plan.guest.is_watched {
            registration.linger();
        }
        Ok(FinishedRun { supervised: supervisor.finish(&recorded), recorded })
    }

    fn conditions(&self) -> Conditions {
        let options = self.options.clone();
        match self.original {
            Some(original) => original.conditions(options),
            None if self.plan.guest.is_watched => Conditions { options, ..Conditions::default() },
            None => Conditions::unattended(options),
        }
    }

    fn typing(&self) -> Option<Typing> {
        let is_builtin = self.source.manifest.builtin().is_some();
        match (&self.plan.guest.typed, self.original) {
            (Typed::Text(text), _) => {
                let script = chaos::input_script(text, self.plan.prompt.as_deref(), self.options.chaos_seed);
                Some(Typing::prompted(script, is_builtin))
            }
            (Typed::AsRecorded, None) => None,
            (Typed::AsRecorded, Some(original)) => Some(Typing {
                script: SharedScript::new(original.script()),
                is_exact: is_builtin,
                cue_timeout: Some(original.cue_timeout()),
            }),
        }
    }
}
