//! Fetches views of a cluster's objects, and sorts and filters them. `heddle get`, `heddle describe` and other commands
//! share these functions.

use crate::catalog::archive::{self, readable_error};
use crate::catalog::scan::Scan;
use crate::catalog::unreadable::warn_about_unreadable;
use crate::catalog::views::{ReplayResults, recording_view};
use crate::cluster::Cluster;
use crate::exit::{ErrorKind, NOTHING, USAGE, coded, is_denied, server_error};
use crate::output;
use anyhow::Result;
use heddle_archive::format::is_current;
use heddle_coordinator_client::recordings::Listing;
use heddle_coordinator_client::{Error as ClientError, Recording};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{BYTES_NOTE, DAMAGED_NOTES};
use heddle_proto::selector::Selector;
use heddle_proto::view::{
    ArchiveView, BatchView, JobView, NodeView, RecordingView, ReplicaView, ShardView, View,
};
use heddle_proto::wire::ReplicaRole;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::{SEARCH_MAX, TrashScope};
use heddle_store::{StoreClient, replica_id};
use serde_json::Value;
use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// How long a listing waits for replay results that it can do without, in case the coordinator hangs.
const OPTIONAL_RESULTS_TIMEOUT: Duration = Duration::from_secs(10);

/// The text that replaces the recording's name for a policy's job that covers all recordings, such as a backup.
pub const WHOLE_CLUSTER: &str = "(cluster)";

/// The criteria that choose and order the objects of a listing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query<'a> {
    /// If set, only the object with this name is listed. If several objects have this name, the last in the
    /// sort order is listed.
    pub name: Option<&'a str>,
    /// The selector that the objects must match.
    pub selector: Option<&'a Selector>,
    /// The JSON key to sort by. Without it, objects keep their order, which is oldest first for recordings and jobs.
    pub sort: Option<&'a str>,
    /// The maximum number of objects to list. If there are more, only the last ones in the sort order are
    /// listed.
    pub limit: Option<u32>,
}

impl Query<'_> {
    /// Sorts and filters `views`. Fails if the name or the selector matches nothing.
    pub fn apply<V: View>(&self, mut views: Vec<V>) -> Result<Vec<V>> {
        if let Some(key) = self.sort {
            views = sorted(views, key)?;
        }
        let now = unix_ms();
        views.retain(|view| {
            self.selector.is_none_or(|selector| view.matches(selector, now))
                && self.name.is_none_or(|name| view.is_named(name))
        });
        if views.is_empty() {
            if let Some(selector) = self.selector {
                return Err(
                    ErrorKind::NoMatch.error(NOTHING, format!("nothing matches the selector {selector}"))
                );
            }
            if let Some(name) = self.name {
                return Err(coded(NOTHING, format!("nothing matches the name {name:?}")));
            }
        }
        if self.name.is_some() {
            views.drain(..views.len() - 1);
        }
        if let Some(limit) = self.limit {
            views.drain(..views.len().saturating_sub(limit as usize));
        }
        Ok(views)
    }
}

/// Sorts `views` by the JSON field `key`. Views without the field come first.
fn sorted<V: View>(views: Vec<V>, key: &str) -> Result<Vec<V>> {
    /// Sorting by this field is allowed even if no view has it, because that is normal until a recording has
    /// been verified.
    const LAST_VERIFIED: &str = "proved_unix_ms";
    let key = if key == "last-proved" { LAST_VERIFIED } else { key };
    let mut keyed: Vec<(Value, V)> = views.into_iter().map(|view| (view.field(key), view)).collect();
    if !keyed.is_empty() && key != LAST_VERIFIED && keyed.iter().all(|(value, _)| value.is_null()) {
        return Err(coded(
            USAGE,
            format!("--sort {key}: no listed object has this field; use -o json to see the fields"),
        ));
    }
    keyed.sort_by(|(a, _), (b, _)| match (a, b) {
        (Value::Number(a), Value::Number(b)) => {
            a.as_f64().unwrap_or(0.0).total_cmp(&b.as_f64().unwrap_or(0.0))
        }
        (Value::Null, Value::Null) => Ordering::Equal,
        (Value::Null, _) => Ordering::Less,
        (_, Value::Null) => Ordering::Greater,
        (a, b) => a.to_string().cmp(&b.to_string()),
    });
    Ok(keyed.into_iter().map(|(_, view)| view).collect())
}

