//! Generates random programs and their initial state.
//!
//! Three in four programs are structured. They consist of loops, forward jumps and straight-line code, and
//! restart at their end. A trap handler skips any instruction that raises an exception. The layout is:
//!
//! ```text
//! below BASE + 4 KiB    code, which usually extends into the next page, then the handler
//! BASE + 8 KiB          data for the pointer registers; one pointer may instead be misaligned,
//!                       or point into the code, near the code, or to the end of RAM
//! BASE + 16 KiB         end of RAM
//! ```
//!
//! The other programs fill all memory with instructions, so that every jump lands on code and every store
//! modifies code.

use super::encoding::opcode::*;
use super::encoding::{b_type, i_type, j_type, r_type, u_type};
use super::floats::BOX;
use super::instructions::{COUNTERS, Generator, HANDLERS, POINTERS, halves};
use super::interpreter::{BASE, Interpreter};
use crate::float::model::{DOUBLE, SINGLE};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

pub const RAM_BYTES: usize = 16 << 10;
const PAGE: usize = 4096;
const ECALL: u32 = 0x0000_0073;
const EBREAK: u32 = 0x0010_0073;
pub const MRET: u32 = 0x3020_0073;
const COMPRESSED_EBREAK: u16 = 0x9002;
pub const MEPC: u32 = 0x341;

/// Returns an interpreter that is loaded with the program for `seed`.
pub fn program(seed: u64) -> Interpreter {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let has_floats = rng.random();
    let generator = Generator { rng, has_floats };
    if seed % 4 == 0 { unstructured(generator) } else { structured(generator) }
}

fn structured(mut generator: Generator) -> Interpreter {
    let mut code = vec![];
    let least = 150 + generator.below(350) as usize;
    while code.len() < least {
        code.extend(generator.item(0));
    }
    code.extend(halves(j_type(back_over(&code), 0)));
    let at = PAGE - 2 * generator.below(600) as usize;
    let handler_at = (at + 2 * code.len()).next_multiple_of(4);
    let mut memory = vec![0u8; RAM_BYTES];
    generator.rng.fill(&mut memory[..]);
    generator.put_numbers(&mut memory[2 * PAGE..]);
    write(&mut memory, at, &code);
    write(&mut memory, handler_at, &handler(MEPC, MRET));

    let mut interpreter = Interpreter::new(BASE + at as u64, memory);
    generator.switch_floats(&mut interpreter);
    interpreter.mtvec = BASE + handler_at as u64;
    interpreter.x = generator.registers();
    let data = |generator: &mut Generator| BASE + 9 * 1024 + 8 * u64::from(generator.below(6 * 1024 / 8));
    for pointer in POINTERS {
        interpreter.x[pointer as usize] = data(&mut generator);
    }
    let odd = &mut interpreter.x[POINTERS[3] as usize];
    match generator.below(8) {
        0 => *odd = BASE + at as u64 / 8 * 8 + 8 * u64::from(generator.below(64)),
        // Make the pointer refer to unused space after the code, but still in the second page that holds
        // code.
        1 | 2 => *odd = BASE + 7 * 1024,
        3 => *odd += u64::from(1 + generator.below(7)),
        4 => *odd = BASE + RAM_BYTES as u64 - 8 * u64::from(generator.below(64)),
        _ => {}
    }
    interpreter
}

fn unstructured(mut generator: Generator) -> Interpreter {
    let mut code = vec![];
    while code.len() < PAGE / 2 {
        code.extend(generator.anything());
    }
    let mut memory = vec![0u8; RAM_BYTES];
    for page in 0..RAM_BYTES / PAGE {
        write(&mut memory, page * PAGE, &code[..PAGE / 2]);
    }
    let ends = RAM_BYTES as u32;
    let mut interpreter = Interpreter::new(BASE + 2 * u64::from(generator.below(ends / 2)), memory);
    generator.switch_floats(&mut interpreter);
    interpreter.mtvec = BASE + 4 * u64::from(generator.below(ends / 4));
    interpreter.x = generator.registers();
    for pointer in POINTERS {
        interpreter.x[pointer as usize] = BASE + 2048 + 8 * u64::from(generator.below((ends - 4096) / 8));
    }
    interpreter
}

pub fn write(memory: &mut [u8], at: usize, code: &[u16]) {
    let bytes: Vec<u8> = code.iter().flat_map(|half| half.to_le_bytes()).collect();
    memory[at..at + bytes.len()].copy_from_slice(&bytes);
}

