//! Tests TLB invalidation by `sfence.vma`, updates of the A and D bits, and accesses that cross a page
//! boundary.

use super::{Machine, RAM_BASE, csr, i, machine, run, step};
use heddle_replay_engine::machine::hart::{Hart, Privilege, envcfg};

const ROOT: u64 = 0x4000;
const MIDDLE: u64 = 0x5000;
const LEAF: u64 = 0x6000;
/// The virtual addresses of two 4 KiB pages, and of two 4 KiB ranges within one 2 MiB page.
const SMALL: [u64; 2] = [0x4000_0000, 0x4000_1000];
const LARGE: [u64; 2] = [0x4020_0000, 0x4020_1000];
const SFENCE_ALL: u32 = 0x1200_0073;
/// sfence.vma x1; sfence.vma x1, x2
const SFENCE: u32 = 0x1200_8073;
const SFENCE_OF_SPACE: u32 = 0x1220_8073;

fn pte(to: u64, bits: u64) -> u64 {
    (RAM_BASE + to) >> 12 << 10 | bits
}

/// Runs in S-mode: loads from x1 and x3, stores x7 at x6 and x9 at x8, executes `fence`, and loads from x1
/// and x3 again. Returns the last two loaded values. RAM is also identity-mapped.
fn reads(fence: &[u32], registers: &[(usize, u64)]) -> [u64; 2] {
    let load = |rs1: u32, rd: u32| i(0, rs1, 3, rd, 0x03);
    let store = |rs2: u32, rs1: u32| rs2 << 20 | rs1 << 15 | 3 << 12 | 0x23;
    let mut code = vec![load(1, 10), load(3, 11), store(7, 6), store(9, 8)];
    code.extend(fence);
    code.extend([load(1, 10), load(3, 11)]);
    let mut m = machine(&code, registers);
    let mut ram = m.ram().clone();
    let memory = [
        (ROOT + 8, pte(MIDDLE, 1)),
        (ROOT + 16, pte(0, 0xcf)),
        (MIDDLE, pte(LEAF, 1)),
        (MIDDLE + 8, pte(0, 0xc7)),
        (LEAF, pte(0x7000, 0xc7)),
        (LEAF + 8, pte(0x8000, 0xc7)),
        (0x7000, 70),
        (0x8000, 80),
        (0x9000, 90),
        (0xa000, 100),
        // The value that the large page has at offset 0x1000.
        (0x1000, 10),
    ];
    for (at, value) in memory {
        ram.write(at, &value.to_le_bytes()).unwrap();
    }
    m.hart_mut().mode = Privilege::Supervisor;
    m.hart_mut().satp = 8 << 60 | (RAM_BASE + ROOT) >> 12;
    let mut m = Machine::new(ram, m.hart().clone(), 0, vec![]);
    run(&mut m, code.len() as u64);
    assert_eq!(m.hart().mcause, 0);
    [m.hart().x[10], m.hart().x[11]]
}

#[test]
fn sfence_with_address_invalidates_only_that_page() {
    let registers = [
        (1, SMALL[0]),
        (3, SMALL[1]),
        (6, RAM_BASE + LEAF),
        (7, pte(0x9000, 0xc7)),
        (8, RAM_BASE + LEAF + 8),
        (9, pte(0xa000, 0xc7)),
    ];
    assert_eq!(reads(&[], &registers), [70, 80]);
    assert_eq!(reads(&[SFENCE], &registers), [90, 80]);
    assert_eq!(reads(&[SFENCE_OF_SPACE], &registers), [90, 80]);
    assert_eq!(reads(&[SFENCE_ALL], &registers), [90, 100]);
    // A write that changes satp (here, only its ASID field) also flushes the TLB.
    assert_eq!(reads(&[csr(2, 0x180, 2, 0)], &[&registers[..], &[(2, 1 << 44)]].concat()), [90, 100]);
}

