//! Role-based access control. Each request is checked against the roles that its method requires, before any
//! handler runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A set of permissions. A certificate lists its roles as organizational units, either one per unit or
/// separated by commas. An entry `only:KEY=VALUE` in that list restricts the holder to recordings with that
/// label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May list recordings, jobs, nodes and replicas, and read the contents of recordings.
    Reader,
    /// May create recordings, and do everything that a reader may.
    Recorder,
    /// May submit replays, and do everything that a reader may.
    Replayer,
    /// May delete, scrub and archive recordings, and do everything that recorders and replayers may.
    Operator,
    /// May change the store's membership, and do everything that an operator may.
    Admin,
    /// May do everything. This is the role of the cluster's own components.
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
    /// Returns whether this role includes the permissions of `needed`.
    fn covers(self, needed: Role) -> bool {
        match self {
            Role::Part => true,
            Role::Admin => needed != Role::Part,
            Role::Operator => needed < Role::Admin,
            Role::Reader | Role::Recorder | Role::Replayer => needed == self || needed == Role::Reader,
        }
    }
}

/// Returns whether any of `roles` includes the permissions of `needed`.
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
            format!("unknown role {text:?}; valid roles are {}", ROLES.map(|(_, name)| name).join(", "))
        })
    }
}

/// A label scope: the labels that a recording must have for a caller to access it. An empty scope allows all
/// recordings.
pub type LabelScope = BTreeMap<String, String>;

/// Formats a label scope as `KEY=VALUE,...` for messages.
pub(crate) fn format_scope(only: &LabelScope) -> String {
    let labels: Vec<String> = only.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.join(",")
}

/// The identity of the client of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A client on a connection without TLS. Such a client may do everything.
    Trusted,
    /// A TLS client that presented no valid certificate or token.
    Nobody,
    /// A client with a token, or with a certificate that the cluster's CA signed.
    Known {
        /// The certificate's common name, or the name of the token's owner.
        name: String,
        /// The client's roles. Certificates from release 0.4.0 have none.
        roles: BTreeSet<Role>,
        /// The labels that a recording must have for this client to access it.
        only: LabelScope,
    },
}

/// The prefix that marks a label scope in a certificate's list of roles.
pub const ONLY: &str = "only:";

impl Peer {
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Peer {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Peer::Nobody };
        let subject = certificate.subject();
        let name = subject.iter_common_name().find_map(|name| name.as_str().ok()).unwrap_or_default();
        let units = subject.iter_organizational_unit().filter_map(|unit| unit.as_str().ok());
        let words: Vec<&str> = units.flat_map(|unit| unit.split(',')).map(str::trim).collect();
        let is_scope =
            |word: &&&str| word.get(..ONLY.len()).is_some_and(|start| start.eq_ignore_ascii_case(ONLY));
        let labels = words.iter().filter(is_scope).map(|word| word[ONLY.len()..].split_once('='));
        // Treat a malformed label scope as unauthenticated, because ignoring the scope would grant more
        // access.
        let Some(labels) = labels.collect::<Option<Vec<_>>>() else { return Peer::Nobody };
        Peer::Known {
            name: name.into(),
            roles: words.iter().filter_map(|role| role.parse().ok()).collect(),
            only: labels.into_iter().map(|(key, value)| (key.trim().into(), value.trim().into())).collect(),
        }
    }
}

/// The access policy of a server process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// Whether a certificate without roles is denied. By default, such a certificate may do everything.
    pub requires_roles: bool,
    /// Whether unauthenticated clients may read `/metrics`.
    pub has_open_metrics: bool,
}

static RULES: OnceLock<Rules> = OnceLock::new();

impl Rules {
    /// Sets the access policy for this process. Only the first call has an effect.
    pub fn adopt(self) {
        let _first_stay = RULES.set(self);
    }

    fn current() -> Rules {
        RULES.get().copied().unwrap_or_default()
    }
}

/// The prefix of the paths of the web UI's data. Its other paths serve only public files.
pub const API: &str = "/api/";

