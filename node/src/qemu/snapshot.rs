//! Converts QEMU's snapshots to and from deduplicated blocks, and computes their digests.
//!
//! QEMU saves a VM state as one stream, in which a change to one page can shift all later pages. To allow
//! deduplication, RAM is extracted into a page tree like that of the built-in machine, so an unchanged page
//! needs no new block. The rest of the stream, about half a megabyte, is stored in 64 KiB blocks. A disk is
//! stored as the clusters of its overlay. A restore reassembles the stream into a qcow2 file that holds only
//! this snapshot.

pub mod difference;
pub mod qcow2;
mod ram;

pub use ram::Tracker;

use crate::delivery::snapshots;
use crate::qemu::snapshot::qcow2::{CLUSTER, Cluster, Contents, NewSnapshot, Qcow2};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use heddle_proto::clock::fixed_shift;
use heddle_proto::qemu::QemuSpec;
use heddle_proto::{Hash, Position, SnapshotPlace};
use heddle_qemu::adaptation::Adaptation;
use heddle_qemu::adaptation::fields::ResetStates;
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_qemu::saved_state;
use heddle_qemu::vmstate::{self, PAGE, RAM_BYTES_MAX, VmState, WithoutRam};
use heddle_replay_engine::page_hash::page_hash;
use heddle_replay_engine::page_tree::{BlockSource, PageTree};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The name of the drive that holds a run's VM state, and of the snapshot that QEMU loads from that drive.
pub const VM_STATE: &str = "heddle-vmstate";
const VERSION: u32 = 1;
const BLOB_BLOCK: usize = 64 << 10;
/// The cluster size of the VM state file. It is small because QEMU pads each write of a state to whole clusters.
const VM_STATE_CLUSTER: usize = 16 << 10;
/// The amount of a VM state that is written at a time.
const WRITE_BYTES: usize = 256 << 10;
/// A limit that keeps a corrupt root block from causing huge allocations.
const BLOB_BYTES_MAX: u64 = 256 << 20;
/// The size of an entry in a disk's cluster list: an index and a hash.
const CLUSTER_ENTRY_BYTES: usize = 40;
/// The length of the longest cluster list that [`get_blob`] accepts. It covers 409 GiB of written or discarded
/// clusters. A snapshot of a disk with more changes cannot be captured.
const DISK_CLUSTERS_MAX: u64 = BLOB_BYTES_MAX / CLUSTER_ENTRY_BYTES as u64;
/// The kinds of the tap's files for [`Root::packets`] and [`Root::omitted`].
const PACKETS: &str = "packets";
const OMITTED: &str = "omitted";
/// An upper bound for the size of the latter.
const OMITTED_BYTES_MAX: u64 = 4096;
/// The last bytes of the tap's file of waiting packets.
const PACKETS_END: &[u8] = &[0xff; 16];

/// A byte string that is stored as a list of blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blob {
    bytes: u64,
    blocks: Vec<Hash>,
}

/// The root block of a snapshot, which refers to all of its other blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    version: u32,
    /// The snapshot's position in the recording.
    pub position: Position,
    /// The log offset at which a replay from this snapshot continues reading.
    pub log_offset: u64,
    /// The icount up to which QEMU had read the log when it saved the snapshot. If a replay saved the
    /// snapshot between two events, this is greater than the number of instructions executed.
    pub log_icount: u64,
    /// The running CPU. QEMU's state lacks it, so the caller of [`capture`] must set it before storing the snapshot.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub running_cpu: u8,
    /// Whether `Qmp::store_float_flags` preceded the snapshot. The caller of [`capture`] must set this too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_float_flags: bool,
    /// The digest of the machine's state.
    pub digest: Hash,
    /// The name, size in bytes and page tree root of each RAM block.
    pub ram: Vec<(String, u64, Hash)>,
    /// The hash of each device, vCPU and disk.
    pub leaves: BTreeMap<String, Hash>,
    pub(crate) head: Vec<u8>,
    pub(crate) ram_header: Vec<u8>,
    pub(crate) rest: Blob,
    pub(crate) description: Blob,
    disks: Vec<Blob>,
    /// The packets that wait for a network card, which QEMU's state lacks (`node/tap/packets.rs`). `None` if the guest has no
    /// card, or if the pause for this snapshot has dropped them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) packets: Option<Blob>,
    /// The timers and flags that QEMU's state lacks on RISC-V (`node/tap/riscv.rs`), if the tap has saved them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) omitted: Vec<i64>,
}

