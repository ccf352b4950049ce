//! The log of who did what: a line of JSON for each call that is not a part's own.

use crate::LinkError;
use crate::access::{Peer, Role, needed};
use crate::caller::Caller;
use axum::response::Response;
use parking_lot::Mutex;
use serde_json::json;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::{Code, Status};

/// Methods that are noted only if they are refused.
const ASIDE: [&str; 7] = [
    "Coordinator/Info",
    "Coordinator/Recording",
    "LogStore/FindBlocks",
    "LogStore/PinBlocks",
    "LogStore/PutBlocks",
    "LogStore/PutPack",
    "LogStore/Replicas",
];

static LOG: OnceLock<Mutex<File>> = OnceLock::new();

/// Appends to this file from now on, or to standard output, which is called `-`. The first one stays.
pub fn begin(path: &Path) -> Result<(), LinkError> {
    let file = match path == Path::new("-") {
        true => std::io::stdout().as_fd().try_clone_to_owned().map(File::from),
        false => OpenOptions::new().append(true).create(true).mode(0o600).open(path),
    };
    let _first_stays = LOG.set(Mutex::new(file.map_err(LinkError::file("append to", path))?));
    Ok(())
}

/// Whether calls are to be noted that come from `peer`: parts speak for others, all the time.
pub(crate) fn wants(peer: &Peer, path: &str, is_admitted: bool) -> bool {
    let is_part = matches!(peer, Peer::Known { roles, .. } if roles.contains(&Role::Part));
    let is_theirs = match needed(path) {
        [] => true,
        // Parts whose certificates have no role ask for these; a user is refused.
        [Role::Part] => is_admitted,
        // The coordinator polls this, and its certificate may have no role.
        _ if path.ends_with("/MetaScan") => {
            is_admitted && !matches!(peer, Peer::Known { roles, .. } if !roles.is_empty())
        }
        _ => path == "/metrics",
    };
    LOG.get().is_some() && !is_part && !is_theirs
}

/// Notes a call and what was answered.
pub(crate) fn note(peer: &Peer, caller: &Caller, path: &str, answer: &Response) {
    let Some(log) = LOG.get() else { return };
    let who = match peer {
        Peer::Known { name, .. } => name,
        Peer::Trusted | Peer::Nobody => "",
    };
    let refusal = Status::from_header_map(answer.headers()).filter(|status| status.code() != Code::Ok);
    let method = path.trim_start_matches("/heddle.v1.");
    // Who asks again elsewhere has done nothing yet; what else says nothing of recordings, or is a part of one's making.
    let is_again = refusal.as_ref().is_some_and(|status| status.code() == Code::Unavailable);
    if is_again || (refusal.is_none() && ASIDE.contains(&method)) {
        return;
    }
    let outcome = match refusal {
        Some(status) => format!("{:?}: {}", status.code(), status.message()),
        _ if answer.status().is_success() => "ok".into(),
        _ => answer.status().to_string(),
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let what = caller.touched();
    let mut line = json!({ "unix_ms": now, "who": who, "method": method, "what": what, "outcome": outcome });
    if let Some(changes) = caller.label_changes() {
        line["labels"] = changes.clone();
    }
    // One write a line: several processes may share the file.
    let written = log.lock().write_all(format!("{line}\n").as_bytes());
    if let Err(error) = written {
        tracing::error!(%error, %line, "the log of who did what can't be written");
    }
}
