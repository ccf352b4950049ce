//! Fuzz checks for the inputs of the built-in machine: ELF files, device trees, snapshots and virtqueues.

use super::{Blocks, elf, join, split};
use bytes::Bytes;
use heddle_proto::manifest::{Device, Image, MachineSpec};
use heddle_proto::{AsyncEvent, Hash, QemuEvent};
use heddle_replay_engine::checks::Checks;
use heddle_replay_engine::guest;
use heddle_replay_engine::machine::fdt;
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::ram::{PAGE, Ram};
use heddle_replay_engine::machine::{
    Disk, Exit, FRAME_BYTES_MAX, Machine, MachineVersion, NullHost, RAM_BASE,
};
use heddle_replay_engine::page_patch::{self, GROUP};
use heddle_replay_engine::state::{ControlState, Snapshot, StateTree};
use heddle_replay_engine::warp::Warp;

const DEVICES: [Device; 3] = [Device::Net, Device::Rng, Device::Console];

/// Returns the machine specification of the bundled guest, with every device except the disk.
fn spec() -> MachineSpec {
    MachineSpec { drives: vec![], devices: DEVICES.to_vec(), ..guest::spec() }
}

/// The hart counts of the machines that snapshots are restored into.
const HARTS: [u32; 2] = [1, 3];

/// Returns a machine at power-on with the bundled guest loaded.
fn machine(harts: u32) -> Machine {
    let spec = MachineSpec { harts, ..spec() };
    loader::build(MachineVersion::NEWEST, &spec, &images(guest::LOOM_ELF)).expect("the bundled guest fits")
}

fn images(kernel: &[u8]) -> Images {
    Images { kernel: Some(Bytes::copy_from_slice(kernel)), ..Images::default() }
}

/// Returns the image descriptor of a small file and its three blocks: the data, the hash list and the
/// top-level index.
pub(super) fn image_of(name: &str, bytes: &[u8]) -> (Image, Vec<Vec<u8>>) {
    assert!(bytes.len() <= 64 << 10, "the file must fit in one block");
    let list = Hash::of(bytes).to_vec();
    let top = Hash::of(&list).to_vec();
    let index = Hash::of(&top);
    let image = Image { hash: Hash::of(bytes), bytes: bytes.len() as u64, index, name: name.into() };
    (image, vec![bytes.to_vec(), list, top])
}

/// Minimal firmware that only loops forever. It lets a test load its input as the kernel.
const FIRMWARE: &[u8] = &0x0000_006f_u32.to_le_bytes();
/// The maximum number of instructions to run. It is enough to run the reset vector and the small example
/// program.
const INSTRUCTIONS: u64 = 100;

pub(super) fn check_elf(bytes: &[u8]) -> bool {
    let file = Bytes::copy_from_slice(bytes);
    // Load the input as firmware, followed by a kernel. A file that is not ELF is loaded as a raw image.
    let firmware = Images { bios: Some(file.clone()), ..images(guest::LOOM_ELF) };
    let _ = loader::build(MachineVersion::NEWEST, &spec(), &firmware);
    // Load the input as a kernel after firmware, and also as the initrd, whose address depends on the
    // kernel's entry point.
    let kernel = Images { bios: Some(Bytes::from(FIRMWARE)), initrd: Some(file), ..images(bytes) };
    let _ = loader::build(MachineVersion::NEWEST, &spec(), &kernel);
    assert!(loader::signature(bytes).is_none_or(|results| results.start <= results.end));
    let Ok(mut machine) = loader::build(MachineVersion::NEWEST, &spec(), &images(bytes)) else {
        return false;
    };
    // Also run the guest. The file's symbols give the address of `tohost`, and the machine treats a store to
    // that address as a command.
    while machine.run(INSTRUCTIONS, &mut NullHost) == Exit::Work {}
    let _ = machine.instruction_at(machine.hart().pc);
    true
}

pub(super) fn elf_seeds() -> Vec<Vec<u8>> {
    // The last seed is linked at a higher address, so that firmware fits before it.
    vec![guest::LOOM_ELF.to_vec(), elf::test_at(RAM_BASE), elf::test_at(RAM_BASE + (2 << 20))]
}