/// Returns the roles that may call `path`; any one of them is enough. An empty list means that the path is
/// public.
pub fn needed(path: &str) -> &'static [Role] {
    let method = path.strip_prefix("/heddle.v1.").unwrap_or_default();
    match method.split_once('/').unwrap_or_default() {
        _ if matches!(path, "/healthz" | "/readyz" | "/availablez") => &[],
        _ if path.starts_with("/grpc.health.v1.") => &[],
        // The files of the web UI contain no data, and include the form for signing in.
        _ if path == "/" || path.starts_with("/ui/") => &[],
        // A handler that does more than read also checks the role of the corresponding gRPC method.
        _ if path.starts_with(API) => &[Role::Reader],
        _ if path == "/metrics" || path.starts_with("/grpc.reflection.") => &[Role::Reader],
        ("LogStore", "Get" | "List" | "Read" | "GetBlocks" | "Replicas" | "ProbeArchive") => &[Role::Reader],
        ("LogStore", "Search" | "GetMany") => &[Role::Reader],
        ("Coordinator", "Jobs" | "Watch" | "Nodes" | "Info" | "Batches" | "Results" | "Notes") => {
            &[Role::Reader]
        }
        ("Coordinator", "Findings") | ("Node", "Status") => &[Role::Reader],
        ("LogStore", "Open" | "Append" | "Seal" | "Adopt" | "AddSnapshot" | "Label") => &[Role::Recorder],
        // Replayers may upload blocks too, because they can start a hunt (a search for the first divergence)
        // that uses modified copies of the guest's files.
        ("LogStore", "PinBlocks" | "PutBlocks" | "FindBlocks" | "PutPack") => {
            &[Role::Recorder, Role::Replayer]
        }
        // This method is the recorder's heartbeat.
        ("Coordinator", "Recording") => &[Role::Recorder],
        ("Coordinator", "Cancel" | "Note" | "AcceptFindings") => &[Role::Replayer],
        // A recorder may submit only verifications, which the handler checks.
        ("Coordinator", "Submit") => &[Role::Replayer, Role::Recorder],
        // Recorders use batches to run guests on nodes. The handler checks the role for each kind of batch.
        ("Coordinator", "SubmitBatch" | "Console") => &[Role::Replayer, Role::Recorder],
        // A recorder may delete only its own recordings, which the handler checks.
        ("LogStore", "Delete") => &[Role::Operator, Role::Recorder],
        ("LogStore", "ListPacks" | "Locate" | "ReadPacks" | "SetArchived" | "Shelve" | "ArchiveObjects") => {
            &[Role::Operator]
        }
        // A reader may search consoles. The handler requires the role `replayer` for every other question.
        ("Queries", "Query") => &[Role::Reader],
        ("Policies", "ListPolicies") | ("Tunnel", "OpenTunnel") => &[Role::Reader],
        ("Policies", "SetPolicy" | "PlanPolicy" | "ChangePolicy") => &[Role::Operator],
        ("LogStore", "Scrub") => &[Role::Operator],
        // Operators need this method for backups, which read the coordinator's rows of finished jobs and
        // batches.
        ("LogStore", "MetaScan" | "MetaGet") => &[Role::Operator],
        ("LogStore", "SetMember") => &[Role::Admin],
        // Internal methods and unknown methods are reserved for the cluster's components.
        _ => &[Role::Part],
    }
}

/// The methods that read or change data of all recordings, and so are denied to label-scoped callers.
const CLUSTER_WIDE_METHODS: [&str; 15] = [
    "/ListPolicies",
    "/SetPolicy",
    "/PlanPolicy",
    "/ChangePolicy",
    "/Scrub",
    "/MetaScan",
    "/MetaGet",
    "/Locate",
    "/SetMember",
    "/Console",
    "/ListPacks",
    "/ReadPacks",
    "/SetArchived",
    "/Shelve",
    "/ArchiveObjects",
];

/// Returns whether a label-scoped caller may call `path`. This is true for the methods whose handlers enforce
/// the scope, and for those that reveal no recordings.
fn allows_label_scope(path: &str) -> bool {
    path.starts_with(API)
        || (needed(path) != [Role::Part] && !CLUSTER_WIDE_METHODS.iter().any(|method| path.ends_with(method)))
}

/// Fails unless `peer` may call `path` under this process's access policy.
pub fn check(peer: &Peer, path: &str) -> Result<(), Status> {
    check_with_rules(Rules::current(), peer, path)
}

