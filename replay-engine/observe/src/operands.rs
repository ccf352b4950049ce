//! Recognizes the instructions that matter for races: those that use the stack, other memory, or a lock.

use crate::instructions::InstructionSet;

/// The way in which an instruction uses memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operand {
    /// An access through the stack pointer.
    Stack,
    /// An access through the usual frame pointer, which optimized code also uses for other addresses.
    Frame,
    /// Another load or store.
    Memory,
    /// An atomic access, a change of the interrupt mask, or a wait for an interrupt.
    Synchronizes,
    /// A direct jump of an x86. It accesses no memory, but QEMU 7.2 blames it for the frame of a later interrupt.
    Jump,
    /// Any other instruction. It seldom accesses memory.
    Unknown,
}

/// The encoding of an Arm instruction of four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ArmState {
    Thumb,
    A32,
    A64,
}

/// Classifies the instruction that consists of `bytes`.
pub fn operand(set: InstructionSet, arm: ArmState, bytes: &[u8]) -> Operand {
    let bits = bytes.iter().take(4).rfold(0, |bits, byte| bits << 8 | u32::from(*byte));
    match (set, arm) {
        (InstructionSet::X86, _) => x86(bytes),
        (InstructionSet::Riscv32 | InstructionSet::Riscv64, _) => riscv(bits),
        (InstructionSet::Arm, _) if bytes.len() == 2 => short_thumb(bits),
        (InstructionSet::Arm, ArmState::Thumb) => long_thumb(bits.rotate_left(16)),
        (InstructionSet::Arm, ArmState::A32) => a32(bits),
        (InstructionSet::Arm, ArmState::A64) => a64(bits),
        (InstructionSet::Other, _) => Operand::Unknown,
    }
}

/// Classifies a RISC-V instruction, which may be compressed.
pub fn riscv(bits: u32) -> Operand {
    let source = bits >> 15 & 31;
    let writes_csr = bits >> 12 & 3 == 1 || (bits >> 12 & 3 != 0 && source != 0);
    let is_compressed_access = bits >> 13 & 3 != 0;
    match bits & 0x7f {
        _ if bits & 3 == 0 && is_compressed_access => through(8 + (bits >> 7 & 7), 2, 8),
        _ if bits & 3 == 2 && is_compressed_access => Operand::Stack,
        0x03 | 0x07 | 0x23 | 0x27 => through(source, 2, 8),
        0x2f => Operand::Synchronizes,
        // sstatus, sie, mstatus and mie; wfi.
        0x73 if writes_csr && matches!(bits >> 20, 0x100 | 0x104 | 0x300 | 0x304) => Operand::Synchronizes,
        0x73 if bits == 0x1050_0073 => Operand::Synchronizes,
        _ => Operand::Unknown,
    }
}

fn through(base: u32, stack_pointer: u32, frame_pointer: u32) -> Operand {
    match base {
        _ if base == stack_pointer => Operand::Stack,
        _ if base == frame_pointer => Operand::Frame,
        _ => Operand::Memory,
    }
}

fn short_thumb(bits: u32) -> Operand {
    match bits {
        0x5000..=0x8fff => through(bits >> 3 & 7, 13, 7),
        0xc000..=0xcfff => Operand::Memory,
        // ldr and str with sp; push; pop.
        0x9000..=0x9fff | 0xb400..=0xb5ff | 0xbc00..=0xbdff => Operand::Stack,
        // cps; wfe; wfi.
        0xb660..=0xb67f | 0xbf20 | 0xbf30 => Operand::Synchronizes,
        _ => Operand::Unknown,
    }
}

/// The first halfword is in the upper bits.
fn long_thumb(bits: u32) -> Operand {
    let is = |mask: u32, value: u32| bits & mask == value;
    match () {
        // lda and stl.
        () if is(0xffe0_0080, 0xe8c0_0080) => Operand::Synchronizes,
        // ldrex and strex; their other sizes; msr.
        () if is(0xffe0_0000, 0xe840_0000)
            || is(0xffe0_0040, 0xe8c0_0040)
            || is(0xfff0_d000, 0xf380_8000) =>
        {
            Operand::Synchronizes
        }
        // Several registers; one register; floating-point registers.
        () if is(0xfe00_0000, 0xe800_0000)
            || is(0xfe00_0000, 0xf800_0000)
            || is(0xfe00_0000, 0xec00_0000) =>
        {
            through(bits >> 16 & 15, 13, 7)
        }
        () => Operand::Unknown,
    }
}

