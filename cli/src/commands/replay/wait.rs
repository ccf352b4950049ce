//! `heddle wait`: follows a batch that was submitted earlier.

use crate::args::{Format, WaitFor};
use crate::cluster::Cluster;
use crate::work::batch::{self, WaitOptions};
use anyhow::Result;

/// Prints all results of a batch and waits for the batch to end.
pub async fn run(cluster: &Cluster, command: WaitFor, format: Format) -> Result<u8> {
    cluster.batch(&command.batch).await?;
    let WaitFor { junit, hunts, timeout, .. } = command.clone();
    let options = WaitOptions { junit, hunts, timeout, ..WaitOptions::default() };
    batch::follow(cluster, &command.batch, vec![], &options, format).await
}
