//! Digests and snapshots of the emulator's state.
//!
//! The state is hashed as a tree of RAM, the disk overlays and one named leaf per device, and the root of
//! that tree is the digest. A snapshot stores the same data, except that it omits the RAM contents that are
//! unchanged since the guest's files were loaded.
//!
//! Those files are already in the store, and would make up a third of the pages that are stored for a Debian boot.

mod leaves;

pub use leaves::leaf_values;

use crate::checks::Checks;
use crate::machine::Machine;
use crate::machine::ram::{PAGE, Ram};
use crate::page_hash::hashes_in;
use crate::page_patch::{self, GROUP};
use crate::page_tree::{BlockSource, PageTree};
use crate::sparse_tree::SparseTree;
use crate::stored::stored;
use crate::warp::Warp;
use bytes::Bytes;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, Position};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Describes the state that a digest covers, which is all of the built-in machine's state. This text is
/// stored in verdicts.
pub const COVERAGE: &str = "ram, disk overlays, harts (registers, floating point, csrs, tlb, reservation) and \
     their turn, clint, plic, uart, rtc, virtio queues and requests in flight, timers, bottom halves, clock, warp";
/// The current format version of [`SnapshotRoot`]. The two preceding versions can also be read, and all
/// others are rejected. The encoding of hart and device state depends on the machine version instead.
const SNAPSHOT_VERSION: u32 = 7;
/// The snapshot version that lacks [`SnapshotRoot::patches`] and stores every changed page whole.
const VERSION_WITHOUT_PATCHES: u32 = 6;
/// The snapshot version that lacks both [`SnapshotRoot::patches`] and [`SnapshotRoot::loaded`], and stores
/// all of RAM.
const VERSION_WITH_FULL_RAM: u32 = 5;

/// The Merkle trees over the pages of RAM and disks, which are updated incrementally for each digest and
/// snapshot.
#[derive(Debug)]
pub struct StateTree {
    ram: PageTree,
    /// The tree of RAM just after the guest's files were loaded.
    loaded: Arc<PageTree>,
    /// The trees for [`SnapshotRoot::ram`] and [`SnapshotRoot::patches`], as of the last snapshot.
    stored: PageTree,
    patches: PageTree,
    /// The current block of patches for each group of pages. It is kept because usually only a few pages of a
    /// group change, so the other pages' patches can be reused.
    patch_blocks: BTreeMap<u32, Bytes>,
    disks: Vec<SparseTree>,
    /// The allocator for the compressed pages of snapshots.
    memory: Slabs,
}

/// The maximum number of pages in RAM (4 GiB). This bounds the work that an untrusted snapshot root can cause.
const PAGES_MAX: u64 = 1 << 20;
/// The maximum number of pages in a disk (4 TiB).
const DISK_PAGES_MAX: u64 = 1 << 30;
/// The maximum number of disks, the same as in a manifest.
const DISKS_MAX: usize = 8;

/// An incremental snapshot, which contains only the blocks that changed since the previous snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The position in the log at which the snapshot was taken.
    pub position: Position,
    /// The digest of the saved state.
    pub digest: Hash,
    /// The hash of the snapshot's root block, through which all its other blocks are found.
    pub root: Hash,
    /// The blocks that are new since the previous snapshot. The root block comes last.
    pub blocks: Vec<(Hash, Block)>,
}

impl Snapshot {
    /// Returns this snapshot with its event index changed to `event`, for use with a log that numbers its
    /// events differently.
    pub fn at_event(mut self, event: u64) -> Snapshot {
        if self.position.event == event {
            return self;
        }
        self.position.event = event;
        let (_, root) = self.blocks.pop().expect("the snapshot has no blocks, not even a root block");
        let root = root.plain().expect("the snapshot's root block is unexpectedly compressed");
        let mut root: SnapshotRoot =
            decode("snapshot root", &root).expect("cannot decode the root block of a new snapshot");
        root.position.event = event;
        let bytes = encode(&root);
        self.root = Hash::of(&bytes);
        self.blocks.push((self.root, Block::Plain(bytes.into())));
        self
    }
}

