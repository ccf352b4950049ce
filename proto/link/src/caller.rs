//! The identity and label scope of a caller, as a request handler sees them.

pub use crate::access::LabelScope;

use crate::access::{Peer, Role, covers, format_scope};
use heddle_proto::v1;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use tonic::{Request, Status};

/// The caller of one request. Clones share the details that are collected for the audit log.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    name: Option<Arc<str>>,
    /// The caller's roles, or `None` if the caller has every permission.
    roles: Option<Arc<BTreeSet<Role>>>,
    only: Arc<LabelScope>,
    touched: Arc<OnceLock<String>>,
    label_changes: Arc<OnceLock<Value>>,
}

impl Caller {
    pub(crate) fn new(peer: &Peer) -> Caller {
        let Peer::Known { name, roles, only } = peer else { return Caller::default() };
        Caller {
            name: (!name.is_empty()).then(|| name.as_str().into()),
            roles: (!roles.is_empty()).then(|| Arc::new(roles.clone())),
            only: Arc::new(only.clone()),
            touched: Arc::default(),
            label_changes: Arc::default(),
        }
    }

    /// Returns the caller of `request`.
    pub fn of<T>(request: &Request<T>) -> Caller {
        request.extensions().get::<Caller>().cloned().unwrap_or_default()
    }

    /// Returns the name in the caller's certificate or token.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns whether the caller has the permissions of `role`.
    pub fn has(&self, role: Role) -> bool {
        self.roles.as_ref().is_none_or(|roles| covers(roles, role))
    }

    /// Returns the caller's label scope, or `None` if the caller may access all recordings.
    pub fn only(&self) -> Option<&LabelScope> {
        (!self.only.is_empty()).then_some(&*self.only)
    }

    /// Returns `PERMISSION_DENIED` unless a recording with these labels is within the caller's label scope.
    pub fn may(&self, labels: &BTreeMap<String, String>) -> Result<(), Status> {
        if self.only.iter().all(|(key, value)| labels.get(key) == Some(value)) {
            return Ok(());
        }
        let message = format!("the caller is limited to recordings with {}", format_scope(&self.only));
        Err(Status::permission_denied(message))
    }

    /// Records the subject of the call, such as a recording id, for the audit log. Only the first subject is
    /// kept.
    pub fn touches(&self, subject: impl Display) {
        self.touched.get_or_init(|| subject.to_string());
    }

    /// Records the requested label changes for the audit log.
    pub fn audit_labels(&self, request: &v1::LabelRequest) {
        self.label_changes.get_or_init(|| json!({ "set": request.set, "remove": request.remove }));
    }

    pub(crate) fn label_changes(&self) -> Option<&Value> {
        self.label_changes.get()
    }

    pub(crate) fn touched(&self) -> Option<&str> {
        self.touched.get().map(String::as_str)
    }
}

/// The former name of [`LabelScope`].
#[deprecated = "use `LabelScope`"]
pub type Only = LabelScope;
