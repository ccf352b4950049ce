//! One guest, bare, recorded or replayed: what a process does that [`super::together`] starts.

use super::engine::{Guest, Mark, Recorder, bare};
use super::recording::SNAPSHOT_EVERY;
use super::together::{Outcome, Said};
use crate::cost::{Cost, Meter};
use anyhow::{Context, Result, bail};
use heddle_cli::args::BenchMachine;
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::{USAGE, coded};
use heddle_cli::serve::follow_parent;
use heddle_proto::RecordingId;
use heddle_proto::manifest::Sleep;
use parking_lot::Mutex;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// What is done with a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// It runs, and nothing is recorded.
    Bare,
    /// It is recorded, without snapshots.
    Recorded,
    /// It is recorded, with them.
    WithSnapshots,
    /// This recording of it is replayed.
    Replayed(RecordingId),
}

impl fmt::Display for How {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            How::Bare => f.write_str("bare"),
            How::Recorded => f.write_str("recorded"),
            How::WithSnapshots => f.write_str("with-snapshots"),
            How::Replayed(id) => write!(f, "{id}"),
        }
    }
}

impl FromStr for How {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<How> {
        Ok(match text {
            "bare" => How::Bare,
            "recorded" => How::Recorded,
            "with-snapshots" => How::WithSnapshots,
            id => How::Replayed(id.parse().context("the recording's id")?),
        })
    }
}

fn say(said: &Said) {
    if let Ok(line) = serde_json::to_string(said) {
        println!("{line}");
    }
}

/// What was spent from mark to mark. Waiting there is left out, but for work that goes on.
struct Stages {
    last: Option<(Mark, Meter)>,
    guest: Cost,
    whole: Cost,
}

/// A process does one thing.
static STAGES: Mutex<Stages> = Mutex::new(Stages { last: None, guest: Cost::NONE, whole: Cost::NONE });

impl Stages {
    /// The stage that began at the last mark is over.
    fn end(&mut self) {
        let Some((mark, meter)) = self.last.take() else { return };
        let cost = meter.cost();
        match mark {
            Mark::Begun => self.whole += cost,
            Mark::PowerOn => self.add_work(cost.cpu),
            Mark::Ends => {
                self.guest += cost;
                self.whole += cost;
            }
        }
    }

    /// CPU seconds while others ran, too: on a CPU of its own it would have taken as long, since a
    /// guest of the bench always has something to do.
    fn add_work(&mut self, cpu: f64) {
        let cost = Cost { cpu, wall: cpu };
        self.guest += cost;
        self.whole += cost;
    }
}

/// Says so, and waits until it is told to go on.
fn come_to(mark: Mark) {
    let mut stages = STAGES.lock();
    // A guest may print more when it has printed all that it has to.
    if stages.last.as_ref().is_some_and(|(last, _)| *last == mark) {
        return;
    }
    stages.end();
    if mark != Mark::Begun {
        let waits = Meter::start();
        say(&Said::Mark(mark));
        // At its end the one that tells is gone, and so is this process.
        let _ = std::io::stdin().read_line(&mut String::new());
        if mark == Mark::Ends {
            // What a recorder has left to send it sends meanwhile.
            stages.add_work(waits.cost().cpu);
        }
    }
    stages.last = Some((mark, Meter::start()));
}

/// Does `one`, a guest's name and a [`How`], and says what that took.
pub async fn one(command: &BenchMachine, cluster: Option<&str>, one: &str) -> Result<()> {
    follow_parent(true)?;
    let (name, how) = one.split_once(':').context("--one GUEST:HOW")?;
    let guests = [Some(Guest::compute(command.iterations)), Guest::linux(&command.guest)?];
    let guest = guests.into_iter().flatten().find(|guest| guest.name == name);
    let guest = guest.with_context(|| format!("no guest is called {name}"))?;
    let Some(cluster) = cluster else { bail!(coded(USAGE, "--one needs --cluster")) };
    let recorder = Recorder::preallocating(Cluster::in_dir(Path::new(cluster))?);
    let record = async |snapshot_every: u64| {
        let made = recorder.record_now(&guest, name, Sleep::Off, snapshot_every, come_to).await?;
        anyhow::Ok((made.icount, Some(made.id.to_string())))
    };
    let (icount, recording) = match how.parse()? {
        How::Bare => (bare(&guest, come_to)?.instructions, None),
        How::Recorded => record(0).await?,
        How::WithSnapshots => record(SNAPSHOT_EVERY).await?,
        How::Replayed(id) => {
            recorder.replay(id, come_to).await?;
            (0, None)
        }
    };
    let mut stages = STAGES.lock();
    stages.end();
    let Stages { guest, whole, .. } = *stages;
    say(&Said::Done(Outcome { guest, whole, icount, recording }));
    Ok(())
}