#[test]
fn sfence_with_address_invalidates_whole_large_page() {
    // Replace the 2 MiB entry with a table of small pages that map different frames.
    let registers = |from: usize| {
        [
            (1, LARGE[from]),
            (3, LARGE[1]),
            (6, RAM_BASE + MIDDLE + 8),
            (7, pte(LEAF, 1)),
            (8, RAM_BASE + 0xb000),
            (9, 0),
        ]
    };
    assert_eq!(reads(&[], &registers(1)), [10, 10]);
    assert_eq!(reads(&[SFENCE], &registers(1)), [80, 80]);
    let [first, second] = reads(&[SFENCE], &registers(0));
    assert_eq!((first, second), (70, 80), "the fence did not invalidate the whole large page");
}

/// ld x5, 0(x1); sd x5, 0(x1); jalr x0, 0(x1)
const LOAD: u32 = 0x0000_b283;
const STORE: u32 = 0x0050_b023;
const JUMP: u32 = 0x0000_8067;

/// Accesses a page whose entry has the given bits, in S-mode. Returns `mcause` and the entry's bits
/// afterwards.
fn touch(code: u32, bits: u64, menvcfg: u64) -> (u64, u64) {
    let mut m = machine(&[code], &[(1, SMALL[0])]);
    let mut ram = m.ram().clone();
    let nop = 0x13u64;
    let memory = [
        (ROOT + 8, pte(MIDDLE, 1)),
        (ROOT + 16, pte(0, 0xcf)),
        (MIDDLE, pte(LEAF, 1)),
        (LEAF, pte(0x7000, bits)),
        (0x7000, nop),
    ];
    for (at, value) in memory {
        ram.write(at, &value.to_le_bytes()).unwrap();
    }
    let hart = m.hart_mut();
    hart.mode = Privilege::Supervisor;
    hart.menvcfg = menvcfg;
    hart.satp = 8 << 60 | (RAM_BASE + ROOT) >> 12;
    let mut m = Machine::new(ram, m.hart().clone(), 0, vec![]);
    step(&mut m);
    if code == JUMP {
        step(&mut m);
    }
    assert!(m.hart().mcause == 0 || m.hart().mtval == SMALL[0]);
    (m.hart().mcause, m.ram().load::<8>(LEAF).unwrap() & 0xff)
}

#[test]
fn adue_selects_hardware_update_or_page_fault() {
    assert_eq!(Hart::new(RAM_BASE).menvcfg, envcfg::ADUE);
    let cases = [
        (LOAD, 0x0f, (13, 0x0f), (0, 0x4f)),
        (LOAD, 0x8f, (13, 0x8f), (0, 0xcf)),
        (LOAD, 0x4f, (0, 0x4f), (0, 0x4f)),
        (STORE, 0x0f, (15, 0x0f), (0, 0xcf)),
        (STORE, 0x4f, (15, 0x4f), (0, 0xcf)),
        (STORE, 0xcf, (0, 0xcf), (0, 0xcf)),
        (JUMP, 0x0f, (12, 0x0f), (0, 0x4f)),
        (JUMP, 0x4f, (0, 0x4f), (0, 0x4f)),
        // A permission fault comes before any update of A or D.
        (STORE, 0x0b, (15, 0x0b), (15, 0x0b)),
    ];
    for (code, bits, without, with) in cases {
        assert_eq!(touch(code, bits, 0), without, "{code:#x} of {bits:#x}");
        assert_eq!(touch(code, bits, envcfg::ADUE), with, "{code:#x} of {bits:#x}, updated");
    }
}

/// The physical frames of [`SMALL`]. They are not adjacent and are in reverse order.
const FRAMES: [u64; 2] = [0xb000, 0x8000];
/// The last word of the first page and the first word of the second.
const OLD: [u64; 2] = [0x8182_8384_8586_8788, 0x9192_9394_9596_9798];
/// The value stored physically after the first frame and before the second. No access may touch it.
const CANARY: u64 = 0x4142_4344_4546_4748;
const NEW: u64 = 0xc1c2_c3c4_c5c6_c7c8;
/// The initial value of x5.
const UNLOADED: u64 = 0x5555_5555_5555_5555;
const TRAPS: u64 = RAM_BASE + 0x10_0000;
/// The page table entry bits V, R, W, X, A and D.
const FULL_ACCESS: u64 = 0xcf;
/// The funct3 and access size of each multi-byte store and load.
const STORES: [(u32, usize); 3] = [(1, 2), (2, 4), (3, 8)];
const LOADS: [(u32, usize); 5] = [(1, 2), (2, 4), (3, 8), (5, 2), (6, 4)];
/// PMP permission bits.
const READ: u64 = 1;
const ALL: u64 = 7;