/// Returns a trap handler that resumes after the trapping instruction, whose address is in the CSR `epc`.
pub fn handler(epc: u32, return_instruction: u32) -> Vec<u16> {
    let [length, address] = HANDLERS;
    let code = [
        i_type(epc, 0, 0b010, address, SYSTEM),
        i_type(0, address, 0b101, length, LOAD),
        // The next three instructions give 0 for a 32-bit instruction (low bits `11`) and 2 for a compressed
        // one.
        i_type(0xffc, length, 0b110, length, OP_IMM),
        i_type(0xfff, length, 0b011, length, OP_IMM),
        i_type(1, length, 0b001, length, OP_IMM),
        r_type(0x20, length, address, 0b000, address, OP),
        i_type(4, address, 0b000, address, OP_IMM),
        i_type(epc, address, 0b001, 0, SYSTEM),
        return_instruction,
    ];
    code.into_iter().flat_map(halves).collect()
}

/// Returns the offset for a jump from the end of `code` back to its start.
pub fn back_over(code: &[u16]) -> u32 {
    (2 * code.len() as u32).wrapping_neg()
}

/// Scatters the bits `places` of a jump offset into a compressed instruction, from bit `top` downwards.
fn in_pieces(offset: u32, top: u32, places: &[u32]) -> u32 {
    let mut bits = 0;
    for (at, address) in (0..=top).rev().zip(places) {
        bits |= (offset >> address & 1) << at;
    }
    bits
}

/// Encodes c.beqz or c.bnez. `short` is the 3-bit number of a register from x8 to x15.
fn short_branch(if_zero: bool, short: u32, offset: u32) -> u16 {
    let funct3 = if if_zero { 0b110 } else { 0b111 };
    let places = in_pieces(offset, 12, &[8, 4, 3]) | in_pieces(offset, 6, &[7, 6, 2, 1, 5]);
    (funct3 << 13 | places | short << 7 | 0b01) as u16
}

/// Encodes c.j.
fn short_jump(offset: u32) -> u16 {
    (0b101 << 13 | in_pieces(offset, 12, &[11, 4, 9, 8, 10, 6, 7, 3, 2, 1, 5]) | 0b01) as u16
}

impl Generator {
    pub fn registers(&mut self) -> [u64; 32] {
        let mut x = [0; 32];
        for x in &mut x[1..] {
            let value: u64 = self.rng.random();
            *x = match self.below(8) {
                0 | 1 => value,
                2 => value as i32 as u64,
                3 => self.one_of(&[0, 1, u64::MAX, 1 << 63, i64::MAX as u64, 0x8000_0000, 0xffff_ffff]),
                4 => value & 0xff,
                5 => value >> (value & 63),
                _ => BASE + value % RAM_BYTES as u64 / 8 * 8,
            };
        }
        x
    }

    /// Writes interesting floating-point operands to random positions in `data`.
    pub fn put_numbers(&mut self, data: &mut [u8]) {
        let count = if self.has_floats { 64 } else { 0 };
        for _ in 0..count {
            let doubles = DOUBLE.operands(&mut self.rng);
            let singles = SINGLE.operands(&mut self.rng);
            let mut put = |bytes: &[u8]| {
                let at = self.rng.random_range(0..data.len() / 8) * 8;
                data[at..at + bytes.len()].copy_from_slice(bytes);
            };
            doubles.iter().for_each(|bits| put(&bits.to_le_bytes()));
            singles.iter().for_each(|bits| put(&(*bits as u32).to_le_bytes()));
        }
    }

    /// If the program uses floating point, enables it and fills half of the registers with doubles and half
    /// with singles.
    fn switch_floats(&mut self, interpreter: &mut Interpreter) {
        interpreter.has_floats = self.has_floats;
        if !self.has_floats {
            return;
        }
        let (doubles, singles) = interpreter.f.split_at_mut(16);
        for some in doubles.chunks_mut(3) {
            let operands = DOUBLE.operands(&mut self.rng);
            some.iter_mut().zip(operands).for_each(|(f, bits)| *f = bits);
        }
        for some in singles.chunks_mut(3) {
            let operands = SINGLE.operands(&mut self.rng);
            some.iter_mut().zip(operands).for_each(|(f, bits)| *f = bits | BOX);
        }
        let mode = if self.one_in(2) { 0 } else { self.below(5) };
        interpreter.fcsr = u64::from(mode << 5 | self.below(32));
    }

    fn items(&mut self, count: u32, depth: usize) -> Vec<u16> {
        (0..count).flat_map(|_| self.item(depth)).collect()
    }

