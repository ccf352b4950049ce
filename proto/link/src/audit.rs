//! The audit log, which has one line of JSON for each call by a user. Calls between components are not
//! logged.

use crate::LinkError;
use crate::access::{Peer, Role, needed};
use crate::caller::Caller;
use axum::http::Uri;
use axum::response::Response;
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Routine methods that are logged only if the call is refused.
const ROUTINE_METHODS: [&str; 7] = [
    "Coordinator/Info",
    "Coordinator/Recording",
    "LogStore/FindBlocks",
    "LogStore/PinBlocks",
    "LogStore/PutBlocks",
    "LogStore/PutPack",
    "LogStore/Replicas",
];

/// How often a read that a web page repeats is logged.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of such reads that are remembered. At this limit all of them are forgotten.
const REMEMBERED_READS_MAX: usize = 1000;

static LOG: OnceLock<Mutex<File>> = OnceLock::new();

/// Starts appending audit records to the file at `path`, or to standard output if `path` is `-`. If this is
/// called again, the first log stays in use.
pub fn begin(path: &Path) -> Result<(), LinkError> {
    let file = match path == Path::new("-") {
        true => std::io::stdout().as_fd().try_clone_to_owned().map(File::from),
        false => OpenOptions::new().append(true).create(true).mode(0o600).open(path),
    };
    let _already_set = LOG.set(Mutex::new(file.map_err(LinkError::file("append to", path))?));
    Ok(())
}

/// Returns whether a call from `peer` belongs in the audit log. Calls by the cluster's own components are
/// left out, because they are frequent and are made on behalf of users.
pub(crate) fn should_log(peer: &Peer, path: &str, is_admitted: bool) -> bool {
    let is_component = matches!(peer, Peer::Known { roles, .. } if roles.contains(&Role::Part));
    let is_internal = match needed(path) {
        [] => true,
        // Only components may call these methods, so an admitted call comes from a component even if its
        // certificate has no role. A refused call comes from a user, and is logged.
        [Role::Part] => is_admitted,
        // Do not log an admitted `MetaScan` call from a caller without a role. That caller may be the
        // coordinator, which polls this method and whose certificate may have no role.
        _ if path.ends_with("LogStore/MetaScan") || path.ends_with("LogStore/MetaGet") => {
            is_admitted && !matches!(peer, Peer::Known { roles, .. } if !roles.is_empty())
        }
        _ => path == "/metrics",
    };
    LOG.get().is_some() && !is_component && !is_internal
}

/// Returns whether the log already has this read by this caller from the last minute. An open web page repeats its reads
/// every few seconds.
pub(crate) fn is_repeated(caller: &Caller, uri: &Uri) -> bool {
    static RECENT: Mutex<BTreeMap<(String, String), Instant>> = Mutex::new(BTreeMap::new());
    let mut recent = RECENT.lock();
    if recent.len() >= REMEMBERED_READS_MAX {
        recent.clear();
    }
    let read = (caller.name().unwrap_or_default().to_string(), uri.to_string());
    let is_repeated = recent.get(&read).is_some_and(|logged| logged.elapsed() < REPEAT_INTERVAL);
    if !is_repeated {
        recent.insert(read, Instant::now());
    }
    is_repeated
}

/// Appends a record of a call and its outcome to the audit log. `sender` made the call if it acted for `peer`.
pub(crate) fn log_call(peer: &Peer, sender: Option<&Peer>, caller: &Caller, path: &str, response: &Response) {
    let Some(log) = LOG.get() else { return };
    let user = match peer {
        Peer::Known { name, .. } => name,
        Peer::Trusted | Peer::Nobody => "",
    };
    let refusal = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok);
    let method = path.trim_start_matches("/heddle.v1.");
    // Skip calls that the client will retry on another server, because they had no effect. Also skip
    // successful routine calls, which reveal no recording or are only one step in making a recording.
    let will_retry = refusal.as_ref().is_some_and(|status| status.code() == Code::Unavailable);
    if will_retry || (refusal.is_none() && ROUTINE_METHODS.contains(&method)) {
        return;
    }
    let outcome = match refusal {
        Some(status) => format!("{:?}: {}", status.code(), status.message()),
        _ if response.status().is_success() => "ok".into(),
        _ => response.status().to_string(),
    };
    let now = crate::clock::unix_ms();
    let subject = caller.touched();
    let mut line =
        json!({ "unix_ms": now, "who": user, "method": method, "what": subject, "outcome": outcome });
    if let Some(Peer::Known { name, .. }) = sender {
        line["via"] = name.clone().into();
    }
    if let Some(changes) = caller.label_changes() {
        line["labels"] = changes.clone();
    }
    // Write each line with a single call, because several processes may share the file.
    let written = log.lock().write_all(format!("{line}\n").as_bytes());
    if let Err(error) = written {
        tracing::error!(%error, %line, "cannot write to the audit log");
    }
}
