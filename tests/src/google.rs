//! A mock of Google Cloud Storage's XML API, based on Google's documentation. It supports creating an object
//! that does not exist yet, reading a byte range, listing and deleting. Tests can change the mock's objects,
//! and inject faults that a real service cannot produce on demand.

use crate::http::{Request, response, serve};
use crate::run;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};

const FOUND: &str = "x-goog-generation: 1\r\nETag: \"1\"\r\nLast-Modified: Thu, 24 Dec 2026 00:00:00 GMT\r\n";

/// A running mock with one bucket.
pub struct Google {
    /// The address that it listens on.
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

/// The contents and behaviour of the bucket.
#[derive(Default)]
pub struct State {
    /// The objects, by key.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// For each deleted object, its contents before the deletion, as a bucket with versioning would keep
    /// them.
    pub deleted: BTreeMap<String, Vec<u8>>,
    /// The modification time that listings report for all objects. It starts as the time when the mock started.
    pub modified: String,
    /// Refuses all deletions, like a retention policy.
    pub refuses_deletes: bool,
    /// The keys of objects that cannot be read. Reading one fails with the error that S3 returns for an
    /// object in its Glacier storage class.
    pub offline: BTreeSet<String>,
    /// A crash of the clients that is about to happen, or has happened.
    pub crash: Option<Crash>,
}

/// A simulated crash of all clients at a chosen request. The mock refuses all later requests, so no client
/// has any further effect.
pub struct Crash {
    /// The number of requests that still take effect. The response to the last one is lost.
    pub requests_left: u32,
    /// A process to kill when the crash happens.
    pub process: Option<Pid>,
}

impl Google {
    /// Starts a mock with an empty bucket.
    pub fn start() -> Google {
        let modified = run(Command::new("date").args(["-u", "+%FT%TZ"]), b"").out.trim().to_string();
        let state = Arc::new(Mutex::new(State { modified, ..State::default() }));
        let shared = state.clone();
        Google { address: serve(move |request, _| shared.lock().unwrap().respond(request)), state }
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl State {
    fn respond(&mut self, request: Request) -> Option<Vec<u8>> {
        let Some(crash) = &mut self.crash else { return self.apply(request) };
        if crash.requests_left == 0 {
            return Some(error("403 Forbidden", "Crashed"));
        }
        crash.requests_left -= 1;
        if crash.requests_left > 0 {
            return self.apply(request);
        }
        if let Some(process) = crash.process.take() {
            let _ = kill_process(process, Signal::KILL);
        }
        self.apply(request);
        Some(error("403 Forbidden", "Crashed"))
    }

    fn apply(&mut self, request: Request) -> Option<Vec<u8>> {
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        let path = unescape(path);
        let (_, key) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
        Some(match (request.method.as_str(), self.objects.get(key)) {
            ("PUT", Some(_)) if request.header("x-goog-if-generation-match") == Some("0") => {
                error("412 Precondition Failed", "PreconditionFailed")
            }
            ("PUT", _) => {
                self.objects.insert(key.into(), request.body);
                response("200 OK", FOUND, b"")
            }
            ("GET", _) if key.is_empty() => self.list(query),
            ("DELETE", _) if self.refuses_deletes => error("403 Forbidden", "RetentionPolicyNotMet"),
            (_, None) => error("404 Not Found", "NoSuchKey"),
            ("DELETE", Some(_)) => {
                self.deleted.extend(self.objects.remove_entry(key));
                response("204 No Content", "", b"")
            }
            ("HEAD", Some(bytes)) => {
                let mut head = response("200 OK", FOUND, bytes);
                head.truncate(head.len() - bytes.len());
                head
            }
            _ if self.offline.contains(key) => {
                let body =
                    "<Error><Code>InvalidObjectState</Code><StorageClass>GLACIER</StorageClass></Error>";
                response("403 Forbidden", "", body.as_bytes())
            }
            (_, Some(bytes)) => read(bytes, request.header("range"))?,
        })
    }

    fn list(&self, query: &str) -> Vec<u8> {
        let prefix =
            unescape(query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default());
        let listed = self.objects.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(key, bytes)| {
            format!(
                "<Contents><Key>{key}</Key><Generation>1</Generation><ETag>\"1\"</ETag><Size>{}</Size>\
                 <LastModified>{}</LastModified></Contents>",
                bytes.len(),
                self.modified
            )
        });
        let body = format!(
            "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult><IsTruncated>false</IsTruncated>{}</ListBucketResult>",
            listed.collect::<String>()
        );
        response("200 OK", "Content-Type: application/xml\r\n", body.as_bytes())
    }
}

fn read(bytes: &[u8], range: Option<&str>) -> Option<Vec<u8>> {
    let Some((from, to)) = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) else {
        return Some(response("200 OK", FOUND, bytes));
    };
    let from: usize = from.parse().ok()?;
    if from >= bytes.len() {
        return Some(error("416 Range Not Satisfiable", "InvalidRange"));
    }
    let to = to.parse().map_or(bytes.len(), |to: usize| (to + 1).min(bytes.len()));
    let headers = format!("{FOUND}Content-Range: bytes {from}-{}/{}\r\n", to - 1, bytes.len());
    Some(response("206 Partial Content", &headers, &bytes[from..to]))
}

fn error(status: &str, code: &str) -> Vec<u8> {
    response(status, "", format!("<Error><Code>{code}</Code></Error>").as_bytes())
}

/// Decodes the percent escapes in a part of a URL.
fn unescape(text: &str) -> String {
    let mut parts = text.split('%');
    let first = parts.next().unwrap_or_default().to_string();
    parts.fold(first, |mut all, part| {
        let (code, rest) = part.split_at(2.min(part.len()));
        all.extend(u8::from_str_radix(code, 16).map(char::from));
        all + rest
    })
}
