//! The guests with which `heddle doctor` tests devices, input, resets and queries.
//!
//! One driver serves all architectures, because it is a list of steps that a few instructions carry out. Each step is an
//! address and a value of 32 bits. An even address stores the value, an odd one waits until the word below it has that
//! value, and the address 0 ends the list. The guest then spins. On a PC, an address below 64 KiB is a port of 8 bits. On
//! Arm, the value of the last step is a PSCI call, and a store that is not aligned has only 16 bits.

use super::{SelfTest, TYPED};
use std::path::Path;

/// The offset of the steps in the guest's image.
const STEPS_AT: usize = 0x100;
const IMAGE_BYTES: usize = 4096;
/// The offset of the configuration space of PCI slot 5.
const SLOT: u32 = 5 << 15;
/// An arbitrary word that a guest stores.
const MARK: u32 = 0x4865_6464;
/// The flags of a virtio descriptor that has a successor, and of one that the device fills.
const NEXT: u32 = 1;
const FILLED: u32 = 2;

struct Board {
    /// The code that carries out the steps, in hex.
    code: &'static str,
    arguments: &'static str,
    /// The addresses of unused RAM, of PCI's configuration space, and of an unused part of PCI's memory window.
    ram: u32,
    pci: u32,
    registers: u32,
    /// The data register of the serial port.
    uart: u32,
    /// The register and its value that show input, if the data register can hold stale input.
    has_input: Option<(u32, u32)>,
    /// The step that resets the machine.
    reset: [u32; 2],
}

/// The code starts with a multiboot header.
const PC: Board = Board {
    code: "02b0ad1b 00000100 fe4f51e4 00001000 00001000 00000000 00000000 20001000 be000110 00ad92ad 85d274fc \
           0fbaf200 720f81fa ffff0000 72048902 ebe7eeeb e49381fa ffff0000 72048b02 eb0331c0 ec39c375 edebce",
    arguments: "-M q35 -kernel guest",
    ram: 0x20_0000,
    pci: 0xb000_0000,
    registers: 0xd000_0000,
    uart: 0x3f8,
    has_input: None,
    reset: [0x92, 1],
};
/// The code for Arm pauses between two reads, because input arrives only after millions of instructions, and a read is slow.
const ARM64: Board = Board {
    code: "00080010 0108c128 c1010034 c1000037 61000837 220000b9 fbffff17 22000079 f9ffff17 03198052 63040071 e1ffff54 \
           23f05fb8 7f00026b 61ffff54 f2ffff17 e003022a 020000d4 1f2003d5 ffffff17",
    arguments: "-M virt,highmem=off -cpu cortex-a57 -device loader,file=guest,addr=0x40200000,cpu-num=0",
    ram: 0x4040_0000,
    pci: 0x3f00_0000,
    registers: 0x1000_0000,
    uart: 0x0900_0000,
    has_input: Some((0x0900_0018, 0xc0)),
    reset: [0, 0x8400_0009],
};
const ARM: Board = Board {
    code: "f8008fe2 0600b0e8 000051e3 0c00000a 030011e3 00208105 f9ffff0a 010011e3 b020c101 f6ffff0a c830a0e3 013053e2 \
           fdffff1a 013011e5 020053e1 f9ffff1a efffffea 0200a0e1 700040e1 00f020e3 fdffffea",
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
    uart: 0x1000_0000,
    has_input: None,
    reset: [0x10_0000, 0x7777],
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

    fn print(&mut self, board: &Board) {
        self.store(board.uart, &[b'.'.into()]);
    }

    /// Prints a character, and waits for the answer.
    fn prompt(&mut self, board: &Board) {
        self.print(board);
        board.has_input.into_iter().for_each(|(register, value)| self.wait(register, value));
        self.wait(board.uart, TYPED.into());
    }

    /// Starts a virtio device with `count` queues.
    fn start_virtio(&mut self, board: &Board, count: u32) {
        self.enable_device(board, 0x20);
        for number in 0..count {
            // This selects the queue. Except on Arm, it also reaches the size, which is therefore set afterwards.
            self.store(board.registers + 0x16, &[number]);
            let descriptors = queue(board, number);
            self.store(board.registers + 0x18, &[128]);
            self.store(
                board.registers + 0x20,
                &[descriptors, 0, descriptors + 4096, 0, descriptors + 8192, 0],
            );
            self.store(board.registers + 0x1c, &[1]);
        }
        self.store(board.registers + 0x14, &[7]);
    }

    /// Makes the `count`th request on the virtio queue `number`. Each buffer is an address, a length and flags.
    fn request(&mut self, board: &Board, number: u32, count: u32, buffers: &[[u32; 3]]) {
        for (index, [address, bytes, flags]) in (0..).zip(buffers) {
            self.store(queue(board, number) + 16 * index, &[*address, 0, *bytes, (index + 1) << 16 | flags]);
        }
        self.store(queue(board, number) + 4096, &[count << 16]);
        self.store(board.registers + 0x3000 + 4 * number, &[number]);
    }

    fn store_bytes(&mut self, address: u32, bytes: &[u8]) {
        self.store(address, &Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes)));
    }
}

/// Returns the address of a virtio queue's descriptors. Its two rings are in the next pages.
fn queue(board: &Board, number: u32) -> u32 {
    board.ram + (number + 1) * 0x1_0000
}

