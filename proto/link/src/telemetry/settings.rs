//! Parses the `OTEL_*` variables that configure the OTLP exporters, as the OpenTelemetry specification
//! describes them. An empty variable counts as unset, and an invalid one produces a warning.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Uri};

/// The longest timeout. It also stands for the value 0, which means that there is no limit.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// A kind of telemetry.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Signal {
    Traces,
    Metrics,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Protocol {
    Grpc,
    Http,
}

/// The address of a collector.
#[derive(Clone, Debug)]
pub(super) enum Endpoint {
    /// An `http` or `https` URL. For [`Protocol::Http`], it includes the signal's path.
    Url(Uri),
    /// The path of a Unix socket, for gRPC.
    Unix(String),
}

/// How to export one signal.
pub(super) struct Settings {
    pub protocol: Protocol,
    pub endpoint: Endpoint,
    pub headers: HeaderMap,
    /// The time limit of one export, if the user has set it.
    pub timeout: Option<Duration>,
    pub uses_gzip: bool,
    pub ca_file: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Reads variables and collects the warnings about them.
pub(super) struct Variables<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
    pub warnings: Vec<String>,
}

impl<'a> Variables<'a> {
    pub fn new(lookup: &'a dyn Fn(&str) -> Option<String>) -> Variables<'a> {
        Variables { lookup, warnings: vec![] }
    }

    /// Returns the settings of a signal, or `None` if it is not exported.
    pub fn settings(&mut self, signal: Signal) -> Option<Settings> {
        if self.parse(&["OTEL_SDK_DISABLED".into()], "true or false", boolean) == Some(true) {
            return None;
        }
        let names = |option: &str| {
            let signal = signal.to_string().to_uppercase();
            [format!("OTEL_EXPORTER_OTLP_{signal}_{option}"), format!("OTEL_EXPORTER_OTLP_{option}")]
        };
        let endpoints = names("ENDPOINT");
        let endpoint = self.first(&endpoints);
        if !self.selects_otlp(signal).unwrap_or(endpoint.is_some()) {
            return None;
        }
        let protocol = self.protocol(&names("PROTOCOL"));
        let is_insecure = self.parse(&names("INSECURE"), "true or false", boolean) == Some(true);
        let (name, mut text) = endpoint.unwrap_or_else(|| {
            let port = if protocol == Protocol::Grpc { 4317 } else { 4318 };
            (endpoints[1].clone(), format!("http://localhost:{port}"))
        });
        // The variable for all signals is a base URL, whereas a signal's own variable is used as it is.
        if protocol == Protocol::Http && name == endpoints[1] {
            let (base, query) = text.split_at(text.find('?').unwrap_or(text.len()));
            text = format!("{}/v1/{signal}{query}", base.strip_suffix('/').unwrap_or(base));
        }
        let Some(endpoint) = Endpoint::parse(&text, protocol, is_insecure) else {
            self.warn(format!("{name} is not a valid http:// or https:// URL, so nothing is exported to it"));
            return None;
        };
        let identity = match (self.first(&names("CLIENT_CERTIFICATE")), self.first(&names("CLIENT_KEY"))) {
            (Some((_, certificate)), Some((_, key))) => Some((certificate.into(), key.into())),
            (Some((name, _)), None) | (None, Some((name, _))) => {
                self.warn(format!("ignoring {name}: set both a client certificate and a client key"));
                None
            }
            (None, None) => None,
        };
        let compression = |text: &str| matches!(text, "gzip" | "none").then_some(text == "gzip");
        Some(Settings {
            protocol,
            endpoint,
            headers: self.headers(&names("HEADERS")),
            timeout: self.parse(&names("TIMEOUT"), "a number of milliseconds", timeout),
            uses_gzip: self.parse(&names("COMPRESSION"), "gzip or none", compression) == Some(true),
            ca_file: self.first(&names("CERTIFICATE")).map(|(_, path)| path.into()),
            identity,
        })
    }

    /// Adds a warning, unless the other signal has already caused the same one.
    pub fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    fn get(&self, name: &str) -> Option<String> {
        (self.lookup)(name).map(|value| value.trim().to_string()).filter(|value| !value.is_empty())
    }

    /// Returns the name and value of the first variable that is set.
    fn first(&self, names: &[String]) -> Option<(String, String)> {
        names.iter().find_map(|name| Some((name.clone(), self.get(name)?)))
    }

    /// Returns the first valid value among the variables. `parse` receives the value in lower case.
    fn parse<T>(&mut self, names: &[String], expected: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        names.iter().find_map(|name| {
            let value = self.get(name)?;
            let parsed = parse(&value.to_lowercase());
            if parsed.is_none() {
                self.warn(format!("ignoring {name}={value:?}: expected {expected}"));
            }
            parsed
        })
    }

    /// Returns whether the signal's list of exporters includes OTLP, or `None` if it has no supported entry.
    fn selects_otlp(&mut self, signal: Signal) -> Option<bool> {
        let name = format!("OTEL_{}_EXPORTER", signal.to_string().to_uppercase());
        let mut selected = None;
        for exporter in self.get(&name)?.to_lowercase().split(',').map(str::trim) {
            match (exporter, signal) {
                ("otlp", _) => selected = Some(true),
                // Components always serve metrics for Prometheus.
                ("none", _) | ("prometheus", Signal::Metrics) => selected = selected.or(Some(false)),
                ("", _) => {}
                _ => self.warn(format!("ignoring {exporter:?} in {name}: expected otlp or none")),
            }
        }
        selected
    }

    fn protocol(&mut self, names: &[String]) -> Protocol {
        // A collector accepts both encodings at the same URL, so this is closer to the user's intent than gRPC.
        if let Some((name, value)) = self.first(names)
            && value.eq_ignore_ascii_case("http/json")
        {
            self.warn(format!("{name}={value:?} is not supported; using http/protobuf"));
            return Protocol::Http;
        }
        let parse = |text: &str| match text {
            "grpc" => Some(Protocol::Grpc),
            "http/protobuf" => Some(Protocol::Http),
            _ => None,
        };
        self.parse(names, "grpc or http/protobuf", parse).unwrap_or(Protocol::Grpc)
    }

    /// Parses a list of headers. Warnings never quote an entry, because it usually contains a secret.
    fn headers(&mut self, names: &[String]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let Some((name, list)) = self.first(names) else { return headers };
        for (number, entry) in (1..).zip(list.split(',')).filter(|(_, entry)| !entry.trim().is_empty()) {
            match header(entry) {
                Some((key, value)) => drop(headers.insert(key, value)),
                None => self.warn(format!("ignoring entry {number} of {name}: expected NAME=VALUE")),
            }
        }
        headers
    }
}

fn boolean(text: &str) -> Option<bool> {
    text.parse().ok()
}

fn timeout(text: &str) -> Option<Duration> {
    let timeout = Duration::from_millis(text.parse().ok()?);
    Some(if timeout.is_zero() { TIMEOUT_MAX } else { timeout.min(TIMEOUT_MAX) })
}

/// Parses `NAME=VALUE`, where the value is percent-encoded.
fn header(entry: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = entry.split_once('=')?;
    let mut parts = value.trim().split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        match part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)))
        {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend("%".bytes().chain(part.bytes())),
        }
    }
    let mut value = HeaderValue::from_bytes(&bytes).ok()?;
    value.set_sensitive(true);
    Some((name.trim().parse().ok()?, value))
}