impl Root {
    pub(crate) fn has_waiting_packets(&self) -> bool {
        self.packets.as_ref().is_some_and(|packets| packets.bytes > 0)
    }

    /// Removes the files through which the tap has passed its parts of this snapshot.
    pub(crate) fn remove_tap_files(&self, vm_state: &Path) -> std::io::Result<()> {
        let kinds = [self.packets.as_ref().map(|_| PACKETS), self.omitted.first().map(|_| OMITTED)];
        kinds.into_iter().flatten().try_for_each(|kind| std::fs::remove_file(self.tap_file(kind, vm_state)))
    }

    fn tap_file(&self, kind: &str, vm_state: &Path) -> PathBuf {
        vm_state.with_file_name(format!("{kind}-{}-{}", self.position.icount, self.log_offset))
    }
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

/// A snapshot that has been split into blocks, but whose event index is not known yet.
#[derive(Clone)]
pub struct Captured {
    /// The root block. Its event index is zero until [`Captured::finish`] sets it.
    pub root: Root,
    /// The blocks to store. They exclude RAM pages that are unchanged since the [`Tracker`]'s previous
    /// snapshot.
    pub blocks: Vec<(Hash, Bytes)>,
}

impl Captured {
    /// Returns the digest of the machine's state.
    pub fn digest(&self) -> Hash {
        self.root.digest
    }

