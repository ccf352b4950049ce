//! `heddle get` and `heddle describe`.

use super::archive;
use super::findings;
use super::recordings::{self, Recording};
use super::replica::{self, name_of};
use crate::args::{Cancel, Describe, Format, Get, Kind};
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, USAGE, coded, is_denied, refused};
use crate::output::{self, Column};
use anyhow::Result;
use heddle_proto::event::KIND_NAMES;
use heddle_proto::report::{Judged, SpanReport};
use heddle_proto::wire::{ReplicaRole, TaskState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use heddle_store::replica_id::number as number_of;
use serde_json::{Value, json};
use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const WATCH_EVERY: Duration = Duration::from_millis(500);
/// Recordings that are asked for one by one; of more, all are.
const ONE_BY_ONE: usize = 32;

/// Lists things.
pub async fn run(cluster: &Cluster, command: Get, format: Format) -> Result<u8> {
    let mut last = None;
    loop {
        let is_detailed = format != Format::Table || command.sort.is_some();
        let mut rows = rows(cluster, &command, is_detailed).await?;
        if let Some(field) = &command.sort {
            sort(&mut rows, field)?;
        }
        // The jobs of a batch are asked for by its name.
        let is_of = |row: &Value| command.name.as_ref().is_some_and(|name| row["batch"] == *name);
        let is_batch = command.kind == Kind::Jobs && !rows.is_empty() && rows.iter().all(is_of);
        let shown = Get { name: command.name.clone().filter(|_| !is_batch), ..command.clone() };
        let rows = select(rows, &shown)?;
        let is_new = last.as_ref() != Some(&rows);
        if is_new {
            print(&rows, &shown, format)?;
        }
        if !command.watch {
            return Ok(OK);
        }
        last = Some(rows);
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

/// By a field; what lacks it comes first.
fn sort(rows: &mut [Value], field: &str) -> Result<()> {
    let field = if field == "last-proved" { "proved_unix_ms" } else { field };
    if !rows.is_empty() && field != "proved_unix_ms" && rows.iter().all(|row| row[field].is_null()) {
        return Err(coded(
            USAGE,
            format!("--sort {field}: nothing here has such a field; -o json shows them"),
        ));
    }
    rows.sort_by(|a, b| match (&a[field], &b[field]) {
        (Value::Number(a), Value::Number(b)) => {
            a.as_f64().unwrap_or(0.0).total_cmp(&b.as_f64().unwrap_or(0.0))
        }
        (Value::Null, Value::Null) => Ordering::Equal,
        (Value::Null, _) => Ordering::Less,
        (_, Value::Null) => Ordering::Greater,
        (a, b) => a.to_string().cmp(&b.to_string()),
    });
    Ok(())
}

fn print(rows: &[Value], command: &Get, format: Format) -> Result<()> {
    if command.name.is_some() && matches!(format, Format::Json | Format::Yaml) {
        return output::value(format, &rows[0]);
    }
    output::rows(format, columns(command.kind), rows)
}

/// What a recording's last replay came to.
pub const RESULT: &str = "result";

/// Fields that a selector may name where there is no label of that name; the store knows labels alone.
pub const FIELDS: [&str; 16] = [
    RESULT,
    "name",
    "id",
    "state",
    "emulator",
    "build",
    "age",
    "size",
    "instructions",
    "kind",
    "recording",
    "outcome",
    "against",
    "batch",
    "role",
    "wish",
];

/// What a row has under a selector's key: a label, or else a field.
pub fn value_of(row: &Value, key: &str) -> Option<String> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    };
    let own = |key: &str| text(&row[key]);
    text(&row["labels"][key]).or_else(|| match key {
        "emulator" => {
            own("build").map(|build| if build.starts_with("builtin") { "builtin" } else { "qemu" }.into())
        }
        "size" => own("bytes_stored"),
        "instructions" => own("committed_icount"),
        "age" => {
            let created = row["created_unix_ms"].as_u64()?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            Some((now.saturating_sub(created) / 1000).to_string())
        }
        key => own(key),
    })
}

fn select(rows: Vec<Value>, command: &Get) -> Result<Vec<Value>> {
    let mut selected = vec![];
    for row in rows {
        let is_selected =
            command.selector.as_ref().is_none_or(|selector| selector.selects(|key| value_of(&row, key)));
        let is_named = command.name.as_ref().is_none_or(|name| is_named(&row, name));
        if is_selected && is_named {
            selected.push(row);
        }
    }
    if command.selector.is_some() && selected.is_empty() {
        return Err(coded(NOTHING, "nothing here is selected"));
    }
    if let Some(name) = &command.name {
        // Of several recordings of one name, the newest.
        let Some(newest) = selected.pop() else {
            return Err(coded(NOTHING, format!("nothing here is named {name:?}")));
        };
        selected = vec![newest];
    }
    let left_out = selected.len().saturating_sub(command.limit.map_or(usize::MAX, |limit| limit as usize));
    selected.drain(..left_out);
    Ok(selected)
}

fn is_named(row: &Value, name: &str) -> bool {
    row["name"] == *name || (name.len() >= 4 && row["id"].as_str().is_some_and(|id| id.starts_with(name)))
}

fn columns(kind: Kind) -> &'static [Column] {
    match kind {
        Kind::Recordings => &[
            Column("NAME", "name", false),
            Column("STATE", "state", false),
            Column("INSTRUCTIONS", "committed_icount", false),
            Column("EVENTS", "committed_events", false),
            Column("CHUNKS", "chunks", false),
            Column("BYTES", "bytes_stored", false),
            Column("SNAPSHOTS", "snapshots", false),
            Column("ID", "id", true),
            Column("BUILD", "build", true),
            Column("HARTS", "harts", true),
            Column("LABELS", "labels", true),
            Column("RESULT", "result", true),
            Column("PROVED BY", "proved_by", true),
            Column("EPOCH", "epoch", true),
        ],
        Kind::Jobs => &[
            Column("NAME", "name", false),
            Column("KIND", "kind", false),
            Column("RECORDING", "recording", false),
            Column("STATE", "state", false),
            Column("OUTCOME", "outcome", false),
            Column("TASKS", "tasks_done", false),
            Column("AGAINST", "against", true),
            Column("PHASE", "phase", true),
        ],
        Kind::Nodes => &[
            Column("NAME", "name", false),
            Column("STATE", "state", false),
            Column("SLOTS", "slots", false),
            Column("BUSY", "busy", false),
            Column("DONE", "done", false),
            Column("ADDRESS", "address", true),
            Column("BUILDS", "builds", true),
        ],
        Kind::Replicas => &[
            Column("NAME", "name", false),
            Column("ROLE", "role", false),
            Column("TERM", "term", false),
            Column("COMMITTED", "committed", false),
            Column("APPLIED", "applied", false),
            Column("JOURNAL", "journal_bytes", false),
            Column("LIVE", "live_bytes", true),
            Column("WISH", "wish", true),
            Column("FULL", "full", true),
            Column("ADDRESS", "address", true),
        ],
        Kind::Shards => &[
            Column("SHARD", "name", false),
            Column("HOLDS", "holds", false),
            Column("LEADER", "leader", false),
            Column("VOTERS", "voters", false),
            Column("LEARNERS", "learners", false),
            Column("COMMITTED", "committed", false),
            Column("APPLIED", "applied", false),
            Column("TERM", "term", true),
            Column("FIRST", "first", true),
        ],
        Kind::Batches => &[
            Column("NAME", "name", false),
            Column("STATE", "state", false),
            Column("JOBS", "jobs", false),
            Column("LEFT", "left", false),
            Column("MATCHED", "matched", false),
            Column("DIVERGED", "diverged", false),
            Column("FAILED", "failed", false),
            Column("KIND", "kind", true),
            Column("SELECTOR", "selector", true),
            Column("USER", "user", true),
        ],
        Kind::Archives => &[
            Column("NAME", "name", false),
            Column("RECORDINGS", "recordings", false),
            Column("BYTES", "bytes", false),
            Column("SHELVED", "shelved", false),
            Column("BEHIND", "behind", false),
            Column("NOT ARCHIVED", "not_archived", false),
            Column("STATE", "state", false),
            Column("OWNER", "owner", true),
            Column("EPOCH", "epoch", true),
            Column("ERROR", "error", true),
        ],
    }
}

