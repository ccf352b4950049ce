//! Tests which pages a snapshot stores, and which pages a restore takes from the loaded images.

use bytes::Bytes;
use heddle_proto::{Block, Hash};
use heddle_replay_engine::Snapshot;
use heddle_replay_engine::checks::Checks;
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::ram::{PAGE, Ram};
use heddle_replay_engine::machine::{Exit, Machine, NullHost, RAM_BASE};
use heddle_replay_engine::page_tree::Blocks;
use heddle_replay_engine::snapshot_blocks;
use heddle_replay_engine::state::{ControlState, Restored, StateTree};
use heddle_replay_engine::warp::Warp;

const RAM_BYTES: usize = 2 << 20;
/// The pages that hold the loaded file. They follow the code page.
const FILE: std::ops::Range<u64> = 1..300;
/// The file page that the guest modifies, the file page that it zeroes, and a page outside the file that it
/// writes.
const CHANGED: u64 = 200;
const ZEROED: u64 = CHANGED + 1;
const NEW: u64 = 400;

/// Returns RAM with the code and a loaded file whose pages are filled with `fill`.
fn ram(fill: u8) -> Ram {
    // sd x3, 0(x1); sd x0, 0(x2); sd x3, 0(x4); sd x5, 0(x4)
    let code = [0x0030_b023_u32, 0x0001_3023, 0x0032_3023, 0x0052_3023];
    let mut ram = Ram::new(RAM_BYTES);
    let bytes: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    ram.write(0, &bytes).unwrap();
    let mut file = vec![];
    for page in FILE {
        // Make each page distinct. In the page that the guest zeroes, only the first word is non-zero.
        let mut bytes = [fill; PAGE];
        bytes[8..10].copy_from_slice(&(page as u16).to_le_bytes());
        if page == ZEROED {
            bytes[8..].fill(0);
        }
        file.extend(bytes);
    }
    // Register the file as two images that share a page, as ELF segments may.
    let from = FILE.start * PAGE as u64;
    let middle = (CHANGED - FILE.start) as usize * PAGE + 100;
    ram.write(from, &file).unwrap();
    ram.keep_loaded_image(from, Bytes::copy_from_slice(&file[..middle]));
    ram.keep_loaded_image(from + middle as u64, Bytes::copy_from_slice(&file[middle..]));
    ram
}

fn machine(fill: u8) -> Machine {
    machine_with(ram(fill))
}

fn machine_with(ram: Ram) -> Machine {
    let mut hart = Hart::new(RAM_BASE);
    hart.pmp.set_address(15, u64::MAX);
    hart.pmp.set_configs(8, 0x1f << 56);
    hart.x[3] = 77;
    hart.x[5] = 78;
    for (register, page) in [(1, CHANGED), (2, ZEROED), (4, NEW)] {
        hart.x[register] = RAM_BASE + page * PAGE as u64;
    }
    Machine::new(ram, hart, 0, vec![])
}

/// Like [`machine`], but RAM has no record of the loaded images, so snapshots cannot use patches.
fn machine_without_images(fill: u8) -> Machine {
    let mut written = Ram::new(RAM_BYTES);
    written.write(0, ram(fill).slice(0, RAM_BYTES).unwrap()).unwrap();
    machine_with(written)
}

fn run_to(machine: &mut Machine, icount: u64) {
    while machine.run(icount, &mut NullHost) == Exit::Work {}
    assert_eq!(machine.icount(), icount);
}

fn control_state() -> ControlState {
    ControlState { warp: Warp::default(), is_started: true }
}

fn snapshot(tree: &mut StateTree, machine: &mut Machine, blocks: &mut Blocks) -> Snapshot {
    let snapshot = tree.snapshot(machine, &control_state(), Checks::default(), 0);
    blocks.extend(snapshot.blocks.iter().cloned());
    snapshot
}

fn root_of(snapshot: &Snapshot) -> Bytes {
    snapshot.blocks.last().unwrap().1.plain().unwrap()
}

fn restore(machine: &mut Machine, root: Hash, blocks: &mut Blocks) -> Result<(StateTree, Restored), String> {
    let mut tree = StateTree::new(machine);
    let restored = tree.restore(machine, root, blocks)?;
    Ok((tree, restored))
}

