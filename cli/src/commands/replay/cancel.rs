//! `heddle cancel`: stops a job or a batch.

use crate::args::{Cancel, Format};
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, coded};
use crate::output::{self, counted};
use anyhow::Result;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_proto::v1;
use serde_json::json;

/// Cancels the job with the given name, or all jobs of the batch with that name.
pub async fn run(cluster: &Cluster, command: Cancel, format: Format) -> Result<u8> {
    let mut cancelled = 0;
    for request in [
        v1::CancelRequest { job: command.name.clone(), ..Default::default() },
        v1::CancelRequest { batch: command.name.clone(), ..Default::default() },
    ] {
        cancelled += cluster.cancel(&request).await?;
    }
    if cancelled == 0 {
        return Err(coded(
            NOTHING,
            format!("no running job or batch is named {:?}; it may have ended already", command.name),
        ));
    }
    if let Some(policy) = policy_of_batch(&command.name) {
        eprintln!(
            "heddle: policy {policy} continues with its next step; `heddle policy pause {policy}` stops it"
        );
    }
    match format {
        Format::Json | Format::Yaml => {
            output::value(format, &json!({ "name": command.name, "cancelled": cancelled }))?
        }
        Format::Name => output::line(command.name)?,
        Format::Table | Format::Wide => eprintln!("cancelled {}", counted(cancelled, "job")),
    }
    Ok(OK)
}
