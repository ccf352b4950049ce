//! The guests with which `heddle doctor` tests a QEMU, one for each target architecture.

mod devices;

use bytes::Bytes;
use heddle_replay_engine::guest::{TICK_ARM_ELF, TICK_ARM64_ELF, TICK_ELF, TICK_RISCV_ELF};

/// A self-test guest.
#[derive(Clone, Default)]
pub struct SelfTest {
    /// The contents of the guest's image file.
    pub image: Bytes,
    /// The QEMU arguments that select the board and load the image from a file named `guest`.
    pub arguments: Vec<String>,
    /// The icounts after which the test saves snapshots: one in the middle of the run and one near its end.
    pub snapshot_icounts: [u64; 2],
    /// The number of characters that the guest has printed when it has done its work. The snapshots wait for them.
    pub outputs: usize,
    /// Whether the guest waits for [`TYPED`] after its first character.
    pub waits_for_input: bool,
    /// The physical address and the value of a word that the guest stores once.
    pub store: Option<(u64, u64)>,
}

/// The character that a guest expects as input.
pub const TYPED: u8 = b'x';

const MIPS: &str = "24420001 1000fffe 00000000";
/// The Alpha and HPPA boards accept only ELF firmware. In the hex strings for these boards, the last line is
/// the code, and the lines before it are the ELF header and one program header.
const ALPHA: &str = "\
    7f454c46 02010100 00000000 00000000 02002690 01000000 00000000 00fcffff \
    40000000 00000000 00000000 00000000 00000000 40003800 01000000 00000000 \
    01000000 05000000 78000000 00000000 00000000 00fcffff 00000000 00fcffff \
    08000000 00000000 08000000 00000000 04000000 00000000 \
    01342040 feffffc3";
const HPPA: &str = "\
    7f454c46 01020100 00000000 00000000 0002000f 00000001 f0000000 00000034 \
    00000000 00000000 00340020 00010000 00000000 \
    00000001 00000054 f0000000 f0000000 0000000c 0000000c 00000005 00000004 \
    34210002 e81f1fed 08000240";
const POWER: &str = "38630001 4bfffffc";

/// The minimal guests, which increment a register forever: architecture, image in hex, and QEMU arguments.
/// The code is an add, a branch back, and a no-op if the architecture has delay slots.
const LOOPS: [(&str, &str, &str); 26] = [
    ("alpha", ALPHA, "-M clipper -nodefaults -bios guest"),
    ("avr", "0196 fecf", "-M uno -bios guest"),
    ("cris", "0112 ffe0 b005", "-M axis-dev88 -kernel guest"),
    ("hppa", HPPA, "-M hppa -bios guest"),
    ("loongarch64", "8404c002 ffffff53", "-M virt -m 1G -bios guest"),
    ("m68k", "5280 60fc", "-M mcf5208evb -kernel guest"),
    ("microblaze", "30630001 b800fffc", "-M petalogix-s3adsp1800 -kernel guest"),
    ("microblazeel", "01006330 fcff00b8", "-M petalogix-s3adsp1800 -kernel guest"),
    // A little-endian Malta board byte-swaps its firmware, so all four MIPS targets use the same image.
    ("mips", MIPS, "-M malta -bios guest"),
    ("mipsel", MIPS, "-M malta -bios guest"),
    ("mips64", MIPS, "-M malta -bios guest"),
    ("mips64el", MIPS, "-M malta -bios guest"),
    ("nios2", "44008010 06fe3f00", "-M 10m50-ghrd -device loader,file=guest,addr=0xc8000000,cpu-num=0"),
    ("or1k", "9c630001 03ffffff 15000000", "-M or1k-sim -device loader,file=guest,addr=0x100"),
    ("ppc", POWER, "-M g3beige -device loader,file=guest,addr=0x100000,cpu-num=0"),
    ("ppc64", POWER, "-M g3beige -device loader,file=guest,addr=0x100000,cpu-num=0"),
    ("riscv32", "13051500 6ff0dfff", "-M virt -bios guest"),
    ("rx", "6211 2efe", "-M gdbsim-r5f562n8 -kernel guest"),
    ("s390x", "a71b0001 a7f4fffe", "-M s390-ccw-virtio -bios guest"),
    ("sh4", "0171 fdaf 0900", "-M r2d -kernel guest"),
    ("sh4eb", "7101 affd 0009", "-M r2d -kernel guest"),
    ("sparc", "82006001 10bfffff 01000000", "-M SS-10 -bios guest"),
    ("sparc64", "82006001 10bfffff 01000000", "-M sun4u -device loader,file=guest,addr=0x100000,cpu-num=0"),
    ("tricore", "c211 3cff", "-M KIT_AURIX_TC277_TRB -device loader,file=guest,addr=0x80000000,cpu-num=0"),
    ("xtensa", "22c201 46feff", "-M lx60 -cpu dc233c -device loader,file=guest,addr=0x1000,cpu-num=0"),
    (
        "xtensaeb",
        "222c01 63fff9",
        "-M sim -device loader,file=guest,addr=0x1000 -device loader,addr=0xd0001000,cpu-num=0",
    ),
];

