//! The routes of the JSON API. They are private to the UI, and may change in any release.

use crate::reply::{self, Failure, Reply};
use axum::Router;
use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use axum::routing::{get, post};
use heddle_coordinator::Coordinator;
use heddle_coordinator::service::pages::{GridRequest, Inspection, RecordingSearch};
use heddle_coordinator::work::summary::Verdict;
use heddle_link::access::{Peer, Role, check};
use heddle_link::caller::Caller;
use heddle_proto::query::console::Middle;
use heddle_proto::query::moment::MomentRequest;
use heddle_proto::query::values::ValueRequest;
use heddle_proto::query::{Hex, check_code};
use heddle_proto::question::{Direction, LineStep, Position, Subject};
use heddle_proto::v1;
use heddle_proto::v1::coordinator_server::{Coordinator as _, SERVICE_NAME};
use serde::Deserialize;
use serde_json::json;
use std::fmt::Display;
use std::str::FromStr;
use tonic::Status;

pub(crate) fn router(coordinator: Coordinator) -> Router {
    Router::new()
        .route("/api/overview", get(overview))
        .route("/api/health", get(health))
        .route("/api/batches", get(batches))
        .route("/api/batches/{id}", get(batch))
        .route("/api/batches/{id}/findings", get(batch_findings))
        .route("/api/batches/{id}/cancel", post(cancel))
        .route("/api/batches/{id}/retry", post(retry))
        .route("/api/batches/{id}/accept", post(accept))
        .route("/api/findings/{name}", get(finding))
        .route("/api/tests", get(tests))
        .route("/api/recordings", get(recordings))
        .route("/api/recordings/{name}", get(recording))
        .route("/api/recordings/{id}/history", get(history))
        .route("/api/recordings/{id}/source", get(source))
        .route("/api/recordings/{id}/timeline", get(timeline))
        .route("/api/recordings/{id}/time", get(time))
        .route("/api/recordings/{id}/console", get(console))
        .route("/api/recordings/{id}/state", get(state))
        .route("/api/recordings/{id}/text", get(text))
        .route("/api/recordings/{id}/variables", get(variables))
        .route("/api/recordings/{id}/step", get(step))
        .route("/api/recordings/{id}/task-list", get(task_list))
        .route("/api/recordings/{id}/diff", get(diff))
        .route("/api/recordings/{id}/interleavings", get(interleavings))
        .route("/api/recordings/{id}/last-write", get(last_write))
        .route("/api/recordings/{id}/hits", get(hits))
        .route("/api/recordings/{id}/tasks", get(tasks))
        .route("/api/recordings/{id}/profile", get(profile))
        .with_state(coordinator)
}

/// The query parameters of all routes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    offset: usize,
    verdict: Option<Verdict>,
    failed: bool,
    undo: bool,
    recording: Option<String>,
    at: Option<u64>,
    pc: Option<Hex>,
    selector: String,
    console: String,
    after: Option<String>,
    before: Option<u64>,
    from: u64,
    to: Option<u64>,
    line: Option<usize>,
    cpu: Option<u32>,
    memory: Option<String>,
    only_code: bool,
    question: String,
    name: String,
    print: Option<String>,
    #[serde(rename = "if")]
    condition: Option<String>,
    process: Option<String>,
    last: bool,
    backtrace: bool,
    file: String,
    frame: usize,
    direction: Option<Direction>,
    good: String,
}

impl Parameters {
    fn position(&self) -> Position {
        Position { icount: self.at.unwrap_or(0), cpu: self.cpu }
    }
}

/// One request, with the identity that the authorization layer has found.
struct Call {
    coordinator: Coordinator,
    peer: Peer,
    caller: Caller,
    parameters: Parameters,
}

impl FromRequestParts<Coordinator> for Call {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, coordinator: &Coordinator) -> Result<Call, Failure> {
        let (Some(peer), Some(caller)) = (parts.extensions.remove(), parts.extensions.remove()) else {
            return Err(Status::unauthenticated("the server has not identified the caller").into());
        };
        let parameters =
            serde_urlencoded::from_str(parts.uri.query().unwrap_or_default()).map_err(|error| {
                Status::invalid_argument(format!("the address has an invalid parameter: {error}"))
            })?;
        Ok(Call { coordinator: coordinator.clone(), peer, caller, parameters })
    }
}