/// All jobs without a batch, or all of one that have ended.
async fn all_jobs(cluster: &Cluster, batch: &str) -> Result<Vec<v1::JobRow>> {
    let (mut all, mut after): (Vec<v1::JobRow>, _) = (vec![], String::new());
    loop {
        let request = v1::JobsRequest { id: String::new(), after, batch: batch.into() };
        let reply = cluster.coordinator.clone().jobs(request).await.map_err(away)?.into_inner();
        all.extend(reply.jobs);
        match all.last() {
            Some(last) if reply.more => after = last.id.clone(),
            _ => return Ok(all),
        }
    }
}

/// The job of this name, the jobs of the batch of this name, or all that have no batch.
async fn named_jobs(cluster: &Cluster, name: Option<&str>) -> Result<Vec<v1::JobRow>> {
    let Some(name) = name else { return all_jobs(cluster, "").await };
    let request = v1::JobsRequest { id: name.into(), ..Default::default() };
    let jobs = cluster.coordinator.clone().jobs(request).await.map_err(away)?.into_inner().jobs;
    if jobs.is_empty() { all_jobs(cluster, name).await } else { Ok(jobs) }
}

/// The recordings of these jobs, for their names.
async fn recordings_of(cluster: &Cluster, jobs: &[v1::JobRow]) -> Result<Vec<Recording>> {
    let ids: BTreeSet<RecordingId> =
        jobs.iter().filter_map(|job| RecordingId::from_slice(&job.recording).ok()).collect();
    if ids.len() > ONE_BY_ONE {
        return recordings::all(&cluster.store, v1::ListRequest::default()).await;
    }
    let mut found = vec![];
    for id in ids {
        match cluster.store.get(id).await {
            Ok(row) => found.extend(Recording::of(row).ok()),
            // One that was deleted since, or can't be read, is told by its id.
            Err(StoreError::NotFound(_) | StoreError::Corrupt(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}

async fn rows(cluster: &Cluster, command: &Get, is_detailed: bool) -> Result<Vec<Value>> {
    Ok(match command.kind {
        Kind::Recordings => {
            let wanted = v1::ListRequest {
                name: command.name.clone().unwrap_or_default(),
                labels: command
                    .selector
                    .as_ref()
                    .map(|selector| selector.labels(&FIELDS))
                    .unwrap_or_default(),
                // What is selected here, and not by the store, has to be counted here.
                newest: command
                    .limit
                    .filter(|_| {
                        command.sort.is_none()
                            && command.selector.as_ref().is_none_or(|selector| selector.is_of_labels(&FIELDS))
                    })
                    .unwrap_or_default(),
                ..Default::default()
            };
            let mut rows: Vec<Value> =
                recordings::all(&cluster.store, wanted).await?.iter().map(recording_row).collect();
            if is_detailed || command.selector.as_ref().is_some_and(|selector| selector.is_about(RESULT)) {
                // A list of what is stored needs the store alone.
                let is_needed = command.selector.as_ref().is_some_and(|selector| selector.is_about(RESULT))
                    || command.sort.as_ref().is_some_and(|field| field == RESULT || field.contains("proved"));
                match add_judged(cluster, &mut rows).await {
                    Err(error) if is_needed => return Err(error),
                    Err(error) if is_denied(&error) => {
                        output::say(format_args!("heddle: replay results are omitted: {error:#}"));
                    }
                    _ => {}
                }
            }
            rows
        }
        Kind::Jobs => {
            let mut jobs = named_jobs(cluster, command.name.as_deref()).await?;
            let names = recordings_of(cluster, &jobs).await?;
            jobs.sort_by_key(|job| job.created_unix_ms);
            jobs.iter().map(|job| job_row(job, &names)).collect()
        }
        Kind::Batches => {
            let request = v1::BatchesRequest::default();
            let batches = cluster.coordinator.clone().batches(request).await.map_err(away)?;
            batches.into_inner().batches.iter().map(batch_row).collect()
        }
        Kind::Nodes => {
            let nodes = cluster.coordinator.clone().nodes(v1::NodesRequest {}).await.map_err(away)?;
            let row = |node: &v1::NodeRow| {
                json!({ "name": node.name, "state": node.state, "slots": node.slots, "busy": node.busy,
                        "done": node.done, "address": node.address, "builds": node.builds })
            };
            nodes.into_inner().nodes.iter().map(row).collect()
        }
        Kind::Replicas => {
            let row = |replica: v1::ReplicaRow| {
                json!({ "name": name_of(&replica), "role": replica.role, "term": replica.term,
                        "committed": replica.committed, "applied": replica.applied,
                        "journal_bytes": replica.journal_bytes, "live_bytes": replica.live_bytes,
                        "wish": replica.wish, "full": replica.full, "address": replica.address })
            };
            replica::list_and_warn(&cluster.store).await?.into_iter().map(row).collect()
        }
        Kind::Shards => shards(&replica::list_and_warn(&cluster.store).await?),
        Kind::Archives => archive::rows(cluster).await?,
    })
}

/// Each shard as its leader sees it, and how far every replica is.
fn shards(replicas: &[v1::ReplicaRow]) -> Vec<Value> {
    let count = replicas.iter().map(|replica| replica.shards.len()).max().unwrap_or(0) as u32;
    let numbers = |ids: &[u64]| ids.iter().map(|id| number_of(*id)).collect::<Vec<u64>>();
    let of = |number: u32| {
        let rows = replicas.iter().filter_map(move |replica| {
            Some((number_of(replica.id), replica.shards.iter().find(|shard| shard.shard == number)?))
        });
        let rows: Vec<(u64, &v1::ShardRow)> = rows.collect();
        let leader = rows.iter().find(|(_, shard)| shard.role == ReplicaRole::Leader).or(rows.first());
        let (id, shard) = leader?;
        let applied: Vec<String> = rows.iter().map(|(id, shard)| format!("{id}:{}", shard.applied)).collect();
        let holds = if number == 0 { "members, jobs" } else { "recordings, blocks" };
        Some(json!({
            "name": number.to_string(), "holds": holds,
            "leader": if shard.role == ReplicaRole::Leader { json!(id) } else { Value::Null },
            "term": shard.term, "committed": shard.committed, "first": shard.first,
            "voters": numbers(&shard.voters), "learners": numbers(&shard.learners), "applied": applied.join(" "),
        }))
    };
    (0..count).filter_map(of).collect()
}

/// A batch, as it is listed.
fn batch_row(row: &v1::BatchRow) -> Value {
    let plan = row.plan.clone().unwrap_or_default();
    let ended = row.matched + row.diverged + row.failed;
    json!({
        "name": plan.id, "kind": plan.kind, "state": row.state, "jobs": row.jobs, "left": row.jobs.saturating_sub(ended),
        "matched": row.matched, "diverged": row.diverged, "failed": row.failed, "selector": plan.selected_by,
        "user": plan.user, "priority": plan.priority, "created_unix_ms": row.created_unix_ms,
        "ended_unix_ms": row.ended_unix_ms,
    })
}

/// Ends a job, or all of a batch.
pub async fn cancel(cluster: &Cluster, command: Cancel) -> Result<u8> {
    let mut coordinator = cluster.coordinator.clone();
    let mut cancelled = 0;
    for request in [
        v1::CancelRequest { job: command.name.clone(), ..Default::default() },
        v1::CancelRequest { batch: command.name.clone(), ..Default::default() },
    ] {
        cancelled += coordinator.cancel(request).await.map_err(away)?.into_inner().cancelled;
    }
    if cancelled == 0 {
        return Err(coded(
            NOTHING,
            format!("no job runs that is called {:?}, or is of such a batch", command.name),
        ));
    }
    eprintln!("cancelled {cancelled} jobs");
    Ok(OK)
}

/// What the coordinator refused.
pub fn away(status: tonic::Status) -> anyhow::Error {
    refused("the coordinator", &status)
}

/// A recording, as it is listed.
pub fn recording_row(recording: &Recording) -> Value {
    let (row, manifest) = (&recording.row, &recording.manifest);
    json!({
        "name": manifest.name,
        "id": manifest.id,
        "state": row.state,
        "committed_icount": row.committed_icount,
        "committed_events": row.committed_events,
        "chunks": row.chunks,
        "bytes_stored": row.bytes_stored,
        "bytes_raw": row.bytes_raw,
        "snapshots": row.snapshots.len(),
        "epoch": row.epoch,
        "build": manifest.build,
        "harts": manifest.builtin().map(|(machine, _)| machine.harts),
        "labels": manifest.labels,
        "created_unix_ms": manifest.created_unix_ms,
        "archived": archive::of_recording(recording),
    })
}

/// Adds what the recordings' last replays came to, and by what each was last found to match.
pub async fn add_judged(cluster: &Cluster, rows: &mut [Value]) -> Result<()> {
    for (prefix, is_match) in [("judged/", false), ("proved/", true)] {
        let ids = match rows.len() <= ONE_BY_ONE {
            true => rows.iter().filter_map(|row| row["id"].as_str()).collect(),
            false => vec![""],
        };
        let mut notes = vec![];
        for id in ids {
            notes.extend(findings::notes(&cluster.coordinator, &format!("{prefix}{id}")).await?);
        }
        let notes = notes.iter().filter_map(|note| serde_json::from_slice::<Judged>(&note.value).ok());
        let known: HashMap<String, Judged> =
            notes.map(|judged| (judged.recording.to_string(), judged)).collect();
        for row in rows.iter_mut() {
            let Some(judged) = row["id"].as_str().and_then(|id| known.get(id)) else { continue };
            if is_match {
                row["proved_by"] = json!(judged.emulator);
                row["proved_unix_ms"] = json!(judged.at_unix_ms);
                row["proved_seconds"] = json!(judged.seconds);
            } else {
                row[RESULT] = json!(judged.outcome);
            }
        }
    }
    Ok(())
}

fn job_row(job: &v1::JobRow, names: &[Recording]) -> Value {
    let id = RecordingId::from_slice(&job.recording).unwrap_or_default();
    let name = names.iter().find(|recording| recording.id() == id);
    let done = job
        .tasks
        .iter()
        .filter(|task| task.state != TaskState::Waiting && task.state != TaskState::Leased)
        .count();
    json!({
        "name": job.id,
        "kind": job.kind,
        "recording": name.map_or_else(|| id.short(), |recording| recording.manifest.name.clone()),
        "state": job.state,
        "phase": job.phase,
        "outcome": job.outcome,
        "against": job.against,
        "batch": job.batch,
        "tasks_done": format!("{done}/{}", job.tasks.len()),
        "created_unix_ms": job.created_unix_ms,
        "ended_unix_ms": job.ended_unix_ms,
    })
}

/// Says all about one thing.
pub async fn describe(cluster: &Cluster, command: Describe, format: Format) -> Result<u8> {
    let name = Some(command.name.clone());
    let get = Get { kind: command.kind, name, selector: None, limit: None, sort: None, watch: false };
    let mut value = select(rows(cluster, &get, true).await?, &get)?.remove(0);
    match command.kind {
        Kind::Recordings => {
            let recording = recordings::find(&cluster.store, &command.name).await?;
            value["emulator"] = serde_json::to_value(&recording.manifest.emulator)?;
            value["events_by_kind"] = counts(&recording.row.counts);
            match archive::cost::Cost::measure(&cluster.store, &recording.row, |_| true).await {
                Ok(cost) => {
                    value["bytes_here"] = cost.local.into();
                    value["bytes_in_archive_alone"] = cost.archive_only.into();
                }
                Err(error) if is_denied(&error) => {
                    output::say(format_args!("heddle: disk usage is omitted: {error:#}"));
                }
                // A store of 0.4.0 does not say it.
                Err(_) => {}
            }
            let snapshots = recording.row.snapshots.iter();
            value["snapshots"] = snapshots.map(|s| json!({ "icount": s.icount, "event": s.event })).collect();
        }
        Kind::Jobs => {
            let request = v1::JobsRequest { id: command.name.clone(), ..Default::default() };
            let jobs = cluster.coordinator.clone().jobs(request).await.map_err(away)?.into_inner().jobs;
            if let Some(job) = jobs.first() {
                value["tasks"] =
                    serde_json::to_value(job.tasks.iter().map(SpanReport::from).collect::<Vec<_>>())?;
                value["result"] = serde_json::from_slice(&job.result).unwrap_or_default();
            }
        }
        Kind::Nodes | Kind::Replicas | Kind::Shards | Kind::Batches | Kind::Archives => {}
    }
    // A table has no place for what is nested.
    let format = if matches!(format, Format::Table | Format::Wide) { Format::Yaml } else { format };
    output::value(format, &value)?;
    Ok(OK)
}

/// Events by kind name.
pub fn counts(counts: &[u32]) -> Value {
    let named = KIND_NAMES.iter().zip(counts).filter(|(_, count)| **count > 0);
    named.map(|(name, count)| (name.to_string(), json!(count))).collect::<serde_json::Map<_, _>>().into()
}
