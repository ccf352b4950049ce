//! A minimal qcow2 implementation. It reads the internal snapshots that QEMU saves, and writes images that
//! contain at most one snapshot.
//!
//! ```text
//! header 104 bytes, big-endian: "QFI\xfb" | version 3 | backing file | cluster bits | guest bytes |
//!   L1 entries and offset | refcount table | snapshots: count and offset | features
//! L1 -> L2 -> cluster; the VM state is mapped after the end of the virtual disk
//! snapshot: its own L1, name, VM state's length, icount
//! ```
//! Compressed clusters, encryption, external data files and refcount widths other than 16 bits are not
//! supported.

mod current;

pub(crate) use current::next_data;

use anyhow::{Context, Result, bail, ensure};
use std::fs::File;
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The cluster size of the disk images written by this module, which is also QEMU's default.
pub const CLUSTER: usize = 64 << 10;
const L2_ENTRIES: u64 = CLUSTER as u64 / 8;
const MAGIC: u32 = 0x5146_49fb;
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COPIED: u64 = 1 << 63;
const COMPRESSED: u64 = 1 << 62;
const ZERO: u64 = 1;
const BACKING_FORMAT: u32 = 0xe279_2aca;
const FEATURE_NAMES_END: u32 = 0;
/// Limits that keep a corrupt header from causing huge allocations.
const L1_BYTES_MAX: u64 = 32 << 20;
const SNAPSHOTS_MAX: u32 = 65536;
const VM_STATE_BYTES_MAX: u64 = 80 << 30;

/// A reader for a qcow2 image. It is safe to use while QEMU writes to the image, because a snapshot's
/// clusters never change.
pub struct Qcow2<'f> {
    file: &'f File,
    cluster: u64,
    /// The size of the virtual disk in bytes.
    pub guest_bytes: u64,
    /// Whether the image has a backing file.
    pub has_backing: bool,
    /// Whether the reference counts may be wrong, because the image has `lazy_refcounts` and was not closed.
    pub is_dirty: bool,
    snapshot_count: u32,
    snapshots_offset: u64,
    /// The offset of the L1 table for the current contents.
    l1_offset: u64,
    l1_entries: u64,
    refcounts_offset: u64,
    refcounts_clusters: u64,
}

/// An internal snapshot of a qcow2 image.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The ID that the image gives the snapshot, usually a decimal number.
    pub id: String,
    l1: Vec<u64>,
    /// The size of the snapshot's VM state in bytes.
    pub vm_state_bytes: u64,
    /// The size that the virtual disk had. The VM state is mapped after it.
    pub guest_bytes: u64,
}

/// A cluster that is allocated in the image itself, not in its backing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// The cluster reads as zeros, regardless of the backing file.
    Zero,
    /// The cluster's data is at this offset in the file.
    At(u64),
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

fn be64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