impl Call {
    /// Fails unless the caller may call this gRPC method of the coordinator.
    fn authorize(&self, method: &str) -> Result<(), Status> {
        check(&self.peer, &format!("/{SERVICE_NAME}/{method}"))
    }

    /// Returns the recording with this id, if the caller has `role` and may see the recording.
    async fn inspect(&self, id: &str, role: Role) -> Result<Inspection, Status> {
        self.coordinator.pages().inspector.inspect(&self.caller, parse(id)?, role).await
    }

    /// Returns the caller's request for a gRPC method of the coordinator, if the caller may call that method.
    fn request<T>(&self, method: &str, message: T) -> Result<tonic::Request<T>, Status> {
        self.authorize(method)?;
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        Ok(request)
    }
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, Status> {
    text.parse().map_err(|error: T::Err| Status::invalid_argument(error.to_string()))
}

async fn overview(call: Call) -> Reply {
    reply::json(call.coordinator.pages().results.overview(&call.caller).await?)
}

async fn health(call: Call) -> Reply {
    reply::json(call.coordinator.pages().health.parts(&call.caller).await?)
}

async fn batches(call: Call) -> Reply {
    reply::json(call.coordinator.pages().results.batch_list(&call.caller, call.parameters.offset).await?)
}

async fn batch(call: Call, Path(id): Path<String>) -> Reply {
    let Parameters { verdict, offset, .. } = call.parameters;
    reply::json(call.coordinator.pages().results.batch_page(&call.caller, &id, verdict, offset).await?)
}

async fn batch_findings(call: Call, Path(id): Path<String>) -> Reply {
    reply::json(call.coordinator.pages().results.batch_findings(&call.caller, &id).await?)
}

async fn cancel(call: Call, Path(batch): Path<String>) -> Reply {
    let request = call.request("Cancel", v1::CancelRequest { batch, ..Default::default() })?;
    reply::json(json!({ "cancelled": call.coordinator.cancel(request).await?.into_inner().cancelled }))
}

async fn retry(call: Call, Path(id): Path<String>) -> Reply {
    call.authorize("SubmitBatch")?;
    reply::json(
        call.coordinator.pages().results.retry_batch(&call.caller, &id, call.parameters.failed).await?,
    )
}

async fn accept(call: Call, Path(batch): Path<String>) -> Reply {
    let request =
        call.request("AcceptFindings", v1::AcceptFindingsRequest { batch, undo: call.parameters.undo })?;
    reply::json(json!({ "findings": call.coordinator.accept_findings(request).await?.into_inner().findings }))
}

/// `name` is a job or, with the parameter `recording`, a batch.
async fn finding(call: Call, Path(name): Path<String>) -> Reply {
    let job = match &call.parameters.recording {
        Some(id) => {
            call.coordinator.pages().results.job_of_recording(&call.caller, &name, parse(id)?).await?
        }
        None => name,
    };
    reply::json(call.coordinator.pages().results.finding_page(&call.caller, &job, call.parameters.at).await?)
}

async fn tests(Call { coordinator, caller, parameters, .. }: Call) -> Reply {
    let selector = Some(parameters.selector.trim()).filter(|text| !text.is_empty());
    let request = GridRequest {
        selector: selector.map(parse).transpose()?.unwrap_or_default(),
        only_failures: parameters.failed,
        offset: parameters.offset,
    };
    reply::json(coordinator.pages().tests.grid(&caller, request).await?)
}

async fn recordings(Call { coordinator, caller, parameters, .. }: Call) -> Reply {
    let search = RecordingSearch {
        selector: coordinator.pages().recordings.parse_search(&caller, parameters.selector.trim()).await?,
        console: Some(parameters.console).filter(|text| !text.is_empty()),
        after: parameters.after.as_deref().map(parse).transpose()?,
    };
    reply::lines(async move |steps| {
        coordinator.pages().recordings.search_recordings(&caller, search, &steps).await
    })
}

async fn recording(call: Call, Path(name): Path<String>) -> Reply {
    reply::json(call.coordinator.pages().recordings.recording_page(&call.caller, &name).await?)
}

async fn history(Call { coordinator, caller, .. }: Call, Path(id): Path<String>) -> Reply {
    // Refuse a recording outside the caller's label scope before the reply starts.
    coordinator.pages().recordings.recording_page(&caller, &id).await?;
    let id = parse(&id)?;
    reply::lines(async move |steps| coordinator.pages().results.replay_history(&caller, id, &steps).await)
}

async fn source(call: Call, Path(id): Path<String>) -> Reply {
    let Parameters { pc, at, .. } = call.parameters;
    reply::json(
        call.coordinator.pages().inspector.locate(&call.caller, parse(&id)?, pc.map(|pc| pc.0), at).await?,
    )
}

async fn timeline(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Reader).await?;
    let times = call.parameters.from..=call.parameters.to.unwrap_or(u64::MAX);
    reply::lines(async move |steps| recording.timeline(times, &steps).await)
}

