//! The guests with which `heddle doctor` tests 9p and NVMe.
//!
//! One driver serves all architectures, because it is a list of steps that a few instructions carry out. Each step is an
//! address and a value of 32 bits. An even address stores the value, an odd one waits until the word below it has that
//! value, and the address 0 ends the list. The guest then prints a character and spins.

use super::SelfTest;
use std::path::Path;

/// The offset of the steps in the guest's image.
const STEPS_AT: usize = 0x100;
const IMAGE_BYTES: usize = 4096;
/// The offset of the configuration space of PCI slot 5.
const SLOT: u32 = 5 << 15;

struct Board {
    /// The code that carries out the steps, in hex.
    code: &'static str,
    arguments: &'static str,
    /// The addresses of unused RAM, of PCI's configuration space, and of an unused part of PCI's memory window.
    ram: u32,
    pci: u32,
    registers: u32,
    /// The data register of the serial port. The PC's code prints by itself, because its port is not in memory.
    uart: Option<u32>,
}

/// The code starts with a multiboot header.
const PC: Board = Board {
    code: "02b0ad1b 00000100 fe4f51e4 00001000 00001000 00000000 00000000 20001000 be000110 00ad92ad 85d27410 \
           0fbaf200 72028902 73ef3902 75fcebe9 66baf803 ee90ebfd",
    arguments: "-M q35 -kernel guest",
    ram: 0x20_0000,
    pci: 0xb000_0000,
    registers: 0xd000_0000,
    uart: None,
};
const ARM64: Board = Board {
    code: "00080010 0108c128 01010034 61000037 220000b9 fcffff17 23f05fb8 7f00026b c1ffff54 f8ffff17 1f2003d5 ffffff17",
    arguments: "-M virt,highmem=off -cpu cortex-a57 -device loader,file=guest,addr=0x40200000,cpu-num=0",
    ram: 0x4040_0000,
    pci: 0x3f00_0000,
    registers: 0x1000_0000,
    uart: Some(0x0900_0000),
};
const ARM: Board = Board {
    code: "f8008fe2 0600b0e8 000051e3 0600000a 010011e3 00208105 f9ffff0a 013011e5 020053e1 fcffff1a f5ffffea \
           00f020e3 fdffffea",
    arguments: "-M virt,highmem=off -device loader,file=guest,addr=0x40200000,cpu-num=0",
    ..ARM64
};
const RISCV64: Board = Board {
    code: "17050000 83650510 03264510 13058500 63800502 93f61500 63960600 23a0c500 6ff05ffe 83a6f5ff e39ec6fe \
           6ff09ffd 13000000 6ff0dfff",
    arguments: "-M virt -bios guest",
    ram: 0x8040_0000,
    pci: 0x3000_0000,
    registers: 0x4000_0000,
    uart: Some(0x1000_0000),
};
const RISCV32: Board = Board {
    code: "17050000 83250510 03264510 13058500 63800502 93f61500 63960600 23a0c500 6ff05ffe 83a6f5ff e39ec6fe \
           6ff09ffd 13000000 6ff0dfff",
    ..RISCV64
};

/// A list of steps.
#[derive(Default)]
struct Steps(Vec<u32>);

impl Steps {
    /// Stores consecutive words.
    fn store(&mut self, address: u32, words: &[u32]) {
        self.0.extend((address..).step_by(4).zip(words).flat_map(|(address, word)| [address, *word]));
    }

    fn wait(&mut self, address: u32, value: u32) {
        self.0.extend([address + 1, value]);
    }

    /// Puts the device's registers at `board.registers`, by means of the base address at offset `base`.
    fn enable_device(&mut self, board: &Board, base: u32) {
        self.store(board.pci + SLOT + base, &[board.registers, 0]);
        self.store(board.pci + SLOT + 4, &[6]);
    }
}