/// Returns the recordings that may match `query`, oldest first. The caller must still call [`Query::apply`].
///
/// Replay results are included if the query needs them, or if `wants_results` is true and the coordinator provides them.
pub async fn recordings(
    cluster: &Cluster,
    query: &Query<'_>,
    wants_results: bool,
) -> Result<Vec<RecordingView>> {
    let Query { name, selector, sort, limit } = *query;
    let needs_results = selector.is_some_and(RecordingView::needs_replay_results)
        || sort.is_some_and(|key| RecordingView::RESULT_FIELDS.contains(&key) || key.contains("proved"));
    let mut views = match name {
        Some(name) => {
            let labels = selector.map(|selector| selector.labels(&RecordingView::FIELDS)).unwrap_or_default();
            let request = v1::ListRequest { name: name.into(), labels, ..Default::default() };
            stored_recordings(&cluster.store, request).await?.iter().map(recording_view).collect()
        }
        None => {
            let selector = selector.cloned().unwrap_or_default();
            // A sort must see the other recordings too, to tell an unknown key from one that no match has.
            let scan = match sort {
                Some(_) => Scan::candidates(cluster, &selector, unix_ms()).await?,
                None => Scan::matches(cluster, &selector, unix_ms(), limit).await?,
            };
            let views = scan.collect(|found| found.view).await?;
            if sort.is_none() && needs_results {
                return Ok(views);
            }
            views
        }
    };
    if needs_results || wants_results || sort.is_some() {
        let patience = if needs_results { Duration::MAX } else { OPTIONAL_RESULTS_TIMEOUT };
        let added = tokio::time::timeout(patience, ReplayResults::new(cluster).add_to(&mut views)).await;
        match added.unwrap_or(Ok(())) {
            Err(error) if needs_results => return Err(error),
            Err(error) if is_denied(&error) => {
                output::eprint_line(format_args!("heddle: replay results are omitted: {error:#}"));
            }
            // Ignore the error, because listing recordings must work while the coordinator is down.
            _ => {}
        }
    }
    Ok(views)
}

/// Returns the job called `name` or, if there is none, the finished jobs of the batch called `name`. Without a name,
/// returns all jobs that have no batch. The oldest job comes first.
pub async fn jobs(cluster: &Cluster, name: Option<&str>) -> Result<Vec<JobView>> {
    let job = match name {
        Some(name) => job(cluster, name).await?,
        None => None,
    };
    let mut jobs = match job {
        Some(job) => vec![job],
        None => jobs_in_batch(cluster, name.unwrap_or_default()).await?,
    };
    jobs.sort_by_key(|job| job.created_unix_ms);
    let recording_id = |job: &v1::JobRow| RecordingId::from_slice(&job.recording).ok();
    let mut names = recording_names(&cluster.store, jobs.iter().filter_map(recording_id).collect()).await?;
    names.entry(RecordingId::default()).or_insert_with(|| WHOLE_CLUSTER.into());
    let view = |job| JobView::new(job, recording_id(job).and_then(|id| names.get(&id)).map(String::as_str));
    Ok(jobs.iter().map(view).collect())
}

/// Returns the job with this id, including its tasks and result.
pub async fn job(cluster: &Cluster, id: &str) -> Result<Option<v1::JobRow>> {
    let request = v1::JobsRequest { id: id.into(), ..Default::default() };
    Ok(request_jobs(cluster, &request).await?.jobs.into_iter().next())
}

async fn request_jobs(cluster: &Cluster, request: &v1::JobsRequest) -> Result<v1::JobsReply> {
    let reply = cluster.call(|mut client| async move {
        client.jobs(request.clone()).await.map_err(ClientError::Coordinator)
    });
    Ok(reply.await?.into_inner())
}