/// The root block of a snapshot, which holds its position, the roots of its page trees and the encoded device
/// state.
#[derive(Serialize, Deserialize)]
struct SnapshotRoot {
    version: u32,
    position: Position,
    checks: Checks,
    digest: Hash,
    ram_pages: u64,
    /// The root of a tree over the RAM pages that the snapshot stores whole. In this tree, [`Hash::ZERO`]
    /// marks a page that is unchanged or stored as a patch. Such a page is restored from the recording's
    /// files, like the base image of a disk. [`Hash::ZERO`] therefore cannot also mean a page of zeros, so a
    /// loaded page that the guest has zeroed gets an ordinary hash and a block.
    ram: Hash,
    disks: Vec<(u64, Hash)>,
    leaves: Vec<(String, Vec<u8>)>,
    /// The root hash of RAM just after the guest's files were loaded. The blocks of this tree are not stored.
    loaded: Hash,
    /// The root of a tree whose leaves are blocks of patches, one block for each group of pages. A patch
    /// lists the words in which a page differs from the file contents that were loaded into it (see
    /// [`page_patch`]).
    patches: Hash,
}

/// Returns the number of patch groups needed for `pages` pages.
fn groups(pages: usize) -> usize {
    pages.div_ceil(GROUP as usize)
}

fn read_root(root: Hash, source: &mut dyn BlockSource) -> Result<SnapshotRoot, String> {
    let mut bytes = source.blocks(&[root])?.pop().ok_or("the snapshot's root block is missing")?;
    let version: u32 = postcard::take_from_bytes(&bytes).map_err(|_| "cannot decode the version")?.0;
    // Older versions lack only trailing hash fields, which default to `Hash::ZERO`.
    let missing_fields = match version {
        SNAPSHOT_VERSION => 0,
        VERSION_WITHOUT_PATCHES => 1,
        VERSION_WITH_FULL_RAM => 2,
        _ => {
            let known = format!("{VERSION_WITH_FULL_RAM} to {SNAPSHOT_VERSION}");
            return Err(format!("snapshot has version {version}; this build reads versions {known}"));
        }
    };
    bytes.extend([Hash::ZERO.0; 2][..missing_fields].as_flattened());
    decode("snapshot root", &bytes)
}

/// Returns the hashes of all blocks of a snapshot, including its root block.
pub fn snapshot_blocks(root: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>, String> {
    let snapshot = read_root(root, source)?;
    if snapshot.disks.len() > DISKS_MAX {
        return Err(format!("the snapshot has {} disks, but the limit is {DISKS_MAX}", snapshot.disks.len()));
    }
    let mut blocks = vec![root];
    let patches = (groups(snapshot.ram_pages.min(PAGES_MAX) as usize) as u64, snapshot.patches);
    let ram = [(snapshot.ram_pages, snapshot.ram), patches].map(|tree| (tree, PAGES_MAX));
    let disks = snapshot.disks.into_iter().map(|tree| (tree, DISK_PAGES_MAX));
    for ((pages, tree), limit) in ram.into_iter().chain(disks) {
        if pages > limit {
            return Err(format!("the snapshot specifies {pages} pages, but the limit is {limit}"));
        }
        blocks.extend(PageTree::blocks(pages as usize, tree, source)?);
    }
    Ok(blocks)
}

/// The emulator's own state, which is saved in snapshots together with the machine's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ControlState {
    /// The state of the current clock warp.
    pub warp: Warp,
    /// Whether the `Init` checkpoint has run.
    pub is_started: bool,
}

stored!(ControlState { warp, is_started });

impl StateTree {
    /// Builds the trees for a freshly loaded `machine`. Snapshots store only the differences from this state.
    /// Hashes every page that has been written, and clears the machine's dirty pages.
    pub fn new(machine: &mut Machine) -> StateTree {
        let pages = machine.ram.len() / PAGE;
        let mut ram = PageTree::new(pages);
        ram.update(hashes_in(machine.ram.pages(), machine.ram.used_pages()));
        machine.take_dirty();
        ram.clear_changed();
        let disks = machine.drives.iter().map(|d| SparseTree::new(d.disk.blocks())).collect();
        let stored = PageTree::new(pages);
        let patches = PageTree::new(groups(pages));
        let loaded = Arc::new(ram.clone());
        StateTree {
            ram,
            loaded,
            stored,
            patches,
            patch_blocks: BTreeMap::new(),
            disks,
            memory: Slabs::default(),
        }
    }

    /// Returns the digest of the current state. Rehashes only the pages written since the last update.
    pub fn digest(&mut self, machine: &mut Machine, control: &ControlState) -> Hash {
        self.update(machine);
        self.root(&leaves::encoded(machine, control))
    }