#[test]
fn snapshot_stores_only_changes_since_load() {
    let mut blocks = Blocks::default();
    let mut guest = machine(9);
    let mut tree = StateTree::new(&mut guest);
    let at_power_on = snapshot(&mut tree, &mut guest, &mut blocks);
    assert_eq!(at_power_on.blocks.len(), 1, "the snapshot at power-on has more than its root block");
    run_to(&mut guest, 2);
    let first = snapshot(&mut tree, &mut guest, &mut blocks);
    let page = |page: u64| guest.ram().slice(page * PAGE as u64, PAGE).unwrap();
    assert!(page(ZEROED).iter().all(|byte| *byte == 0));
    // The modified page is stored as a patch. The patch holds the page's index within its group of 32 pages,
    // a bitmap of the changed words, and the one changed word.
    let changed = [&[CHANGED as u8 % 32, 1][..], &[0; 63], &page(CHANGED)[..8]].concat();
    let count =
        |bytes: &[u8]| first.blocks.iter().filter(|(_, block)| block.plain().unwrap() == bytes).count();
    assert_eq!((count(&changed), count(page(ZEROED))), (1, 1));
    assert_eq!((count(page(CHANGED - 1)), count(page(CHANGED))), (0, 0));
    // The blocks are the zeroed page, the patches, two tree nodes, their parent and the root.
    assert_eq!(first.blocks.len(), 6);
    let named = snapshot_blocks(first.root, &mut blocks).unwrap();
    assert!(first.blocks.iter().all(|(hash, _)| named.contains(hash)));
    assert_eq!(named.len(), first.blocks.len());

    // Restoring into a freshly loaded machine gives the same state and the same later snapshots.
    let mut other = machine(9);
    let (mut other_tree, restored) = restore(&mut other, first.root, &mut blocks).unwrap();
    assert_eq!(restored.digest, first.digest);
    assert!(other.ram().slice(0, RAM_BYTES) == guest.ram().slice(0, RAM_BYTES));
    for icount in [3, 4] {
        run_to(&mut guest, icount);
        run_to(&mut other, icount);
        let recorded = snapshot(&mut tree, &mut guest, &mut blocks);
        let replayed = other_tree.snapshot(&mut other, &control_state(), Checks::default(), 0);
        assert_eq!((recorded.digest, recorded.root), (replayed.digest, replayed.root));
        assert_eq!(recorded.blocks, replayed.blocks);
        // The blocks are the changed page, the two tree nodes above that page, and the root.
        assert_eq!(recorded.blocks.len(), 4);
    }
    // Restore the power-on snapshot, which refers to no pages.
    let mut other = machine(9);
    restore(&mut other, at_power_on.root, &mut blocks).unwrap();
    assert!(other.ram().slice(0, RAM_BYTES) == ram(9).slice(0, RAM_BYTES));
}

#[test]
fn rejects_snapshot_of_different_images() {
    let mut blocks = Blocks::default();
    let mut guest = machine(9);
    let mut tree = StateTree::new(&mut guest);
    run_to(&mut guest, 2);
    let snapshot = snapshot(&mut tree, &mut guest, &mut blocks);
    let error = restore(&mut machine(8), snapshot.root, &mut blocks).err().unwrap();
    assert!(error.starts_with("the snapshot is based on different initial RAM contents: "), "{error}");
}

#[test]
fn rejects_restore_into_machine_that_has_run() {
    let mut blocks = Blocks::default();
    let mut guest = machine(9);
    let mut tree = StateTree::new(&mut guest);
    let at_power_on = snapshot(&mut tree, &mut guest, &mut blocks);
    for is_known in [false, true] {
        let mut other = machine(9);
        let mut tree = StateTree::new(&mut other);
        run_to(&mut other, 1);
        if is_known {
            tree.digest(&mut other, &control_state());
        }
        let error = tree.restore(&mut other, at_power_on.root, &mut blocks).err().unwrap();
        assert_eq!(error, "cannot restore a snapshot into a machine that has already run");
    }
}