/// Encodes a load from the address in x1 into x5.
fn load_at(funct3: u32) -> u32 {
    i(0, 1, funct3, 5, 0x03)
}

/// Encodes a store of x2 to the address in x1.
fn store_at(funct3: u32) -> u32 {
    2 << 20 | 1 << 15 | funct3 << 12 | 0x23
}

/// Returns a machine in S-mode that is about to run `code`, with `at` in x1 and the second page's address in
/// x3. `bits` are the entry bits of the two pages, and `rights` are the PMP permissions of the second frame.
/// Load and store faults are delegated to S-mode.
fn neighbours(code: &[u32], at: u64, bits: [u64; 2], rights: u64) -> Machine {
    let mut m = machine(code, &[(1, at), (2, NEW), (3, SMALL[1]), (5, UNLOADED)]);
    let mut ram = m.ram().clone();
    let memory = [
        (ROOT + 8, pte(MIDDLE, 1)),
        (ROOT + 16, pte(0, FULL_ACCESS)),
        (MIDDLE, pte(LEAF, 1)),
        (LEAF, pte(FRAMES[0], bits[0])),
        (LEAF + 8, pte(FRAMES[1], bits[1])),
        (FRAMES[0] + 0xff8, OLD[0]),
        (FRAMES[0] + 0x1000, CANARY),
        (FRAMES[1] - 8, CANARY),
        (FRAMES[1], OLD[1]),
    ];
    for (at, value) in memory {
        ram.write(at, &value.to_le_bytes()).unwrap();
    }
    let hart = m.hart_mut();
    hart.mode = Privilege::Supervisor;
    hart.satp = 8 << 60 | (RAM_BASE + ROOT) >> 12;
    hart.medeleg = 1 << 5 | 1 << 7 | 1 << 13 | 1 << 15;
    hart.stvec = TRAPS;
    // PMP entry 0 covers the second frame as a NAPOT region.
    hart.pmp.set_address(0, (RAM_BASE + FRAMES[1]) >> 2 | 0x1ff);
    hart.pmp.set_configs(0, 0x18 | rights);
    Machine::new(ram, m.hart().clone(), 0, vec![])
}

/// Returns the 16 bytes around the page boundary, and asserts that the canaries are intact.
fn border(m: &Machine) -> [u8; 16] {
    assert_eq!(
        m.ram().load::<8>(FRAMES[0] + 0x1000),
        Some(CANARY),
        "the word after the first frame was overwritten"
    );
    assert_eq!(
        m.ram().load::<8>(FRAMES[1] - 8),
        Some(CANARY),
        "the word before the second frame was overwritten"
    );
    let first = m.ram().slice(FRAMES[0] + 0xff8, 8);
    let second = m.ram().slice(FRAMES[1], 8);
    [first.unwrap(), second.unwrap()].concat().try_into().unwrap()
}

/// Returns code that loads from and stores to each of the two pages. Afterwards the TLB has read and write
/// entries for both pages.
fn warm() -> Vec<u32> {
    let store = |offset: u32| (offset >> 5) << 25 | 6 << 20 | 3 << 15 | 3 << 12 | (offset & 31) << 7 | 0x23;
    vec![i(-8, 3, 3, 6, 0x03), store(0xff8), i(0, 3, 3, 6, 0x03), store(0)]
}

