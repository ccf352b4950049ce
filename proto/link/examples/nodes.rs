//! Connects to a coordinator, and lists its worker nodes. An `https://` address also needs a directory of credentials.
//!
//! ```sh
//! cargo run -p heddle-link --example nodes -- COORDINATOR [TLS_DIR]
//! ```

use heddle_link::channel::connect;
use heddle_link::tls::Credentials;
use heddle_proto::v1::NodesRequest;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments.next().ok_or("usage: nodes COORDINATOR [TLS_DIR]")?;
    if let Some(dir) = arguments.next() {
        // All later connections of this process use these credentials.
        Credentials::load(dir.as_ref())?.adopt();
    }
    let mut coordinator = CoordinatorClient::new(connect(&address)?);
    for node in coordinator.nodes(NodesRequest {}).await?.into_inner().nodes {
        println!("{}: {}, {} of {} slots busy", node.name, node.state, node.busy, node.slots);
    }
    Ok(())
}
