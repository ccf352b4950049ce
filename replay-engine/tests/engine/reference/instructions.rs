//! Generates single random instructions. Most are legal, and none overwrites the registers that a program
//! reserves.

use super::compressed::expand;
use super::encoding::opcode::*;
use super::encoding::{i_type, r_type, s_type, u_type};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;

/// The registers that point into memory and serve as the base of most accesses. Compressed instructions can
/// use x8, x9 and the stack pointer.
pub const POINTERS: [u32; 4] = [2, 8, 9, 26];
/// The loop counter registers, by nesting depth. The inner counter is x15 so that compressed branches can
/// test it.
pub const COUNTERS: [u32; 2] = [31, 15];
/// The registers that the trap handler uses.
pub const HANDLERS: [u32; 2] = [28, 29];

/// The funct7 and funct3 of the `OP` instructions.
const OPERATIONS: [(u32, u32); 39] = [
    (0, 0),
    (0, 1),
    (0, 2),
    (0, 3),
    (0, 4),
    (0, 5),
    (0, 6),
    (0, 7),
    (0x20, 0),
    (0x20, 5),
    (1, 0),
    (1, 1),
    (1, 2),
    (1, 3),
    (1, 4),
    (1, 5),
    (1, 6),
    (1, 7),
    (0x10, 2),
    (0x10, 4),
    (0x10, 6),
    (0x20, 4),
    (0x20, 6),
    (0x20, 7),
    (5, 1),
    (5, 2),
    (5, 3),
    (5, 4),
    (5, 5),
    (5, 6),
    (5, 7),
    (0x30, 1),
    (0x30, 5),
    (0x14, 1),
    (0x24, 1),
    (0x24, 5),
    (0x34, 1),
    // Repeat the most common operations to give them more weight.
    (0, 0),
    (0, 4),
];
/// The funct7 and funct3 of the `OP-32` instructions.
const WORD_OPERATIONS: [(u32, u32); 17] = [
    (0, 0),
    (0, 1),
    (0, 5),
    (0x20, 0),
    (0x20, 5),
    (1, 0),
    (1, 4),
    (1, 5),
    (1, 6),
    (1, 7),
    (4, 0),
    ZEXT_H,
    (0x10, 2),
    (0x10, 4),
    (0x10, 6),
    (0x30, 1),
    (0x30, 5),
];
/// zext.h, whose rs2 must be x0.
const ZEXT_H: (u32, u32) = (4, 4);
/// The `OP-IMM` instructions that encode part of their operation in the immediate, as (fixed bits, mask of
/// the free bits, funct3).
const SHIFTS: [(u32, u32, u32); 15] = [
    (0x000, 63, 1),
    (0x000, 63, 5),
    (0x400, 63, 5),
    (0x600, 0, 1),
    (0x601, 0, 1),
    (0x602, 0, 1),
    (0x604, 0, 1),
    (0x605, 0, 1),
    (0x280, 63, 1),
    (0x480, 63, 1),
    (0x680, 63, 1),
    (0x480, 63, 5),
    (0x600, 63, 5),
    (0x287, 0, 5),
    (0x6b8, 0, 5),
];
/// Like [`SHIFTS`], but for `OP-IMM-32`.
const WORD_SHIFTS: [(u32, u32, u32); 8] = [
    (0x000, 31, 1),
    (0x000, 31, 5),
    (0x400, 31, 5),
    (0x600, 31, 5),
    (0x600, 0, 1),
    (0x601, 0, 1),
    (0x602, 0, 1),
    (0x080, 63, 1),
];
const AMOS: [u32; 9] = [0, 1, 4, 8, 12, 16, 20, 24, 28];
const LOAD_RESERVED: u32 = 2;
const STORE_CONDITIONAL: u32 = 3;
/// The opcodes from which [`Generator::wild`] chooses. It sets all other bits of the instruction at random.
const WILD: [u32; 16] = [
    LOAD, LOAD_FP, MISC_MEM, OP_IMM, OP_IMM_32, STORE, STORE_FP, AMO, OP, OP_32, MADD, NMADD, OP_FP, OP_FP,
    OP_FP, RESERVED,
];
/// An opcode that no instruction uses.
const RESERVED: u32 = 0b110_1011;

/// A random instruction generator.
pub struct Generator {
    pub rng: ChaCha8Rng,
    /// Whether floating point is enabled.
    pub has_floats: bool,
}

impl Generator {
    pub fn below(&mut self, bound: u32) -> u32 {
        self.rng.random_range(0..bound)
    }

    /// Returns `true` with probability `1 / times`.
    pub fn one_in(&mut self, times: u32) -> bool {
        self.below(times) == 0
    }

    pub fn one_of<T: Copy>(&mut self, of: &[T]) -> T {
        *of.choose(&mut self.rng).unwrap()
    }

    pub fn register(&mut self) -> u32 {
        self.below(32)
    }

