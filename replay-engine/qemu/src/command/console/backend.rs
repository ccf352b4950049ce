//! Parses the host side of a character device, from `-chardev` or from a short form such as `tcp::4444,server`.

use crate::command::boolean::boolean;
use crate::command::channel::{Address, Backend, OutputFile, Socket, standard_stream};
use crate::command::{absolute, join, pairs, take};
use std::net::Ipv4Addr;
use std::path::PathBuf;

/// A parsed character device.
pub(super) struct Spec {
    /// QEMU's name for the backend, such as `socket`.
    pub(super) kind: String,
    /// The host connection, or `None` if only QEMU can open it.
    pub(super) backend: Option<Backend>,
    pub(super) log: Option<OutputFile>,
    pub(super) is_mux: bool,
    /// Whether Ctrl-C on a terminal sends SIGINT.
    pub(super) has_signals: bool,
}

impl Spec {
    /// Parses the value of `-chardev`.
    pub(super) fn from_chardev(value: &str) -> Spec {
        let mut properties = pairs(value);
        let kind = take(&mut properties, "backend").unwrap_or_else(|| properties.remove(0).0);
        take(&mut properties, "id");
        Spec::new(&kind, properties)
    }

    /// Parses the value of an option such as `-serial` or `-monitor`.
    pub(super) fn from_short_form(value: &str) -> Spec {
        if let Some(rest) = value.strip_prefix("mon:") {
            return Spec { is_mux: true, has_signals: false, ..Spec::from_short_form(rest) };
        }
        let property = |key: &str, value: &str| (key.to_string(), value.to_string());
        match value.split_once(':') {
            Some((kind @ ("file" | "pipe" | "pty"), path)) => Spec::new(kind, vec![property("path", path)]),
            Some(("unix", rest)) if rest.starts_with("path=") => Spec::new("socket", pairs(rest)),
            Some(("unix", rest)) => Spec::new("socket", pairs(&format!("path={rest}"))),
            Some((kind @ ("tcp" | "telnet"), rest)) => {
                let (host, rest) = rest.split_once(':').unwrap_or((rest, ""));
                let mut properties = pairs(&format!("host={host},port={rest}"));
                properties.extend((kind == "telnet").then(|| property("telnet", "on")));
                Spec::new("socket", properties)
            }
            Some((kind, _)) => Spec { backend: None, ..Spec::new(kind, vec![]) },
            None => Spec::new(value, vec![]),
        }
    }

    /// Returns whether a path names a standard stream, other than as an output file on standard output.
    pub(super) fn names_other_stream(&self) -> bool {
        let (output, input) = match &self.backend {
            Some(Backend::File(output, input)) => (Some(output), input.as_ref()),
            Some(Backend::Pipe(path)) => (None, Some(path)),
            _ => (None, None),
        };
        let outputs = self.log.iter().chain(output).filter(|file| !file.is_stdout());
        outputs.map(|file| &file.path).chain(input).any(|path| standard_stream(path).is_some())
    }

    fn new(kind: &str, mut properties: Vec<(String, String)>) -> Spec {
        let properties = &mut properties;
        let is_mux = take_flag(properties, "mux").unwrap_or(false);
        let has_signals = take_flag(properties, "signal").unwrap_or(true);
        let log = take_file(properties, "logfile", "logappend");
        let backend = match kind {
            "stdio" => Some(Backend::Stdio),
            "null" => Some(Backend::Null),
            "pty" => Some(Backend::Pty),
            "pipe" => take(properties, "path").map(|path| Backend::Pipe(path.into())),
            "file" => take_file(properties, "path", "append")
                .map(|file| Backend::File(file, take(properties, "input-path").map(PathBuf::from))),
            "socket" => take_socket(properties).map(Backend::Socket),
            _ => None,
        };
        // Only QEMU can honor or reject the remaining properties.
        let backend = backend.filter(|_| properties.is_empty());
        Spec { kind: kind.into(), backend, log, is_mux, has_signals }
    }
}

fn take_socket(properties: &mut Vec<(String, String)>) -> Option<Socket> {
    let is_server = take_flag(properties, "server").unwrap_or(false);
    let address = match (take(properties, "path"), take(properties, "fd")) {
        (Some(_), Some(_)) => return None,
        (Some(path), None) => Address::Unix(path.into()),
        (None, Some(descriptor)) => Address::Inherited(descriptor.parse().ok().filter(|number| *number > 2)?),
        (None, None) => {
            // With port 0, the user asks QEMU's monitor for the port that it chose.
            let port = take(properties, "port")?.parse().ok().filter(|port| *port != 0)?;
            Address::Tcp(take_host(properties, is_server)?, port)
        }
    };
    // The node always disables Nagle's algorithm.
    take_flag(properties, "nodelay");
    take_flag(properties, "delay");
    let waits = is_server && take_flag(properties, "wait").unwrap_or(true);
    Some(Socket { address, is_server, waits, is_telnet: take_flag(properties, "telnet").unwrap_or(false) })
}

/// Removes the host of a TCP socket, and applies `ipv4=on` to it. Returns `None` if only QEMU can choose the address.
fn take_host(properties: &mut Vec<(String, String)>, is_server: bool) -> Option<String> {
    let host = take(properties, "host")?;
    match (take_flag(properties, "ipv4"), take_flag(properties, "ipv6")) {
        (None, None) => Some(host),
        (Some(false), _) | (_, Some(true)) => None,
        _ if host.is_empty() && is_server => Some(Ipv4Addr::UNSPECIFIED.to_string()),
        _ if host.is_empty() || host == "localhost" => Some(Ipv4Addr::LOCALHOST.to_string()),
        _ => host.parse::<Ipv4Addr>().is_ok().then_some(host),
    }
}

fn take_file(properties: &mut Vec<(String, String)>, path: &str, append: &str) -> Option<OutputFile> {
    let appends = take_flag(properties, append).unwrap_or(false);
    Some(OutputFile { path: take(properties, path)?.into(), appends })
}

/// Removes a boolean property, which may also be written as `NAME` or `noNAME`. An invalid value stays in the list.
pub(super) fn take_flag(properties: &mut Vec<(String, String)>, name: &str) -> Option<bool> {
    let mut flag = None;
    properties.retain(|(key, value)| {
        flag = Some(match boolean(value) {
            Some(is_on) if key == name => is_on,
            _ if value.is_empty() && key.strip_prefix("no") == Some(name) => false,
            _ => return true,
        });
        false
    });
    flag
}

/// The character device properties whose values are host paths.
const PATHS: [&str; 3] = ["path", "logfile", "input-path"];

/// Returns the character device specification `value` with all its paths made absolute.
pub(in crate::command) fn with_absolute_paths(value: &str) -> String {
    if let Some(rest) = value.strip_prefix("mon:") {
        return format!("mon:{}", with_absolute_paths(rest));
    }
    if let Some((kind @ ("unix" | "file" | "pipe" | "pty"), path)) = value.split_once(':') {
        let (path, rest) =
            path.split_once(',').map_or((path, String::new()), |(path, rest)| (path, format!(",{rest}")));
        return format!("{kind}:{}{rest}", absolute(path));
    }
    let mut properties = pairs(value);
    // The name of an abstract socket is not a path.
    let is_abstract = take_flag(&mut properties.clone(), "abstract") == Some(true);
    let is_path = |key: &str| PATHS.contains(&key) && !(is_abstract && key == "path");
    if !properties.iter().any(|(key, _)| is_path(key)) {
        return value.into();
    }
    properties.iter_mut().filter(|(key, _)| is_path(key)).for_each(|(_, path)| *path = absolute(path));
    join(&properties)
}