#[test]
fn zeroed_file_pages_share_one_block() {
    let mut blocks = Blocks::default();
    let mut loaded = machine(9);
    // Simulate a guest that has zeroed all loaded pages.
    let mut ram = Ram::new(RAM_BYTES);
    for page in 0..FILE.end {
        ram.write(page * PAGE as u64, &[0; PAGE]).unwrap();
    }
    let mut zeroed = Machine::new(ram, Hart::new(RAM_BASE), 0, vec![]);
    let snapshot = snapshot(&mut StateTree::new(&mut loaded), &mut zeroed, &mut blocks);
    let zeros = Hash::of(&[0; PAGE]);
    assert_eq!(snapshot.blocks.iter().filter(|(hash, _)| *hash == zeros).count(), 1);
}

/// Snapshot formats up to version 6 store whole pages instead of patches.
#[test]
fn restores_version_6_snapshot_without_patches() {
    let mut blocks = Blocks::default();
    let mut guest = machine_without_images(9);
    let mut tree = StateTree::new(&mut guest);
    run_to(&mut guest, 2);
    let whole = snapshot(&mut tree, &mut guest, &mut blocks);
    let changed = guest.ram().slice(CHANGED * PAGE as u64, PAGE).unwrap();
    assert!(whole.blocks.iter().any(|(_, block)| block.plain().unwrap() == changed));
    let root = root_of(&whole);
    let (old, patches) = root.split_at(root.len() - 32);
    assert!(patches.iter().all(|byte| *byte == 0), "the snapshot has page patches");
    let old = [&[6], &old[1..]].concat();
    let hash = Hash::of(&old);
    blocks.insert(hash, Block::Plain(old.into()));
    let mut other = machine(9);
    let (mut tree, restored) = restore(&mut other, hash, &mut blocks).unwrap();
    assert_eq!(restored.digest, whole.digest);
    // Later snapshots use the current format, so a newly changed page is stored as a patch.
    other.hart_mut().x[4] = RAM_BASE + (CHANGED + 2) * PAGE as u64;
    run_to(&mut other, 4);
    let next = snapshot(&mut tree, &mut other, &mut blocks);
    let named = snapshot_blocks(next.root, &mut blocks).unwrap();
    let is_whole = |page: u64| {
        let bytes = other.ram().slice(page * PAGE as u64, PAGE).unwrap();
        named.contains(&Hash::of(bytes))
    };
    assert_eq!((is_whole(CHANGED), is_whole(CHANGED + 2)), (true, false));
    let (_, again) = restore(&mut machine(9), next.root, &mut blocks).unwrap();
    assert_eq!(again.digest, next.digest);
}

/// Snapshot formats up to version 5 contain all of RAM.
#[test]
fn restores_version_5_snapshot_with_all_of_ram() {
    let mut blocks = Blocks::default();
    let mut guest = machine(9);
    run_to(&mut guest, 3);
    let mut empty = Machine::new(Ram::new(RAM_BYTES), Hart::new(RAM_BASE), 0, vec![]);
    let now = snapshot(&mut StateTree::new(&mut empty), &mut guest, &mut blocks);
    assert!(now.blocks.len() > FILE.end as usize, "the snapshot does not contain all of RAM");
    let root = root_of(&now);
    let (old, loaded) = root.split_at(root.len() - 64);
    assert!(loaded.iter().all(|byte| *byte == 0), "the snapshot refers to a base image");
    let with_version = |version: u8| [&[version], &old[1..]].concat();
    for (version, expected_error) in
        [(5, None), (4, Some("snapshot has version 4; this build reads versions 5 to 7"))]
    {
        let root = with_version(version);
        let hash = Hash::of(&root);
        blocks.insert(hash, Block::Plain(root.into()));
        // The restore must overwrite all of RAM, whichever images were loaded.
        for fill in [9, 8] {
            let mut other = machine(fill);
            match restore(&mut other, hash, &mut blocks) {
                Ok((mut tree, restored)) => {
                    assert_eq!((expected_error, restored.digest), (None, now.digest));
                    assert!(other.ram().slice(0, RAM_BYTES) == guest.ram().slice(0, RAM_BYTES));
                    // Later snapshots are also independent of the loaded images.
                    run_to(&mut other, 4);
                    let next = snapshot(&mut tree, &mut other, &mut blocks);
                    let (_, again) = restore(&mut machine(7), next.root, &mut blocks).unwrap();
                    assert_eq!(again.digest, next.digest);
                }
                Err(error) => assert_eq!(expected_error, Some(&error[..])),
            }
        }
    }
}