/// Returns the finished jobs of `batch`, or all jobs without a batch if `batch` is empty.
async fn jobs_in_batch(cluster: &Cluster, batch: &str) -> Result<Vec<v1::JobRow>> {
    let mut jobs: Vec<v1::JobRow> = vec![];
    let mut after = String::new();
    loop {
        let request = v1::JobsRequest { id: String::new(), after, batch: batch.into() };
        let reply = request_jobs(cluster, &request).await?;
        jobs.extend(reply.jobs);
        match jobs.last() {
            Some(last) if reply.more => after = last.id.clone(),
            _ => return Ok(jobs),
        }
    }
}

/// Returns the names of these recordings. Deleted and unreadable recordings are omitted.
async fn recording_names(
    store: &StoreClient,
    ids: BTreeSet<RecordingId>,
) -> Result<HashMap<RecordingId, String>> {
    let mut names = HashMap::new();
    for ids in Vec::from_iter(ids).chunks(SEARCH_MAX) {
        let found = store.get_many(ids).await?.into_iter().filter_map(|row| Recording::from_row(row).ok());
        names.extend(found.map(|recording| (recording.id(), recording.manifest.name)));
    }
    Ok(names)
}

/// Returns all batches that the coordinator knows.
pub async fn batches(cluster: &Cluster) -> Result<Vec<BatchView>> {
    let reply = cluster
        .call(|mut client| async move {
            client.batches(v1::BatchesRequest::default()).await.map_err(ClientError::Coordinator)
        })
        .await?;
    Ok(reply.into_inner().batches.into_iter().map(BatchView::from).collect())
}

/// Returns all nodes that the coordinator knows.
pub async fn nodes(cluster: &Cluster) -> Result<Vec<NodeView>> {
    Ok(request_nodes(cluster).await?.into_inner().nodes.into_iter().map(NodeView::from).collect())
}

/// Returns whether the cluster has no node, and its coordinator does not wait for one.
pub async fn lacks_nodes(cluster: &Cluster) -> Result<bool> {
    let reply = request_nodes(cluster).await?;
    Ok(reply.get_ref().nodes.is_empty()
        && !reply.metadata().contains_key(heddle_coordinator_client::WAITS_FOR_NODES_KEY))
}

pub(super) async fn request_nodes(cluster: &Cluster) -> Result<tonic::Response<v1::NodesReply>> {
    let reply = cluster.call(|mut client| async move {
        client.nodes(v1::NodesRequest {}).await.map_err(ClientError::Coordinator)
    });
    Ok(reply.await?)
}

/// Returns the store's replicas.
pub async fn replicas(cluster: &Cluster) -> Result<Vec<ReplicaView>> {
    let view = |row: v1::ReplicaRow| {
        let number = replica_id::number(row.id);
        ReplicaView::new(row, number)
    };
    Ok(replica_rows_with_warnings(&cluster.store).await?.into_iter().map(view).collect())
}

/// Returns the store's shards.
pub async fn shards(cluster: &Cluster) -> Result<Vec<ShardView>> {
    Ok(ShardView::from_replicas(&replica_rows_with_warnings(&cluster.store).await?, replica_id::number))
}

/// Returns the status of each replica, and the address and error of each replica that refused the request. Fails if a
/// replica refused and none answered.
pub async fn replica_rows(
    store: &StoreClient,
) -> Result<(Vec<v1::ReplicaRow>, Vec<(String, tonic::Status)>)> {
    let (rows, refusals) = store.replicas_and_refusals().await;
    match refusals.first() {
        Some((address, status)) if rows.iter().all(|row| row.role == ReplicaRole::Unreachable) => {
            Err(server_error(address, status))
        }
        _ => Ok((rows, refusals)),
    }
}

/// Returns the status of each replica. A replica that refused the request is listed as unreachable, so its error is
/// printed too.
async fn replica_rows_with_warnings(store: &StoreClient) -> Result<Vec<v1::ReplicaRow>> {
    let (rows, refusals) = replica_rows(store).await?;
    for (address, status) in refusals {
        output::eprint_line(format_args!(
            "heddle: cannot query the replica at {address}: {}",
            status.message()
        ));
    }
    Ok(rows)
}