/// Checks a device tree file. The machine validates only the header and passes the tree to the guest
/// unchanged.
pub(super) fn check_device_tree(bytes: &[u8]) -> bool {
    let images = Images { dtb: Some(Bytes::copy_from_slice(bytes)), ..images(guest::LOOM_ELF) };
    let built = loader::build(MachineVersion::NEWEST, &spec(), &images);
    let Ok(tree) = loader::device_tree(MachineVersion::NEWEST, &spec(), &images) else {
        assert!(built.is_err(), "`build` accepted a device tree that `device_tree` rejected");
        return false;
    };
    // Bytes after the end of the tree are dropped.
    assert!(bytes.starts_with(&tree));
    assert_eq!(fdt::check(&tree), Ok(&tree[..]));
    built.is_ok()
}

pub(super) fn device_tree_seeds() -> Vec<Vec<u8>> {
    let tree = |harts: u32, append: &str, seed: Option<u64>| {
        let spec = MachineSpec { harts, append: append.into(), seed, ..spec() };
        let images = Images { initrd: Some(Bytes::from_static(&[7; 100])), ..images(guest::LOOM_ELF) };
        loader::device_tree(MachineVersion::NEWEST, &spec, &images).expect("the bundled guest fits")
    };
    vec![tree(1, "", None), [tree(3, "console=ttyS0", Some(7)), vec![0; 64]].concat()]
}

/// The base that a snapshot is relative to.
#[derive(Clone, Copy)]
pub(super) enum SnapshotBase {
    /// No base: the snapshot contains all of RAM.
    Nothing,
    /// The loaded images: the snapshot contains only the pages written since power-on.
    Loaded,
}

/// Runs a few instructions and returns a snapshot and its blocks, root first.
pub(super) fn snapshot_of(harts: u32, over: SnapshotBase) -> (Snapshot, Vec<Vec<u8>>) {
    let mut machine = machine(harts);
    let rest = ControlState { warp: Warp::default(), is_started: false };
    let mut tree = match over {
        SnapshotBase::Loaded => StateTree::new(&mut machine),
        SnapshotBase::Nothing => {
            let ram = Ram::new(machine.ram().len());
            StateTree::new(&mut Machine::new(ram, Hart::new(RAM_BASE), 0, vec![]))
        }
    };
    while machine.run(INSTRUCTIONS, &mut NullHost) == Exit::Work {}
    let snapshot = tree.snapshot(&mut machine, &rest, Checks::default(), 0);
    let blocks = snapshot.blocks.iter().rev().map(|(_, block)| block.plain().unwrap().to_vec()).collect();
    (snapshot, blocks)
}

/// Checks a snapshot. The input is a list of blocks, root first.
pub(super) fn check_snapshot(bytes: &[u8]) -> bool {
    let parts = split(bytes);
    let Some(root) = parts.first().map(|root| Hash::of(root)) else { return false };
    let mut source = Blocks::new(&parts);
    let named = heddle_replay_engine::snapshot_blocks(root, &mut source);
    let taken = HARTS.into_iter().find_map(|harts| {
        let mut machine = machine(harts);
        let mut tree = StateTree::new(&mut machine);
        let restored = tree.restore(&mut machine, root, &mut source).ok()?;
        Some((machine, restored))
    });
    let Some((mut machine, restored)) = taken else { return false };
    assert!(named.is_ok(), "the snapshot was restored, but its blocks cannot be listed");
    // Recompute the digest from the restored RAM.
    assert_eq!(StateTree::new(&mut machine).digest(&mut machine, &restored.control), restored.digest);
    true
}

pub(super) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let over = |over| HARTS.map(|harts| snapshot_of(harts, over).1);
    let blocks = [over(SnapshotBase::Nothing), over(SnapshotBase::Loaded)].concat();
    blocks.iter().map(|blocks| join(blocks.iter().map(Vec::as_slice))).collect()
}

