//! The view of a node.

use super::View;
use crate::v1;
use serde::Serialize;

/// A node, as `heddle get nodes` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeView {
    /// The node's name.
    pub name: String,
    /// The node's state as the coordinator sees it, such as `ready`.
    pub state: String,
    /// The number of tasks that the node can run at the same time.
    pub slots: u32,
    /// The number of tasks that the node is running.
    pub busy: u32,
    /// The number of tasks that the node has finished.
    pub done: u64,
    /// The node's URL.
    pub address: String,
    /// The emulator builds that the node offers.
    pub builds: Vec<String>,
}

impl From<v1::NodeRow> for NodeView {
    fn from(row: v1::NodeRow) -> NodeView {
        let v1::NodeRow { name, state, slots, busy, done, address, builds } = row;
        NodeView { name, state, slots, busy, done, address, builds }
    }
}

impl View for NodeView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }
}
