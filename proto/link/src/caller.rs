//! Who makes a call, for the handler that answers it: some may touch recordings with certain labels alone.

use crate::access::{Peer, Role, covers};
use heddle_proto::v1;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use tonic::{Request, Status};

/// Labels that a recording must have for a caller to touch it; none: any recording will do.
pub type Only = BTreeMap<String, String>;

/// Who makes a call. Clones are the same one.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// None: it may do everything.
    roles: Option<Arc<BTreeSet<Role>>>,
    only: Arc<Only>,
    touched: Arc<OnceLock<String>>,
    label_changes: Arc<OnceLock<Value>>,
}

impl Caller {
    pub(crate) fn new(peer: &Peer) -> Caller {
        let Peer::Known { roles, only, .. } = peer else { return Caller::default() };
        Caller {
            roles: (!roles.is_empty()).then(|| Arc::new(roles.clone())),
            only: Arc::new(only.clone()),
            touched: Arc::default(),
            label_changes: Arc::default(),
        }
    }

    /// Whose request this is.
    pub fn of<T>(request: &Request<T>) -> Caller {
        request.extensions().get::<Caller>().cloned().unwrap_or_default()
    }

    /// Whether it may do what this role may.
    pub fn has(&self, role: Role) -> bool {
        self.roles.as_ref().is_none_or(|roles| covers(roles, role))
    }

    /// The labels that it is limited to, if it is.
    pub fn only(&self) -> Option<&Only> {
        (!self.only.is_empty()).then_some(&*self.only)
    }

    /// Whether it may touch a recording with these labels.
    pub fn may(&self, labels: &BTreeMap<String, String>) -> Result<(), Status> {
        if self.only.iter().all(|(key, value)| labels.get(key) == Some(value)) {
            return Ok(());
        }
        let what = format!("the caller is limited to recordings with {}", said(&self.only));
        Err(Status::permission_denied(what))
    }

    /// Notes what the call is about, for the log of who did what.
    pub fn touches(&self, what: impl Display) {
        self.touched.get_or_init(|| what.to_string());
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

/// Labels, for people.
pub(crate) fn said(only: &Only) -> String {
    let labels: Vec<String> = only.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.join(",")
}