    /// Returns a random piece of code. Loops and jumps nest at most as deep as there are loop counters.
    fn item(&mut self, depth: usize) -> Vec<u16> {
        if depth == COUNTERS.len() {
            return self.straight();
        }
        match self.below(16) {
            0 | 1 => self.counted_loop(depth),
            2..=4 => self.forward_jump(depth),
            5 => self.indirect_jump(depth),
            6 if self.one_in(4) => self.trap(),
            _ => self.straight(),
        }
    }

    /// Returns a loop that counts down.
    fn counted_loop(&mut self, depth: usize) -> Vec<u16> {
        let counter = COUNTERS[depth];
        let times = 1 + self.below(10);
        let count = 1 + self.below(6);
        let mut body = self.items(count, depth + 1);
        if self.one_in(2) {
            // c.addi counter, -1
            body.push((0x107d | counter << 7) as u16);
        } else {
            body.extend(halves(i_type(0xfff, counter, 0, counter, OP_IMM)));
        }
        let back = back_over(&body);
        match self.below(4) {
            0 => body.extend(halves(b_type(back, counter, 0, 0b100))),
            1 => body.extend(halves(b_type(back, counter, 0, 0b110))),
            2 if (8..16).contains(&counter) && body.len() <= 128 => {
                body.push(short_branch(false, counter - 8, back));
            }
            _ => body.extend(halves(b_type(back, 0, counter, 0b001))),
        }
        let start = halves(i_type(times, 0, 0, counter, OP_IMM));
        [&start[..], &body[..]].concat()
    }

    /// Returns a forward jump or branch and the code that it skips. Occasionally the target is in the middle
    /// of an instruction.
    fn forward_jump(&mut self, depth: usize) -> Vec<u16> {
        let count = 1 + self.below(3);
        let body = self.items(count, depth + 1);
        let over = 2 * (body.len() as u32 - u32::from(self.one_in(16)));
        let rs1 = self.register();
        let rs2 = self.register();
        let link = self.target();
        let funct3 = self.one_of(&[0, 1, 4, 5, 6, 7]);
        let short = self.below(8);
        let if_zero = self.one_in(2);
        let jump = match self.below(6) {
            0 | 1 if over <= 252 => vec![short_branch(if_zero, short, over + 2)],
            2 if over < 2000 => vec![short_jump(over + 2)],
            3 => halves(j_type(over + 4, link)).to_vec(),
            _ => halves(b_type(over + 4, rs2, rs1, funct3)).to_vec(),
        };
        [jump, body].concat()
    }

    /// Returns a forward jump through a register and the code that it skips.
    fn indirect_jump(&mut self, depth: usize) -> Vec<u16> {
        let count = 1 + self.below(3);
        let body = self.items(count, depth + 1);
        let over = 2 * body.len() as u32;
        let address = self.target().max(1);
        let link = self.target();
        let mut jump = halves(u_type(0, address, AUIPC)).to_vec();
        if self.one_in(2) {
            jump.extend(halves(i_type(8 + over, address, 0, link, JALR)));
        } else {
            // c.jr, or c.jalr.
            jump.extend(halves(i_type(10 + over, address, 0, address, OP_IMM)));
            jump.push((0x8002 | self.below(2) << 12 | address << 7) as u16);
        }
        [jump, body].concat()
    }

    /// Returns an instruction that always traps.
    fn trap(&mut self) -> Vec<u16> {
        match self.below(4) {
            0 => halves(ECALL).to_vec(),
            1 => halves(EBREAK).to_vec(),
            2 => vec![COMPRESSED_EBREAK],
            _ => vec![0],
        }
    }

    /// Returns an instruction of any kind, including jumps.
    fn anything(&mut self) -> Vec<u16> {
        let offset = (2 * self.below(128)).wrapping_sub(128);
        let rs1 = self.register();
        let rs2 = self.register();
        let link = self.target();
        let funct3 = self.one_of(&[0, 1, 4, 5, 6, 7]);
        match self.below(16) {
            0 | 1 => halves(b_type(offset, rs2, rs1, funct3)).to_vec(),
            2 => halves(j_type(offset, link)).to_vec(),
            3 => halves(i_type(offset, self.one_of(&POINTERS), 0, link, JALR)).to_vec(),
            4 => vec![self.rng.random::<u16>() & self.one_of(&[!0b01u16, !0b10])],
            5 if self.one_in(4) => self.trap(),
            _ => self.straight(),
        }
    }
}
