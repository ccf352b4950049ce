//! Generates random programs that use the whole machine, and spend most of their time in loops.
//!
//! A program runs in M-mode, or with paging in S-mode or U-mode, on one to three harts. A timer interrupts it
//! regularly. The trap handler skips an instruction that raises an exception, and restarts the program after a wild
//! jump. These are the pages, which have the same virtual and physical addresses unless noted otherwise:
//!
//! ```text
//! 0       the trap handler
//! 1, 2    the main loop, which crosses from one page into the other
//! 3       functions; the program may remap this page to page 4, with or without a fence
//! 4       the same functions, with other constants
//! 5 to 7  data; page 7 may be read-only
//! 8 to 10 the page tables
//! 256...  a second mapping of these pages, which competes for the same TLB entries
//! ```

use crate::reference::encoding::opcode::*;
use crate::reference::encoding::{b_type, i_type, j_type, r_type, s_type, u_type};
use crate::reference::instructions::{COUNTERS, Generator, HANDLERS, POINTERS, halves};
use crate::reference::program::{MEPC, MRET, back_over, handler, write};
use heddle_replay_engine::machine::float::flag;
use heddle_replay_engine::machine::hart::{Hart, Privilege, envcfg, irq, status};
use heddle_replay_engine::machine::ram::{PAGE, Ram};
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

const PAGES: usize = 11;
const FUNCTIONS: usize = 3 * PAGE;
const FUNCTION_BYTES: usize = 512;
const FUNCTION_COUNT: u32 = 3;
pub const DATA: u64 = RAM_BASE + 5 * PAGE as u64;
const TABLES: usize = 8 * PAGE;
const LEAF_TABLE: usize = TABLES + 2 * PAGE;
/// The distance between the two mappings of a page.
const ALIAS: u32 = 256 * PAGE as u32;

const SEPC: u32 = 0x141;
const STIMECMP: u32 = 0x14d;
const TIME: u32 = 0xc01;
const SRET: u32 = 0x1020_0073;
const PAUSE: u32 = 0x0100_000f;
const SFENCE: u32 = 0x1200_0073;
/// The register that holds return addresses. The instruction generator does not write to it.
const LINK: u32 = COUNTERS[1];
/// Two registers that the snippets below use, and that random instructions may overwrite.
const TEMPORARY: [u32; 2] = [6, 12];

/// Returns a machine that is loaded with the program for `seed`.
pub fn machine(seed: u64) -> Machine {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let has_floats = rng.random_ratio(1, 3);
    let mode = [Privilege::Machine, Privilege::Supervisor, Privilege::User][seed as usize % 3];
    let mut program = Program { random: Generator { rng, has_floats }, mode };
    let mut memory = vec![0; PAGES * PAGE];
    program.random.rng.fill(&mut memory[5 * PAGE..TABLES]);
    program.random.put_numbers(&mut memory[5 * PAGE..TABLES]);
    program.write_functions(&mut memory);
    program.write_page_tables(&mut memory);
    let main = 2 * PAGE - 2 * program.random.below(200) as usize;
    write(&mut memory, main, &program.main_loop(main));
    let (handler, timer_entry) = program.trap_handler(main);
    write(&mut memory, 0, &handler);

    let mut ram = Ram::new(memory.len());
    ram.write(0, &memory).unwrap();
    let mut machine = Machine::new(ram, program.hart(timer_entry, main), 3, vec![]);
    for _ in 1..program.random.one_of(&[1, 1, 2, 3]) {
        machine.add_hart(program.hart(timer_entry, main));
    }
    machine
}

struct Program {
    random: Generator,
    mode: Privilege,
}

fn assemble(words: impl IntoIterator<Item = u32>) -> Vec<u16> {
    words.into_iter().flat_map(halves).collect()
}

/// Returns two instructions that set `rd` to the address at `distance` from the first of them.
fn address(rd: u32, distance: u32) -> [u32; 2] {
    [u_type(distance.wrapping_add(0x800) >> 12, rd, AUIPC), i_type(distance, rd, 0, rd, OP_IMM)]
}

fn distance(from: usize, to: usize) -> u32 {
    to.wrapping_sub(from) as u32
}

