//! Encodes some events as a chunk, which is the unit in which logs are sent and stored, and reads them back.
//!
//! ```sh
//! cargo run -p heddle-proto --example chunk
//! ```

use heddle_proto::{Body, CheckpointKind, Chunk, Event, Hash, RecordingId, Role};
use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let events = [
        Event { icount: 0, role: Role::Vcpu, body: Body::Checkpoint(CheckpointKind::Reset) },
        Event { icount: 1000, role: Role::Vcpu, body: Body::End },
    ];
    // Each chunk names the hash of its predecessor, and the first has none.
    let bytes = Chunk::encode(RecordingId::default(), 0, Hash::ZERO, &events).bytes;

    let chunk = Chunk::parse(bytes)?;
    chunk.check_follows(None, Hash::ZERO)?;
    for event in chunk.events()? {
        println!("{event}");
    }
    Ok(())
}
