//! Connects to the gRPC services of nodes.

use heddle_link::channel;
use heddle_link::serve::host_and_port;
use std::net::IpAddr;
use tonic::Status;

/// Opens connections to nodes.
#[derive(Clone)]
pub(super) struct NodeConnector {
    /// The name to verify in the certificate of a node that advertises an IP address.
    tls_name: Option<String>,
}

impl NodeConnector {
    pub(super) fn new(tls_name: Option<String>) -> NodeConnector {
        NodeConnector { tls_name }
    }

    /// Returns a new connection to the node that advertises `address`.
    pub(super) fn connect(&self, address: &str) -> Result<channel::Channel, Status> {
        let is_ip = host_and_port(address).is_some_and(|(host, _)| host.parse::<IpAddr>().is_ok());
        let tls_name = self.tls_name.as_deref().filter(|_| is_ip);
        channel::connect_as(address, tls_name).map_err(|error| Status::unavailable(error.to_string()))
    }
}
