//! The addresses at which clients reach a cluster.

use crate::exit::{TIMEOUT, coded};
use anyhow::Result;
use heddle_link::backoff::Backoff;
use heddle_link::channel::connect;
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The name of the file in a cluster's directory that contains its [`ClusterFile`].
pub const FILE: &str = "cluster.json";

/// The addresses of a cluster's servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The addresses of the store's replicas.
    pub replicas: Vec<String>,
    /// The address of the coordinator.
    pub coordinator: String,
}

/// Waits until the coordinator answers and reports at least `nodes` ready nodes.
pub async fn wait_ready(file: &ClusterFile, nodes: usize, timeout: Duration) -> Result<()> {
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(10)).with_timeout(timeout);
    let channel = connect(&file.coordinator)?;
    let mut client = CoordinatorClient::new(channel);
    loop {
        if let Ok(reply) = client.nodes(v1::NodesRequest {}).await
            && reply.into_inner().nodes.iter().filter(|node| node.state == "ready").count() >= nodes
        {
            return Ok(());
        }
        if !backoff.wait().await {
            return Err(coded(TIMEOUT, format!("the cluster was not ready within {} s", timeout.as_secs())));
        }
    }
}