    fn update(&mut self, machine: &mut Machine) {
        let dirty = machine.take_dirty();
        self.ram.update(hashes_in(machine.ram.pages(), dirty));
        for (tree, drive) in self.disks.iter_mut().zip(&mut machine.drives) {
            let dirty = drive.disk.take_dirty();
            let hash = |block| drive.disk.overlay_block(block).map_or(Hash::ZERO, Hash::of);
            tree.update(dirty.into_iter().map(|block| (block, hash(block))));
        }
    }

    fn root(&self, leaves: &[(String, Vec<u8>)]) -> Hash {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.ram.root().0);
        self.disks.iter().for_each(|disk| {
            hasher.update(&disk.root().0);
        });
        for (name, bytes) in leaves {
            hasher.update(&(name.len() as u32).to_le_bytes());
            hasher.update(name.as_bytes());
            hasher.update(&Hash::of(bytes).0);
        }
        Hash(*hasher.finalize().as_bytes())
    }

    /// Returns the name and hash of each component of the digest: RAM, the disk overlays and each hart and
    /// device. The RAM and disk hashes are those of the last digest or snapshot.
    pub fn leaf_hashes(&self, machine: &Machine, control: &ControlState) -> Vec<(String, Hash)> {
        let disks = self.disks.iter().enumerate().map(|(i, disk)| (format!("disk-{i}"), disk.root()));
        let named =
            leaves::encoded(machine, control).into_iter().map(|(name, bytes)| (name, Hash::of(&bytes)));
        std::iter::once(("ram".to_string(), self.ram.root())).chain(disks).chain(named).collect()
    }

    /// Takes a snapshot of the current state. The guest cannot observe this.
    pub fn snapshot(
        &mut self,
        machine: &mut Machine,
        control: &ControlState,
        checks: Checks,
        event: u64,
    ) -> Snapshot {
        self.update(machine);
        let mut leaves = leaves::encoded(machine, control);
        let digest = self.root(&leaves);
        leaves.extend(leaves::chaos(machine));
        let position = Position { icount: machine.icount, event };
        let patches = self.update_stored(&machine.ram);
        let (pages, nodes) = self.stored.take_changed();
        // Store each distinct page only once. Guest kernels fill freed memory with one byte value, so
        // hundreds of pages can be identical.
        let mut known = HashSet::with_capacity(pages.len());
        let new = pages.into_iter().map(|page| (self.stored.page(page), page));
        let new: Vec<(Hash, u32)> =
            new.filter(|(hash, _)| *hash != Hash::ZERO && known.insert(*hash)).collect();
        // Compress the pages directly from guest RAM. Copying them first would triple the memory use. The
        // copies would also have left the CPU cache by the time the compressor read them.
        let pages = new.iter().map(|(_, page)| machine.ram.page(*page).as_slice());
        let pages = Block::compressed(pages, &mut self.memory);
        let mut blocks: Vec<(Hash, Block)> = new.iter().map(|(hash, _)| *hash).zip(pages).collect();
        let plain = |(hash, bytes): (Hash, Bytes)| (hash, Block::Plain(bytes));
        blocks.extend(nodes.into_iter().map(plain));
        blocks.extend(patches.into_iter().map(plain));
        blocks.extend(self.patches.take_changed().1.into_iter().map(plain));
        for (tree, drive) in self.disks.iter_mut().zip(&machine.drives) {
            let (pages, nodes) = tree.take_changed();
            let bytes = pages.iter().map(|page| {
                drive.disk.overlay_block(*page).expect("a changed block is missing from the overlay")
            });
            let packed = Block::compressed(bytes, &mut self.memory);
            blocks.extend(pages.iter().map(|page| tree.page(*page)).zip(packed));
            blocks.extend(nodes.into_iter().map(plain));
        }
        let root = SnapshotRoot {
            version: SNAPSHOT_VERSION,
            position,
            checks,
            digest,
            ram_pages: (machine.ram.len() / PAGE) as u64,
            ram: self.stored.root(),
            disks: machine
                .drives
                .iter()
                .zip(&self.disks)
                .map(|(drive, tree)| (drive.disk.blocks() as u64, tree.root()))
                .collect(),
            leaves,
            loaded: self.loaded.root(),
            patches: self.patches.root(),
        };
        let bytes = encode(&root);
        let root = Hash::of(&bytes);
        blocks.push((root, Block::Plain(bytes.into())));
        Snapshot { position, digest, root, blocks }
    }

    /// Updates the two trees that a snapshot stores, one for whole pages and one for page patches. Returns
    /// the patch blocks that changed.
    fn update_stored(&mut self, ram: &Ram) -> Vec<(Hash, Bytes)> {
        let zeros = Hash::of(&[0; PAGE]);
        let mut stored = vec![];
        let mut groups = vec![];
        let mut blocks = vec![];
        for changed in self.ram.take_changed_pages().chunk_by(|a, b| a / GROUP == b / GROUP) {
            let group = changed[0] / GROUP;
            let old = self.patch_blocks.remove(&group).unwrap_or_default();
            let mut patches = Vec::with_capacity(old.len());
            let mut old = &old[..];
            for page in changed {
                old = page_patch::copy_before(old, *page, &mut patches);
                let hash = match (self.ram.page(*page), self.loaded.page(*page)) {
                    (current, loaded) if current == loaded => Hash::ZERO,
                    // All zeroed pages share one block.
                    (Hash::ZERO, _) => zeros,
                    // No file was loaded into this page, so there is no base for a patch.
                    (current, Hash::ZERO) => current,
                    _ if page_patch::add(ram, *page, &mut patches) => Hash::ZERO,
                    (current, _) => current,
                };
                stored.push((*page, hash));
            }
            patches.extend_from_slice(old);
            let hash = if patches.is_empty() { Hash::ZERO } else { Hash::of(&patches) };
            groups.push((group, hash));
            if hash != Hash::ZERO {
                let patches = Bytes::from(patches);
                self.patch_blocks.insert(group, patches.clone());
                if hash != self.patches.page(group) {
                    blocks.push((hash, patches));
                }
            }
        }
        self.stored.update(stored);
        self.patches.update(groups);
        blocks
    }

    /// Restores a snapshot into `machine`. The machine must be freshly loaded from the recording's manifest,
    /// and this tree must have been built for it. After an error, the caller must discard both the machine
    /// and the tree.
    pub fn restore(
        &mut self,
        machine: &mut Machine,
        root: Hash,
        source: &mut dyn BlockSource,
    ) -> Result<Restored, String> {
        let snapshot = read_root(root, source)?;
        let disks_agree = snapshot.disks.len() == machine.drives.len()
            && snapshot.disks.iter().zip(&machine.drives).all(|((n, _), d)| *n == d.disk.blocks() as u64);
        if snapshot.ram_pages != (machine.ram.len() / PAGE) as u64 || !disks_agree {
            return Err("the snapshot's RAM size or disks do not match the manifest".into());
        }
        let bytes = machine.ram.len();
        let pages = machine.ram.len() / PAGE;
        if snapshot.loaded == Hash::ZERO {
            // Free the old RAM first, because the host may not have enough memory for both.
            machine.ram = Ram::new(0);
            machine.ram = Ram::allocate(bytes)
                .ok_or_else(|| format!("cannot allocate {bytes} bytes of memory for the guest's RAM"))?;
            self.ram = PageTree::new(pages);
            self.loaded = Arc::new(self.ram.clone());
        } else if snapshot.loaded != self.loaded.root() {
            let cause = "the guest's files, its device tree or their layout in RAM differ";
            return Err(format!("the snapshot is based on different initial RAM contents: {cause}"));
        } else if !machine.ram.dirty().is_empty() || self.ram.root() != snapshot.loaded {
            return Err("cannot restore a snapshot into a machine that has already run".into());
        }
        self.stored = PageTree::restore(pages, snapshot.ram, source, |page, bytes| {
            let at = u64::from(page) * PAGE as u64;
            let whole = bytes.len() == PAGE;
            whole
                .then(|| machine.ram.write(at, bytes))
                .flatten()
                .ok_or("a RAM page in the snapshot has the wrong size".into())
        })?;
        let mut patched = vec![];
        let patch_blocks = &mut self.patch_blocks;
        patch_blocks.clear();
        self.patches = PageTree::restore(groups(pages), snapshot.patches, source, |group, bytes| {
            patched.extend(page_patch::apply(&mut machine.ram, group, bytes)?);
            patch_blocks.insert(group, Bytes::copy_from_slice(bytes));
            Ok(())
        })?;
        let patched = hashes_in(machine.ram.pages(), patched);
        let zeros = Hash::of(&[0; PAGE]);
        let whole = (0..pages as u32).filter_map(|page| match self.stored.page(page) {
            Hash::ZERO => None,
            hash => Some((page, if hash == zeros { Hash::ZERO } else { hash })),
        });
        self.ram.update(whole.chain(patched));
        self.ram.clear_changed();
        machine.take_dirty();
        // RAM reports each write that overwrites decoded code. Discard the reports that restoring the pages
        // has caused, because the guest did not make those writes.
        machine.ram.take_stale_code();
        let mut disks = vec![];
        for ((blocks, root), drive) in snapshot.disks.iter().zip(&mut machine.drives) {
            disks.push(SparseTree::restore(*blocks as usize, *root, source, |block, bytes| {
                let bytes =
                    bytes.try_into().map_err(|_| "a disk block in the snapshot has the wrong size")?;
                drive.disk.restore_block(block, bytes);
                Ok(())
            })?);
        }
        let shift = machine.clock.shift;
        let count = machine.hart_count();
        let is_hart = |name: &str| name == "hart" || name.starts_with("hart-");
        let harts = snapshot.leaves.iter().filter(|(name, _)| is_hart(name)).count();
        if harts != count {
            return Err(format!("the snapshot's hart count is {harts}, but the manifest's is {count}"));
        }
        let control = leaves::restore(machine, &snapshot.leaves)?;
        let halves_agree = machine.bottom_halves.iter().all(|half| machine.has_queue(half));
        // A kick is the iothread's request to reread the interrupt lines. Only the current hart handles
        // kicks, so a snapshot in which another hart has a pending kick is invalid.
        let parked_kicks = machine.all_harts().filter(|hart| hart.kick_pending).count();
        let fits = machine.clock.shift == shift
            && machine.icount == snapshot.position.icount
            && machine.clint.is_valid(count)
            && machine.plic.is_valid(count)
            && parked_kicks == usize::from(machine.hart.kick_pending)
            && halves_agree;
        if !fits {
            return Err(
                "the snapshot's device state does not match the machine in the recording's manifest".into()
            );
        }
        machine.rebuild_derived_state();
        self.disks = disks;
        if self.root(&leaves::encoded(machine, &control)) != snapshot.digest {
            return Err("the restored state does not match the snapshot's digest".into());
        }
        Ok(Restored {
            control,
            checks: snapshot.checks,
            position: snapshot.position,
            digest: snapshot.digest,
        })
    }

    /// Returns the RAM pages that differ between two states of `pages` pages, as of their last digests.
    pub(crate) fn differing_pages(&self, other: &StateTree, pages: usize) -> Vec<u32> {
        (0..pages as u32).filter(|page| self.ram.page(*page) != other.ram.page(*page)).collect()
    }

    /// Lists the RAM pages, disk blocks, harts and devices that differ between two states.
    pub fn differences(
        &self,
        other: &StateTree,
        machines: [&Machine; 2],
        controls: [&ControlState; 2],
    ) -> Vec<String> {
        let mut out = vec![];
        for page in self.differing_pages(other, machines[0].ram.len() / PAGE) {
            out.push(format!("page {:#x}", crate::machine::RAM_BASE + u64::from(page) * PAGE as u64));
        }
        for (i, (a, b)) in self.disks.iter().zip(&other.disks).enumerate() {
            for block in a.differing_pages(b) {
                out.push(format!("disk {i} block {block}"));
            }
        }
        let a = leaves::encoded(machines[0], controls[0]);
        let b = leaves::encoded(machines[1], controls[1]);
        let [hart, other] = machines.map(|machine| &machine.hart);
        let registers_equal = hart.x == other.x && hart.pc == other.pc && hart.f == other.f;
        let is_same_hart = machines[0].current_hart() == machines[1].current_hart();
        let current = leaves::hart_leaf_name(machines[0].hart_count(), machines[0].current_hart());
        for ((name, _), _) in a.iter().zip(&b).filter(|(a, b)| a.1 != b.1) {
            if is_same_hart && *name == current {
                // If the current hart's registers differ, the caller lists them with their values. So report
                // this hart only if its registers are equal and some other part of its state differs.
                if registers_equal {
                    out.push(format!("{name} (csrs, tlb or reservation)"));
                }
            } else if name.starts_with("hart") {
                out.push(format!("{name} (registers, csrs, tlb or reservation)"));
            } else if name == "turn" {
                out.push(name.clone());
            } else {
                out.push(format!("device {name}"));
            }
        }
        out
    }
}

/// The state that [`StateTree::restore`] returns in addition to updating the machine.
pub struct Restored {
    /// The emulator state that does not belong to the machine.
    pub control: ControlState,
    /// The checksums of the execution up to the snapshot.
    pub checks: Checks,
    /// The snapshot's position in the log.
    pub position: Position,
    /// The state's digest.
    pub digest: Hash,
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("cannot encode a value into memory")
}

fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, String> {
    postcard::from_bytes(bytes).map_err(|_| format!("cannot decode {name}"))
}
