//! Fuzz checks and seed inputs for every format that Heddle reads from a disk or a network.
//!
//! The seed inputs are produced by the real encoders. The test suite runs the checks on reproducible random
//! mutations of these inputs, and `tests/fuzz` runs the same checks under libFuzzer.
//!
//! A check passes arbitrary bytes to the product's decoder. The decoder must not panic, and must not allocate
//! memory according to a length field unless the input really has that much data. Accepted input must survive
//! a round trip through the encoder. If a format has checksums, the check also tries the input with
//! recomputed checksums, because the decoder would otherwise reject every mutated input at the checksum.

mod archive;
mod elf;
mod guest_code;
mod machine;
pub mod mutate;
mod qemu;
mod query;
mod recording;
mod store;
mod values;

/// A format with its fuzz check and seed inputs.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// The name of the format and of its fuzz target.
    pub name: &'static str,
    /// Decodes the input and returns whether the decoder accepted it unmodified. Panics if an invariant is
    /// violated.
    pub check: fn(&[u8]) -> bool,
    /// Returns valid example inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The approximate cost of one check, relative to the cheapest format. The number of mutations to test is
    /// divided by this cost.
    pub cost: u64,
}

/// All formats.
pub const FORMATS: &[Format] = &[
    Format { name: "id", check: recording::check_id, seeds: recording::id_seeds, cost: 1 },
    Format { name: "chunk", check: recording::check_chunk, seeds: recording::chunk_seeds, cost: 1 },
    Format { name: "columns", check: recording::check_columns, seeds: recording::columns_seeds, cost: 1 },
    Format { name: "manifest", check: recording::check_manifest, seeds: recording::manifest_seeds, cost: 1 },
    Format { name: "result", check: recording::check_result, seeds: recording::result_seeds, cost: 1 },
    Format { name: "job", check: recording::check_job, seeds: recording::job_seeds, cost: 1 },
    Format {
        name: "container",
        check: recording::check_container,
        seeds: recording::container_seeds,
        cost: 4,
    },
    Format { name: "block", check: recording::check_block, seeds: recording::block_seeds, cost: 1 },
    Format { name: "pack", check: recording::check_pack, seeds: recording::pack_seeds, cost: 1 },
    Format { name: "archive-body", check: archive::check_body, seeds: archive::body_seeds, cost: 1 },
    Format { name: "archive-entry", check: archive::check_entry, seeds: archive::entry_seeds, cost: 1 },
    Format { name: "outbox", check: recording::check_outbox, seeds: recording::outbox_seeds, cost: 4 },
    Format { name: "journal", check: store::check_journal, seeds: store::journal_seeds, cost: 4 },
    Format { name: "commands", check: store::check_commands, seeds: store::commands_seeds, cost: 1 },
    Format { name: "row", check: store::check_row, seeds: store::row_seeds, cost: 1 },
    Format { name: "rows", check: store::check_rows, seeds: store::rows_seeds, cost: 1 },
    Format { name: "table", check: store::check_table, seeds: store::table_seeds, cost: 1 },
    Format { name: "raft", check: store::check_raft, seeds: store::raft_seeds, cost: 1 },
    Format { name: "elf", check: machine::check_elf, seeds: machine::elf_seeds, cost: 4 },
    Format {
        name: "device-tree",
        check: machine::check_device_tree,
        seeds: machine::device_tree_seeds,
        cost: 4,
    },
    Format { name: "snapshot", check: machine::check_snapshot, seeds: machine::snapshot_seeds, cost: 4 },
    Format { name: "patches", check: machine::check_patches, seeds: machine::patches_seeds, cost: 4 },
    Format { name: "virtio", check: machine::check_virtio, seeds: machine::virtio_seeds, cost: 4 },
    Format { name: "guest-code", check: guest_code::check, seeds: guest_code::seeds, cost: 10 },
    Format { name: "qemu-log", check: qemu::check_log, seeds: qemu::log_seeds, cost: 1 },
    Format { name: "vm-state", check: qemu::check_vm_state, seeds: qemu::vm_state_seeds, cost: 1 },
    Format { name: "qcow2", check: qemu::check_qcow2, seeds: qemu::qcow2_seeds, cost: 10 },
    Format { name: "qemu-snapshot", check: qemu::check_snapshot, seeds: qemu::snapshot_seeds, cost: 1 },
    Format { name: "ring", check: qemu::check_ring, seeds: qemu::ring_seeds, cost: 10 },
    Format { name: "symbols", check: query::check_symbols, seeds: query::symbols_seeds, cost: 4 },
    Format { name: "btf", check: values::check_btf, seeds: values::btf_seeds, cost: 2 },
    Format { name: "expression", check: values::check_expression, seeds: values::expression_seeds, cost: 1 },
    Format { name: "console", check: query::check_console, seeds: query::console_seeds, cost: 1 },
];

/// Runs the check of the named format on `bytes`. This is the entry point of the fuzz targets.
pub fn check(name: &str, bytes: &[u8]) {
    let format = FORMATS.iter().find(|format| format.name == name).expect("unknown format name");
    (format.check)(bytes);
}

/// Combines several byte strings into one input by prefixing each with its length.
fn join<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = vec![];
    for part in parts {
        out.extend_from_slice(&(part.len() as u32).to_le_bytes());
        out.extend_from_slice(part);
    }
    out
}

/// Splits an input that [`join`] produced. The last part may be truncated.
fn split(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut parts = vec![];
    while let Some((length, rest)) = bytes.split_first_chunk::<4>() {
        let (part, rest) = rest.split_at(rest.len().min(u32::from_le_bytes(*length) as usize));
        parts.push(part);
        bytes = rest;
    }
    parts
}

/// An in-memory block source, keyed by hash.
struct Blocks(std::collections::HashMap<heddle_proto::Hash, Vec<u8>>);

impl Blocks {
    fn new(parts: &[&[u8]]) -> Blocks {
        Blocks(parts.iter().map(|part| (heddle_proto::Hash::of(part), part.to_vec())).collect())
    }
}

impl heddle_replay_engine::BlockSource for Blocks {
    fn blocks(&mut self, hashes: &[heddle_proto::Hash]) -> Result<Vec<Vec<u8>>, String> {
        let one = |hash: &heddle_proto::Hash| {
            self.0.get(hash).cloned().ok_or_else(|| format!("block {hash} is missing"))
        };
        hashes.iter().map(one).collect()
    }
}
