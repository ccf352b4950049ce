//! Prints the log of a recording. REPLICAS is a list of addresses with commas, and ID is a recording's whole id.
//!
//! ```sh
//! cargo run -p heddle-store --example events -- REPLICAS ID
//! ```

use heddle_proto::{Manifest, RecordingId};
use heddle_store::StoreClient;
use heddle_store::log::LogReader;
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [replicas, id] = &arguments[..] else { return Err("usage: events REPLICAS ID".into()) };
    let store = StoreClient::new(replicas.split(',').map(String::from).collect());
    let id: RecordingId = id.parse()?;
    let row = store.get(id).await?;
    println!("{} has {} events", Manifest::decode(&row.manifest)?.name, row.committed_events);

    // The reader verifies the log, and holds only one batch in memory.
    let mut log = LogReader::open(&store, id).await?;
    while let Some((_, events)) = log.next().await? {
        events.iter().for_each(|event| println!("{event}"));
    }
    Ok(())
}