impl<'f> Qcow2<'f> {
    /// Reads and validates the image's header.
    pub fn open(file: &'f File) -> Result<Qcow2<'f>> {
        let mut header = [0; 104];
        file.read_exact_at(&mut header, 0).context("cannot read the qcow2 header")?;
        ensure!(be32(&header, 0) == MAGIC, "not a qcow2 file");
        let version = be32(&header, 4);
        let bits = be32(&header, 20);
        ensure!((2..=3).contains(&version), "unsupported qcow2 version {version}; expected 2 or 3");
        ensure!((9..=21).contains(&bits), "invalid qcow2 cluster size of 2^{bits} bytes");
        ensure!(be32(&header, 32) == 0, "the qcow2 file is encrypted");
        let incompatible = if version == 3 { be64(&header, 72) } else { 0 };
        // Allow bit 0, the dirty bit, which can be set while QEMU has the image open.
        ensure!(
            incompatible & !1 == 0,
            "the qcow2 file uses extended_l2, a data file, zstd or another unsupported feature ({incompatible:#x}); convert it with `qemu-img convert -O qcow2`"
        );
        Ok(Qcow2 {
            file,
            cluster: 1 << bits,
            guest_bytes: be64(&header, 24),
            has_backing: be64(&header, 8) != 0,
            is_dirty: incompatible & 1 != 0,
            snapshot_count: be32(&header, 60),
            snapshots_offset: be64(&header, 64),
            l1_offset: be64(&header, 40),
            l1_entries: be32(&header, 36).into(),
            refcounts_offset: be64(&header, 48),
            refcounts_clusters: be32(&header, 56).into(),
        })
    }

    fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len)?];
        self.file
            .read_exact_at(&mut bytes, offset)
            .with_context(|| format!("cannot read the qcow2 file at offset {offset}"))?;
        Ok(bytes)
    }

    /// Returns the snapshot called `name`.
    pub fn snapshot(&self, name: &str) -> Result<Snapshot> {
        let count = self.snapshot_count;
        let mut at = self.snapshots_offset;
        ensure!(count <= SNAPSHOTS_MAX, "the qcow2 file has too many snapshots ({count})");
        for _ in 0..count {
            let head = self.read(at, 40)?;
            let l1_offset = be64(&head, 0);
            let l1_entries = u64::from(be32(&head, 8));
            let id_bytes = u64::from(u16::from_be_bytes([head[12], head[13]]));
            let name_bytes = u64::from(u16::from_be_bytes([head[14], head[15]]));
            let extra_bytes = u64::from(be32(&head, 36));
            ensure!(extra_bytes <= 1024, "a qcow2 snapshot has too much extra data ({extra_bytes} bytes)");
            let rest = self.read(at + 40, extra_bytes + id_bytes + name_bytes)?;
            let found = &rest[(extra_bytes + id_bytes) as usize..];
            if found == name.as_bytes() {
                let large = if extra_bytes >= 8 { be64(&rest, 0) } else { 0 };
                let vm_state_bytes = if large > 0 { large } else { u64::from(be32(&head, 32)) };
                ensure!(
                    l1_entries * 8 <= L1_BYTES_MAX,
                    "a qcow2 snapshot has too many L1 entries ({l1_entries})"
                );
                let file_bytes = self.file.metadata().context("cannot inspect the qcow2 file")?.len();
                ensure!(
                    vm_state_bytes <= VM_STATE_BYTES_MAX.min(file_bytes) && l1_entries * 8 <= file_bytes,
                    "a qcow2 snapshot with a VM state of {vm_state_bytes} bytes and {l1_entries} L1 entries is \
                     too large for a file of {file_bytes} bytes"
                );
                let l1 = self.read(l1_offset, l1_entries * 8)?;
                let l1 = l1.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
                let id =
                    String::from_utf8_lossy(&rest[extra_bytes as usize..][..id_bytes as usize]).into_owned();
                let guest_bytes = if extra_bytes >= 16 { be64(&rest, 8) } else { self.guest_bytes };
                return Ok(Snapshot { id, l1, vm_state_bytes, guest_bytes });
            }
            at = (at + 40 + extra_bytes + id_bytes + name_bytes).next_multiple_of(8);
        }
        bail!("the qcow2 file has no snapshot named {name}")
    }

    /// Returns the snapshot's allocated clusters with indexes in `first..end`.
    fn clusters_from(&self, snapshot: &Snapshot, first: u64, end: u64) -> Result<Vec<(u64, Cluster)>> {
        let entries = self.cluster / 8;
        let mut found = vec![];
        // A valid image stores each L2 table once, so the file's size limits the number of tables.
        let mut tables_left =
            self.file.metadata().context("cannot inspect the qcow2 file")?.len() / self.cluster;
        for (table, l1) in snapshot.l1.iter().enumerate().skip((first / entries) as usize) {
            let base = table as u64 * entries;
            if l1 & OFFSET == 0 || base >= end {
                continue;
            }
            ensure!(tables_left > 0, "the qcow2 file refers to more L2 tables than it can hold");
            tables_left -= 1;
            let l2 = self.read(l1 & OFFSET, self.cluster)?;
            for (slot, entry) in l2.as_chunks().0.iter().enumerate() {
                let index = base + slot as u64;
                let entry = u64::from_be_bytes(*entry);
                if index < first || index >= end {
                    continue;
                }
                ensure!(entry & COMPRESSED == 0, "compressed qcow2 clusters are not supported");
                if entry & ZERO != 0 {
                    found.push((index, Cluster::Zero));
                } else if entry & OFFSET != 0 {
                    found.push((index, Cluster::At(entry & OFFSET)));
                }
            }
        }
        Ok(found)
    }

    /// Returns the allocated clusters of the snapshot's virtual disk, with their indexes.
    pub fn clusters(&self, snapshot: &Snapshot) -> Result<Vec<(u64, Cluster)>> {
        ensure!(self.cluster == CLUSTER as u64, "unsupported qcow2 cluster size of {} bytes", self.cluster);
        self.clusters_from(snapshot, 0, snapshot.guest_bytes.div_ceil(self.cluster))
    }

    /// Calls `visit` with each cluster that [`Qcow2::clusters`] would return, but keeps only one table in memory.
    pub fn visit_clusters(
        &self,
        snapshot: &Snapshot,
        mut visit: impl FnMut(u64, Cluster) -> Result<()>,
    ) -> Result<()> {
        ensure!(self.cluster == CLUSTER as u64, "unsupported qcow2 cluster size of {} bytes", self.cluster);
        let count = snapshot.guest_bytes.div_ceil(self.cluster);
        for (table, _) in snapshot.l1.iter().enumerate().filter(|(_, entry)| *entry & OFFSET != 0) {
            let first = table as u64 * L2_ENTRIES;
            for (index, cluster) in self.clusters_from(snapshot, first, count.min(first + L2_ENTRIES))? {
                visit(index, cluster)?;
            }
        }
        Ok(())
    }

    /// Reads the cluster at file offset `offset`.
    pub fn cluster(&self, offset: u64) -> Result<Vec<u8>> {
        // The last cluster may extend past the end of the file.
        let mut bytes = vec![0; CLUSTER];
        let mut at = 0;
        while at < CLUSTER {
            match self
                .file
                .read_at(&mut bytes[at..], offset + at as u64)
                .context("cannot read a qcow2 cluster")?
            {
                0 => break,
                read => at += read,
            }
        }
        Ok(bytes)
    }

    /// Reads a snapshot's VM state.
    pub fn vm_state(&self, snapshot: &Snapshot) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(usize::try_from(snapshot.vm_state_bytes)?);
        self.read_vm_state(snapshot)?.read_to_end(&mut bytes).context("cannot read the VM state")?;
        Ok(bytes)
    }

    /// Returns a reader of a snapshot's VM state.
    pub fn read_vm_state(&self, snapshot: &Snapshot) -> Result<impl Read + use<'f>> {
        let clusters = self.vm_state_clusters(snapshot)?;
        let reader = ClusterReader { file: self.file, cluster_bytes: self.cluster, clusters, at: 0 };
        Ok(reader.take(snapshot.vm_state_bytes))
    }

    /// Returns every cluster of a snapshot's VM state, in order.
    fn vm_state_clusters(&self, snapshot: &Snapshot) -> Result<Vec<Cluster>> {
        let first = vm_state_table(snapshot.guest_bytes, self.cluster) * (self.cluster / 8);
        let count = snapshot.vm_state_bytes.div_ceil(self.cluster);
        let mut clusters = vec![Cluster::Zero; usize::try_from(count)?];
        for (index, cluster) in self.clusters_from(snapshot, first, first + count)? {
            clusters[(index - first) as usize] = cluster;
        }
        Ok(clusters)
    }

    /// Frees the disk space of a snapshot's VM state by punching holes in the file. This is safe because QEMU
    /// never shares a VM state's clusters.
    ///
    /// The snapshot is not deleted, because QEMU would first wait for the guest's disk requests, which may
    /// never complete during a recording.
    pub fn punch_vm_state(&self, snapshot: &Snapshot) -> Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        for run in runs(&self.vm_state_clusters(snapshot)?, self.cluster) {
            if let Cluster::At(offset) = run[0] {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(self.file, flags, offset, run.len() as u64 * self.cluster)
                    .context("cannot punch a hole in the qcow2 file")?;
            }
        }
        Ok(())
    }
}

