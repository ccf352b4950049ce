//! Who may call what: decided by method, before any handler runs.

use crate::caller::{Only, format_scope};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

/// What somebody may do. A certificate names roles as its organisational units, or in one, with commas;
/// `only:KEY=VALUE` among them limits its holder to recordings with this label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Looks at recordings, jobs, nodes and replicas, and reads what was recorded.
    Reader,
    /// Makes recordings; and what a reader may.
    Recorder,
    /// Has recordings replayed; and what a reader may.
    Replayer,
    /// Deletes recordings and reads everything again; and what recorders and replayers may.
    Operator,
    /// Changes the members; and what operators may.
    Admin,
    /// A part of the cluster, which may do everything.
    Part,
}

const ROLES: [(Role, &str); 6] = [
    (Role::Reader, "reader"),
    (Role::Recorder, "recorder"),
    (Role::Replayer, "replayer"),
    (Role::Operator, "operator"),
    (Role::Admin, "admin"),
    (Role::Part, "part"),
];

impl Role {
    /// Whether this role may do what `needed` may.
    fn covers(self, needed: Role) -> bool {
        match self {
            Role::Part => true,
            Role::Admin => needed != Role::Part,
            Role::Operator => needed < Role::Admin,
            Role::Reader | Role::Recorder | Role::Replayer => needed == self || needed == Role::Reader,
        }
    }
}

/// Whether one of these may do what `needed` may.
pub(crate) fn covers(roles: &BTreeSet<Role>, needed: Role) -> bool {
    roles.iter().any(|role| role.covers(needed))
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = ROLES.iter().find(|(role, _)| role == self).map_or("", |(_, name)| name);
        f.write_str(name)
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Role, String> {
        let found = ROLES.iter().find(|(_, name)| name.eq_ignore_ascii_case(text)).map(|(role, _)| *role);
        found.ok_or_else(|| {
            format!("{text:?} is no role: they are {}", ROLES.map(|(_, name)| name).join(", "))
        })
    }
}

/// Who is at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Without TLS: whoever reaches the socket may do everything.
    Trusted,
    /// By TLS, with neither a certificate nor a token.
    Nobody,
    /// With a certificate of the cluster's authority, or a token.
    Known {
        /// The certificate's common name, or whose the token is.
        name: String,
        /// Its roles; a certificate of 0.4.0 has none.
        roles: BTreeSet<Role>,
        /// Labels of the recordings that it may touch.
        only: Only,
    },
}

/// What limits a certificate's holder, among its roles.
pub const ONLY: &str = "only:";

impl Peer {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Peer {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Peer::Nobody };
        let subject = certificate.subject();
        let name = subject.iter_common_name().find_map(|name| name.as_str().ok()).unwrap_or_default();
        let units = subject.iter_organizational_unit().filter_map(|unit| unit.as_str().ok());
        let words: Vec<&str> = units.flat_map(|unit| unit.split(',')).map(str::trim).collect();
        let is_limit =
            |word: &&&str| word.get(..ONLY.len()).is_some_and(|start| start.eq_ignore_ascii_case(ONLY));
        let limits = words.iter().filter(is_limit).map(|word| word[ONLY.len()..].split_once('='));
        // A limit that can't be read is no reason to let its holder do more.
        let Some(limits) = limits.collect::<Option<Vec<_>>>() else { return Peer::Nobody };
        Peer::Known {
            name: name.into(),
            roles: words.iter().filter_map(|role| role.parse().ok()).collect(),
            only: limits.into_iter().map(|(key, value)| (key.trim().into(), value.trim().into())).collect(),
        }
    }
}

/// What a process asks of its callers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// A certificate without a role may do nothing, rather than everything.
    pub requires_roles: bool,
    /// Metrics are for those, too, who show no certificate.
    pub has_open_metrics: bool,
}

static RULES: OnceLock<Rules> = OnceLock::new();

impl Rules {
    /// Makes them this process's own. The first ones stay.
    pub fn adopt(self) {
        let _first_stay = RULES.set(self);
    }

    fn ours() -> Rules {
        RULES.get().copied().unwrap_or_default()
    }
}

/// The roles of which a path needs one; none, if it is for everybody.
pub fn needed(path: &str) -> &'static [Role] {
    let method = path.strip_prefix("/heddle.v1.").unwrap_or_default();
    match method.split_once('/').unwrap_or_default() {
        _ if path == "/healthz" || path == "/readyz" || path.starts_with("/grpc.health.v1.") => &[],
        _ if path == "/metrics" || path.starts_with("/grpc.reflection.") => &[Role::Reader],
        ("LogStore", "Get" | "List" | "Read" | "GetBlocks" | "Replicas" | "ProbeArchive") => &[Role::Reader],
        ("Coordinator", "Jobs" | "Watch" | "Nodes" | "Info" | "Batches" | "Results" | "Notes") => {
            &[Role::Reader]
        }
        ("Coordinator", "Findings") | ("Node", "Status") => &[Role::Reader],
        ("LogStore", "Open" | "Append" | "Seal" | "Adopt" | "AddSnapshot" | "Label") => &[Role::Recorder],
        // A hunt has other files stored, too.
        ("LogStore", "PinBlocks" | "PutBlocks" | "FindBlocks" | "PutPack") => {
            &[Role::Recorder, Role::Replayer]
        }
        // Signs of life while it records.
        ("Coordinator", "Recording") => &[Role::Recorder],
        ("Coordinator", "Submit" | "Cancel" | "Note" | "AcceptFindings") => &[Role::Replayer],
        // Nodes run guests, too; what kind of batch it is, the handler sees.
        ("Coordinator", "SubmitBatch" | "Console") => &[Role::Replayer, Role::Recorder],
        // Whoever has just made a recording may take it back: the handler sees to that.
        ("LogStore", "Delete") => &[Role::Operator, Role::Recorder],
        ("LogStore", "ListPacks" | "ReadPacks" | "SetArchived" | "Shelve" | "ArchiveObjects") => {
            &[Role::Operator]
        }
        ("LogStore", "Scrub") => &[Role::Operator],
        // A backup reads the coordinator's rows of finished jobs and batches.
        ("LogStore", "MetaScan") => &[Role::Operator],
        ("LogStore", "SetMember") => &[Role::Admin],
        // What parts ask of each other, and what is not known here.
        _ => &[Role::Part],
    }
}