impl SelfTest {
    /// Returns the guest that uses the device `9p` or `nvme`, if there is one for `arch`. It shares the directory `dir`,
    /// and uses its own image as a disk.
    pub fn for_device(arch: &str, device: &str, dir: &Path) -> Option<SelfTest> {
        let board = match arch {
            "x86_64" | "i386" => PC,
            "aarch64" => ARM64,
            "arm" => ARM,
            "riscv64" => RISCV64,
            "riscv32" => RISCV32,
            _ => return None,
        };
        let dir = crate::qemu::process::option_value(dir);
        let (mut steps, options) = match device {
            "9p" => (
                mount_folder(&board),
                [
                    "-fsdev",
                    &format!("local,id=d,security_model=none,readonly=on,path={dir}"),
                    "-device",
                    "virtio-9p-pci,fsdev=d,mount_tag=d,addr=5",
                ]
                .map(String::from),
            ),
            _ => (
                read_disk(&board),
                ["-drive", "file=guest,format=raw,if=none,id=d", "-device", "nvme,drive=d,serial=1,addr=5"]
                    .map(String::from),
            ),
        };
        board.uart.into_iter().for_each(|uart| steps.store(uart, &[b'.'.into()]));
        let mut image = hex::decode(board.code.replace(' ', "")).expect("the guest images are valid hex");
        image.resize(STEPS_AT, 0);
        image.extend(steps.0.iter().flat_map(|word| word.to_le_bytes()));
        image.resize(IMAGE_BYTES, 0);
        // With a high shift, a guest that polls soon lets QEMU's main loop complete its disk requests.
        let line = format!("{} -m 32 -icount shift=10 -display none -serial stdio", board.arguments);
        let arguments = line.split(' ').map(String::from).chain(options).collect();
        Some(SelfTest { image: image.into(), arguments, snapshot_icounts: [0, 0], ends_with_output: true })
    }
}

/// Sets up the device's queue, and sends `Tversion` and `Tattach`.
fn mount_folder(board: &Board) -> Steps {
    let [descriptors, available, used, request, reply] = [0, 1, 2, 3, 4].map(|page| board.ram + page * 4096);
    let mut steps = Steps::default();
    steps.enable_device(board, 0x20);
    steps.store(board.registers + 0x18, &[128]);
    steps.store(board.registers + 0x20, &[descriptors, 0, available, 0, used, 0]);
    steps.store(board.registers + 0x1c, &[1]);
    steps.store(board.registers + 0x14, &[7]);
    steps.store(descriptors, &[request, 0, 24, 0x1_0001, reply, 0, 4096, 2]);
    // Each message is followed by the second word of its reply.
    let messages = [
        (b"\x15\0\0\0\x64\0\0\0\0\x01\0\x08\09P2000.L\0\0\0", 0x65),
        (b"\x17\0\0\0\x68\0\0\0\0\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0", 0x8000_0069),
    ];
    for (count, (message, answer)) in (1..).zip(messages) {
        steps.store(request, &Vec::from_iter(message.as_chunks().0.iter().copied().map(u32::from_le_bytes)));
        steps.store(available, &[count << 16]);
        steps.store(board.registers + 0x3000, &[0]);
        steps.wait(reply + 4, answer);
    }
    steps
}

/// Resets the controller, creates a pair of queues, reads a sector, and shuts the controller down.
fn read_disk(board: &Board) -> Steps {
    const ENABLED: u32 = 0x46_0001;
    const SUCCESS: u32 = 0x1_0000;
    let [admin, admin_done, queue, queue_done, data] = [0, 1, 2, 3, 4].map(|page| board.ram + page * 4096);
    let mut steps = Steps::default();
    steps.enable_device(board, 0x10);
    steps.store(board.registers + 0x14, &[0]);
    steps.store(board.registers + 0x24, &[0x3_0003, admin, 0, admin_done, 0]);
    steps.store(board.registers + 0x14, &[ENABLED]);
    steps.store(admin, &[5, 0, 0, 0, 0, 0, queue_done, 0, 0, 0, 0x3_0001, 1]);
    steps.store(admin + 64, &[1, 0, 0, 0, 0, 0, queue, 0, 0, 0, 0x3_0001, 0x1_0001]);
    steps.store(board.registers + 0x1000, &[2]);
    steps.wait(admin_done + 28, SUCCESS);
    steps.store(queue, &[2, 1, 0, 0, 0, 0, data]);
    steps.store(board.registers + 0x1008, &[1]);
    steps.wait(queue_done + 12, SUCCESS);
    steps.store(board.registers + 0x14, &[ENABLED | 0x4000]);
    steps
}
