//! Compares two QEMU snapshots: the fields of devices and vCPUs, RAM pages, and disks.

use crate::qemu::snapshot::{Root, get_blob};
use anyhow::{Result, anyhow};
use heddle_proto::Hash;
use heddle_qemu::adaptation::fields::{DifferingField, Fields, differing_fields};
use heddle_qemu::vmstate::{self, Naming, PAGE, VmState, WithoutRam};
use heddle_replay_engine::page_tree::{BlockSource, PageTree};
use std::collections::BTreeMap;

/// The size of the largest field whose value is shown in full.
const SHOWN_BYTES: usize = 8;
/// The size of a table with one bit for each VLAN.
const VLAN_FILTER_BYTES: usize = 512;

/// The start of the names of the RAM blocks with the tables of fw_cfg. A guest cannot write them, and can use them only after it
/// has copied them.
pub(crate) const FIRMWARE_TABLES: &str = "/rom@";

/// The start of the path of a RISC-V timer's deadline.
const DEADLINE: &str = "timer.0#deadline";

/// The value of a field that a snapshot lacks.
pub(crate) const ABSENT: &str = "none";

/// The differences between two snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The path and the two values of each field that differs.
    pub fields: Vec<(String, String, String)>,
    /// The RAM block and address of each page that differs.
    pub pages: Vec<(String, u64)>,
    /// The disks whose clusters differ.
    pub disks: Vec<String>,
    /// The hash of the second value of each field that differs in more bytes than `fields` shows, by path.
    pub long_fields: BTreeMap<String, Hash>,
}

impl Difference {
    /// Returns whether the snapshots are equal.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.pages.is_empty() && self.disks.is_empty()
    }

    fn add_field(&mut self, path: String, a: Option<&Vec<u8>>, b: Option<&Vec<u8>>) {
        if let Some((a, b)) = a.zip(b) {
            let rest = a.iter().zip(b).take_while(|(x, y)| x == y).count() + SHOWN_BYTES;
            if a.get(rest..) != b.get(rest..) {
                self.long_fields.insert(path.clone(), Hash::of(b));
            }
        }
        self.fields.push((path, format_value(a, b), format_value(b, a)));
    }

    /// Formats the first `limit` differences, one per line, followed by a count of any others.
    pub fn lines(&self, limit: usize) -> Vec<String> {
        let fields = self.fields.iter().map(|(path, a, b)| format!("{} {a} / {b}", path.replace('#', " ")));
        let pages = self.pages.iter().map(|(block, address)| format!("page {block} {address:#x}"));
        abridge(fields.chain(pages).chain(self.disks.iter().cloned()).collect(), limit)
    }
}

/// Replaces the differences after the first `limit` with their count.
pub(crate) fn abridge(mut differences: Vec<String>, limit: usize) -> Vec<String> {
    if let more @ 1.. = differences.len().saturating_sub(limit) {
        differences.splice(limit.., [format!("and {more} more")]);
    }
    differences
}

/// Returns a snapshot's VM state stream without the RAM pages.
fn devices(root: &Root, source: &mut dyn BlockSource) -> Result<Vec<u8>> {
    let parts = WithoutRam {
        head: root.head.clone(),
        ram_header: root.ram_header.clone(),
        rest: get_blob(&root.rest, source)?,
        description: get_blob(&root.description, source)?,
    };
    let mut stream = vec![];
    vmstate::assemble(&mut stream, &parts, &[], |_, _| None)?;
    Ok(stream)
}

/// Returns all fields that the snapshot's digest covers, keyed by path.
pub fn fields(root: &Root, source: &mut dyn BlockSource) -> Result<Fields> {
    named_fields(root, source, Naming::Described)
}

/// Like [`fields`], with paths that are the same in every release of QEMU.
pub(crate) fn indexed_fields(root: &Root, source: &mut dyn BlockSource) -> Result<Fields> {
    named_fields(root, source, Naming::Indexed)
}

fn named_fields(root: &Root, source: &mut dyn BlockSource, naming: Naming) -> Result<Fields> {
    let stream = devices(root, source)?;
    let state = VmState::parse_with(&stream, naming)?;
    Ok(state.covered().map(|(path, bytes)| (path.to_string(), bytes.to_vec())).collect())
}

