//! `heddle scrub`: makes each replica verify the checksums of its data and repair any corruption.

use crate::args::{Format, Scrub};
use crate::catalog::listing;
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, OK, server_error};
use crate::output;
use anyhow::{Context, Result};
use heddle_proto::v1;
use heddle_proto::view::ScrubView;

/// Scrubs the replicas one at a time. Exits with code 5 if corrupt data could not be repaired.
pub async fn run(cluster: &Cluster, command: Scrub, format: Format) -> Result<u8> {
    let mut views = vec![];
    for replica in listing::replicas(cluster).await? {
        let report = scrub(cluster, &replica.address, command.rate << 20).await;
        let report = report.with_context(|| format!("cannot scrub {}", replica.name))?;
        views.push(ScrubView::new(replica.name, report));
    }
    output::table::list(format, &views)?;
    Ok(if views.iter().all(|view| view.damaged == view.repaired) { OK } else { CORRUPT })
}

/// Scrubs the replica at `address`, and returns its final progress report.
async fn scrub(cluster: &Cluster, address: &str, bytes_per_second: u64) -> Result<v1::ScrubReply> {
    let to_error = |status| server_error(address, &status);
    let mut client = cluster.store.at(address)?;
    let mut reports =
        client.scrub(v1::ScrubRequest { bytes_per_second }).await.map_err(to_error)?.into_inner();
    let mut last = v1::ScrubReply::default();
    while let Some(report) = reports.message().await.map_err(to_error)? {
        last = report;
    }
    Ok(last)
}