impl Endpoint {
    fn parse(text: &str, protocol: Protocol, is_insecure: bool) -> Option<Endpoint> {
        let is_grpc = protocol == Protocol::Grpc;
        if is_grpc && let Some(path) = text.strip_prefix("unix://").or_else(|| text.strip_prefix("unix:")) {
            return Some(Endpoint::Unix(path.into()));
        }
        let uri: Uri = match (is_grpc && !text.contains("://"), is_insecure) {
            (true, true) => format!("http://{text}").parse().ok()?,
            (true, false) => format!("https://{text}").parse().ok()?,
            (false, _) => text.parse().ok()?,
        };
        // `Uri` accepts an invalid port and reports it as missing, which would select the default port.
        reqwest::Url::parse(&uri.to_string()).ok()?;
        let has_host = uri.host().is_some_and(|host| !host.is_empty());
        (has_host && matches!(uri.scheme_str(), Some("http" | "https"))).then_some(Endpoint::Url(uri))
    }

    pub fn is_secure(&self) -> bool {
        matches!(self, Endpoint::Url(uri) if uri.scheme_str() == Some("https"))
    }
}

/// Omits the user name, password and query of a URL, which may be secret.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Unix(path) => write!(f, "unix:{path}"),
            Endpoint::Url(uri) => {
                let server = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next());
                let path = if uri.path() == "/" { "" } else { uri.path() };
                write!(f, "{}://{}{path}", uri.scheme_str().unwrap_or_default(), server.unwrap_or_default())
            }
        }
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Signal::Traces => "traces",
            Signal::Metrics => "metrics",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=VALUE` words. A name that does not start with `OTEL_` gets the prefix `OTEL_EXPORTER_OTLP_`.
    fn parse(words: &str) -> ([Option<Settings>; 2], Vec<String>) {
        let lookup = |name: &str| {
            let name = name.strip_prefix("OTEL_EXPORTER_OTLP_").unwrap_or(name);
            words.split(' ').find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.to_string()))
        };
        let mut variables = Variables::new(&lookup);
        ([Signal::Traces, Signal::Metrics].map(|signal| variables.settings(signal)), variables.warnings)
    }

    #[test]
    fn chooses_the_protocol_and_endpoint_of_each_signal() {
        let grpc = "Grpc http://c:1";
        let tls = "Grpc https://c:1";
        let traces = "Http http://c:1/v1/traces";
        let metrics = "Http http://c:1/v1/metrics";
        for (words, expected, warnings) in [
            ("", ["", ""], 0),
            ("ENDPOINT=http://c:1", [grpc, grpc], 0),
            ("ENDPOINT=http://user:secret@c:1 TRACES_ENDPOINT= PROTOCOL=", [grpc, grpc], 0),
            ("ENDPOINT=http://c:1/ PROTOCOL=HTTP/protobuf", [traces, metrics], 0),
            ("ENDPOINT=http://c:1 PROTOCOL=http/protobuf TRACES_PROTOCOL=grpc", [grpc, metrics], 0),
            ("TRACES_ENDPOINT=http://c:1/own PROTOCOL=http/protobuf", ["Http http://c:1/own", ""], 0),
            ("ENDPOINT=http://c:1 PROTOCOL=http/json", [traces, metrics], 1),
            ("ENDPOINT=http://c:1 PROTOCOL=thrift", [grpc, grpc], 1),
            ("ENDPOINT=c:1 METRICS_INSECURE=TRUE", [tls, grpc], 0),
            ("ENDPOINT=https://c:1 INSECURE=true", [tls, tls], 0),
            ("TRACES_ENDPOINT=unix:///run/otlp", ["Grpc unix:/run/otlp", ""], 0),
            ("ENDPOINT=c:1 PROTOCOL=http/protobuf", ["", ""], 1),
            ("ENDPOINT=ftp://c:1", ["", ""], 1),
            ("ENDPOINT=http://c:99999", ["", ""], 1),
            ("ENDPOINT=http://c:1 OTEL_TRACES_EXPORTER=none", ["", grpc], 0),
            ("ENDPOINT=http://c:1 OTEL_METRICS_EXPORTER=prometheus", [grpc, ""], 0),
            ("ENDPOINT=http://c:1 OTEL_TRACES_EXPORTER=zipkin,otlp", [grpc, grpc], 1),
            ("OTEL_TRACES_EXPORTER=otlp", ["Grpc http://localhost:4317", ""], 0),
            ("ENDPOINT=http://c:1 OTEL_SDK_DISABLED=True", ["", ""], 0),
            ("ENDPOINT=http://c:1 OTEL_SDK_DISABLED=1", [grpc, grpc], 1),
            ("ENDPOINT=http://c:1 TIMEOUT=5s COMPRESSION=zstd CLIENT_KEY=k", [grpc, grpc], 3),
        ] {
            let (settings, found) = parse(words);
            let describe = |settings: Settings| format!("{:?} {}", settings.protocol, settings.endpoint);
            assert_eq!(settings.map(|one| one.map(describe).unwrap_or_default()), expected, "{words}");
            assert_eq!(found.len(), warnings, "{words}: {found:?}");
        }
    }

    #[test]
    fn decodes_headers_and_keeps_them_out_of_warnings() {
        let ([traces, _], warnings) = parse("ENDPOINT=c:1 TRACES_HEADERS= HEADERS=a=x%20y=,secret,b=5%,");
        let headers = traces.unwrap().headers;
        assert_eq!([&headers["a"], &headers["b"]], ["x y=", "5%"]);
        assert_eq!(warnings, ["ignoring entry 2 of OTEL_EXPORTER_OTLP_HEADERS: expected NAME=VALUE"]);
    }
}
