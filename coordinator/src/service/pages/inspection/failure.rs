//! Explains a failed run by its tasks, and by its differences from passing runs of the same test.

use super::super::test_runs::{TestKey, is_good, is_same_invocation, newest};
use super::super::{RecordingLink, Step, send};
use super::Inspection;
use heddle_coordinator_client::Recording;
use heddle_proto::query::race::Race;
use heddle_proto::query::task_list::TaskStatus;
use heddle_proto::query::{Hex, SymbolFile};
use heddle_proto::question::run_diff::RunDiff;
use heddle_proto::question::sources::is_sources;
use heddle_proto::question::{Answer, Question};
use heddle_proto::run::{EXEC, RunOutcome, Slot, slots};
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, RecordingId};
use serde::Serialize;
use tokio::sync::mpsc;
use tonic::{Code, Status};

/// The number of a test's passing runs among which the good ones are chosen.
const CANDIDATES_MAX: usize = 100;

/// The tasks at one moment.
#[derive(Serialize)]
pub struct TaskPage {
    tasks: Vec<TaskStatus>,
    /// The addresses of the tasks in each cycle of waits.
    cycles: Vec<Vec<Hex>>,
}

/// The differences from two passing runs.
#[derive(Serialize)]
pub struct DiffPage {
    good: [RecordingLink; 2],
    #[serde(flatten)]
    diff: RunDiff,
}

/// A race with the name of its kind.
#[derive(Serialize)]
pub struct NamedRace {
    name: &'static str,
    #[serde(flatten)]
    race: Race,
}

impl Inspection {
    /// Sends the tasks at `icount`, or else a note with the reason why there are none.
    pub async fn task_list(&self, icount: u64, steps: &mpsc::Sender<Step<TaskPage>>) -> Result<(), Status> {
        let list = match self.ask_once(Question::Tasks(icount), steps).await {
            Ok(Some(Answer::Tasks(list))) => list,
            Ok(_) => return Err(Status::internal("the query ended without tasks")),
            Err(status) if status.code() == Code::InvalidArgument => {
                return send(steps, Step::Note(status.message().into())).await;
            }
            Err(status) => return Err(status),
        };
        let addresses = |cycle: Vec<&TaskStatus>| cycle.iter().map(|status| status.task.address).collect();
        let cycles = list.cycles().into_iter().map(addresses).collect();
        for note in list.notes {
            send(steps, Step::Note(note)).await?;
        }
        send(steps, Step::Item(TaskPage { tasks: list.tasks, cycles })).await
    }

    /// Sends the console lines and the code that two passing runs lack, if there are such runs.
    pub async fn diff(&self, steps: &mpsc::Sender<Step<DiffPage>>) -> Result<(), Status> {
        let Some(good) = self.good_runs().await?.first_chunk::<2>().cloned() else { return Ok(()) };
        let mut own_files = slots(&self.manifest).into_iter();
        let is_shared = |own: &Slot| {
            good.iter().all(|run| slots(&run.manifest).iter().any(|slot| slot.image.hash == own.image.hash))
        };
        if let Some(Slot { image, .. }) = own_files.find(|own| !is_shared(own)) {
            let note = format!(
                "a passing run had another {}; if that holds the tested program, its lines may differ",
                image.name
            );
            send(steps, Step::Note(note)).await?;
        }
        let Some(Answer::Diff(diff)) =
            self.ask_once(Question::Diff(good.each_ref().map(Recording::id)), steps).await?
        else {
            return Err(Status::internal("the query ended without a comparison"));
        };
        let good = good.map(|run| RecordingLink { id: run.id(), name: run.manifest.name, exists: true });
        send(steps, Step::Item(DiffPage { good, diff: *diff })).await
    }

    /// Sends the races and interrupted places that the good runs lack.
    pub async fn interleavings(
        &self,
        good: [RecordingId; 2],
        failure_icount: u64,
        steps: &mpsc::Sender<Step<Vec<NamedRace>>>,
    ) -> Result<(), Status> {
        let Some(Answer::Races(races)) =
            self.ask_once(Question::Interleavings { good, failure_icount }, steps).await?
        else {
            return Err(Status::internal("the query ended without races"));
        };
        send(
            steps,
            Step::Item(races.into_iter().map(|race| NamedRace { name: race.kind.name(), race }).collect()),
        )
        .await
    }

    /// Returns the passing runs of this test and these programs, the most similar first.
    async fn good_runs(&self) -> Result<Vec<Recording>, Status> {
        let own = &self.manifest;
        let mut search = TestKey::of(own).search();
        search.outcome = RunOutcome::Passed.as_str().into();
        let mut searches = vec![search.clone()];
        // An old failure has its passing runs beside it, and not among the newest.
        if let Some(run) = own.labels.get(EXEC) {
            search.labels.insert(EXEC.into(), run.clone());
            searches.push(search);
        }
        let mut runs = vec![];
        for search in searches {
            runs.extend(
                newest(&self.inspector.store, &self.caller, search, CANDIDATES_MAX).await?.recordings,
            );
        }
        runs.retain(|Recording { row, manifest }| {
            manifest.id != own.id
                && row.state == RecordingState::Sealed
                && is_good(manifest)
                && has_same_symbols(manifest, own)
                && TestKey::of(manifest) == TestKey::of(own)
                && (&manifest.build, programs(manifest)) == (&own.build, programs(own))
        });
        runs.sort_by_cached_key(|Recording { manifest, .. }| {
            let arguments = |manifest: &Manifest| manifest.qemu().map(|spec| spec.arguments.clone());
            (
                symbol_files(manifest) != symbol_files(own),
                !is_same_invocation(manifest, own),
                (slots(manifest), arguments(manifest)) != (slots(own), arguments(own)),
                manifest.created_unix_ms.abs_diff(own.created_unix_ms),
                manifest.id,
            )
        });
        runs.dedup_by_key(|run| run.id());
        Ok(runs)
    }
}

/// Returns the hashes of a guest's files, apart from its disks, which a harness often makes anew for each run.
fn programs(manifest: &Manifest) -> Vec<Hash> {
    let files = slots(manifest).into_iter().filter(|slot| !matches!(&*slot.role, "drive" | "initrd"));
    files.map(|slot| slot.image.hash).collect()
}

/// Returns false if the attached symbol files show that two runs had different programs.
fn has_same_symbols(a: &Manifest, b: &Manifest) -> bool {
    let [a, b] = [a, b].map(symbol_files);
    let conflicts = |own: &SymbolFile| {
        b.iter().any(|other| other.image.name == own.image.name && other.image != own.image)
    };
    !a.iter().any(conflicts)
}

fn symbol_files(manifest: &Manifest) -> Vec<SymbolFile> {
    SymbolFile::from_labels(&manifest.labels).into_iter().filter(|file| !is_sources(file)).collect()
}