/// Reads a list of clusters as one stream.
struct ClusterReader<'f> {
    file: &'f File,
    cluster_bytes: u64,
    clusters: Vec<Cluster>,
    at: u64,
}

impl Read for ClusterReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let within = self.at % self.cluster_bytes;
        let rest = self.clusters.get((self.at / self.cluster_bytes) as usize..).unwrap_or_default();
        let wanted = (within + buffer.len() as u64).div_ceil(self.cluster_bytes) as usize;
        let Some(run) = runs(&rest[..wanted.min(rest.len())], self.cluster_bytes).next() else {
            return Ok(0);
        };
        let count = buffer.len().min((run.len() as u64 * self.cluster_bytes - within) as usize);
        match run[0] {
            Cluster::At(offset) => self.file.read_exact_at(&mut buffer[..count], offset + within)?,
            Cluster::Zero => buffer[..count].fill(0),
        }
        self.at += count as u64;
        Ok(count)
    }
}

/// Groups the clusters that are adjacent in the file, so that one system call can cover them.
fn runs(clusters: &[Cluster], cluster_bytes: u64) -> impl Iterator<Item = &[Cluster]> {
    clusters
        .chunk_by(move |one, next| matches!(one, Cluster::At(at) if *next == Cluster::At(at + cluster_bytes)))
}

