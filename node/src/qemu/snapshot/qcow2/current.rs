//! Reads the current contents of an overlay that QEMU no longer has open, as opposed to those of a snapshot.

use super::{Cluster, L1_BYTES_MAX, OFFSET, Qcow2, SNAPSHOTS_MAX, Snapshot, be32, be64};
use anyhow::{Result, ensure};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;

impl Qcow2<'_> {
    /// Calls `visit` with the index of each allocated cluster of the virtual disk, in ascending order.
    pub fn visit_current_clusters(&self, visit: impl FnMut(u64, Cluster) -> Result<()>) -> Result<()> {
        let l1 = self.table(self.l1_offset, self.l1_entries)?;
        let current = Snapshot { id: String::new(), l1, vm_state_bytes: 0, guest_bytes: self.guest_bytes };
        self.visit_clusters(&current, visit)
    }

    /// Returns whether any cluster of the virtual disk is allocated.
    pub fn has_clusters(&self) -> Result<bool> {
        let mut has_clusters = false;
        self.visit_current_clusters(|_, _| {
            has_clusters = true;
            Ok(())
        })?;
        Ok(has_clusters)
    }

    /// Returns whether QEMU has emptied an image that [`super::write`] created, as it does after a `commit`. QEMU then
    /// moves the refcount table to the second cluster, unless the image has snapshots.
    pub fn was_emptied(&self) -> bool {
        self.refcounts_offset == self.cluster
    }

    /// Returns whether the file has data that no table refers to. QEMU writes a cluster's data at once and its table
    /// entry only at the next flush, so a QEMU that is killed leaves such data.
    pub fn has_unreferenced_data(&self) -> Result<bool> {
        let file_clusters = self.file.metadata()?.len().div_ceil(self.cluster);
        let mut is_referenced = vec![false; usize::try_from(file_clusters)?];
        let mut mark = |offset: u64, bytes: u64| {
            let clusters = offset / self.cluster..offset.saturating_add(bytes).div_ceil(self.cluster);
            (clusters.start..clusters.end.min(file_clusters))
                .for_each(|at| is_referenced[at as usize] = true);
        };
        let mut l1_tables = vec![(self.l1_offset, self.l1_entries)];
        let snapshots = self.snapshot_count;
        let mut at = self.snapshots_offset;
        ensure!(snapshots <= SNAPSHOTS_MAX, "the qcow2 file has too many snapshots ({snapshots})");
        for _ in 0..snapshots {
            let head = self.read(at, 40)?;
            l1_tables.push((be64(&head, 0), be32(&head, 8).into()));
            let id_and_name = u64::from(be32(&head, 12));
            let extra_bytes = u64::from(be32(&head, 36));
            let bytes = (40 + extra_bytes + (id_and_name >> 16) + (id_and_name & 0xffff)).next_multiple_of(8);
            mark(at, bytes);
            at += bytes;
        }
        let mut l2_tables = BTreeSet::new();
        for (offset, entries) in l1_tables {
            mark(offset, entries * 8);
            l2_tables.extend(self.table(offset, entries)?.into_iter().map(|entry| entry & OFFSET));
        }
        l2_tables.remove(&0);
        let pointers = l2_tables
            .into_iter()
            .map(|offset| (offset, 1))
            .chain([(self.refcounts_offset, self.refcounts_clusters)]);
        for (offset, clusters) in pointers {
            mark(offset, clusters * self.cluster);
            self.table(offset, clusters * self.cluster / 8)?
                .into_iter()
                .for_each(|entry| mark(entry & OFFSET, 1));
        }
        // QEMU punches holes where it frees clusters.
        for cluster in (1..file_clusters).filter(|cluster| !is_referenced[*cluster as usize]) {
            if next_data(self.file, cluster * self.cluster)?
                .is_some_and(|data| data / self.cluster == cluster)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the names of all snapshots.
    pub(crate) fn snapshot_names(&self) -> Result<Vec<String>> {
        let mut names = vec![];
        let count = self.snapshot_count;
        let mut at = self.snapshots_offset;
        ensure!(count <= SNAPSHOTS_MAX, "the qcow2 file has too many snapshots ({count})");
        for _ in 0..count {
            let head = self.read(at, 40)?;
            let id_and_name = u64::from(be32(&head, 12));
            let extra_bytes = u64::from(be32(&head, 36));
            let name_at = at + 40 + extra_bytes + (id_and_name >> 16);
            let name_bytes = id_and_name & 0xffff;
            names.push(String::from_utf8_lossy(&self.read(name_at, name_bytes)?).into_owned());
            at = (name_at + name_bytes).next_multiple_of(8);
        }
        Ok(names)
    }

    /// Reads a table of 64-bit entries.
    fn table(&self, offset: u64, entries: u64) -> Result<Vec<u64>> {
        ensure!(entries * 8 <= L1_BYTES_MAX, "a qcow2 table has too many entries ({entries})");
        Ok(self.read(offset, entries * 8)?.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
    }
}

/// Returns the first offset from `offset` onwards that is not in a hole of the file.
pub(crate) fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        result => Ok(Some(result?)),
    }
}
