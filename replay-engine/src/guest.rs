//! The guest programs that are embedded in the binary.
//!
//! The default guest, `loom`, exercises the features that make deterministic replay difficult.

use crate::machine::loader::Images;
use bytes::Bytes;
use heddle_proto::Hash;
use heddle_proto::manifest::{Image, MachineSpec, Sleep};

/// The ELF file of the default guest. `guest/build` rebuilds it.
pub const LOOM_ELF: &[u8] = include_bytes!("../guest/loom.elf");
/// The self-test guest for QEMU on x86, a multiboot program. `guest/build-tick` rebuilds it.
pub const TICK_ELF: &[u8] = include_bytes!("../guest/tick.elf");
/// The self-test guest for QEMU's riscv64 virt machine.
pub const TICK_RISCV_ELF: &[u8] = include_bytes!("../guest/tick-riscv.elf");
/// The self-test guest for QEMU's aarch64 virt machine.
pub const TICK_ARM64_ELF: &[u8] = include_bytes!("../guest/tick-arm64.elf");
/// The self-test guest for QEMU's arm virt machine.
pub const TICK_ARM_ELF: &[u8] = include_bytes!("../guest/tick-arm.elf");
/// The guest of `heddle bench machine`, a flat image to load at the start of RAM. `guest/bench-start.S`
/// defines the location of its parameters, and `guest/build-bench` rebuilds it.
pub const BENCH_BIN: &[u8] = include_bytes!("../guest/bench.bin");
/// The size of the disk that the default guest reads and writes.
const DISK_BYTES: usize = 1 << 20;

/// Returns the default guest's disk image, which is pseudo-random with a fixed seed.
pub fn disk() -> Vec<u8> {
    let mut rng = crate::rng::SeededRng::new(7);
    (0..DISK_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

/// Returns the default guest's kernel and disk images.
pub fn images() -> Images {
    Images {
        kernel: Some(Bytes::from(LOOM_ELF)),
        drives: vec![Bytes::from(disk()).into()],
        ..Images::default()
    }
}

/// Returns the default guest's machine configuration. It identifies each image by name and hash only, and
/// does not refer to any blocks in the store.
pub fn spec() -> MachineSpec {
    let image = |name: &str, bytes: &[u8]| Image {
        hash: Hash::of(bytes),
        bytes: bytes.len() as u64,
        index: Hash::ZERO,
        name: name.into(),
    };
    MachineSpec {
        harts: 1,
        memory_bytes: 16 << 20,
        shift: 3,
        sleep: Sleep::On,
        bios: None,
        kernel: Some(image("loom.elf", LOOM_ELF)),
        initrd: None,
        dtb: None,
        seed: None,
        append: String::new(),
        drives: vec![image("loom.disk", &disk())],
        devices: vec![],
    }
}

/// Builds a machine that runs a shortened default guest, for tests. The guest runs `rounds` rounds of
/// `passes` compute passes, and a pass takes about 150,000 instructions.
pub fn short(rounds: u64, passes: u64) -> Result<crate::machine::Machine, crate::machine::loader::LoadError> {
    let mut machine =
        crate::machine::loader::build(crate::machine::MachineVersion::NEWEST, &spec(), &images())?;
    machine.hart_mut().x[13] = rounds << 8 | passes;
    Ok(machine)
}