#[test]
fn cross_page_access_uses_both_frames() {
    let before: [u8; 16] = [OLD[0].to_le_bytes(), OLD[1].to_le_bytes()].concat().try_into().unwrap();
    for prefix in [vec![], warm()] {
        let count = prefix.len() as u64 + 1;
        for (funct3, bytes) in LOADS {
            for ahead in 1..bytes {
                let code = [&prefix[..], &[load_at(funct3)]].concat();
                let mut m = neighbours(&code, SMALL[1] - ahead as u64, [FULL_ACCESS; 2], ALL);
                run(&mut m, count);
                let mut value = [0; 8];
                value[..bytes].copy_from_slice(&before[8 - ahead..][..bytes]);
                let value = u64::from_le_bytes(value);
                let shift = if funct3 < 4 { 64 - 8 * bytes } else { 0 };
                let expected = ((value << shift) as i64 >> shift) as u64;
                assert_eq!(m.hart().x[5], expected, "load {funct3}, {ahead} bytes before the page boundary");
                assert_eq!((m.hart().scause, border(&m)), (0, before));
            }
        }
        for (funct3, bytes) in STORES {
            for ahead in 1..bytes {
                let code = [&prefix[..], &[store_at(funct3)]].concat();
                let mut m = neighbours(&code, SMALL[1] - ahead as u64, [FULL_ACCESS; 2], ALL);
                run(&mut m, count);
                let mut expected = before;
                expected[8 - ahead..][..bytes].copy_from_slice(&NEW.to_le_bytes()[..bytes]);
                assert_eq!(border(&m), expected, "store {funct3}, {ahead} bytes before the page boundary");
                assert_eq!(m.hart().scause, 0);
            }
        }
    }
}

#[test]
fn cross_page_access_marks_both_pages_accessed_and_dirty() {
    let entries = |m: &Machine| [LEAF, LEAF + 8].map(|at| m.ram().load::<8>(at).unwrap() & 0xff);
    for (code, expected) in [(load_at(3), 0x47), (store_at(3), 0xc7)] {
        let mut m = neighbours(&[code], SMALL[1] - 3, [0x07; 2], ALL);
        step(&mut m);
        assert_eq!((m.hart().scause, entries(&m)), (0, [expected; 2]), "{code:#x}");
    }
}

/// Checks loads and stores across the page boundary. `causes` holds the expected load and store exception, or
/// 0 for none. `stval` must be `value`, or the access's address if `value` is `None`. A faulting access must
/// change neither memory nor its destination register.
fn check_faults(bits: [u64; 2], rights: u64, causes: [u64; 2], value: Option<u64>) {
    let loads = LOADS.map(|(funct3, bytes)| (load_at(funct3), bytes, causes[0]));
    let stores = STORES.map(|(funct3, bytes)| (store_at(funct3), bytes, causes[1]));
    for (code, bytes, cause) in loads.into_iter().chain(stores) {
        for ahead in 1..bytes {
            let at = SMALL[1] - ahead as u64;
            let mut m = neighbours(&[code], at, bits, rights);
            let before = border(&m);
            step(&mut m);
            let hart = m.hart();
            let context =
                format!("{code:#x}, {ahead} bytes before the page boundary, entries {bits:x?}, PMP {rights}");
            assert_eq!((hart.scause, hart.mcause), (cause, 0), "{context}");
            if cause == 0 {
                continue;
            }
            assert_eq!(hart.stval, value.unwrap_or(at), "{context}");
            assert_eq!((hart.sepc, hart.pc, hart.x[5]), (RAM_BASE, TRAPS, UNLOADED), "{context}");
            assert_eq!(border(&m), before, "{context}");
        }
    }
}

#[test]
fn fault_on_second_page_is_reported_without_partial_store() {
    let second = Some(SMALL[1]);
    // The second page is invalid, read-only, execute-only, or a user page.
    check_faults([FULL_ACCESS, 0], ALL, [13, 15], second);
    check_faults([FULL_ACCESS, 0xc3], ALL, [0, 15], second);
    check_faults([FULL_ACCESS, 0xc9], ALL, [13, 15], second);
    check_faults([FULL_ACCESS, 0xdf], ALL, [13, 15], second);
    // A fault on the first page takes priority.
    check_faults([0, FULL_ACCESS], ALL, [13, 15], None);
    check_faults([0xc3, FULL_ACCESS], ALL, [0, 15], None);
    check_faults([0, 0], ALL, [13, 15], None);
}

#[test]
fn pmp_denial_on_second_page_is_reported_without_partial_store() {
    let second = Some(SMALL[1]);
    check_faults([FULL_ACCESS; 2], ALL, [0, 0], None);
    check_faults([FULL_ACCESS; 2], READ, [0, 7], second);
    check_faults([FULL_ACCESS; 2], 0, [5, 7], second);
    // A page fault on either page takes priority over the PMP check of the second frame.
    check_faults([0, FULL_ACCESS], 0, [13, 15], None);
    check_faults([FULL_ACCESS, 0], 0, [13, 15], second);
}