    /// Returns a random destination register that is not reserved.
    pub fn target(&mut self) -> u32 {
        loop {
            let register = self.register();
            if !is_reserved(register) {
                return register;
            }
        }
    }

    fn base(&mut self) -> u32 {
        if self.one_in(40) { self.register() } else { self.one_of(&POINTERS) }
    }

    /// Returns a 12-bit offset, which is usually a multiple of `size`.
    fn offset(&mut self, size: u32) -> u32 {
        let offset = self.below(1 << 12);
        if self.one_in(4) { offset } else { offset & !(size - 1) }
    }

    pub fn integer(&mut self) -> u32 {
        let rd = self.target();
        let rs1 = self.register();
        let rs2 = self.register();
        let imm = self.below(1 << 12);
        match self.below(8) {
            0 | 1 => {
                let (funct7, funct3) = self.one_of(&OPERATIONS);
                r_type(funct7, rs2, rs1, funct3, rd, OP)
            }
            2 => {
                let (funct7, funct3) = self.one_of(&WORD_OPERATIONS);
                let rs2 = if (funct7, funct3) == ZEXT_H { 0 } else { rs2 };
                r_type(funct7, rs2, rs1, funct3, rd, OP_32)
            }
            3 => i_type(imm, rs1, self.one_of(&[0, 2, 3, 4, 6, 7]), rd, OP_IMM),
            4 => {
                let (fixed, free, funct3) = self.one_of(&SHIFTS);
                i_type(fixed | imm & free, rs1, funct3, rd, OP_IMM)
            }
            5 => i_type(imm, rs1, 0, rd, OP_IMM_32),
            6 => {
                let (fixed, free, funct3) = self.one_of(&WORD_SHIFTS);
                i_type(fixed | imm & free, rs1, funct3, rd, OP_IMM_32)
            }
            _ => u_type(self.below(1 << 20), rd, self.one_of(&[LUI, AUIPC])),
        }
    }

    /// Returns a load or a store.
    pub fn access(&mut self) -> u32 {
        let base = self.base();
        if self.one_in(2) {
            let funct3 = self.below(4);
            s_type(self.offset(1 << funct3), self.register(), base, funct3, STORE)
        } else {
            let funct3 = self.below(7);
            i_type(self.offset(1 << (funct3 & 3)), base, funct3, self.target(), LOAD)
        }
    }

    pub fn atomic(&mut self) -> u32 {
        let rs2 = self.register();
        let base = self.base();
        let function = self.one_of(&AMOS);
        let funct3 = 2 + self.below(2);
        self.atomic_of(function, rs2, base, funct3)
    }

    /// Returns an LR, the instructions in `between`, and an SC to the same address.
    pub fn reserving(&mut self, between: &[u16]) -> Vec<u16> {
        let rs2 = self.register();
        let base = self.base();
        // Occasionally give the LR and the SC different widths.
        let funct3 = 2 + self.below(2);
        let other = if self.one_in(8) { 5 - funct3 } else { funct3 };
        let load = self.atomic_of(LOAD_RESERVED, 0, base, funct3);
        let store = self.atomic_of(STORE_CONDITIONAL, rs2, base, other);
        [&halves(load)[..], between, &halves(store)[..]].concat()
    }

    fn atomic_of(&mut self, function: u32, rs2: u32, rs1: u32, funct3: u32) -> u32 {
        let order = self.below(4);
        r_type(function << 2 | order, rs2, rs1, funct3, self.target(), AMO)
    }

    /// Returns a CSR instruction or a fence.
    pub fn system(&mut self) -> u32 {
        let rd = self.target();
        let operand = self.register();
        let change = self.one_of(&[1, 2, 3, 5, 6, 7]);
        match self.below(8) {
            // Read a counter. The counters differ in how they count trapping instructions.
            0..=2 => i_type(self.one_of(&[0xb00, 0xb02, 0xc00, 0xc01, 0xc02]), 0, 2, rd, SYSTEM),
            3..=5 => i_type(self.one_of(&[0x340, 0x341, 0x342, 0x343]), operand, change, rd, SYSTEM),
            6 => self.one_of(&[0x0ff0_000f, 0x0100_000f, 0x0000_100f]),
            // Access a read-only counter, usually with an illegal write.
            _ => i_type(self.one_of(&[0xc00, 0xc01, 0xc02]), operand, change, rd, SYSTEM),
        }
    }