/// Returns the paths of the virtio-net devices that differ only in their VLAN filter, which is empty in `a` and full in `b`.
pub(crate) fn filled_vlan_filters(a: &Root, b: &Root, source: &mut dyn BlockSource) -> Result<Vec<String>> {
    let full = fields(b, source)?;
    let is_filled = |(path, empty): &(String, Vec<u8>)| {
        path.contains("virtio-net") && full.get(path).is_some_and(|full| has_filled_filter(empty, full))
    };
    Ok(fields(a, source)?.into_iter().filter(is_filled).map(|(path, _)| path).collect())
}

/// Removes from `found` the interrupt requests that differ only by [a pending poll](VmState::awaits_apic_poll) in `a`.
pub(crate) fn remove_pending_polls(
    found: &mut Difference,
    a: &Root,
    b: &Root,
    source: &mut dyn BlockSource,
) -> Result<()> {
    if found.fields.iter().any(|(path, ..)| path.ends_with("#interrupt_request")) {
        let first = devices(a, source)?;
        let second = devices(b, source)?;
        let first = VmState::parse(&first)?;
        let second = VmState::parse(&second)?;
        found.fields.retain(|(path, ..)| !first.awaits_apic_poll(&second, path));
    }
    Ok(())
}

/// QEMU does not describe the fields of a virtio device, so only the size of the difference identifies the filter.
fn has_filled_filter(empty: &[u8], full: &[u8]) -> bool {
    let Some(at) = empty.iter().zip(full).position(|(a, b)| a != b) else { return false };
    let end = at + VLAN_FILTER_BYTES;
    empty.get(at..end) == Some(&[0; VLAN_FILTER_BYTES])
        && full.get(at..end) == Some(&[0xff; VLAN_FILTER_BYTES])
        && empty[end..] == full[end..]
}