/// Returns the cluster's archive, or an empty list if the cluster has no archive.
pub async fn archives(cluster: &Cluster) -> Result<Vec<ArchiveView>> {
    let catalog = cluster.catalog();
    let Some(settings) = catalog.settings().await.map_err(readable_error)? else { return Ok(vec![]) };
    let probe = archive::probe(cluster, v1::ProbeArchiveRequest::default()).await?;
    let notes = catalog.notes(DAMAGED_NOTES).await.map_err(readable_error)?;
    let damaged: BTreeSet<RecordingId> =
        notes.iter().filter_map(|note| note.key.strip_prefix(DAMAGED_NOTES)?.parse().ok()).collect();
    let mut view = ArchiveView {
        name: settings.url,
        state: probe.state,
        error: Some(probe.error).filter(|error| !error.is_empty()),
        recordings: 0,
        out_of_date: 0,
        evicted: 0,
        damaged: 0,
        bytes: catalog.note(BYTES_NOTE).await.map_err(readable_error)?,
        not_archived: 0,
        owner: settings.owner,
        epoch: settings.epoch,
        bytes_per_second: settings.bytes_per_second,
        quota_bytes: settings.quota_bytes,
    };
    let mut pages = cluster.store.pages_by_id(Default::default(), TrashScope::Excluded);
    while let Some(rows) = pages.next_page().await? {
        for row in &rows {
            let Some(archived) = &row.archived else {
                view.not_archived += 1;
                continue;
            };
            view.recordings += 1;
            view.out_of_date += usize::from(!is_current(row));
            view.evicted += usize::from(archived.shelved);
            // The note of a deleted recording remains for a while, so count the recordings instead of the notes.
            view.damaged += usize::from(damaged.contains(&RecordingId::from_slice(&row.recording)?));
        }
    }
    Ok(vec![view])
}

/// Returns the readable recordings that match a request, oldest first, and warns about unreadable ones.
///
/// Stores of older releases ignore the filters and return all recordings, so the caller must check the result.
pub async fn stored_recordings(store: &StoreClient, request: v1::ListRequest) -> Result<Vec<Recording>> {
    Ok(warn_about_unreadable(Listing::fetch(store, request).await?)?.recordings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::exit_code;

    /// Applies `query` to four nodes. Returns the slot counts of the nodes that it selects, or the exit code
    /// if it fails.
    fn slots(query: Query) -> Result<Vec<u32>, u8> {
        let node = |(name, slots): (&str, u32)| {
            v1::NodeRow { name: name.into(), slots, ..Default::default() }.into()
        };
        let nodes: Vec<NodeView> = [("a", 10), ("b", 9), ("a", 2), ("c", 1)].map(node).into();
        query
            .apply(nodes)
            .map(|nodes| nodes.iter().map(|node| node.slots).collect())
            .map_err(|error| exit_code(&error))
    }

    #[test]
    fn only_result_fields_need_replay_results() {
        let selectors = [
            "result=match",
            "proved_by",
            "!proved_unix_ms",
            "proved_seconds>1",
            "archive_damage",
            "chunks=3",
        ];
        let needs = selectors.map(|text| RecordingView::needs_replay_results(&text.parse().unwrap()));
        assert_eq!(needs, [true, true, true, true, true, false]);
    }

    #[test]
    fn query_sorts_then_filters_then_limits() {
        let all = Query::default();
        let selector = "slots>1".parse().unwrap();
        assert_eq!(slots(Query { sort: Some("slots"), ..all }), Ok(vec![1, 2, 9, 10]));
        assert_eq!(slots(Query { selector: Some(&selector), limit: Some(2), ..all }), Ok(vec![9, 2]));
        assert_eq!(slots(Query { name: Some("a"), ..all }), Ok(vec![2]));
        assert_eq!(slots(Query { name: Some("a"), sort: Some("slots"), ..all }), Ok(vec![10]));
        assert_eq!(slots(Query { name: Some("d"), ..all }), Err(NOTHING));
        assert_eq!(slots(Query { sort: Some("colour"), ..all }), Err(USAGE));
    }
}
