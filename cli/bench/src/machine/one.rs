//! The child process that [`super::together`] starts. It runs, records or replays one guest and reports the
//! cost.

use super::engine::{Guest, Milestone, Recorder, bare};
use super::guests::Guests;
use super::together::{ChildMessage, ChildReport};
use crate::cost::{Cost, Meter};
use anyhow::{Context, Result, bail};
use heddle_cli::args::BenchMachine;
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::{USAGE, coded};
use heddle_cli::local::serve::exit_with_parent;
use heddle_proto::RecordingId;
use heddle_proto::manifest::Sleep;
use parking_lot::Mutex;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// The number of instructions between snapshots, in the runs that take snapshots.
pub(super) const SNAPSHOT_EVERY: u64 = 100_000_000;

/// The way in which a child process runs its guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildMode {
    /// Run the guest without recording it.
    Bare,
    /// Record the guest without snapshots.
    Recorded,
    /// Record the guest with snapshots.
    WithSnapshots,
    /// Replay this recording of the guest.
    Replayed(RecordingId),
}

impl fmt::Display for ChildMode {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            ChildMode::Bare => f.write_str("bare"),
            ChildMode::Recorded => f.write_str("recorded"),
            ChildMode::WithSnapshots => f.write_str("with-snapshots"),
            ChildMode::Replayed(id) => write!(f, "{id}"),
        }
    }
}

impl FromStr for ChildMode {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<ChildMode> {
        Ok(match text {
            "bare" => ChildMode::Bare,
            "recorded" => ChildMode::Recorded,
            "with-snapshots" => ChildMode::WithSnapshots,
            id => ChildMode::Replayed(id.parse().context("expected a mode or a recording id")?),
        })
    }
}

fn report(message: &ChildMessage) {
    if let Ok(line) = serde_json::to_string(message) {
        println!("{line}");
    }
}

/// The accumulated costs of a run. Milestones divide the run into stages, and each stage is measured
/// separately.
///
/// At a milestone, this process waits for permission from its parent to continue. The wait does not count
/// towards the costs, but the CPU time of uploads during the last wait does.
struct Stages {
    last: Option<(Milestone, Meter)>,
    guest: Cost,
    whole: Cost,
}

/// The costs of this process, which runs only one guest.
static STAGES: Mutex<Stages> = Mutex::new(Stages { last: None, guest: Cost::NONE, whole: Cost::NONE });

impl Stages {
    /// Ends the stage that started at the last milestone, and adds its cost.
    fn end(&mut self) {
        let Some((milestone, meter)) = self.last.take() else { return };
        let cost = meter.cost();
        match milestone {
            Milestone::Setup => self.whole += cost,
            Milestone::PowerOn => self.add_work(cost.cpu),
            Milestone::Finished => {
                self.guest += cost;
                self.whole += cost;
            }
        }
    }

    /// Adds `cpu` seconds to both the CPU time and the wall-clock time.
    ///
    /// Use this for work that ran while other processes shared the CPU, which inflates the real wall-clock
    /// time. A benchmark guest never idles, so on a CPU of its own its wall-clock time would equal its CPU
    /// time.
    fn add_work(&mut self, cpu: f64) {
        let cost = Cost { cpu, wall: cpu };
        self.guest += cost;
        self.whole += cost;
    }
}

/// Reports a milestone to the parent process, and waits for permission to continue.
fn reach(milestone: Milestone) {
    let mut stages = STAGES.lock();
    // Ignore a repeated milestone. If the guest prints more text after its success message, the caller
    // reports `Finished` again.
    if stages.last.as_ref().is_some_and(|(last, _)| *last == milestone) {
        return;
    }
    stages.end();
    if milestone != Milestone::Setup {
        let waits = Meter::start();
        report(&ChildMessage::Milestone(milestone));
        // Ignore errors: the input only closes when the parent exits, and then this process exits too.
        let _ = std::io::stdin().read_line(&mut String::new());
        if milestone == Milestone::Finished {
            // While this process waits for its parent, the recorder uploads its remaining data in the
            // background. Count the CPU time of that upload.
            stages.add_work(waits.cost().cpu);
        }
    }
    stages.last = Some((milestone, Meter::start()));
}

/// Runs the workload `one`, given as `GUEST:MODE`, and reports its cost on standard output.
pub async fn one(command: &BenchMachine, cluster: Option<&str>, one: &str) -> Result<()> {
    exit_with_parent(true)?;
    let (name, mode) = one.split_once(':').context("--one expects GUEST:MODE")?;
    let guests = [Some(Guest::compute(command.iterations)), Guest::linux(Guests::new(&command.guest).linux)?];
    let guest = guests.into_iter().flatten().find(|guest| guest.name == name);
    let guest = guest.with_context(|| format!("unknown guest {name}"))?;
    let Some(cluster) = cluster else { bail!(coded(USAGE, "--one needs --cluster")) };
    let recorder = Recorder::preallocating(Cluster::in_dir(Path::new(cluster))?);
    let record = async |snapshot_every: u64| {
        let made = recorder.record_without_waiting(&guest, name, Sleep::Off, snapshot_every, reach).await?;
        anyhow::Ok((made.icount, Some(made.id.to_string())))
    };
    let (icount, recording) = match mode.parse()? {
        ChildMode::Bare => (bare(&guest, reach)?.instructions, None),
        ChildMode::Recorded => record(0).await?,
        ChildMode::WithSnapshots => record(SNAPSHOT_EVERY).await?,
        ChildMode::Replayed(id) => {
            recorder.replay(id, reach).await?;
            (0, None)
        }
    };
    let mut stages = STAGES.lock();
    stages.end();
    let Stages { guest, whole, .. } = *stages;
    report(&ChildMessage::Done(ChildReport { guest, whole, icount, recording }));
    Ok(())
}