    /// Returns an F or D instruction, or an access to `fcsr`.
    pub fn float(&mut self) -> u32 {
        let is_double = self.one_in(2);
        let format = u32::from(is_double);
        let [fd, fs1, fs2, fs3] = [(); 4].map(|()| self.float_register(is_double));
        let other = self.float_register(!is_double);
        let rd = self.target();
        let rs1 = self.register();
        let base = self.base();
        let offset = self.offset(4 << format);
        let which = self.below(4);
        let three = self.below(3);
        let mode = self.one_of(&[0, 1, 2, 3, 4, 7, 7, 7, 7, 7]);
        let operation = |function: u32, rs2: u32, rs1: u32, funct3: u32, rd: u32| {
            r_type(function << 2 | format, rs2, rs1, funct3, rd, OP_FP)
        };
        match self.below(20) {
            0..=4 => operation(which, fs2, fs1, mode, fd),
            5 => operation(0b01011, 0, fs1, mode, fd),
            6 => operation(0b00100, fs2, fs1, three, fd),
            7 => operation(0b00101, fs2, fs1, which & 1, fd),
            8 => operation(0b10100, fs2, fs1, three, rd),
            9 | 10 => operation(0b11000, which, fs1, mode, rd),
            11 | 12 => operation(0b11010, which, rs1, mode, fd),
            13 => match which {
                0 => operation(0b11100, 0, fs1, 0, rd),
                1 => operation(0b11100, 0, fs1, 1, rd),
                _ => operation(0b11110, 0, rs1, 0, fd),
            },
            14 => operation(0b01000, 1 - format, other, mode, fd),
            15 | 16 => {
                let opcode = self.one_of(&[MADD, MSUB, NMSUB, NMADD]);
                r_type(fs3 << 2 | format, fs2, fs1, mode, fd, opcode)
            }
            17 => i_type(offset, base, 2 + format, fd, LOAD_FP),
            18 => s_type(offset, fs2, base, 2 + format, STORE_FP),
            _ => self.float_csr(rd, which),
        }
    }

    /// Returns a floating-point register: usually f0 to f15 for doubles, and f16 to f31 for singles.
    fn float_register(&mut self, is_double: bool) -> u32 {
        match self.below(16) {
            0 => self.register(),
            _ => self.below(16) + if is_double { 0 } else { 16 },
        }
    }

    fn float_csr(&mut self, rd: u32, which: u32) -> u32 {
        let flags = self.below(32);
        // Choose reserved modes only rarely, because they make many instructions illegal until `frm` changes
        // again.
        let mode = if self.one_in(16) { self.below(8) } else { self.below(5) };
        match which {
            0 => i_type(self.one_of(&[1, 2, 3]), 0, 0b010, rd, SYSTEM),
            1 => i_type(1, flags, self.one_of(&[5, 6, 7]), rd, SYSTEM),
            2 => i_type(2, mode, 0b101, rd, SYSTEM),
            // Set all flags at once, and select rounding to nearest.
            _ => i_type(3, flags, 0b101, rd, SYSTEM),
        }
    }

    /// Returns a compressed instruction that does not jump.
    pub fn compressed(&mut self) -> u16 {
        loop {
            let half: u16 = self.rng.random();
            if expand(half).is_some_and(|w| is_straight_line(w) && (self.has_floats || !is_float_access(w))) {
                return half;
            }
        }
    }

    /// Returns random bits with an opcode that does not jump. The result is rarely a legal instruction.
    pub fn wild(&mut self) -> u32 {
        loop {
            let w = self.rng.random::<u32>() & !0b111_1111 | self.one_of(&WILD);
            if is_straight_line(w) {
                return w;
            }
        }
    }

    /// Returns one instruction, or an LR/SC sequence, that falls through to the following code.
    pub fn straight(&mut self) -> Vec<u16> {
        let w = match self.below(32) {
            0..=8 => self.integer(),
            9..=15 => self.access(),
            16 => self.atomic(),
            17 => {
                let between = if self.one_in(2) { self.straight() } else { vec![] };
                return self.reserving(&between);
            }
            18 => self.system(),
            19 => self.wild(),
            20..=24 if self.has_floats || self.one_in(16) => self.float(),
            _ => return vec![self.compressed()],
        };
        halves(w).to_vec()
    }
}

/// Splits an instruction into its two halfwords, in memory order.
pub fn halves(w: u32) -> [u16; 2] {
    [w as u16, (w >> 16) as u16]
}

fn is_reserved(register: u32) -> bool {
    [&POINTERS[..], &COUNTERS[..], &HANDLERS[..]].iter().any(|kept| kept.contains(&register))
}

/// Returns whether an instruction does not jump, writes no reserved register, and accesses memory only
/// through a pointer register.
fn is_straight_line(w: u32) -> bool {
    let rd = w >> 7 & 31;
    let rs1 = w >> 15 & 31;
    match w & 0b111_1111 {
        BRANCH | JAL | JALR | SYSTEM => false,
        STORE | LOAD_FP | STORE_FP => POINTERS.contains(&rs1),
        LOAD | AMO => POINTERS.contains(&rs1) && !is_reserved(rd),
        MADD | MSUB | NMSUB | NMADD => true,
        // The rd field may name an integer or a floating-point register. To be safe, treat it as an integer
        // register, which could be reserved.
        _ => !is_reserved(rd),
    }
}

fn is_float_access(w: u32) -> bool {
    [LOAD_FP, STORE_FP].contains(&(w & 0b111_1111))
}