impl SelfTest {
    /// Returns the guest for the check `feature`, if there is one for `arch`. It shares the directory `dir`, and uses its
    /// own image as a disk.
    pub fn for_feature(arch: &str, feature: &str, dir: &Path) -> Option<SelfTest> {
        let board = match arch {
            "x86_64" | "i386" => PC,
            "aarch64" => ARM64,
            "arm" => ARM,
            "riscv64" => RISCV64,
            "riscv32" => RISCV32,
            _ => return None,
        };
        let dir = crate::qemu::process::option_value(dir);
        let folder = format!("local,id=d,security_model=none,readonly=on,path={dir}");
        let drive = "file=guest,format=raw,if=none,id=d";
        let network = "user,id=d,restrict=on,ipv6=off";
        let mut guest = SelfTest { outputs: 1, ..SelfTest::default() };
        let mut steps = Steps::default();
        let mut options = vec![];
        match feature {
            "9p" => {
                options = vec!["-fsdev", &folder, "-device", "virtio-9p-pci,fsdev=d,mount_tag=d,addr=5"];
                mount_folder(&mut steps, &board);
            }
            "nvme" => {
                options = vec!["-drive", drive, "-device", "nvme,drive=d,serial=1,addr=5"];
                read_disk(&mut steps, &board);
            }
            "disk" => {
                options = vec!["-drive", drive, "-device", "virtio-blk-pci,drive=d,addr=5"];
                write_and_read_sector(&mut steps, &board);
            }
            "network" => {
                options = vec!["-netdev", network, "-device", "virtio-net-pci,netdev=d,romfile=,addr=5"];
                find_gateway(&mut steps, &board);
            }
            "input" | "reset" => {
                guest.outputs = 2;
                guest.waits_for_input = true;
                steps.prompt(&board);
            }
            "queries" => {
                guest.store = Some((board.ram.into(), MARK.into()));
                steps.store(board.ram, &[MARK]);
            }
            _ => return None,
        }
        match feature {
            // The second character is the prompt after the reset.
            "reset" => steps.0.extend(board.reset),
            _ => steps.print(&board),
        }
        let mut image = hex::decode(board.code.replace(' ', "")).expect("the guest images are valid hex");
        image.resize(STEPS_AT, 0);
        image.extend(steps.0.iter().flat_map(|word| word.to_le_bytes()));
        image.resize(IMAGE_BYTES, 0);
        // With a high shift, a guest that polls soon lets QEMU's main loop complete its disk requests.
        let line =
            format!("{} -nodefaults -m 32 -icount shift=10 -display none -serial stdio", board.arguments);
        let arguments = line.split(' ').chain(options).map(String::from).collect();
        Some(SelfTest { image: image.into(), arguments, ..guest })
    }
}

/// Sets up the device's queue, and sends `Tversion` and `Tattach`.
fn mount_folder(steps: &mut Steps, board: &Board) {
    let [request, reply] = [0, 1].map(|page| board.ram + page * 4096);
    steps.start_virtio(board, 1);
    // Each message is followed by the second word of its reply.
    let messages = [
        (b"\x15\0\0\0\x64\0\0\0\0\x01\0\x08\09P2000.L\0\0\0", 0x65),
        (b"\x17\0\0\0\x68\0\0\0\0\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0", 0x8000_0069),
    ];
    for (count, (message, answer)) in (1..).zip(messages) {
        steps.store_bytes(request, message);
        steps.request(board, 0, count, &[[request, 24, NEXT], [reply, 4096, FILLED]]);
        steps.wait(reply + 4, answer);
    }
}

/// Writes the first sector of a virtio disk, and reads it back.
fn write_and_read_sector(steps: &mut Steps, board: &Board) {
    let [header, status, written, read] = [0, 1, 2, 3].map(|page| board.ram + page * 4096);
    steps.start_virtio(board, 1);
    steps.store(written, &[MARK]);
    for (count, is_write, data) in [(1, 1, [written, 512, NEXT]), (2, 0, [read, 512, NEXT | FILLED])] {
        steps.store(header, &[is_write]);
        steps.store(status, &[0xff]);
        steps.request(board, 0, count, &[[header, 16, NEXT], data, [status, 1, FILLED]]);
        steps.wait(status, 0);
    }
    steps.wait(read, MARK);
}

/// Sends an ARP request for the gateway of QEMU's user network through a virtio card, and waits for the reply.
fn find_gateway(steps: &mut Steps, board: &Board) {
    const HEADER: &[u8] = &[0; 10];
    const OWN: &[u8] = b"\x52\x54\0\x12\x34\x56";
    let [sent, received] = [0, 1].map(|page| board.ram + page * 4096);
    let arp = b"\x08\x06\0\x01\x08\0\x06\x04\0\x01";
    let packet = [HEADER, &[0xff; 6], OWN, arp, OWN, &[10, 0, 2, 15], &[0; 6], &[10, 0, 2, 2]].concat();
    steps.start_virtio(board, 2);
    steps.request(board, 0, 1, &[[received, 2048, FILLED]]);
    steps.store_bytes(sent, &packet);
    steps.request(board, 1, 1, &[[sent, packet.len() as u32, 0]]);
    steps.wait(received + 28, u32::from_le_bytes([6, 4, 0, 2]));
}

/// Resets the controller, creates a pair of queues, reads a sector, and shuts the controller down.
fn read_disk(steps: &mut Steps, board: &Board) {
    const ENABLED: u32 = 0x46_0001;
    const SUCCESS: u32 = 0x1_0000;
    let [admin, admin_done, queue, queue_done, data] = [0, 1, 2, 3, 4].map(|page| board.ram + page * 4096);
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
}
