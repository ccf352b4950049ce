//! The source text, the variables and the steps of a moment.

use super::super::{Step, send};
use super::Inspection;
use heddle_proto::query::SymbolFile;
use heddle_proto::question::sources::{SourceFile, is_sources};
use heddle_proto::question::{Answer, LineStep, Position, Question, StepEnd, Variables};
use tokio::sync::mpsc;
use tonic::Status;

impl Inspection {
    /// Sends the attached source file that has this path in the debug information, if there is one.
    pub async fn source_text(
        &self,
        path: String,
        steps: &mpsc::Sender<Step<SourceFile>>,
    ) -> Result<(), Status> {
        if !self.has_sources() {
            return Ok(());
        }
        let Some(Answer::Source(Some(file))) = self.ask_once(Question::Source(path), steps).await? else {
            return Ok(());
        };
        send(steps, Step::Item(file)).await
    }

    /// Sends the local variables, and the values of the expressions in `print`.
    pub async fn variables(
        &self,
        at: Position,
        frame: usize,
        print: String,
        steps: &mpsc::Sender<Step<Variables>>,
    ) -> Result<(), Status> {
        match self.ask_once(Question::Values { at, frame, print }, steps).await? {
            Some(Answer::Values(variables)) => send(steps, Step::Item(variables)).await,
            _ => Err(Status::internal("the query ended without values")),
        }
    }

    /// Sends the end of a step, unless the thread reaches no such line.
    pub async fn step(
        &self,
        step: LineStep,
        steps: &mpsc::Sender<Step<Option<StepEnd>>>,
    ) -> Result<(), Status> {
        match self.ask_once(Question::Step(step), steps).await? {
            Some(Answer::Stepped(end)) => send(steps, Step::Item(end)).await,
            _ => Err(Status::internal("the query ended without a position")),
        }
    }

    fn has_sources(&self) -> bool {
        SymbolFile::from_labels(&self.manifest.labels).iter().any(is_sources)
    }
}
