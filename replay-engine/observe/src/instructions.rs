//! Recognizes the instructions that change the call stack or wait for an interrupt.

pub use heddle_stacks::Exit;

/// The instructions that an emulator can execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum InstructionSet {
    X86,
    /// A64, A32 and Thumb. One QEMU runs all three, and does not tell a plugin which of them a block uses.
    Arm,
    Riscv32,
    Riscv64,
    /// Every instruction counts as a jump.
    Other,
}

impl InstructionSet {
    /// Returns the instruction set of a QEMU target such as `x86_64`.
    pub fn of_target(name: &[u8]) -> InstructionSet {
        match name {
            b"i386" | b"x86_64" => InstructionSet::X86,
            b"arm" | b"aarch64" => InstructionSet::Arm,
            b"riscv32" => InstructionSet::Riscv32,
            b"riscv64" => InstructionSet::Riscv64,
            _ => InstructionSet::Other,
        }
    }

    /// Returns whether QEMU executes an instruction's writes without telling a plugin.
    pub fn writes_directly(self, bytes: &[u8]) -> bool {
        let (InstructionSet::Arm, Ok(bits)) = (self, bytes.try_into().map(u32::from_le_bytes)) else {
            return false;
        };
        // dc zva and dc gzva; the copy and set instructions of FEAT_MOPS.
        matches!(bits & !31, 0xd50b_7420 | 0xd50b_7480) || bits & 0xfb20_0c00 == 0x1900_0400
    }

    /// Classifies the instruction that consists of `bytes`.
    pub fn exit(self, bytes: &[u8]) -> Exit {
        match (self, bytes) {
            (InstructionSet::X86, _) => x86(bytes),
            (InstructionSet::Arm, &[a, b]) => thumb(u16::from_le_bytes([a, b])),
            (InstructionSet::Arm, &[a, b, c, d]) => arm(u32::from_le_bytes([a, b, c, d])),
            (InstructionSet::Riscv32 | InstructionSet::Riscv64, &[a, b]) => {
                compressed_riscv(u16::from_le_bytes([a, b]), self == InstructionSet::Riscv32)
            }
            (InstructionSet::Riscv32 | InstructionSet::Riscv64, &[a, b, c, d]) => {
                riscv(u32::from_le_bytes([a, b, c, d]))
            }
            _ => Exit::Jump,
        }
    }
}

/// Returns an x86 instruction without its legacy and REX prefixes.
pub fn without_x86_prefixes(mut bytes: &[u8]) -> &[u8] {
    while let [0x26 | 0x2e | 0x36 | 0x3e | 0x40..=0x4f | 0x64..=0x67 | 0xf0 | 0xf2 | 0xf3, rest @ ..] = bytes
    {
        bytes = rest;
    }
    bytes
}

fn x86(bytes: &[u8]) -> Exit {
    match without_x86_prefixes(bytes) {
        [0xe8, _, _] | [0xe8, _, _, _, _] | [0x9a, _, _, _, _, ..] => Exit::Call,
        [0xff, operand, ..] if matches!(operand >> 3 & 7, 2 | 3) => Exit::Call,
        [0xc3 | 0xcb] | [0xc2 | 0xca, _, _] => Exit::Return,
        // syscall and sysenter
        [0x0f, 0x05 | 0x34] => Exit::Trap,
        // iret, sysret, sysexit and rsm
        [0xcf] | [0x0f, 0x07 | 0x35 | 0xaa] => Exit::TrapReturn,
        [0xf4] => Exit::Halt,
        _ => Exit::Jump,
    }
}

fn thumb(bits: u16) -> Exit {
    match bits {
        // blx with a register
        _ if bits & 0xff87 == 0x4780 => Exit::Call,
        // bx lr, mov pc, lr and pop with pc
        0x4770 | 0x46f7 | 0xbd00..=0xbdff => Exit::Return,
        0xbf30 => Exit::Halt,
        _ => Exit::Jump,
    }
}

/// Classifies a 32-bit instruction of any Arm instruction set. Only instructions that end a block are passed, so
/// the sets rarely overlap. A64 comes first, and therefore is never misread.
fn arm(bits: u32) -> Exit {
    let is = |mask: u32, value: u32| bits & mask == value;
    match () {
        // A64: bl and blr; ret; eret; wfi.
        () if is(0xfc00_0000, 0x9400_0000) || is(0xfeff_0000, 0xd63f_0000) => Exit::Call,
        () if is(0xffff_f000, 0xd65f_0000) => Exit::Return,
        () if is(0xffff_f000, 0xd69f_0000) => Exit::TrapReturn,
        () if bits == 0xd503_207f => Exit::Halt,
        // Thumb: bl; pop.w with pc, and ldr pc from the stack.
        () if is(0xf000_f800, 0xf000_f000) => Exit::Call,
        () if is(0x8000_ffff, 0x8000_e8bd) || bits == 0xfb04_f85d => Exit::Return,
        // A32: bl and blx; bx lr, mov pc, lr and pop with pc; movs or subs pc, lr; wfi.
        () if is(0xff00_0000, 0xeb00_0000) || is(0xffff_fff0, 0xe12f_ff30) => Exit::Call,
        () if is(0x0fff_ffff, 0x012f_ff1e) || is(0x0fff_8000, 0x08bd_8000) => Exit::Return,
        () if bits == 0xe1a0_f00e || bits == 0xe49d_f004 => Exit::Return,
        () if bits == 0xe1b0_f00e || is(0xffff_ff00, 0xe25e_f000) => Exit::TrapReturn,
        // A32: ldm from sp with pc and ^; rfe. With other registers, that ldm would look like Thumb's blx.
        () if is(0xfe5f_8000, 0xe85d_8000) || is(0xfe50_ffff, 0xf810_0a00) => Exit::TrapReturn,
        () if bits == 0xe320_f003 => Exit::Halt,
        () => Exit::Jump,
    }
}

fn riscv(bits: u32) -> Exit {
    match bits {
        // An entry of a PLT ends with `jalr t1, t3`, which never returns there.
        0x000e_0367 => Exit::Jump,
        _ if matches!(bits & 0x7f, 0x6f | 0x67) && bits >> 7 & 31 != 0 => Exit::Call,
        // jr ra and jr t0
        0x0000_8067 | 0x0002_8067 => Exit::Return,
        // mret and sret
        0x3020_0073 | 0x1020_0073 => Exit::TrapReturn,
        0x1050_0073 => Exit::Halt,
        _ => Exit::Jump,
    }
}

fn compressed_riscv(bits: u16, has_jal: bool) -> Exit {
    match bits {
        0x8082 | 0x8282 => Exit::Return,
        _ if (bits & 0xf07f == 0x9002 && bits != 0x9002) || (has_jal && bits & 0xe003 == 0x2001) => {
            Exit::Call
        }
        _ => Exit::Jump,
    }
}