fn a32(bits: u32) -> Operand {
    let is = |mask: u32, value: u32| bits & mask == value;
    match () {
        // swp, ldrex and strex; cps; msr to the control field; wfe and wfi.
        () if is(0x0f00_00f0, 0x0100_0090) || is(0xfff1_fe20, 0xf100_0000) => Operand::Synchronizes,
        () if is(0x0df1_f000, 0x0121_f000) || is(0x0fff_fffe, 0x0320_f002) => Operand::Synchronizes,
        // Words and bytes; several registers; floating-point registers; the other sizes.
        () if matches!(bits >> 25 & 7, 2 | 3 | 4 | 6) || (is(0x0e00_0090, 0x90) && bits & 0x60 != 0) => {
            through(bits >> 16 & 15, 13, 11)
        }
        () => Operand::Unknown,
    }
}

fn a64(bits: u32) -> Operand {
    let is = |mask: u32, value: u32| bits & mask == value;
    match () {
        // Exclusive and ordered accesses; atomic operations.
        () if is(0x3f00_0000, 0x0800_0000) || is(0x3f20_0c00, 0x3820_0000) => Operand::Synchronizes,
        // msr daifset and daifclr; msr daif; wfe and wfi.
        () if is(0xffff_f0df, 0xd503_40df)
            || is(0xffff_ffe0, 0xd51b_4220)
            || is(0xffff_ffdf, 0xd503_205f) =>
        {
            Operand::Synchronizes
        }
        // A literal has no base register.
        () if is(0x0a00_0000, 0x0800_0000) && !is(0x3b00_0000, 0x1800_0000) => {
            through(bits >> 5 & 31, 31, 29)
        }
        () => Operand::Unknown,
    }
}

