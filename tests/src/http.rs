//! A minimal HTTP server, and a proxy that injects faults between Heddle and a real object store.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// An HTTP request.
pub(crate) struct Request {
    pub method: String,
    pub target: String,
    /// The header lines, including their line endings.
    headers: Vec<String>,
    pub body: Vec<u8>,
}

impl Request {
    fn read(stream: &TcpStream) -> Option<Request> {
        let mut reader = BufReader::new(stream);
        let mut line = || {
            let mut line = String::new();
            reader.read_line(&mut line).ok().filter(|bytes| *bytes > 0).map(|_| line)
        };
        let first = line()?;
        let mut words = first.split(' ');
        let method = words.next()?.to_string();
        let target = words.next()?.to_string();
        let headers: Vec<String> = std::iter::from_fn(|| line().filter(|line| line != "\r\n")).collect();
        let mut request = Request { method, target, headers, body: vec![] };
        let length = request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        request.body.resize(length, 0);
        reader.read_exact(&mut request.body).ok()?;
        Some(request)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|header| {
            let (found, value) = header.split_once(':')?;
            found.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

pub(crate) fn response(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Starts a server on a loopback port that handles one request per connection. If the handler returns `None`,
/// the server closes the connection without a response.
pub(crate) fn serve(
    answers: impl Fn(Request, &TcpStream) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let answers = Arc::new(answers);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (Ok(mut stream), answers) = (stream, answers.clone()) else { continue };
            std::thread::spawn(move || {
                let answer = Request::read(&stream).and_then(|request| answers(request, &stream));
                let _ = answer.map(|answer| stream.write_all(&answer));
            });
        }
    });
    address
}

/// The faults that the proxy injects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FaultMode {
    /// No faults.
    #[default]
    Healthy,
    /// A third of the requests fail with a transient fault.
    Flaky,
    /// The next data request with this method takes effect, but its response stalls at the given point.
    Hanging(&'static str, Hang),
    /// Data uploads take effect, but get no response.
    DropUploadResponses,
    /// All requests are rejected with this HTTP status and error code.
    Refusing(&'static str, &'static str),
}

/// The point at which a response stalls. The connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hang {
    /// Before the first byte of the response.
    AtOnce,
    /// In the middle of the response body.
    Halfway,
}

/// The number of the fault in which the service carries out the request but the proxy drops the response.
const UNANSWERED: i32 = 2;

/// A fault-injecting proxy in front of a local object store.
pub struct FaultProxy {
    /// The address that the proxy listens on.
    pub address: SocketAddr,
    mode: Arc<Mutex<(FaultMode, u32)>>,
}

impl FaultProxy {
    /// Starts a proxy for the service at `upstream`.
    pub fn start(upstream: &str, seed: u64) -> FaultProxy {
        let mode = Arc::new(Mutex::new((FaultMode::default(), 0)));
        let current = mode.clone();
        let upstream = upstream.to_string();
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        let address = serve(move |request, mut stream| {
            let fault = {
                let mut current = current.lock().unwrap();
                match &current.0 {
                    &FaultMode::Hanging(method, hang)
                        if request.method == method && request.target.contains("/data/") =>
                    {
                        *current = (FaultMode::Healthy, current.1 + 1);
                        drop(current);
                        let answer = forward(&upstream, &request)?;
                        let sent = if hang == Hang::Halfway { halfway(&answer)? } else { 0 };
                        stream.write_all(&answer[..sent]).ok()?;
                        let _given_up = stream.read(&mut [0]);
                        return None;
                    }
                    FaultMode::DropUploadResponses
                        if request.method == "PUT" && request.target.contains("/data/") =>
                    {
                        current.1 += 1;
                        Some(UNANSWERED)
                    }
                    FaultMode::Healthy | FaultMode::Hanging(..) | FaultMode::DropUploadResponses => None,
                    FaultMode::Refusing(status, code) => {
                        let body = format!("<Error><Code>{code}</Code><Message>refused</Message></Error>");
                        return Some(response(status, "", body.as_bytes()));
                    }
                    FaultMode::Flaky => {
                        let fault_number = random.lock().unwrap().random_range(0..15);
                        current.1 += u32::from(fault_number < 5);
                        Some(fault_number)
                    }
                }
            };
            match fault {
                Some(0) => {
                    return Some(response(
                        "500 Internal Server Error",
                        "",
                        b"<Error><Code>InternalError</Code></Error>",
                    ));
                }
                Some(1) => {
                    return Some(response("503 Slow Down", "", b"<Error><Code>SlowDown</Code></Error>"));
                }
                _ => {}
            }
            let mut answer = forward(&upstream, &request)?;
            let half = halfway(&answer)?;
            let is_data = request.method == "GET" && !request.target.contains('?');
            match fault {
                Some(UNANSWERED) => return None,
                Some(3) => answer.truncate(half),
                Some(4) if is_data && answer.len() > half => *answer.last_mut()? ^= 1,
                _ => {}
            }
            Some(answer)
        });
        FaultProxy { address, mode }
    }

    /// Sets the fault mode for later requests, and returns the number of faults injected so far.
    pub fn set(&self, mode: FaultMode) -> u32 {
        let mut current = self.mode.lock().unwrap();
        current.0 = mode;
        current.1
    }
}

/// Returns the offset of the middle of a response's body.
fn halfway(answer: &[u8]) -> Option<usize> {
    let head = answer.windows(4).position(|end| end == b"\r\n\r\n")? + 4;
    Some(head.midpoint(answer.len()))
}

fn forward(upstream: &str, request: &Request) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(upstream).ok()?;
    let head = format!(
        "{} {} HTTP/1.1\r\nConnection: close\r\n{}\r\n",
        request.method,
        request.target,
        request.headers.concat()
    );
    stream.write_all(&[head.as_bytes(), &request.body].concat()).ok()?;
    let mut answer = vec![];
    stream.read_to_end(&mut answer).ok()?;
    Some(answer)
}
