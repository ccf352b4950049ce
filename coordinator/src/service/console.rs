//! Proxies the console of a guest that a node is recording, because clients can reach only the coordinator.

use super::Coordinator;
use crate::work::batch;
use crate::work::job::TaskState;
use heddle_link::channel;
use heddle_link::serve::host_and_port;
use heddle_proto::v1;
use heddle_proto::v1::node_client::NodeClient;
use heddle_proto::wire::JobState;
use std::net::IpAddr;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

impl Coordinator {
    /// Sets the DNS name for which a node's certificate must be valid if the node advertises an IP address.
    /// By default, the certificate must be valid for that address.
    pub fn with_node_tls_name(self, name: Option<String>) -> Coordinator {
        Coordinator { node_tls_name: name.map(Into::into), ..self }
    }

    /// Waits until the job is leased, and returns the address of its node.
    async fn wait_for_node_address(&self, job: &str) -> Result<String, Status> {
        let mut written = self.commits.subscribe();
        loop {
            written.mark_unchanged();
            let found = self.scheduler().jobs.get(job).and_then(|job| {
                let task = job.tasks.first().filter(|_| job.state == JobState::Running)?;
                matches!(task.state, TaskState::Leased { .. }).then(|| task.node.clone())
            });
            if let Some(node) = found {
                let scheduler = self.scheduler();
                let address = scheduler.nodes.get(&node).map(|node| node.address.clone());
                return address
                    .ok_or_else(|| Status::unavailable(format!("the address of node {node} is unknown")));
            }
            match self.job(job).await? {
                Some(job) if job.state != JobState::Running => {
                    return Err(Status::not_found(format!("job {} has ended", job.id)));
                }
                None if !self.may_start_later(job) => {
                    return Err(Status::not_found(format!("no job {job:?}")));
                }
                // Wake up periodically as well as after each write to the store, because leasing a task of a
                // batch causes no write.
                _ => {
                    drop(tokio::time::timeout(std::time::Duration::from_millis(200), written.changed()).await)
                }
            }
        }
    }

    /// Returns whether `job` belongs to a running batch. A batch creates an entry's job only when the entry
    /// is leased.
    fn may_start_later(&self, job: &str) -> bool {
        batch::parse_job_id(job).is_some_and(|(batch, _)| self.scheduler().batches.contains_key(batch))
    }

    pub(super) async fn proxy_console(
        &self,
        mut typed: Streaming<v1::ConsoleRequest>,
    ) -> Result<ReceiverStream<Result<v1::ConsoleReply, Status>>, Status> {
        let first = typed
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the first console message must name a job"))?;
        let address = self.wait_for_node_address(&first.job).await?;
        let is_ip = host_and_port(&address).is_some_and(|(host, _)| host.parse::<IpAddr>().is_ok());
        let tls_name = self.node_tls_name.as_deref().filter(|_| is_ip);
        let node = channel::connect_as(&address, tls_name)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let (sender, forwarded) = mpsc::channel(16);
        tokio::spawn(async move {
            let mut next = Some(first);
            while let Some(request) = next {
                if sender.send(request).await.is_err() {
                    return;
                }
                next = typed.message().await.ok().flatten();
            }
            // Keep the stream open after the client's input ends, because the client may still be reading
            // output.
            sender.closed().await;
        });
        let reply = NodeClient::new(node).console(ReceiverStream::new(forwarded)).await;
        let reply = reply.inspect_err(|status| {
            if channel::is_transient(status) {
                tracing::warn!(
                    address,
                    error = status.message(),
                    "cannot reach a node's console; check the node's --advertise and, with TLS, --node-tls-name"
                );
            }
        })?;
        let (sender, printed) = mpsc::channel(16);
        tokio::spawn(async move {
            let mut replies = reply.into_inner();
            while let Ok(Some(reply)) = replies.message().await {
                if sender.send(Ok(reply)).await.is_err() {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(printed))
    }
}