/// Returns one page group of RAM, loaded with a file of ascending bytes.
fn loaded_group() -> Ram {
    let mut ram = Ram::new(GROUP as usize * PAGE);
    let file: Vec<u8> = (0..ram.len()).map(|at| (at / 8) as u8).collect();
    ram.write(0, &file).expect("the file fits in RAM");
    ram.keep_loaded_image(0, Bytes::from(file));
    ram
}

/// Checks the decoding of page patches. The input is a list of patches, which describe how a group of RAM
/// pages differs from the file that was loaded into those pages.
pub(super) fn check_patches(bytes: &[u8]) -> bool {
    let mut ram = loaded_group();
    let Ok(pages) = page_patch::apply(&mut ram, 0, bytes) else { return false };
    let mut again = loaded_group();
    let mut patches = vec![];
    // Pages that differ in most of their bytes are stored whole, not as patches.
    let patched: Vec<u32> =
        pages.into_iter().filter(|page| page_patch::add(&ram, *page, &mut patches)).collect();
    assert_eq!(page_patch::apply(&mut again, 0, &patches).as_ref(), Ok(&patched));
    assert!(patched.iter().all(|page| again.page(*page) == ram.page(*page)));
    true
}

pub(super) fn patches_seeds() -> Vec<Vec<u8>> {
    let changed = |changed: &[(u32, usize)]| {
        let mut ram = loaded_group();
        let mut patches = vec![];
        for (page, words) in changed {
            ram.write(u64::from(*page) * PAGE as u64 + 80, &vec![0xee; words * 8])
                .expect("the write is within RAM");
            assert!(page_patch::add(&ram, *page, &mut patches));
        }
        patches
    };
    vec![changed(&[(0, 1)]), changed(&[(3, 2), (4, 70), (GROUP - 1, 256)])]
}

/// The RAM size of the machine for virtio checks, and the offset at which the input is copied into RAM.
const RAM_BYTES: usize = 2 << 20;
const MEMORY: usize = 0x1_0000;
/// The size of the input's header. The header holds a device number and, for each of two queues, the queue
/// size (u16) and the offsets of the descriptor table, available ring and used ring from [`MEMORY`] (u32
/// each).
const HEAD_BYTES: usize = 1 + 2 * 14;
/// The MMIO base addresses of the disk, network card, entropy device and console.
const REGISTERS: [u64; 4] = [0x1000_1000, 0x1000_8000, 0x1000_7000, 0x1000_6000];
const DRIVER_OK: u64 = 15;

/// Checks a virtio device against an arbitrary driver. The input is the queue configuration, followed by the
/// memory that holds the queues.
pub(super) fn check_virtio(bytes: &[u8]) -> bool {
    let Some((head, memory)) = bytes.split_first_chunk() else { return false };
    let (mut machine, status) = drive(head, memory);
    let (mut again, status_again) = drive(head, memory);
    let same_ram = machine.ram().slice(0, RAM_BYTES) == again.ram().slice(0, RAM_BYTES);
    assert!(same_ram && status == status_again, "the device is not deterministic");
    let frames = machine.take_frames();
    assert!(frames.iter().all(|frame| frame.len() <= FRAME_BYTES_MAX));
    assert_eq!((frames, machine.take_console()), (again.take_frames(), again.take_console()));
    status == DRIVER_OK
}

/// Executes one instruction: the store at offset 0 or the load at offset 4. Returns the last loaded value.
fn execute(machine: &mut Machine, at: u64, register: u64, value: u64) -> u64 {
    machine.hart_mut().pc = RAM_BASE + at;
    machine.hart_mut().x[1] = register;
    machine.hart_mut().x[2] = value;
    let until = machine.icount() + 1;
    while machine.run(until, &mut NullHost) == Exit::Work {}
    machine.hart().x[3]
}