/// Returns the hash of every page in a RAM block.
pub fn page_hashes(bytes: u64, tree: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>> {
    PageTree::leaves(bytes.div_ceil(PAGE as u64) as usize, tree, source).map_err(|error| anyhow!(error))
}

/// Compares two snapshots. `source` must provide the blocks of both.
pub fn difference(a: &Root, b: &Root, source: &mut dyn BlockSource) -> Result<Difference> {
    let mut found = storage_difference(a, b, source)?;
    if a.leaves != b.leaves {
        let missing_blocks = std::mem::take(&mut found.fields);
        let x = fields(a, source)?;
        let y = fields(b, source)?;
        for path in x.keys().chain(y.keys().filter(|path| !x.contains_key(*path))) {
            let x = x.get(path);
            let y = y.get(path);
            if x != y {
                found.add_field(path.clone(), x, y);
            }
        }
        found.fields.extend(missing_blocks);
    }
    found.fields.extend(omitted_differences(a, b));
    Ok(found)
}

/// Compares [`Root::omitted`], which no digest covers, if both snapshots have it. `node/tap/riscv.rs` has the format.
pub(crate) fn omitted_differences(a: &Root, b: &Root) -> Vec<(String, String, String)> {
    let harts = a.omitted.first().map_or(0, |harts| *harts as usize);
    let path = |index: usize| match index {
        0 => "aclint.0#harts".into(),
        1 => "aclint.0#time_delta".into(),
        _ if index - 2 < harts => format!("cpu.{}#fflags", index - 2),
        _ => format!("{DEADLINE}[{}]", index - 2 - harts),
    };
    // Builds differ in whether they delete a timer that never expires.
    let value = |root: &Root, index: usize| {
        let value = *root.omitted.get(index)?;
        Some(if index > harts.saturating_add(1) && value == i64::MAX { -1 } else { value })
    };
    let text = |value: Option<i64>| value.map_or_else(|| "no timer".into(), |value| format!("{value:#x}"));
    let lengths = [a.omitted.len(), b.omitted.len()];
    let count = if lengths.contains(&0) { 0 } else { lengths[0].max(lengths[1]) };
    let differing = (0..count).filter(|index| value(a, *index) != value(b, *index));
    differing.map(|index| (path(index), text(value(a, index)), text(value(b, index)))).collect()
}

/// Like [`difference`], for snapshots of two releases of QEMU. Omits the differences that the machines had at
/// power-on.
pub(crate) fn shared_difference(
    a: &Root,
    b: &Root,
    source: &mut dyn BlockSource,
    initial: &[DifferingField],
) -> Result<Difference> {
    let mut found = storage_difference(a, b, source)?;
    found.pages.retain(|(block, _)| !block.starts_with(FIRMWARE_TABLES));
    let differing = differing_fields(indexed_fields(a, source)?, indexed_fields(b, source)?, initial);
    found.fields.clear();
    for DifferingField { path, values: [x, y] } in differing {
        found.add_field(path, x.as_ref(), y.as_ref());
    }
    // Releases differ in when they arm a timer that cannot interrupt. The timers' registers are among the fields.
    let omitted = omitted_differences(a, b).into_iter().filter(|(path, ..)| !path.starts_with(DEADLINE));
    found.fields.extend(omitted);
    Ok(found)
}

/// Compares the disks and the RAM of two snapshots. Lists a RAM block that `b` lacks as a field.
fn storage_difference(a: &Root, b: &Root, source: &mut dyn BlockSource) -> Result<Difference> {
    let mut found = Difference::default();
    for (name, hash) in a.leaves.iter().filter(|(name, _)| name.starts_with("disk")) {
        if b.leaves.get(name) != Some(hash) {
            found.disks.push(name.clone());
        }
    }
    for (name, bytes, tree) in &a.ram {
        let Some((_, other_bytes, other)) = b.ram.iter().find(|(other, _, _)| other == name) else {
            found.fields.push((format!("ram#{name}"), format!("{bytes} bytes"), ABSENT.into()));
            continue;
        };
        if tree == other {
            continue;
        }
        let x = page_hashes(*bytes, *tree, source)?;
        let y = page_hashes(*other_bytes, *other, source)?;
        let differing = x.iter().zip(&y).enumerate().filter(|(_, (x, y))| x != y);
        found.pages.extend(differing.map(|(page, _)| (name.clone(), (page * PAGE) as u64)));
    }
    Ok(found)
}

/// Formats a field's value. For a long field, shows only the bytes starting at the first difference from
/// `other`.
fn format_value(value: Option<&Vec<u8>>, other: Option<&Vec<u8>>) -> String {
    let Some(value) = value else { return ABSENT.into() };
    if value.len() <= SHOWN_BYTES {
        let number = hex::encode(value);
        let digits = number.trim_start_matches('0');
        return format!("0x{}", if digits.is_empty() { "0" } else { digits });
    }
    let empty = vec![];
    let other = other.unwrap_or(&empty);
    let at = value.iter().zip(other).position(|(x, y)| x != y).unwrap_or(other.len().min(value.len()));
    let part = &value[at.min(value.len())..value.len().min(at + SHOWN_BYTES)];
    format!("[{at}]={}", hex::encode(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_a_field_that_differs_beyond_the_shown_bytes() {
        for (second, is_long) in [(17, false), (18, true)] {
            let mut value = vec![0; 32];
            value[10] = 1;
            value[second] = 1;
            let mut found = Difference::default();
            found.add_field("blk#virtio".into(), Some(&vec![0; 32]), Some(&value));
            assert_eq!(found.long_fields.contains_key("blk#virtio"), is_long);
        }
    }

    #[test]
    fn any_difference_besides_a_whole_vlan_filter_counts() {
        let state = |before: u8, filter: u8, bytes, after: u8| {
            [&[before][..], &vec![filter; bytes], &vec![0; 600 - bytes], &[after]].concat()
        };
        let empty = state(1, 0, 0, 2);
        assert!(has_filled_filter(&empty, &state(1, 0xff, 512, 2)));
        for other in
            [state(3, 0xff, 512, 2), state(1, 0xff, 512, 3), state(1, 0xff, 511, 2), state(1, 0xff, 513, 2)]
        {
            assert!(!has_filled_filter(&empty, &other));
        }
        assert!(!has_filled_filter(&state(1, 0xff, 512, 2), &empty));
    }
}