/// Returns the index of the first L1 entry that maps the VM state.
fn vm_state_table(guest_bytes: u64, cluster: u64) -> u64 {
    guest_bytes.div_ceil(cluster * (cluster / 8))
}

/// The contents of a qcow2 image to write.
#[derive(Default)]
pub struct Contents<'a> {
    /// The size of the virtual disk in bytes.
    pub guest_bytes: u64,
    /// The path and format of the backing file.
    pub backing: Option<(&'a str, &'a str)>,
    /// The image's only snapshot.
    pub snapshot: Option<NewSnapshot<'a>>,
}

/// A snapshot to write into a new image.
pub struct NewSnapshot<'a> {
    /// The snapshot's name.
    pub name: &'a str,
    /// The icount at which the snapshot was taken.
    pub icount: u64,
    /// The index and data of each allocated disk cluster. `None` stands for a cluster of zeros.
    pub clusters: Vec<(u64, Option<&'a [u8]>)>,
    /// The VM state, which is empty for an image that holds only a disk.
    pub vm_state: &'a [u8],
}

/// Allocates the clusters of a new image sequentially.
struct Layout {
    next: u64,
    cluster: usize,
}

impl Layout {
    fn take(&mut self, clusters: u64) -> u64 {
        let at = self.next;
        self.next += clusters;
        at * self.cluster as u64
    }
}

/// Creates a qcow2 image at `path`, which must not exist.
pub fn write(path: &Path, contents: &Contents) -> Result<()> {
    write_with(path, contents, CLUSTER, |_| Ok(()))
}