async fn time(call: Call, Path(id): Path<String>) -> Reply {
    reply::json(call.inspect(&id, Role::Reader).await?.times_of(call.parameters.at.unwrap_or(0)).await?)
}

async fn console(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Reader).await?;
    let middle = call.parameters.line.map_or(Middle::Icount(call.parameters.at.unwrap_or(0)), Middle::Line);
    reply::lines(async move |steps| recording.console(middle, &steps).await)
}

async fn state(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let Parameters { at, cpu, memory, only_code, .. } = call.parameters;
    let request = MomentRequest { cpu, memory, only_code };
    reply::lines(async move |steps| recording.moment(at.unwrap_or(0), request, &steps).await)
}

async fn text(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    reply::lines(async move |steps| recording.source_text(call.parameters.file, &steps).await)
}

async fn variables(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let at = call.parameters.position();
    let print = call.parameters.print.unwrap_or_default();
    reply::lines(async move |steps| recording.variables(at, call.parameters.frame, print, &steps).await)
}

async fn step(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let Parameters { frame, direction, .. } = call.parameters;
    let step =
        LineStep { from: call.parameters.position(), frame, direction: direction.unwrap_or(Direction::Next) };
    reply::lines(async move |steps| recording.step(step, &steps).await)
}

async fn task_list(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let icount = call.parameters.position().icount;
    reply::lines(async move |steps| recording.task_list(icount, &steps).await)
}

async fn diff(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    reply::lines(async move |steps| recording.diff(&steps).await)
}

/// `good` has the ids of two recordings, with a comma between them.
async fn interleavings(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let (first, second) = call.parameters.good.split_once(',').unwrap_or_default();
    let good = [parse(first)?, parse(second)?];
    let failure_icount = call.parameters.at.unwrap_or(u64::MAX);
    reply::lines(async move |steps| recording.interleavings(good, failure_icount, &steps).await)
}

async fn last_write(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let memory = parse(&call.parameters.memory.unwrap_or_default())?;
    let at = call.parameters.at;
    reply::lines(async move |steps| recording.last_write(memory, at.unwrap_or(u64::MAX), &steps).await)
}

async fn hits(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let Parameters { question, name, print, condition, process, from, before, last, backtrace, .. } =
        call.parameters;
    let checked = check_code(&question, &name);
    let subject = match question.as_str() {
        "calls" | "line" => Subject::code(&name),
        "syscalls" => Subject::Syscalls(name),
        "writes" | "reads" => Subject::Accesses {
            memory: parse(&name)?,
            is_write: question == "writes",
            is_physical: false,
            value: None,
        },
        "traps" => Subject::Traps,
        _ => return Err(Status::invalid_argument(format!("invalid question {question:?}")).into()),
    };
    let mut request = ValueRequest::default();
    request.print = print.map(|list| vec![list]);
    request.conditions.extend(condition);
    request.process = process;
    request.backtrace = backtrace;
    reply::lines(async move |steps| {
        checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
        recording.hits(subject, request, from..before.unwrap_or(u64::MAX), last, &steps).await
    })
}

async fn tasks(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    reply::lines(async move |steps| recording.task_lanes(&steps).await)
}

async fn profile(call: Call, Path(id): Path<String>) -> Reply {
    let recording = call.inspect(&id, Role::Replayer).await?;
    let after = call.parameters.after.as_deref().map_or(Ok(0), parse)?;
    let icounts = after..call.parameters.before.unwrap_or(u64::MAX);
    reply::lines(async move |steps| recording.flame_graph(icounts, &steps).await)
}