/// Methods that tell of all recordings, or change something for all.
const OF_ALL: [&str; 9] = [
    "/Scrub",
    "/MetaScan",
    "/SetMember",
    "/Console",
    "/ListPacks",
    "/ReadPacks",
    "/SetArchived",
    "/Shelve",
    "/ArchiveObjects",
];

/// Whether what is answered there heeds the labels that a caller is limited to, or tells nothing of recordings.
fn heeds_limits(path: &str) -> bool {
    needed(path) != [Role::Part] && !OF_ALL.iter().any(|method| path.ends_with(method))
}

/// Whether `peer` may call `path`.
pub fn check(peer: &Peer, path: &str) -> Result<(), Status> {
    check_by(Rules::ours(), peer, path)
}

fn check_by(rules: Rules, peer: &Peer, path: &str) -> Result<(), Status> {
    let needed = needed(path);
    let Some(first) = needed.first() else { return Ok(()) };
    match peer {
        Peer::Trusted => Ok(()),
        Peer::Nobody if path == "/metrics" && rules.has_open_metrics => Ok(()),
        Peer::Nobody => {
            let what = format!(
                "this needs a certificate or a token with the role {first}; name its directory by --tls DIR"
            );
            Err(Status::unauthenticated(what))
        }
        Peer::Known { only, .. } if !only.is_empty() && !heeds_limits(path) => {
            let what = format!(
                "this is of all recordings, and the caller is limited to those with {}",
                format_scope(only)
            );
            Err(Status::permission_denied(what))
        }
        Peer::Known { roles, .. } if roles.is_empty() && !rules.requires_roles => Ok(()),
        Peer::Known { roles, .. } if needed.iter().any(|needed| covers(roles, *needed)) => Ok(()),
        Peer::Known { name, roles, .. } => {
            let has: Vec<String> = roles.iter().map(ToString::to_string).collect();
            let has = if has.is_empty() { "no role".into() } else { format!("the role {}", has.join(", ")) };
            Err(Status::permission_denied(format!("this needs the role {first}; {name:?} has {has}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certified(roles: &[Role]) -> Peer {
        Peer::Known { name: "x".into(), roles: roles.iter().copied().collect(), only: Only::new() }
    }

    /// Which of a method for each role each role may call.
    #[test]
    fn each_role_may_do_what_is_its_own() {
        let methods = ["LogStore/Get", "LogStore/Open", "Coordinator/Submit", "LogStore/Delete"]
            .into_iter()
            .chain(["LogStore/SetMember", "LogStore/MetaWrite"])
            .map(|method| format!("/heddle.v1.{method}"));
        let methods: Vec<String> = methods.collect();
        let may = |peer: &Peer, rules: Rules| -> String {
            let one = |method: &String| if check_by(rules, peer, method).is_ok() { 'x' } else { '.' };
            methods.iter().map(one).collect()
        };
        let usual = Rules::default();
        // A recorder may delete what is its own.
        let expected = ["x.....", "xx.x..", "x.x...", "xxxx..", "xxxxx.", "xxxxxx"];
        for ((role, name), expected) in ROLES.into_iter().zip(expected) {
            assert_eq!(may(&certified(&[role]), usual), expected, "{name}");
            assert_eq!(name.parse(), Ok(role));
        }
        assert_eq!(may(&certified(&[Role::Recorder, Role::Replayer]), usual), "xxxx..");
        assert_eq!(may(&certified(&[]), usual), "xxxxxx", "as in 0.4.0");
        assert_eq!(may(&certified(&[]), Rules { requires_roles: true, ..usual }), "......");
        assert_eq!(may(&Peer::Nobody, usual), "......");
        assert_eq!(may(&Peer::Trusted, Rules { requires_roles: true, ..usual }), "xxxxxx");
        // Who is limited to some recordings has no say in what is of all.
        let only = Only::from([("team".into(), "kernel".into())]);
        let limited = Peer::Known { name: "x".into(), roles: BTreeSet::new(), only };
        assert_eq!(may(&limited, usual), "xxxx..");
    }

    #[test]
    fn who_shows_no_certificate_sees_whether_a_part_lives() {
        for path in ["/healthz", "/readyz", "/grpc.health.v1.Health/Check"] {
            check_by(Rules::default(), &Peer::Nobody, path).unwrap();
        }
        let metrics = |rules| check_by(rules, &Peer::Nobody, "/metrics");
        assert!(metrics(Rules::default()).unwrap_err().message().contains("role reader"));
        metrics(Rules { has_open_metrics: true, ..Rules::default() }).unwrap();
        for path in ["/", "/else", "/heddle.v1.Later/Method"] {
            assert_eq!(needed(path), [Role::Part]);
        }
    }
}