/// The guests with two CPUs. One CPU counts in a variable. The other starts it, waits for the first count, prints a character, and
/// then adds up the values that it reads, so that the final state depends on every switch.
const PAIRS: [(&str, &str, &str); 5] = [
    (
        "x86_64",
        "02b0ad1b 00000100 fe4f51e4 00001000 00001000 00000000 00000000 20001000 c7050080 0000ff06 009166c7 05048000 \
         00ebfac7 05009100 00000000 00c70500 03e0fe00 450c00c7 050003e0 fe08460c 00833d00 91000000 74f766ba f803b02e \
         ee031d00 910000eb f8",
        "-M pc -kernel guest",
    ),
    (
        "aarch64",
        "0408a8d2 e00100b5 0080b8d2 000c0091 210080d2 62ffff10 230080d2 020000d4 810040b9 e1ffff34 0220a1d2 c1058052 \
         410000b9 810040b9 a500010b feffff17 21040011 810000b9 feffff17",
        "-M virt -cpu cortex-a57 -device loader,file=guest,addr=0x40200000,cpu-num=0",
    ),
    (
        "arm",
        "0141a0e3 014584e2 000050e3 0d00001a 3c009fe5 0110a0e3 20204fe2 0130a0e3 700040e1 001094e5 000051e3 fcffff0a \
         0924a0e3 2e10a0e3 001082e5 001094e5 015085e0 fcffffea 011081e2 001084e5 fcffffea 03000084",
        "-M virt -device loader,file=guest,addr=0x40200000,cpu-num=0",
    ),
    ("riscv32", RISCV_PAIR, "-M virt -bios guest"),
    ("riscv64", RISCV_PAIR, "-M virt -bios guest"),
];
const RISCV_PAIR: &str = "\
    17074000 63120502 83250700 e38e05fe 37060010 9305e002 2300b600 83250700 b387b700 6ff09fff 93851500 2320b700 6ff09fff";

impl SelfTest {
    /// Returns the guest with two CPUs for `arch`. Heddle records several CPUs only for the architectures that have one.
    pub fn with_two_cpus(arch: &str) -> Option<SelfTest> {
        let (_, code, board) = PAIRS.iter().find(|(known, ..)| *known == arch)?;
        let image = hex::decode(code.replace(' ', "")).expect("the guest images are valid hex").into();
        let line = format!("{board} -smp 2 -m 16 -icount shift=5 -display none -serial stdio");
        let arguments = line.split(' ').map(String::from).collect();
        Some(SelfTest {
            image,
            arguments,
            snapshot_icounts: [2_000_000, 30_000_000],
            outputs: 1,
            ..SelfTest::default()
        })
    }

    /// Returns the guest for `arch`, if there is one. The x86, Arm and riscv64 guests also handle timer
    /// interrupts and sleep between iterations.
    pub fn for_arch(arch: &str) -> Option<SelfTest> {
        let places = [2_000_000, 5_000_000];
        let (image, line, places) = match arch {
            "x86_64" | "i386" => (TICK_ELF.into(), "-M pc -m 16 -kernel guest", [7_000_000, 10_000_000]),
            "riscv64" => (TICK_RISCV_ELF.into(), "-M virt -m 16 -bios none -kernel guest", places),
            "aarch64" => (TICK_ARM64_ELF.into(), "-M virt -cpu cortex-a57 -m 16 -kernel guest", places),
            "arm" => (TICK_ARM_ELF.into(), "-M virt -m 16 -kernel guest", places),
            _ => {
                let (_, code, line) = LOOPS.iter().find(|(known, ..)| *known == arch)?;
                let image = hex::decode(code.replace(' ', "")).expect("the guest images are valid hex");
                (Bytes::from(image), *line, [2_000_000, 150_000_000])
            }
        };
        let arguments = line.split(' ').chain(["-nographic"]).map(String::from).collect();
        Some(SelfTest { image, arguments, snapshot_icounts: places, ..SelfTest::default() })
    }
}