impl Program {
    /// Returns a hart that starts in the trap handler, which arms the timer and then enters the main loop.
    fn hart(&mut self, timer_entry: usize, main: usize) -> Hart {
        let mut hart = Hart::new(RAM_BASE + timer_entry as u64);
        hart.x[..32].copy_from_slice(&self.random.registers());
        for pointer in POINTERS {
            let alias = if self.mode != Privilege::Machine && self.random.one_in(64) { ALIAS } else { 0 };
            hart.x[pointer as usize] = DATA + u64::from(2048 + 8 * self.random.below(600) + alias);
        }
        for (number, register) in hart.f.iter_mut().enumerate() {
            let value = self.random.rng.random_range(-100.0..100.0);
            let single = u64::from((value as f32).to_bits()) | u64::MAX << 32;
            *register = if number < 16 { f64::to_bits(value) } else { single };
        }
        hart.fcsr = self.random.one_of(&[0, flag::NX, flag::NX]);
        hart.mepc = RAM_BASE + main as u64;
        hart.sepc = RAM_BASE + main as u64;
        hart.mtvec = RAM_BASE;
        hart.stvec = RAM_BASE;
        hart.mie = irq::STI;
        hart.mcounteren = 7;
        hart.scounteren = 7;
        hart.menvcfg |= envcfg::STCE;
        hart.mstatus |= status::MPIE | status::SPIE | status::SUM | status::MPP;
        // Start with FS dirty, clean or off.
        hart.mstatus |= if self.random.has_floats { self.random.one_of(&[3, 3, 2]) << 13 } else { 0 };
        hart.pmp.set_address(0, u64::MAX);
        hart.pmp.set_configs(0, 0x1f);
        if self.mode != Privilege::Machine {
            hart.mode = Privilege::Supervisor;
            hart.medeleg = 0xb3ff;
            hart.mideleg = irq::SUPERVISOR;
            hart.satp = 8 << 60 | (RAM_BASE + TABLES as u64) >> 12;
            hart.mstatus |= if self.mode == Privilege::Supervisor { status::SPP } else { 0 };
        }
        hart
    }

    fn write_page_tables(&mut self, memory: &mut [u8]) {
        let mut put = |at: usize, page: usize, bits: u64| {
            let entry = (RAM_BASE / PAGE as u64 + page as u64) << 10 | bits;
            memory[at..at + 8].copy_from_slice(&entry.to_le_bytes());
        };
        put(TABLES + 8 * (RAM_BASE >> 30) as usize, TABLES / PAGE + 1, 1);
        put(TABLES + PAGE, LEAF_TABLE / PAGE, 1);
        for page in 0..PAGES {
            let user = if self.mode == Privilege::User && page != 0 { 0x10 } else { 0 };
            let read_only = if page == 7 && self.random.one_in(2) { 0x4 } else { 0 };
            // The accessed and dirty bits are clear, so the hardware sets them.
            for entry in [page, page + ALIAS as usize / PAGE] {
                put(LEAF_TABLE + 8 * entry, page, 0xf & !read_only | user);
            }
        }
    }

    /// Returns the trap handler, and the offset of its part that handles the timer.
    fn trap_handler(&mut self, main: usize) -> (Vec<u16>, usize) {
        let [cause, scratch] = HANDLERS;
        let (epc, back) = if self.mode == Privilege::Machine { (MEPC, MRET) } else { (SEPC, SRET) };
        let timer_entry = 24;
        let restart = 40;
        let skip = 56;
        let mut code = assemble([
            i_type(epc + 1, 0, 0b010, cause, SYSTEM),
            b_type(distance(4, timer_entry), 0, cause, 0b100),
            // Bits 1 and 12 of this mask stand for the two kinds of instruction fault.
            u_type(1, scratch, LUI),
            i_type(2, scratch, 0, scratch, OP_IMM),
            r_type(0x24, cause, scratch, 0b101, scratch, OP),
            j_type(distance(20, skip), 0),
            i_type(TIME, 0, 0b010, scratch, SYSTEM),
            i_type(50 + self.random.below(400), scratch, 0, scratch, OP_IMM),
            i_type(STIMECMP, scratch, 0b001, 0, SYSTEM),
            back,
        ]);
        code.extend(assemble(address(scratch, distance(restart, main))));
        code.extend(assemble([i_type(epc, scratch, 0b001, 0, SYSTEM), back]));
        code.extend(halves(b_type(distance(skip, restart), 0, scratch, 0b001)));
        code.extend(handler(epc, back));
        (code, timer_entry)
    }

    fn write_functions(&mut self, memory: &mut [u8]) {
        for number in 0..FUNCTION_COUNT as usize {
            let mut body = self.straight(12);
            body.extend(halves(i_type(0, LINK, 0, 0, JALR)));
            for copy in 0..2 {
                let first = assemble([i_type(1 + copy as u32, 10, 0, 10, OP_IMM)]);
                write(
                    memory,
                    FUNCTIONS + copy * PAGE + number * FUNCTION_BYTES,
                    &[first, body.clone()].concat(),
                );
            }
        }
    }

    fn main_loop(&mut self, start: usize) -> Vec<u16> {
        let mut code = vec![];
        for _ in 0..1 + self.random.below(4) {
            code.extend(self.counted_loop(start + 2 * code.len()));
            code.extend(self.disturbance(start + 2 * code.len()));
        }
        code.extend(halves(j_type(back_over(&code), 0)));
        code
    }