fn x86(mut bytes: &[u8]) -> Operand {
    let mut extension = 0;
    while let [prefix @ (0x26 | 0x2e | 0x36 | 0x3e | 0x40..=0x4f | 0x64..=0x67 | 0xf2 | 0xf3), rest @ ..] =
        bytes
    {
        extension = if prefix & 0xf1 == 0x41 { 8 } else { 0 };
        bytes = rest;
    }
    let operands = match *bytes {
        // lock; xchg with memory; popf, hlt, cli and sti.
        [0xf0, ..] | [0x86 | 0x87, ..0xc0, ..] | [0x9d | 0xf4 | 0xfa | 0xfb] => return Operand::Synchronizes,
        // push, pop, call, ret, enter, leave and iret.
        [0x50..=0x61 | 0x68 | 0x6a | 0x9a | 0x9c | 0xc2 | 0xc3 | 0xc8..=0xcb | 0xcf | 0xe8, ..] => {
            return Operand::Stack;
        }
        // An indirect call, a push or a pop uses the stack besides its operand.
        [0xff, mode, ..] if matches!(mode >> 3 & 7, 2 | 6) => return Operand::Frame,
        [0x8f, ..] => return Operand::Frame,
        [0xa0..=0xa7 | 0xaa..=0xaf, ..] => return Operand::Memory,
        [0x70..=0x7f | 0xe0..=0xe3 | 0xe9 | 0xeb, ..] | [0x0f, 0x80..=0x8f, ..] => return Operand::Jump,
        // lea, nop and instructions with an immediate in the place of the operands.
        [0x8d | 0xa8 | 0xa9 | 0xb0..=0xbf | 0xe4..=0xea, ..] | [0x0f, 0x1f, ..] => &[][..],
        [0x0f, 0x38 | 0x3a, _, ..] => &bytes[3..],
        [0x0f, _, ..] => &bytes[2..],
        _ => bytes.get(1..).unwrap_or_default(),
    };
    let (mode, base) = match *operands {
        [mode @ ..0xc0, scaled, ..] if mode & 7 == 4 => (mode, scaled & 7),
        [mode @ ..0xc0, ..] => (mode, mode & 7),
        _ => return Operand::Unknown,
    };
    // Without a displacement, the number of the frame pointer stands for an absolute or relative address.
    if base == 5 && mode < 0x40 { Operand::Memory } else { through(u32::from(base) + extension, 4, 5) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Operand::*;

    /// Each case has an instruction as GNU objdump prints it. A word with more than two digits is little-endian.
    #[test]
    fn classifies_instructions_of_each_architecture() {
        let check = |set, arm, cases: &[(&str, &str, Operand)]| {
            for (code, text, expected) in cases {
                let bytes = |word: &str| {
                    u32::from_str_radix(word, 16).unwrap().to_le_bytes()[..word.len() / 2].to_vec()
                };
                assert_eq!(
                    operand(set, arm, &Vec::from_iter(code.split(' ').flat_map(bytes))),
                    *expected,
                    "{text}"
                );
            }
        };
        check(
            InstructionSet::Riscv64,
            ArmState::A64,
            &[
                ("e406", "sd ra,8(sp)", Stack),
                ("00114503", "lbu a0,1(sp)", Stack),
                ("4048", "lw a0,4(s0)", Frame),
                ("43c8", "lw a0,4(a5)", Memory),
                ("00a30023", "sb a0,0(t1)", Memory),
                ("0028", "addi a0,sp,8", Unknown),
                ("1005a52f", "lr.w a0,(a1)", Synchronizes),
                ("30046073", "csrsi mstatus,8", Synchronizes),
                ("10002573", "csrr a0,sstatus", Unknown),
            ],
        );
        check(
            InstructionSet::Arm,
            ArmState::Thumb,
            &[
                ("b510", "push {r4,lr}", Stack),
                ("f8dd 8004", "ldr.w r8,[sp,#4]", Stack),
                ("6878", "ldr r0,[r7,#4]", Frame),
                ("e9c2 0100", "strd r0,r1,[r2]", Memory),
                ("e8d1 f000", "tbb [r1,r0]", Memory),
                ("e8d1 0f4f", "ldrexb r0,[r1]", Synchronizes),
                ("e8c1 0faf", "stl r0,[r1]", Synchronizes),
                ("f380 8811", "msr basepri,r0", Synchronizes),
                ("b662", "cpsie i", Synchronizes),
            ],
        );
        check(
            InstructionSet::Arm,
            ArmState::A32,
            &[
                ("e92d4010", "push {r4,lr}", Stack),
                ("e51b0008", "ldr r0,[fp,#-8]", Frame),
                ("e1d100b0", "ldrh r0,[r1]", Memory),
                ("e0000291", "mul r0,r1,r2", Unknown),
                ("e1820f91", "strex r0,r1,[r2]", Synchronizes),
                ("e121f000", "msr cpsr_c,r0", Synchronizes),
            ],
        );
        check(
            InstructionSet::Arm,
            ArmState::A64,
            &[
                ("a9bf7bfd", "stp x29,x30,[sp,#-16]!", Stack),
                ("f94007a0", "ldr x0,[x29,#8]", Frame),
                ("b8226820", "str w0,[x1,x2]", Memory),
                ("b8200041", "ldadd w0,w1,[x2]", Synchronizes),
                ("889ffc20", "stlr w0,[x1]", Synchronizes),
                ("d50342ff", "msr daifclr,#2", Synchronizes),
            ],
        );
        check(
            InstructionSet::X86,
            ArmState::A64,
            &[
                ("41 54", "push %r12", Stack),
                ("48 89 44 24 08", "mov %rax,8(%rsp)", Stack),
                ("49 89 44 24 08", "mov %rax,8(%r12)", Memory),
                ("0f b6 45 fc", "movzbl -4(%rbp),%eax", Frame),
                ("ff 05 10 00 00 00", "incl 16(%rip)", Memory),
                ("f0 ff 00", "lock incl (%rax)", Synchronizes),
                ("87 02", "xchg %eax,(%rdx)", Synchronizes),
                ("87 ca", "xchg %ecx,%edx", Unknown),
                ("74 34", "je .+0x36", Jump),
                ("0f 85 ac 00 00 00", "jne .+0xb2", Jump),
            ],
        );
    }
}