/// Builds a machine with all devices, then initializes one device, notifies it and gives it input. Returns
/// the machine and that device's status register.
fn drive(head: &[u8; HEAD_BYTES], memory: &[u8]) -> (Machine, u64) {
    let mut ram = Ram::new(RAM_BYTES);
    // sw x2, 0(x1); lw x3, 0(x1)
    ram.write(0, &[0x23, 0xa0, 0x20, 0x00, 0x83, 0xa1, 0x00, 0x00]).expect("the code fits in RAM");
    let memory = &memory[..memory.len().min(RAM_BYTES - MEMORY)];
    ram.write(MEMORY as u64, memory).expect("the input was truncated to fit");
    let mut machine = Machine::new(ram, Hart::new(RAM_BASE), 0, vec![Disk::new(Bytes::from(vec![5; 4096]))]);
    DEVICES.into_iter().for_each(|device| machine.plug(device));
    let device = REGISTERS[usize::from(head[0]) % REGISTERS.len()];
    let mut writes = vec![(0x70, 3), (0x24, 1), (0x20, 1), (0x70, 11)];
    for (number, queue) in head[1..].chunks(14).enumerate() {
        let size = u64::from(u16::from_le_bytes([queue[0], queue[1]]));
        writes.extend([(0x30, number as u64), (0x38, size), (0x44, 1)]);
        for (register, at) in [0x80, 0x90, 0xa0].into_iter().zip(queue[2..].chunks(4)) {
            let at = u32::from_le_bytes(at.try_into().expect("chunks of four"));
            let at = RAM_BASE + MEMORY as u64 + u64::from(at);
            writes.extend([(register, at & 0xffff_ffff), (register + 4, at >> 32)]);
        }
    }
    writes.extend([(0x70, DRIVER_OK), (0x50, 0), (0x50, 1)]);
    for (register, value) in writes {
        execute(&mut machine, 0, device + register, value);
    }
    run_async(&mut machine);
    machine.receive(&QemuEvent::Net { filter: 0, flags: 0, data: vec![7; 60] });
    machine.receive(&QemuEvent::CharRead { device: 1, data: vec![7; 20] });
    let status = execute(&mut machine, 4, device + 0x70, 0);
    (machine, status)
}

/// Runs all pending bottom halves, supplies the entropy that they request, and then runs all block
/// completions.
fn run_async(machine: &mut Machine) {
    for id in 0..machine.next_async_id() {
        machine.run_async(&AsyncEvent::BottomHalf { id });
        while let Some(bytes) = machine.entropy_wanted() {
            machine.give_entropy(&vec![7; bytes]);
        }
    }
    for id in 0..machine.next_async_id() {
        machine.run_async(&AsyncEvent::Block { id });
    }
}

/// Returns an input with two queues of eight entries and one descriptor chain each. A chain lists each
/// buffer's length and whether the device may write to it.
fn virtio_seed(device: u8, chains: [&[(u32, bool)]; 2]) -> Vec<u8> {
    const BUFFERS: usize = 0x400;
    let mut head = vec![device];
    let mut memory = vec![0; BUFFERS];
    for (number, chain) in chains.into_iter().enumerate() {
        let at = number * 0x200;
        head.extend(8u16.to_le_bytes());
        for ring in [at, at + 0x80, at + 0xc0] {
            head.extend((ring as u32).to_le_bytes());
        }
        memory[at + 0x82] = u8::from(!chain.is_empty());
        for (i, (len, is_writable)) in chain.iter().enumerate() {
            let address = RAM_BASE + (MEMORY + memory.len()) as u64;
            let flags = u64::from(i + 1 < chain.len()) | u64::from(*is_writable) << 1;
            let word = u64::from(*len) | flags << 32 | (i as u64 + 1) << 48;
            memory[at + i * 16..][..8].copy_from_slice(&address.to_le_bytes());
            memory[at + i * 16 + 8..][..8].copy_from_slice(&word.to_le_bytes());
            memory.resize(memory.len() + *len as usize, 0);
        }
    }
    [head, memory].concat()
}

pub(super) fn virtio_seeds() -> Vec<Vec<u8>> {
    vec![
        virtio_seed(0, [&[(16, false), (512, true), (1, true)], &[]]),
        virtio_seed(1, [&[(12, true), (1518, true)], &[(12, false), (60, false)]]),
        virtio_seed(2, [&[(64, true), (8, true)], &[]]),
        virtio_seed(3, [&[(16, true)], &[(10, false)]]),
    ]
}