    /// Returns a loop for the RAM offset `at`, with calls and forward branches.
    fn counted_loop(&mut self, at: usize) -> Vec<u16> {
        let counter = COUNTERS[0];
        let mut body = vec![];
        for _ in 0..1 + self.random.below(3) {
            body.extend(self.straight(10));
            let here = at + 4 + 2 * body.len();
            body.extend(if self.random.one_in(2) { self.call(here) } else { self.forward_branch() });
        }
        body.extend(halves(i_type(0xfff, counter, 0, counter, OP_IMM)));
        body.extend(halves(b_type(back_over(&body), counter, 0, 0b100)));
        [assemble([i_type(10 + self.random.below(90), 0, 0, counter, OP_IMM)]), body].concat()
    }

    fn call(&mut self, at: usize) -> Vec<u16> {
        let alias =
            if self.mode != Privilege::Machine && self.random.one_in(16) { ALIAS as usize } else { 0 };
        let function = FUNCTIONS + self.random.below(FUNCTION_COUNT) as usize * FUNCTION_BYTES;
        let distance = distance(at, function + alias);
        let base = self.random.one_of(&[LINK, TEMPORARY[0], TEMPORARY[1]]);
        let [upper, lower] = address(base, distance);
        match self.random.below(3) {
            0 if alias == 0 => assemble([j_type(distance, LINK)]),
            1 => assemble([upper, i_type(distance, base, 0, LINK, JALR)]),
            // The lowest bit of the target is ignored.
            _ => assemble([upper, lower, i_type(0, 0, 0, 0, OP_IMM), i_type(1, base, 0, LINK, JALR)]),
        }
    }

    fn forward_branch(&mut self) -> Vec<u16> {
        let skipped = self.straight(5);
        let a = self.random.register();
        let b = self.random.register();
        let condition = self.random.one_of(&[0, 1, 4, 5, 6, 7]);
        [assemble([b_type(4 + 2 * skipped.len() as u32, a, b, condition)]), skipped].concat()
    }

    /// Returns code for the RAM offset `at` that invalidates native code or translations, traps, or yields.
    fn disturbance(&mut self, at: usize) -> Vec<u16> {
        let [pointer, value] = TEMPORARY;
        let toggle = |target: usize, bits: u32| {
            let [upper, lower] = address(pointer, distance(at, target));
            let change = i_type(bits, value, 0b100, value, OP_IMM);
            vec![
                upper,
                lower,
                i_type(0, pointer, 0b001, value, LOAD),
                change,
                s_type(0, value, pointer, 0b001, STORE),
            ]
        };
        match self.random.below(16) {
            // Change the constant of the very next instruction.
            0 => assemble([toggle(at + 22, 0x10), vec![i_type(2, 11, 0, 11, OP_IMM)]].concat()),
            // Change the constant in a function.
            1 => assemble(toggle(FUNCTIONS + 2, 0x40)),
            // Write to unused bytes in a page of code.
            2 => assemble(toggle(FUNCTIONS + PAGE - 2, 1)),
            // Exchange the two copies of the functions. Their page numbers 3 and 4 are in bits 10 to 12.
            3..=5 => {
                let [upper, lower] = address(pointer, distance(at, LEAF_TABLE + 8 * 3 + 1));
                let load = i_type(0, pointer, 0b100, value, LOAD);
                let store = s_type(0, value, pointer, 0, STORE);
                let function = address(pointer, distance(at + 20, FUNCTIONS));
                let fence = self.random.one_of(&[SFENCE, SFENCE | pointer << 15, PAUSE]);
                let change = i_type(7 << 2, value, 0b100, value, OP_IMM);
                assemble([upper, lower, load, change, store, function[0], function[1], fence])
            }
            6 => assemble([PAUSE]),
            // Access an unmapped page.
            7 => assemble(
                [address(pointer, distance(at, 20 * PAGE)), [s_type(0, 0, pointer, 3, STORE), PAUSE]]
                    .concat(),
            ),
            // Load from around the start or the end of RAM.
            8 | 9 => {
                let shift = self.random.one_of(&[0, 64, -64_i32 as u32]);
                let edge = distance(at, self.random.one_of(&[0, PAGES * PAGE])).wrapping_add(shift);
                let mut words = address(pointer, edge).to_vec();
                for _ in 0..1 + self.random.below(3) {
                    let offset = self.random.below(16).wrapping_sub(10).wrapping_sub(shift);
                    words.push(i_type(offset, pointer, self.random.below(4), value, LOAD));
                }
                assemble(words)
            }
            // Run two loops once each. They follow the previous loop directly, and use other registers.
            10 | 11 => (0..2).flat_map(|_| self.finished_loop()).collect(),
            _ => (0..4).flat_map(|_| self.random.straight()).collect(),
        }
    }

