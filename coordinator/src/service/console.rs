//! Proxies the console of a guest that a node is recording, because clients can reach only the coordinator.

use super::commits::Commits;
use super::jobs::Jobs;
use super::node_connector::NodeConnector;
use crate::work::batch;
use crate::work::job::{TaskState, Work};
use heddle_link::channel;
use heddle_proto::v1;
use heddle_proto::v1::node_client::NodeClient;
use heddle_proto::wire::JobState;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// How long to wait for the console of a job that has ended. A node that no longer has the console does not answer
/// promptly, because it expects the guest to start.
const ENDED_CONSOLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The node that has the console of a job.
struct ConsoleNode {
    address: String,
    /// Whether the job has ended. A node keeps the console of a watched run for a short time afterwards.
    has_job_ended: bool,
}

/// Connects clients to the consoles of guests.
pub(super) struct Consoles {
    commits: Commits,
    jobs: Arc<Jobs>,
    nodes: NodeConnector,
}

impl Consoles {
    pub(super) fn new(commits: Commits, jobs: Arc<Jobs>, nodes: NodeConnector) -> Consoles {
        Consoles { commits, jobs, nodes }
    }

    /// Waits until the job is leased, and returns the node that runs its guest or has run it.
    async fn wait_for_node(&self, job: &str) -> Result<ConsoleNode, Status> {
        let mut written = self.commits.subscribe();
        loop {
            written.mark_unchanged();
            let found = self.jobs.scheduler().jobs().get(job).and_then(|job| {
                let task = job.tasks.first().filter(|_| job.state == JobState::Running)?;
                matches!(task.state, TaskState::Leased { .. }).then(|| task.node.clone())
            });
            if let Some(node) = found {
                let address = self
                    .console_address(&node)
                    .ok_or_else(|| Status::unavailable(format!("the address of node {node} is unknown")))?;
                return Ok(ConsoleNode { address, has_job_ended: false });
            }
            match self.jobs.job(job).await? {
                Some(job) if job.state != JobState::Running => {
                    // A short guest can end before this loop has seen its lease.
                    let task = job
                        .tasks
                        .first()
                        .filter(|task| task.work == Work::Record && task.state == TaskState::Done);
                    let address = task.and_then(|task| self.console_address(&task.node));
                    let address = address.ok_or_else(|| ended_error(&job.id))?;
                    return Ok(ConsoleNode { address, has_job_ended: true });
                }
                None if !self.may_start_later(job) => {
                    return Err(Status::not_found(format!("no job {job:?}")));
                }
                // Wake up periodically as well as after each write to the store, because leasing a task of a
                // batch causes no write.
                _ => drop(tokio::time::timeout(Duration::from_millis(200), written.changed()).await),
            }
        }
    }

    fn console_address(&self, node: &str) -> Option<String> {
        self.jobs.scheduler().nodes().get(node).map(|node| node.address.clone())
    }

    /// Returns whether `job` belongs to a running batch. A batch creates an entry's job only when the entry
    /// is leased.
    fn may_start_later(&self, job: &str) -> bool {
        batch::parse_job_id(job).is_some_and(|(batch, _)| self.jobs.scheduler().batches().contains_key(batch))
    }

    pub(super) async fn proxy(
        &self,
        mut typed: Streaming<v1::ConsoleRequest>,
    ) -> Result<ReceiverStream<Result<v1::ConsoleReply, Status>>, Status> {
        let first = typed
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the first console message must name a job"))?;
        let job = first.job.clone();
        let ConsoleNode { address, has_job_ended } = self.wait_for_node(&job).await?;
        let node = self.nodes.connect(&address)?;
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
        let mut node = NodeClient::new(node);
        let attaching = node.console(ReceiverStream::new(forwarded));
        let reply = if has_job_ended {
            tokio::time::timeout(ENDED_CONSOLE_TIMEOUT, attaching).await.map_err(|_| ended_error(&job))?
        } else {
            attaching.await
        };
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
            while let Some(reply) = replies.message().await.transpose() {
                if sender.send(reply).await.is_err() {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(printed))
    }
}

fn ended_error(job: &str) -> Status {
    Status::not_found(format!("job {job} has ended"))
}
