//! The boards of the census.

/// A board, and the way to compile the guest for it.
#[derive(Debug, PartialEq, Eq)]
pub struct Board {
    pub name: &'static str,
    pub family: Family,
    pub program: &'static str,
    pub options: &'static str,
    /// The compiler and its options.
    pub compiler: &'static str,
    /// The address at which the guest finds its settings.
    pub settings: u32,
}

/// A group of boards with the same devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Pc,
    /// Boards with memory-mapped virtio devices.
    Virt,
    /// Boards with a fixed number of CPUs, and without virtio.
    CortexM {
        cpus: u32,
    },
}

const PC: Board = Board {
    name: "pc",
    family: Family::Pc,
    program: "qemu-system-x86_64",
    options: "-M pc",
    compiler: "x86_64-linux-gnu-gcc -m32 -mgeneral-regs-only -Ttext=0x100000",
    settings: 0x30_0000,
};

pub static BOARDS: [Board; 7] = [
    PC,
    Board {
        name: "mps2-an385",
        family: Family::CortexM { cpus: 1 },
        program: "qemu-system-arm",
        options: "-M mps2-an385 -semihosting",
        compiler: "arm-linux-gnueabihf-gcc -mcpu=cortex-m3 -mfloat-abi=soft -DUART=0x40004000 -Ttext=0",
        settings: 0x2000_4000,
    },
    Board {
        name: "aarch64",
        family: Family::Virt,
        program: "qemu-system-aarch64",
        options: "-M virt -cpu cortex-a57 -semihosting",
        compiler: "aarch64-linux-gnu-gcc -mgeneral-regs-only -mstrict-align -Ttext=0x40200000",
        settings: 0x4030_0000,
    },
    Board { name: "q35", options: "-M q35", ..PC },
    Board {
        name: "mps2-an521",
        family: Family::CortexM { cpus: 2 },
        program: "qemu-system-arm",
        options: "-M mps2-an521 -semihosting",
        compiler: "arm-linux-gnueabihf-gcc -mcpu=cortex-m3 -mfloat-abi=soft -DUART=0x40200000 -Ttext=0x10000000",
        settings: 0x2000_4000,
    },
    Board {
        name: "riscv64",
        family: Family::Virt,
        program: "qemu-system-riscv64",
        options: "-M virt -bios none",
        compiler: "riscv64-linux-gnu-gcc -march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany -mno-relax -Ttext=0x80000000",
        settings: 0x8010_0000,
    },
    Board {
        name: "riscv32",
        family: Family::Virt,
        program: "qemu-system-riscv32",
        options: "-M virt -bios none",
        compiler: "riscv64-linux-gnu-gcc -march=rv32imac_zicsr -mabi=ilp32 -mno-relax -Ttext=0x80000000",
        settings: 0x8010_0000,
    },
];
