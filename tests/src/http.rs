//! A minimal HTTP server, and a proxy that injects faults between Heddle and a real object store.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// A request.
pub(crate) struct Request {
    pub method: String,
    pub target: String,
    /// Each with its line's end.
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
        let (method, target) = (words.next()?.to_string(), words.next()?.to_string());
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

pub(crate) fn answer(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Answers one request on each connection; nothing at all, where there is no answer.
pub(crate) fn serve(
    answers: impl Fn(Request, &TcpStream) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, answers) = (listener.local_addr().unwrap(), Arc::new(answers));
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

/// What happens to requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Weather {
    /// Nothing.
    #[default]
    Fine,
    /// A third of them ends in a fault that passes.
    Rough,
    /// The next request for data with this method is done, and its answer stops: before it begins, or in its middle.
    Hanging(&'static str, Hang),
    /// Uploads of data are done, and none is answered.
    Mute,
    /// All are refused, with this status and code.
    Refusing(&'static str, &'static str),
}

/// Where an answer stops, on a connection that stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hang {
    /// Before its first byte.
    AtOnce,
    /// In the middle of its body.
    Halfway,
}

/// The fault of a request that was done, and nobody hears of it.
const UNANSWERED: i32 = 2;

/// Stands before a real service on this machine.
pub struct Between {
    /// Where it listens.
    pub address: SocketAddr,
    weather: Arc<Mutex<(Weather, u32)>>,
}

impl Between {
    /// In front of the service at `behind`.
    pub fn start(behind: &str, seed: u64) -> Between {
        let weather = Arc::new(Mutex::new((Weather::default(), 0)));
        let (now, behind) = (weather.clone(), behind.to_string());
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        let address = serve(move |request, mut stream| {
            let fault = {
                let mut now = now.lock().unwrap();
                match &now.0 {
                    &Weather::Hanging(method, hang)
                        if request.method == method && request.target.contains("/data/") =>
                    {
                        *now = (Weather::Fine, now.1 + 1);
                        drop(now);
                        let answer = forward(&behind, &request)?;
                        let sent = if hang == Hang::Halfway { halfway(&answer)? } else { 0 };
                        stream.write_all(&answer[..sent]).ok()?;
                        let _given_up = stream.read(&mut [0]);
                        return None;
                    }
                    Weather::Mute if request.method == "PUT" && request.target.contains("/data/") => {
                        now.1 += 1;
                        Some(UNANSWERED)
                    }
                    Weather::Fine | Weather::Hanging(..) | Weather::Mute => None,
                    Weather::Refusing(status, code) => {
                        let body = format!("<Error><Code>{code}</Code><Message>refused</Message></Error>");
                        return Some(answer(status, "", body.as_bytes()));
                    }
                    Weather::Rough => {
                        let drawn = random.lock().unwrap().gen_range(0..15);
                        now.1 += u32::from(drawn < 5);
                        Some(drawn)
                    }
                }
            };
            match fault {
                Some(0) => {
                    return Some(answer(
                        "500 Internal Server Error",
                        "",
                        b"<Error><Code>InternalError</Code></Error>",
                    ));
                }
                Some(1) => return Some(answer("503 Slow Down", "", b"<Error><Code>SlowDown</Code></Error>")),
                _ => {}
            }
            let mut answer = forward(&behind, &request)?;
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
        Between { address, weather }
    }

    /// Changes what happens from now on; how many faults there were.
    pub fn set(&self, weather: Weather) -> u32 {
        let mut now = self.weather.lock().unwrap();
        now.0 = weather;
        now.1
    }
}

/// The middle of an answer's body.
fn halfway(answer: &[u8]) -> Option<usize> {
    let head = answer.windows(4).position(|end| end == b"\r\n\r\n")? + 4;
    Some(head.midpoint(answer.len()))
}

fn forward(behind: &str, request: &Request) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(behind).ok()?;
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
