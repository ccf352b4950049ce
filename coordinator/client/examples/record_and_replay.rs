//! Has a cluster record a new run of an existing recording's guest, and then replay that run. Prints the id of the new
//! recording and the verdict.
//!
//! ```sh
//! cargo run -p heddle-coordinator-client --example record_and_replay -- COORDINATOR RECORDING
//! ```

use heddle_coordinator_client::recordings::Listing;
use heddle_coordinator_client::{Connection, JobSpec, Recording, Work, submit};
use heddle_link::channel::connect;
use heddle_proto::report::ReplayReport;
use heddle_proto::run::{GuestPlan, Keep, RunOptions, RunPlan, Typed};
use heddle_proto::v1;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::JobOutcome;
use heddle_store::StoreClient;
use std::error::Error;
use std::time::Instant;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [address, name] = &arguments[..] else {
        return Err("usage: record_and_replay COORDINATOR RECORDING".into());
    };
    let mut coordinator = Connection::new(connect(address)?);
    let store = StoreClient::new(coordinator.info(v1::InfoRequest {}).await?.into_inner().replicas);
    let original = Listing::fetch_named(&store, name).await?.into_named(name)?;

    // A node runs the guest, and types the original's console input again.
    let guest = GuestPlan {
        name: Some(format!("{name}-again")),
        typed: Typed::AsRecorded,
        keep: Keep::All,
        ..GuestPlan::default()
    };
    let plan = RunPlan::new(guest, RunOptions::default());
    let job = run(&coordinator, JobSpec::Record(plan.into()), &original).await?;
    let result = job.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok());
    let Some(TaskResult::Recorded(recorded)) = result else {
        return Err("the job has made no recording".into());
    };
    println!("{}", recorded.recording);

    let recording = Recording::from_row(store.get(recorded.recording).await?)?;
    let started = Instant::now();
    let job = run(&coordinator, JobSpec::Replay { spans: 4 }, &recording).await?;
    let report = ReplayReport::from_job(&job, started.elapsed().as_secs_f64())?;
    println!("{} after {} events", report.verdict, report.events);
    if report.verdict == JobOutcome::Match { Ok(()) } else { Err("the replay does not match".into()) }
}

/// Submits one job, and waits for its end. A divergence is a result, not an error.
async fn run(
    coordinator: &Connection,
    spec: JobSpec,
    recording: &Recording,
) -> heddle_coordinator_client::Result<v1::JobRow> {
    submit(coordinator, Work::new(spec).for_recording(recording, None)).await?.finish(|_| {}).await
}