/// Like [`write()`], but with clusters of `cluster` bytes, and lets `append` write more of the snapshot's VM state.
pub fn write_with(
    path: &Path,
    contents: &Contents,
    cluster: usize,
    append: impl FnOnce(&File) -> Result<()>,
) -> Result<()> {
    let mut file = File::create_new(path).with_context(|| format!("cannot create {}", path.display()))?;
    let context = || format!("cannot write {}", path.display());
    let mut layout = Layout { next: 1, cluster };
    let l2_entries = cluster as u64 / 8;
    // The VM state directly follows the header, because the place of everything else depends on its size.
    let vm_state_at = file.seek(SeekFrom::Start(cluster as u64)).with_context(context)?;
    file.write_all(contents.snapshot.as_ref().map_or(&[], |snapshot| snapshot.vm_state))
        .with_context(context)?;
    append(&file).with_context(context)?;
    let vm_state_bytes = file.stream_position().with_context(context)? - vm_state_at;
    let vm_clusters = vm_state_bytes.div_ceil(cluster as u64);
    layout.take(vm_clusters);
    let guest_tables = vm_state_table(contents.guest_bytes, cluster as u64);
    let l1_bytes = guest_tables.max(1) * 8;
    let l1_at = layout.take(l1_bytes.div_ceil(cluster as u64));
    let mut tables: Vec<(u64, Vec<u8>)> = vec![];
    let mut data: Vec<&[u8]> = vec![];
    let mut snapshot_at = 0;
    if let Some(snapshot) = &contents.snapshot {
        let first = guest_tables * l2_entries;
        let indexes = snapshot.clusters.iter().map(|(index, _)| *index).chain(first..first + vm_clusters);
        let last = indexes.clone().max();
        let l1_entries = last.map_or(0, |last| last / l2_entries + 1).max(guest_tables).max(1);
        let own_l1_at = layout.take((l1_entries * 8).div_ceil(cluster as u64));
        snapshot_at = layout.take(1);
        let used: std::collections::BTreeSet<u64> = indexes.map(|index| index / l2_entries).collect();
        let l2_at: std::collections::BTreeMap<u64, u64> =
            used.into_iter().map(|table| (table, layout.take(1))).collect();
        let mut l1 = vec![0; l1_entries as usize * 8];
        let mut l2s: std::collections::BTreeMap<u64, Vec<u8>> = std::collections::BTreeMap::new();
        for (table, at) in &l2_at {
            l1[*table as usize * 8..][..8].copy_from_slice(&(at | COPIED).to_be_bytes());
            l2s.insert(*table, vec![0; cluster]);
        }
        let mut map = |index: u64, entry: u64| {
            let l2 = l2s.get_mut(&(index / l2_entries)).expect("every cluster index has an L2 table");
            l2[(index % l2_entries) as usize * 8..][..8].copy_from_slice(&entry.to_be_bytes());
        };
        (0..vm_clusters)
            .for_each(|index| map(first + index, (vm_state_at + index * cluster as u64) | COPIED));
        for &(index, bytes) in &snapshot.clusters {
            let entry = match bytes {
                Some(bytes) => {
                    ensure!(
                        bytes.len() <= cluster,
                        "a cluster of {} bytes exceeds the qcow2 cluster size",
                        bytes.len()
                    );
                    data.push(bytes);
                    layout.take(1) | COPIED
                }
                None => ZERO,
            };
            map(index, entry);
        }
        tables.push((own_l1_at, l1));
        tables.push((
            snapshot_at,
            snapshot_entry(snapshot, vm_state_bytes, own_l1_at, l1_entries, contents.guest_bytes),
        ));
        tables.extend(l2s.into_iter().map(|(table, bytes)| (l2_at[&table], bytes)));
    }
    // The refcount blocks must also cover themselves and the refcount table.
    let per_block = cluster as u64 / 2;
    let mut blocks = 1;
    while (layout.next + 1 + blocks).div_ceil(per_block) > blocks {
        blocks += 1;
    }
    ensure!(blocks <= l2_entries, "the qcow2 file would be too large");
    let data_end = layout.next;
    let refcount_table_at = layout.take(1);
    let refcount_blocks_at = layout.take(blocks);
    let header = header(contents, cluster, l1_at, guest_tables.max(1), refcount_table_at, snapshot_at);
    file.write_all_at(&header, 0).with_context(context)?;
    file.write_all_at(&vec![0; l1_bytes as usize], l1_at).with_context(context)?;
    for (at, bytes) in &tables {
        file.write_all_at(bytes, *at).with_context(context)?;
    }
    write_data(&file, &data, cluster, data_end).with_context(context)?;
    let mut table = vec![0; cluster];
    for block in 0..blocks {
        let at = refcount_blocks_at + block * cluster as u64;
        table[block as usize * 8..][..8].copy_from_slice(&at.to_be_bytes());
    }
    file.write_all_at(&table, refcount_table_at).with_context(context)?;
    let total = layout.next;
    let mut counts = vec![0u8; (blocks * cluster as u64) as usize];
    counts[..total as usize * 2].as_chunks_mut().0.fill(1u16.to_be_bytes());
    file.write_all_at(&counts, refcount_blocks_at).with_context(context)?;
    Ok(())
}

/// Writes the data clusters in one sequential pass. They are contiguous and end at cluster `data_end`.
fn write_data(file: &File, data: &[&[u8]], cluster: usize, data_end: u64) -> std::io::Result<()> {
    let first = data_end - data.len() as u64;
    let mut out = BufWriter::with_capacity(1 << 20, file);
    out.seek(SeekFrom::Start(first * cluster as u64))?;
    for bytes in data {
        out.write_all(bytes)?;
        if bytes.len() < cluster {
            out.write_all(&vec![0; cluster - bytes.len()])?;
        }
    }
    out.flush()
}