    /// Returns a loop whose counter is already zero.
    fn finished_loop(&mut self) -> Vec<u16> {
        let mut body = self.forward_branch();
        body.extend(self.straight(8));
        body.extend(halves(b_type(back_over(&body), COUNTERS[0], 0, 0b100)));
        body
    }

    /// Returns up to `most` snippets without jumps, which rarely trap.
    fn straight(&mut self, most: u32) -> Vec<u16> {
        let mut code = vec![];
        for _ in 0..1 + self.random.below(most) {
            if code.len() < FUNCTION_BYTES / 4 {
                code.extend(self.snippet());
            }
        }
        code
    }

    fn snippet(&mut self) -> Vec<u16> {
        let base = self.random.one_of(&POINTERS);
        match self.random.below(64) {
            0..=5 => assemble([self.random.access()]),
            6..=9 => self.nearby_accesses(base),
            10..=14 => self.idiom(),
            15 => assemble([self.random.atomic()]),
            16 if self.random.one_in(2) => self.random.reserving(&[]),
            17 if self.mode != Privilege::User || self.random.one_in(16) => self.status_update(),
            18 if self.random.one_in(4) => self.random.straight(),
            21..=32 if self.random.has_floats => assemble([self.float()]),
            33..=42 => vec![self.random.compressed()],
            _ => assemble([self.random.integer()]),
        }
    }

    /// Returns a floating-point instruction. It usually has a rounding mode that native code supports.
    fn float(&mut self) -> u32 {
        loop {
            let word = self.random.float();
            let is_interpreted =
                word & 0x7f == SYSTEM || word & 0x7f > STORE_FP && (2..=4).contains(&(word >> 12 & 7));
            if !is_interpreted || self.random.one_in(16) {
                return word;
            }
        }
    }

    /// Returns loads and stores that native code can serve with one TLB lookup, with other instructions in between.
    fn nearby_accesses(&mut self, base: u32) -> Vec<u16> {
        let first = self.random.below(3500).wrapping_sub(2000);
        let mut words = vec![];
        for _ in 0..2 + self.random.below(4) {
            let offset = first.wrapping_add(self.random.below(300));
            let size = self.random.below(4);
            words.push(match self.random.below(5) {
                0 | 1 => i_type(offset, base, size, self.random.target(), LOAD),
                2 | 3 => s_type(offset, self.random.register(), base, size, STORE),
                _ => self.random.integer(),
            });
        }
        assemble(words)
    }

    /// Returns a pair of instructions that the JIT may merge, or that nearly qualifies.
    fn idiom(&mut self) -> Vec<u16> {
        let rd = self.random.target();
        let source = self.random.register();
        let second_rd = if self.random.one_in(8) { self.random.target() } else { rd };
        let opcode = self.random.one_of(&[OP_IMM, OP_IMM, OP_IMM_32]);
        if self.random.one_in(3) {
            let any = self.random.below(1 << 20);
            let upper = u_type(
                self.random.one_of(&[any, any, 0x80000, 0x7ffff]),
                rd,
                self.random.one_of(&[LUI, AUIPC]),
            );
            return assemble([upper, i_type(self.random.below(4096), rd, 0, second_rd, opcode)]);
        }
        let left =
            self.random.one_of(if opcode == OP_IMM { &[32, 32, 48, 56, 16] } else { &[16, 24, 16, 24, 8] });
        let right = if self.random.one_in(2) { left } else { self.random.below(32) }
            | self.random.one_of(&[0, 0x400]);
        assemble([i_type(left, source, 1, rd, opcode), i_type(right, rd, 5, second_rd, opcode)])
    }

    /// Returns a critical section, or a read of a status register.
    fn status_update(&mut self) -> Vec<u16> {
        let csr =
            if self.mode == Privilege::Machine { self.random.one_of(&[0x100, 0x300, 0x300]) } else { 0x100 };
        let rd = self.random.target();
        let bits = self.random.one_of(&[2, 8, 10]);
        let mask = self.random.one_of(&TEMPORARY);
        assemble(match self.random.below(3) {
            0 => vec![i_type(csr, 0, 0b010, rd, SYSTEM)],
            1 => vec![
                i_type(csr, bits, 0b111, rd, SYSTEM),
                self.random.integer(),
                i_type(csr, bits, 0b110, 0, SYSTEM),
            ],
            _ => {
                // Bit 5 is SPIE, which does not enable interrupts.
                let set_mask = i_type(bits | self.random.one_of(&[0, 0, 0, 32]), 0, 0, mask, OP_IMM);
                vec![set_mask, i_type(csr, mask, 0b011, 0, SYSTEM), i_type(csr, mask, 0b010, rd, SYSTEM)]
            }
        })
    }
}