    /// Sets the event index and returns the snapshot in the form in which it is stored.
    pub fn finish(mut self, event: u64) -> snapshots::NewSnapshot {
        self.root.position.event = event;
        let root = Bytes::from(serde_json::to_vec(&self.root).expect("a root has string keys only"));
        let hash = Hash::of(&root);
        self.blocks.push((hash, root));
        let icount = self.root.position.icount;
        let place = SnapshotPlace { icount, event, root: hash, digest: self.root.digest };
        let blocks = self.blocks.into_iter().map(|(hash, bytes)| (hash, bytes.into()));
        snapshots::NewSnapshot { blocks: blocks.collect(), row: (&place).into(), origin: None, list_blocks }
    }
}

fn put_blob(blocks: &mut Vec<(Hash, Bytes)>, bytes: &[u8]) -> Blob {
    let hashes = bytes.chunks(BLOB_BLOCK).map(|part| {
        let hash = Hash::of(part);
        blocks.push((hash, Bytes::copy_from_slice(part)));
        hash
    });
    Blob { bytes: bytes.len() as u64, blocks: hashes.collect() }
}

/// Reads snapshot `name` from QEMU's VM state file and disk overlays, and splits it into blocks.
pub fn capture(tracker: &mut Tracker, name: &str, vm_state: &Path, disks: &[PathBuf]) -> Result<Captured> {
    split(tracker, name, vm_state, disks, Purpose::Restore)
}

/// Like [`capture`], but also accepts a state that a replay saved in the middle of an event. The result can be
/// compared with another state, but must not be stored or restored.
pub(crate) fn capture_for_comparison(name: &str, vm_state: &Path, disks: &[PathBuf]) -> Result<Captured> {
    split(&mut Tracker::default(), name, vm_state, disks, Purpose::Compare)
}

/// Like [`capture`], but the result lacks the contents of the RAM pages.
pub(crate) fn capture_digest(name: &str, vm_state: &Path, disks: &[PathBuf]) -> Result<Captured> {
    split(&mut Tracker::default(), name, vm_state, disks, Purpose::Digest)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Restore,
    Compare,
    Digest,
}

fn split(
    tracker: &mut Tracker,
    name: &str,
    vm_state: &Path,
    disks: &[PathBuf],
    purpose: Purpose,
) -> Result<Captured> {
    let must_restore = purpose != Purpose::Compare;
    let open = |path: &Path| File::open(path).with_context(|| format!("cannot open {}", path.display()));
    let file = open(vm_state)?;
    let container = Qcow2::open(&file)?;
    let (pages, mut bytes) =
        tracker.read(&container, &container.snapshot(name)?, purpose != Purpose::Digest)?;
    let mut state = VmState::parse(&bytes)?;
    if let Some((range, executed)) = state.icount_correction() {
        bytes[range].copy_from_slice(&executed.to_be_bytes());
        state = VmState::parse(&bytes)?;
    }
    let mut blocks = vec![];
    let ram = tracker.update(&state.ram, pages, &mut blocks);
    let mut leaves = state.leaves();
    let mut disk_blobs = vec![];
    for (index, path) in disks.iter().enumerate() {
        let file = open(path)?;
        let clusters = disk_clusters(&file, name, DISK_CLUSTERS_MAX, &mut blocks)
            .with_context(|| format!("cannot capture disk {index}"))?;
        leaves.insert(format!("disk{index}"), Hash::of(&clusters));
        disk_blobs.push(put_blob(&mut blocks, &clusters));
    }
    let parts = state.without_ram();
    let digest =
        vmstate::digest(ram.iter().map(|(name, bytes, root)| (name.as_str(), *bytes, *root)), &leaves);
    let icount = state.icount().context("the VM state has no icount")?;
    let ahead = state.instructions_ahead().or((!must_restore).then_some(0));
    let ahead = ahead.context("the VM state was saved in the middle of an event")?;
    let mut root = Root {
        version: VERSION,
        position: Position { icount, event: 0 },
        log_icount: icount.checked_add(ahead).context("the VM state's icount overflows")?,
        log_offset: state
            .log_offset()
            .or((!must_restore).then_some(0))
            .context("the VM state has no log offset")?,
        running_cpu: 0,
        has_float_flags: false,
        digest,
        ram,
        leaves,
        head: parts.head,
        ram_header: parts.ram_header,
        rest: put_blob(&mut blocks, &parts.rest),
        description: put_blob(&mut blocks, &parts.description),
        disks: disk_blobs,
        packets: None,
        omitted: vec![],
    };
    let packets =
        read_packets(&root.tap_file(PACKETS, vm_state)).context("cannot read the waiting network packets")?;
    root.packets = packets.map(|packets| put_blob(&mut blocks, &packets));
    let omitted = read_tap_file(&root.tap_file(OMITTED, vm_state), OMITTED_BYTES_MAX)
        .context("cannot read the guest's timers")?
        .unwrap_or_default();
    root.omitted = omitted.as_chunks().0.iter().copied().map(i64::from_be_bytes).collect();
    Ok(Captured { root, blocks })
}

fn read_tap_file(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    // An uploaded QEMU could have put a link or a pipe there.
    let file = match File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = vec![];
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

fn read_packets(path: &Path) -> Result<Option<Vec<u8>>> {
    let Some(mut packets) = read_tap_file(path, BLOB_BYTES_MAX)? else { return Ok(None) };
    ensure!(
        packets.ends_with(PACKETS_END),
        "they do not fit on the disk, or exceed {} MiB",
        BLOB_BYTES_MAX >> 20
    );
    packets.truncate(packets.len() - PACKETS_END.len());
    Ok(Some(packets))
}

/// Frees the disk space of a VM state that has been captured.
pub fn discard(name: &str, vm_state: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).open(vm_state);
    let file = file.with_context(|| format!("cannot open {}", vm_state.display()))?;
    let container = Qcow2::open(&file)?;
    container.punch_vm_state(&container.snapshot(name)?)
}

/// Adds a disk overlay's allocated clusters to `blocks`, and returns an encoded list of their indexes and
/// hashes. Fails before it reads any of them if there are more than `clusters_max`.
fn disk_clusters(
    file: &File,
    name: &str,
    clusters_max: u64,
    blocks: &mut Vec<(Hash, Bytes)>,
) -> Result<Vec<u8>> {
    let image = Qcow2::open(file)?;
    // `savevm` skips a read-only drive.
    if !image.snapshot_names()?.iter().any(|found| found == name) && !image.has_clusters()? {
        return Ok(vec![]);
    }
    let snapshot = image.snapshot(name)?;
    let mut count = 0u64;
    image.visit_clusters(&snapshot, |_, _| {
        count += 1;
        ensure!(
            count <= clusters_max,
            "the guest has written or discarded more than {} GiB of the disk, which is the limit for a snapshot",
            (clusters_max * CLUSTER as u64) >> 30
        );
        Ok(())
    })?;
    let mut list = vec![];
    for (index, cluster) in image.clusters(&snapshot)? {
        let hash = match cluster {
            Cluster::Zero => Hash::ZERO,
            Cluster::At(offset) => {
                let bytes = image.cluster(offset)?;
                let hash = page_hash(&bytes);
                if hash != Hash::ZERO {
                    blocks.push((hash, Bytes::from(bytes)));
                }
                hash
            }
        };
        list.extend_from_slice(&index.to_le_bytes());
        list.extend_from_slice(&hash.0);
    }
    Ok(list)
}

/// Fetches and validates a snapshot's root block.
pub fn read_root(hash: Hash, source: &mut dyn BlockSource) -> Result<Root> {
    let block =
        source.blocks(&[hash]).map_err(|error| anyhow!(error)).context("cannot fetch the snapshot's root")?;
    let root: Root = serde_json::from_slice(&block[0]).context("cannot parse the snapshot's root block")?;
    ensure!(root.version == VERSION, "unsupported snapshot version {}; expected {VERSION}", root.version);
    let ram = root.ram.iter().map(|(_, bytes, _)| bytes).fold(0u64, |sum, bytes| sum.saturating_add(*bytes));
    ensure!(ram <= RAM_BYTES_MAX, "the snapshot has too much RAM ({ram} bytes)");
    Ok(root)
}

pub(crate) fn get_blob(blob: &Blob, source: &mut dyn BlockSource) -> Result<Vec<u8>> {
    ensure!(blob.bytes <= BLOB_BYTES_MAX, "a section of the snapshot is too large ({} bytes)", blob.bytes);
    // Check the number of blocks before fetching them. A corrupt list could name one block any number of
    // times, and so use unlimited memory.
    let expected = blob.bytes.div_ceil(BLOB_BLOCK as u64);
    ensure!(
        blob.blocks.len() as u64 == expected,
        "a section of the snapshot has {} blocks instead of {expected}",
        blob.blocks.len()
    );
    let mut bytes = Vec::with_capacity(blob.bytes as usize);
    for part in blob.blocks.chunks(64) {
        for block in source.blocks(part).map_err(|e| anyhow!(e))? {
            ensure!(block.len() <= BLOB_BLOCK, "a block of the snapshot is too large");
            bytes.extend_from_slice(&block);
        }
    }
    ensure!(
        bytes.len() as u64 == blob.bytes,
        "a section of the snapshot has {} bytes instead of {}",
        bytes.len(),
        blob.bytes
    );
    Ok(bytes)
}

/// Returns the hashes of all blocks of a snapshot, including its root.
pub fn list_blocks(hash: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>> {
    let root = read_root(hash, source)?;
    let mut blocks = vec![hash];
    for (_, bytes, tree) in &root.ram {
        let pages = bytes.div_ceil(PAGE as u64) as usize;
        blocks.extend(PageTree::blocks(pages, *tree, source).map_err(|error| anyhow!(error))?);
    }
    for blob in [&root.rest, &root.description].into_iter().chain(&root.disks).chain(&root.packets) {
        blocks.extend(&blob.blocks);
    }
    for disk in &root.disks {
        blocks.extend(clusters(&get_blob(disk, source)?).map(|(_, hash)| hash));
    }
    blocks.retain(|hash| *hash != Hash::ZERO);
    Ok(blocks)
}

/// Decodes a disk's cluster list into the index and hash of each cluster.
fn clusters(list: &[u8]) -> impl Iterator<Item = (u64, Hash)> {
    list.as_chunks::<CLUSTER_ENTRY_BYTES>().0.iter().map(|entry| {
        let (number, hash) = entry.split_at(8);
        (u64::from_le_bytes(number.try_into().expect("8 bytes")), Hash(hash.try_into().expect("32 bytes")))
    })
}

/// Returns the pages of one RAM block of a snapshot. Pages of zeros are `None`.
fn pages(root: &Root, block: usize, source: &mut dyn BlockSource) -> Result<Vec<Option<Bytes>>> {
    let (_, bytes, tree) = &root.ram[block];
    let count = bytes.div_ceil(PAGE as u64) as usize;
    let mut found: Vec<Option<Bytes>> = vec![None; count];
    PageTree::restore(count, *tree, source, |page, bytes| {
        if bytes.len() != PAGE {
            return Err(format!("a RAM page has {} bytes instead of {PAGE}", bytes.len()));
        }
        found[page as usize] = Some(bytes.clone());
        Ok(())
    })
    .map_err(|error| anyhow!(error))?;
    Ok(found)
}

/// A snapshot from which QEMU is to start.
pub struct Restore<'a> {
    /// The snapshot.
    pub root: &'a Root,
    /// The source of its blocks.
    pub source: &'a mut dyn BlockSource,
    /// The changes that it needs, if another release has saved it.
    pub adaptation: Option<Adaptation<'a>>,
    /// The machine's states at power-on on the two releases, if they are known.
    pub reset: Option<&'a ResetStates>,
}

/// Writes the files that QEMU needs to start from a snapshot: the VM state file, and an overlay for each disk
/// image in `bases`.
pub fn restore(
    Restore { root, source, adaptation, reset }: Restore,
    spec: &QemuSpec,
    bases: &[PathBuf],
    vm_state: &Path,
    overlays: &[PathBuf],
) -> Result<()> {
    ensure!(
        root.disks.len() == spec.disks.len(),
        "the snapshot and the recording have different numbers of disks"
    );
    // The state itself shows the architecture.
    let qemu = adaptation.map_or(Capabilities::new(&spec.version, ""), |adaptation| adaptation.candidate);
    let mut parts = WithoutRam {
        head: root.head.clone(),
        ram_header: root.ram_header.clone(),
        rest: get_blob(&root.rest, source)?,
        description: get_blob(&root.description, source)?,
    }
    .for_loading(qemu)?;
    if let Some((adaptation, reset)) = adaptation.zip(reset) {
        adaptation.check_snapshot(&difference::indexed_fields(root, source)?, &reset.recorded)?;
        parts = parts.with_system_registers(reset)?;
    }
    adaptation.inspect(|adaptation| adaptation.convert(&mut parts.rest));
    if qemu.has(Quirk::RunsTimersWhenLoading) {
        saved_state::hold_timers(&mut parts.rest, fixed_shift(&spec.icount))
            .context("the snapshot has no clock")?;
    }
    let ram = (0..root.ram.len()).map(|block| pages(root, block, source)).collect::<Result<Vec<_>>>()?;
    let icount = root.position.icount;
    let snapshot = Some(NewSnapshot { name: VM_STATE, icount, clusters: vec![], vm_state: &[] });
    write_vm_state_with(vm_state, snapshot, |file| write_stream(file, root, &parts, &ram))?;
    if let Some(packets) = &root.packets {
        std::fs::write(root.tap_file(PACKETS, vm_state), [&get_blob(packets, source)?, PACKETS_END].concat())
            .context("cannot write the waiting network packets")?;
    }
    if !root.omitted.is_empty() {
        let bytes = Vec::from_iter(root.omitted.iter().flat_map(|value| value.to_be_bytes()));
        std::fs::write(root.tap_file(OMITTED, vm_state), bytes).context("cannot write the guest's timers")?;
    }
    for (index, disk) in spec.disks.iter().enumerate() {
        let list = get_blob(&root.disks[index], source)?;
        let entries: Vec<(u64, Hash)> = clusters(&list).collect();
        let mut data: BTreeMap<Hash, Vec<u8>> = BTreeMap::new();
        let wanted: Vec<Hash> =
            entries.iter().map(|(_, hash)| *hash).filter(|hash| *hash != Hash::ZERO).collect();
        for part in wanted.chunks(256) {
            data.extend(part.iter().copied().zip(source.blocks(part).map_err(|e| anyhow!(e))?));
        }
        let cluster_count = disk.guest_bytes.div_ceil(CLUSTER as u64);
        ensure!(
            entries.iter().all(|(number, _)| *number < cluster_count),
            "the snapshot has a cluster past the end of disk {index}"
        );
        let clusters =
            entries.iter().map(|(number, hash)| (*number, data.get(hash).map(Vec::as_slice))).collect();
        let snapshot = NewSnapshot { name: VM_STATE, icount, clusters, vm_state: &[] };
        write_overlay(&overlays[index], disk.guest_bytes, &bases[index], &disk.format, Some(snapshot))?;
    }
    Ok(())
}

/// Writes the VM state that consists of `parts` and of the pages of each block of `root`.
fn write_stream(mut file: &File, root: &Root, parts: &WithoutRam, ram: &[Vec<Option<Bytes>>]) -> Result<()> {
    let names = Vec::from_iter(root.ram.iter().map(|(name, bytes, _)| (name.clone(), *bytes)));
    let mut buffer = vec![];
    let mut written = Ok(());
    let drain = |buffer: &mut Vec<u8>| {
        if buffer.len() >= WRITE_BYTES {
            if written.is_ok() {
                written = file.write_all(&buffer[..WRITE_BYTES]);
            }
            buffer.drain(..WRITE_BYTES);
        }
    };
    vmstate::assemble_with(&mut buffer, parts, &names, |block, page| ram[block][page].as_deref(), drain)?;
    Ok(written.and_then(|()| file.write_all(&buffer))?)
}

/// Creates a qcow2 overlay with `base` as its backing file.
pub fn write_overlay(
    path: &Path,
    guest_bytes: u64,
    base: &Path,
    format: &str,
    snapshot: Option<NewSnapshot>,
) -> Result<()> {
    let base = base.to_str().context("the disk's path is not valid UTF-8")?;
    qcow2::write(path, &Contents { guest_bytes, backing: Some((base, format)), snapshot })
}

/// Creates the qcow2 file in which QEMU saves VM states.
pub fn write_vm_state(path: &Path, snapshot: Option<NewSnapshot>) -> Result<()> {
    write_vm_state_with(path, snapshot, |_| Ok(()))
}

fn write_vm_state_with(
    path: &Path,
    snapshot: Option<NewSnapshot>,
    append: impl FnOnce(&File) -> Result<()>,
) -> Result<()> {
    qcow2::write_with(
        path,
        &Contents { guest_bytes: 1 << 20, backing: None, snapshot },
        VM_STATE_CLUSTER,
        append,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_disk_with_too_many_changed_clusters() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("overlay");
        let clusters = vec![(0, None), (1, None), (9000, None)];
        let snapshot = NewSnapshot { name: "s", icount: 0, clusters, vm_state: &[] };
        write_overlay(&path, 1 << 30, Path::new("/base"), "raw", Some(snapshot)).unwrap();
        let file = File::open(&path).unwrap();
        assert_eq!(disk_clusters(&file, "s", 3, &mut vec![]).unwrap().len(), 3 * CLUSTER_ENTRY_BYTES);
        let error = disk_clusters(&file, "s", 2, &mut vec![]).unwrap_err();
        assert!(error.to_string().contains("the limit for a snapshot"), "{error}");
    }
}