fn header(
    contents: &Contents,
    cluster: usize,
    l1_at: u64,
    l1_entries: u64,
    refcounts_at: u64,
    snapshot_at: u64,
) -> Vec<u8> {
    let mut out = vec![];
    let mut extensions = vec![];
    if let Some((_, format)) = contents.backing {
        extensions.extend_from_slice(&BACKING_FORMAT.to_be_bytes());
        extensions.extend_from_slice(&(format.len() as u32).to_be_bytes());
        extensions.extend_from_slice(format.as_bytes());
        extensions.resize(extensions.len().next_multiple_of(8), 0);
    }
    extensions.extend_from_slice(&FEATURE_NAMES_END.to_be_bytes());
    extensions.extend_from_slice(&[0; 4]);
    let name = contents.backing.map_or("", |(path, _)| path);
    let name_at = if name.is_empty() { 0 } else { 104 + extensions.len() as u64 };
    out.extend_from_slice(&MAGIC.to_be_bytes());
    out.extend_from_slice(&3u32.to_be_bytes());
    out.extend_from_slice(&name_at.to_be_bytes());
    out.extend_from_slice(&(name.len() as u32).to_be_bytes());
    out.extend_from_slice(&cluster.ilog2().to_be_bytes());
    out.extend_from_slice(&contents.guest_bytes.to_be_bytes());
    out.extend_from_slice(&0u32.to_be_bytes());
    out.extend_from_slice(&(l1_entries as u32).to_be_bytes());
    out.extend_from_slice(&l1_at.to_be_bytes());
    out.extend_from_slice(&refcounts_at.to_be_bytes());
    out.extend_from_slice(&1u32.to_be_bytes());
    out.extend_from_slice(&u32::from(contents.snapshot.is_some()).to_be_bytes());
    out.extend_from_slice(&snapshot_at.to_be_bytes());
    out.extend_from_slice(&[0; 24]);
    // The refcount order (2^4 = 16 bits) and the header length.
    out.extend_from_slice(&4u32.to_be_bytes());
    out.extend_from_slice(&104u32.to_be_bytes());
    out.extend(extensions);
    out.extend_from_slice(name.as_bytes());
    out
}

fn snapshot_entry(
    snapshot: &NewSnapshot,
    vm_state: u64,
    l1_at: u64,
    l1_entries: u64,
    guest_bytes: u64,
) -> Vec<u8> {
    let mut out = vec![];
    out.extend_from_slice(&l1_at.to_be_bytes());
    out.extend_from_slice(&(l1_entries as u32).to_be_bytes());
    out.extend_from_slice(&1u16.to_be_bytes());
    out.extend_from_slice(&(snapshot.name.len() as u16).to_be_bytes());
    // Leave the date and the VM clock zero, because QEMU only displays them.
    out.extend_from_slice(&[0; 16]);
    out.extend_from_slice(&u32::try_from(vm_state).unwrap_or(0).to_be_bytes());
    out.extend_from_slice(&24u32.to_be_bytes());
    out.extend_from_slice(&vm_state.to_be_bytes());
    out.extend_from_slice(&guest_bytes.to_be_bytes());
    out.extend_from_slice(&snapshot.icount.to_be_bytes());
    out.push(b'1');
    out.extend_from_slice(snapshot.name.as_bytes());
    out
}

/// Returns whether an image that starts with these bytes has the magic number of qcow2.
pub(crate) fn is_qcow2(start: &[u8]) -> bool {
    start.starts_with(&MAGIC.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.qcow2");
        let vm_state: Vec<u8> = (0..300_000u32).map(|i| ((i * 7) >> 3) as u8).collect();
        let ones = vec![1u8; CLUSTER];
        let snapshot = NewSnapshot {
            name: "s",
            icount: 77,
            clusters: vec![(3, Some(&ones)), (9000, None), (9001, Some(&ones))],
            vm_state: &vm_state,
        };
        let contents =
            Contents { guest_bytes: 600 << 20, backing: Some(("/b", "raw")), snapshot: Some(snapshot) };
        write(&path, &contents).unwrap();
        let file = File::open(&path).unwrap();
        let image = Qcow2::open(&file).unwrap();
        assert!(image.has_backing && image.guest_bytes == 600 << 20);
        let snapshot = image.snapshot("s").unwrap();
        assert_eq!(image.vm_state(&snapshot).unwrap(), vm_state);
        let clusters = image.clusters(&snapshot).unwrap();
        assert_eq!(clusters.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [3, 9000, 9001]);
        assert_eq!(clusters[1].1, Cluster::Zero);
        let Cluster::At(at) = clusters[2].1 else { panic!("expected a data cluster") };
        assert_eq!(image.cluster(at).unwrap(), ones);
        assert!(image.snapshot("t").is_err());
    }

    #[test]
    fn rejects_damaged_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        for bytes in [vec![], vec![0; 200], [b"QFI\xfb\0\0\0\x09".to_vec(), vec![0; 200]].concat()] {
            std::fs::write(&path, bytes).unwrap();
            assert!(Qcow2::open(&File::open(&path).unwrap()).is_err());
        }
    }
}