fn check_with_rules(rules: Rules, peer: &Peer, path: &str) -> Result<(), Status> {
    let needed = needed(path);
    let Some(first) = needed.first() else { return Ok(()) };
    match peer {
        Peer::Trusted => Ok(()),
        Peer::Nobody if path == "/metrics" && rules.has_open_metrics => Ok(()),
        Peer::Nobody => {
            let message = format!(
                "this request needs a certificate or a token with the role {first}; pass its directory with --tls DIR"
            );
            Err(Status::unauthenticated(message))
        }
        Peer::Known { only, .. } if !only.is_empty() && !allows_label_scope(path) => {
            // Clients match on "of all recordings", so keep these words.
            let message = format!(
                "this request covers data of all recordings, but the caller is limited to recordings with {}",
                format_scope(only)
            );
            Err(Status::permission_denied(message))
        }
        Peer::Known { roles, .. } if roles.is_empty() && !rules.requires_roles => Ok(()),
        Peer::Known { roles, .. } if needed.iter().any(|needed| covers(roles, *needed)) => Ok(()),
        Peer::Known { name, roles, .. } => {
            let has: Vec<String> = roles.iter().map(ToString::to_string).collect();
            let has = if has.is_empty() { "no role".into() } else { format!("the role {}", has.join(", ")) };
            // Keep this wording. A method that the server does not know requires the role `part`, and clients
            // detect that case by searching the message for "needs the role part".
            Err(Status::permission_denied(format!(
                "this request needs the role {first}, but {name:?} has {has}"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certified(roles: &[Role]) -> Peer {
        Peer::Known { name: "x".into(), roles: roles.iter().copied().collect(), only: LabelScope::new() }
    }

    /// Each string has one character per method: `x` if the call is allowed, and `.` if it is denied.
    #[test]
    fn each_role_allows_only_its_methods() {
        let methods = ["LogStore/Get", "LogStore/Open", "Coordinator/Cancel", "LogStore/Delete"]
            .into_iter()
            .chain(["LogStore/SetMember", "LogStore/MetaWrite"])
            .map(|method| format!("/heddle.v1.{method}"));
        let methods: Vec<String> = methods.collect();
        let may = |peer: &Peer, rules: Rules| -> String {
            let one = |method: &String| if check_with_rules(rules, peer, method).is_ok() { 'x' } else { '.' };
            methods.iter().map(one).collect()
        };
        let default_rules = Rules::default();
        // Recorders pass the check for `Delete`, because they may delete their own recordings.
        let expected = ["x.....", "xx.x..", "x.x...", "xxxx..", "xxxxx.", "xxxxxx"];
        for ((role, name), expected) in ROLES.into_iter().zip(expected) {
            assert_eq!(may(&certified(&[role]), default_rules), expected, "{name}");
            assert_eq!(name.parse(), Ok(role));
        }
        assert_eq!(may(&certified(&[Role::Recorder, Role::Replayer]), default_rules), "xxxx..");
        assert_eq!(
            may(&certified(&[]), default_rules),
            "xxxxxx",
            "certificates from 0.4.0 have no roles and full access"
        );
        assert_eq!(may(&certified(&[]), Rules { requires_roles: true, ..default_rules }), "......");
        assert_eq!(may(&Peer::Nobody, default_rules), "......");
        assert_eq!(may(&Peer::Trusted, Rules { requires_roles: true, ..default_rules }), "xxxxxx");
        // A label-scoped caller may not call the methods that affect all recordings.
        let only = LabelScope::from([("team".into(), "kernel".into())]);
        let scoped = Peer::Known { name: "x".into(), roles: BTreeSet::new(), only };
        assert_eq!(may(&scoped, default_rules), "xxxx..");
    }

    #[test]
    fn health_checks_need_no_certificate() {
        for path in ["/healthz", "/readyz", "/availablez", "/grpc.health.v1.Health/Check"] {
            check_with_rules(Rules::default(), &Peer::Nobody, path).unwrap();
        }
        let metrics = |rules| check_with_rules(rules, &Peer::Nobody, "/metrics");
        assert!(metrics(Rules::default()).unwrap_err().message().contains("role reader"));
        metrics(Rules { has_open_metrics: true, ..Rules::default() }).unwrap();
        for path in ["/api", "/else", "/heddle.v1.Later/Method"] {
            assert_eq!(needed(path), [Role::Part]);
        }
    }
}
