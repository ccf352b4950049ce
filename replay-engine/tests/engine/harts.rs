//! Tests machines with several harts: time slices, wake-ups and per-hart state.

mod guest;
mod recorded;

use guest::{BY_AMO, BY_LR, DONE, IPIS, counting_guest};
use heddle_proto::{AsyncEvent, Block, Hash};
use heddle_replay_engine::Snapshot;
use heddle_replay_engine::checks::Checks;
use heddle_replay_engine::machine::hart::{Hart, Privilege, envcfg, irq, status};
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Exit, Machine, NullHost, RAM_BASE};
use heddle_replay_engine::page_tree::Blocks;
use heddle_replay_engine::rng::SeededRng;
use heddle_replay_engine::standalone::{Standalone, StopReason};
use heddle_replay_engine::state::{ControlState, StateTree};
use heddle_replay_engine::warp::Warp;

const RAM_BYTES: usize = 2 << 20;
/// The length of a time slice in instructions.
const QUANTUM: u64 = 20_000;
const NOP: u32 = 0x13;
const WFI: u32 = 0x1050_0073;
const PAUSE: u32 = 0x0100_000f;
/// j .-4
const BACK: u32 = 0xffdf_f06f;

/// Returns a machine whose harts all start at the first instruction with the given registers. PMP allows all
/// accesses.
fn machine(code: &[u32], harts: usize, registers: &[(usize, u64)], shift: u32) -> Machine {
    let mut ram = Ram::new(RAM_BYTES);
    let bytes: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    ram.write(0, &bytes).unwrap();
    let hart = || {
        let mut hart = Hart::new(RAM_BASE);
        hart.pmp.set_address(15, u64::MAX);
        hart.pmp.set_configs(8, 0x1f << 56);
        for (register, value) in registers {
            hart.x[*register] = *value;
        }
        hart
    };
    let mut machine = Machine::new(ram, hart(), shift, vec![]);
    (1..harts).for_each(|_| machine.add_hart(hart()));
    assert_eq!(machine.hart_count(), harts);
    machine
}

fn run_to(machine: &mut Machine, icount: u64) -> Exit {
    loop {
        match machine.run(icount, &mut NullHost) {
            Exit::Work => {}
            exit => return exit,
        }
    }
}

fn control_state() -> ControlState {
    ControlState { warp: Warp::default(), is_started: true }
}

fn digest(machine: &mut Machine) -> Hash {
    let mut tree = StateTree::new(machine);
    tree.digest(machine, &control_state())
}

/// Runs the guest until it powers off and returns the final icount and digest.
fn run_to_end(machine: Machine) -> (u64, Hash) {
    let mut guest = Standalone::new(machine, 0);
    assert_eq!(guest.run(u64::MAX), StopReason::PoweredOff);
    (guest.machine().icount(), digest(guest.machine_mut()))
}

#[test]
fn time_slice_has_fixed_length_and_switches_lazily() {
    let mut m = machine(&[NOP, BACK], 3, &[], 0);
    let mut current = vec![];
    for icount in [1, QUANTUM, QUANTUM + 1, 2 * QUANTUM, 2 * QUANTUM + 1, 3 * QUANTUM + 1] {
        assert_eq!(run_to(&mut m, icount), Exit::Budget);
        assert_eq!((m.icount(), m.hart_for_report()), (icount, Some(m.current_hart() as u32)));
        current.push(m.current_hart());
    }
    assert_eq!(current, [0, 0, 1, 1, 2, 0]);
    // A machine with a single hart has no time slices.
    let mut m = machine(&[PAUSE, BACK], 1, &[], 0);
    run_to(&mut m, 3 * QUANTUM);
    assert_eq!((m.current_hart(), m.hart_for_report()), (0, None));
}

#[test]
fn pause_ends_time_slice() {
    let mut m = machine(&[PAUSE, BACK], 3, &[], 0);
    let mut executed = vec![];
    for icount in 1..=11 {
        run_to(&mut m, icount);
        executed.push(m.current_hart());
    }
    assert_eq!(executed, [0, 1, 2, 0, 0, 1, 1, 2, 2, 0, 0]);
}

#[test]
fn wfi_yields_and_machine_idles_when_all_harts_wait() {
    let mut m = machine(&[NOP, WFI, BACK], 3, &[], 0);
    assert_eq!(run_to(&mut m, 2), Exit::Budget);
    assert!(!m.is_idle() && m.current_hart() == 0);
    assert_eq!(run_to(&mut m, 100), Exit::Idle);
    assert!(m.is_idle() && m.icount() == 6 && m.current_hart() == 2);
    let before = digest(&mut m);
    assert_eq!(run_to(&mut m, 100), Exit::Idle);
    assert_eq!(digest(&mut m), before, "running an idle machine changed its state");
    // Wake hart 1. It then executes a jump and reaches the next WFI.
    m.hart_at_mut(1).unwrap().mie = irq::SSI;
    m.hart_at_mut(1).unwrap().mip_soft = irq::SSI;
    assert!(!m.is_idle());
    assert_eq!(run_to(&mut m, 7), Exit::Budget);
    assert_eq!((m.current_hart(), m.hart().pc), (1, RAM_BASE + 4));
}

#[test]
fn each_hart_has_its_own_mhartid_and_minstret() {
    // csrr x5, mhartid; csrr x6, mcycle; csrr x7, minstret; pause; j .
    let code = [0xf140_22f3, 0xb000_2373, 0xb020_23f3, PAUSE, 0x6f];
    let mut m = machine(&code, 8, &[], 0);
    run_to(&mut m, 32);
    for (number, hart) in m.all_harts().enumerate() {
        let icount = 4 * number as u64;
        assert_eq!(hart.x[5..8], [number as u64, icount + 1, 2]);
    }
    assert!(m.hart_at(7).is_some() && m.hart_at(8).is_none());
}

#[test]
fn harts_that_wake_each_other_count_exactly() {
    for (harts, rounds, counts) in [(1, 4, 3000), (2, 6, 10_000), (3, 4, 30_000), (8, 3, 12_345)] {
        let mut guest = Standalone::new(counting_guest(harts, rounds, counts), 0);
        assert_eq!(guest.run(100_000_000), StopReason::PoweredOff, "{harts} harts");
        let word = |at: u64| guest.machine().ram().load::<8>(at).unwrap();
        let sum = harts as u64 * rounds * counts;
        assert_eq!((word(BY_AMO), word(BY_LR)), (sum, sum), "{harts} harts");
        assert_eq!(word(DONE), harts as u64);
        assert!(word(IPIS) > 0, "{harts} harts");
    }
}

#[test]
fn splitting_a_run_does_not_change_execution() {
    for seed in 0..8 {
        let mut rng = SeededRng::new(seed);
        let make = || counting_guest(2 + seed as usize % 4, 3, 4000);
        let (end, last) = run_to_end(make());
        let mut whole = Standalone::new(make(), 0);
        let mut split = Standalone::new(make(), 0);
        let mut icounts: Vec<u64> = (0..16).map(|_| 1 + rng.below(end - 1)).collect();
        // Also stop at the end of a time slice, and one instruction before and after it.
        icounts.extend([QUANTUM - 1, QUANTUM, QUANTUM + 1]);
        icounts.sort_unstable();
        for at in icounts {
            assert_eq!(whole.run(at), StopReason::IcountReached);
            while split.machine().icount() < at {
                let scale = rng.below(16);
                let next = split.machine().icount() + 1 + rng.below(1 << scale);
                split.run(next.min(at));
            }
            assert_eq!(split.machine().current_hart(), whole.machine().current_hart(), "seed {seed} at {at}");
            assert_eq!(digest(split.machine_mut()), digest(whole.machine_mut()), "seed {seed} at {at}");
        }
        for guest in [&mut whole, &mut split] {
            assert_eq!(guest.run(u64::MAX), StopReason::PoweredOff);
            assert_eq!((guest.machine().icount(), digest(guest.machine_mut())), (end, last), "seed {seed}");
        }
    }
}

/// Returns a snapshot of `machine` relative to its power-on state, `loaded`.
fn snapshot(machine: &mut Machine, mut loaded: Machine) -> (Snapshot, Blocks) {
    let mut tree = StateTree::new(&mut loaded);
    let snapshot = tree.snapshot(machine, &control_state(), Checks::default(), 0);
    let blocks = Blocks::from_iter(snapshot.blocks.iter().cloned());
    (snapshot, blocks)
}

fn restore(machine: &mut Machine, root: Hash, blocks: &mut Blocks) -> Result<(), String> {
    StateTree::new(machine).restore(machine, root, blocks).map(drop)
}

#[test]
fn snapshot_within_time_slice_resumes_identically() {
    for harts in [1, 2, 5] {
        let make = || counting_guest(harts, 2, 9000);
        let (end, last) = run_to_end(make());
        for part in 1..8 {
            let mut guest = Standalone::new(make(), 0);
            guest.run(end * part / 8 + 17);
            let (snapshot, mut blocks) = snapshot(guest.machine_mut(), make());
            let mut restored = make();
            restore(&mut restored, snapshot.root, &mut blocks).unwrap();
            assert_eq!(restored.current_hart(), guest.machine().current_hart());
            assert_eq!(digest(&mut restored), digest(guest.machine_mut()));
            for mut guest in [guest, Standalone::new(restored, 0)] {
                assert_eq!(guest.run(u64::MAX), StopReason::PoweredOff);
                assert_eq!((guest.machine().icount(), digest(guest.machine_mut())), (end, last));
            }
        }
    }
}

#[test]
fn rejects_snapshot_with_wrong_hart_count_or_invalid_time_slice() {
    let make = |harts| counting_guest(harts, 2, 9000);
    let mut guest = Standalone::new(make(3), 0);
    guest.run(50_000);
    let (snapshot, mut blocks) = snapshot(guest.machine_mut(), make(3));
    restore(&mut make(3), snapshot.root, &mut blocks).unwrap();
    for harts in [1, 2, 4] {
        let error = restore(&mut make(harts), snapshot.root, &mut blocks).unwrap_err();
        assert_eq!(error, format!("the snapshot's hart count is 3, but the manifest's is {harts}"));
    }
    // The snapshot's time slice entry holds the current hart (one byte) and the icount at which its slice
    // ends (a varint of three bytes).
    let root = snapshot.blocks.last().unwrap().1.plain().unwrap();
    let leaf = root.windows(6).position(|bytes| bytes == b"\x04turn\x04").unwrap() + 6;
    for (byte, value) in [(0, 3), (0, 0x7f), (3, 0), (3, 0x7f)] {
        let mut changed = root.to_vec();
        changed[leaf + byte] = value;
        let hash = Hash::of(&changed);
        blocks.insert(hash, Block::Plain(changed.into()));
        let error = restore(&mut make(3), hash, &mut blocks).unwrap_err();
        assert!(error.starts_with("invalid time slice: hart "), "{error}");
    }
}

/// Returns code that sets the hart's timer (CLINT or `stimecmp`) to tick a1 and waits. The handler at 0x20
/// stores the cause and the time, and disarms the timer.
fn timer_code(stimecmp: bool) -> Vec<u32> {
    let mut code = vec![
        0xf140_2573, //  0  csrr a0, mhartid
        0x0035_1293, //  4  slli t0, a0, 3
        0x0092_82b3, //  8  add t0, t0, s1
        0x00b2_b023, //  c  sd a1, 0(t0)
        0x3046_1073, // 10  csrw mie, a2
        0x3004_6073, // 14  csrsi mstatus, 8
        WFI,         // 18
        BACK,        // 1c
        0x3420_23f3, // 20  csrr t2, mcause
        0xc010_2e73, // 24  rdtime t3
        0x0045_1e93, // 28  slli t4, a0, 4
        0x008e_8eb3, // 2c  add t4, t4, s0
        0x007e_b023, // 30  sd t2, 0(t4)
        0x01ce_b423, // 34  sd t3, 8(t4)
        0xfff0_0f13, // 38  li t5, -1
        0x01e2_b023, // 3c  sd t5, 0(t0)
        0x3020_0073, // 40  mret
    ];
    if stimecmp {
        code[3] = 0x14d5_9073; // csrw stimecmp, a1
        code[15] = 0x14df_1073; // csrw stimecmp, t5
    }
    code
}

#[test]
fn each_hart_has_its_own_timer() {
    const TICKS: [u64; 4] = [7000, 3000, 9000, 5000];
    for (stimecmp, line) in [(false, irq::MTI), (true, irq::STI)] {
        let registers = [(8, RAM_BASE + 0x1000), (9, 0x200_4000), (12, line)];
        let mut m = machine(&timer_code(stimecmp), TICKS.len(), &registers, 0);
        for (number, tick) in TICKS.into_iter().enumerate() {
            let hart = m.hart_at_mut(number).unwrap();
            (hart.x[11], hart.mtvec, hart.menvcfg) = (tick, RAM_BASE + 0x20, envcfg::STCE);
        }
        let mut guest = Standalone::new(m, 0);
        assert_eq!(
            guest.run(1_000_000),
            StopReason::Stuck,
            "the harts did not all end up waiting with no timer set"
        );
        let cause = 1 << 63 | u64::from(line.trailing_zeros());
        for (number, tick) in TICKS.into_iter().enumerate() {
            let word = |at: u64| guest.machine().ram().load::<8>(0x1000 + 16 * number as u64 + at);
            assert_eq!((word(0), word(8)), (Some(cause), Some(tick)), "hart {number}");
        }
    }
}

#[test]
fn device_interrupts_only_the_enabled_context() {
    let code = [
        0x0020_a023, //  0  sw x2, 0(x1)
        0x0041_a023, //  4  sw x4, 0(x3)
        0x0062_8023, //  8  sb x6, 0(x5)
        WFI,         //  c
        BACK,        // 10
        0x0004_2383, // 14  lw t2, 0(s0)
        0x0074_a023, // 18  sw t2, 0(s1)
        0x0009_4e03, // 1c  lbu t3, 0(s2)
        0x0074_2023, // 20  sw t2, 0(s0)
        0x1020_0073, // 24  sret
    ];
    // `setup` holds the addresses and values that set the UART's interrupt priority, enable that interrupt
    // for PLIC context 3, and enable the UART's receive interrupt. `handler` holds three addresses: the claim
    // register of context 3, a word for the result, and the UART's data register.
    let setup: [(usize, u64); 6] =
        [(1, 0xc00_0028), (2, 1), (3, 0xc00_2180), (4, 1 << 10), (5, 0x1000_0001), (6, 1)];
    let handler: [(usize, u64); 3] = [(8, 0xc20_3004), (9, RAM_BASE + 0x1000), (18, 0x1000_0000)];
    let mut m = machine(&code, 3, &[&setup[..], &handler[..]].concat(), 0);
    for number in 1..3 {
        let hart = m.hart_at_mut(number).unwrap();
        hart.pc = RAM_BASE + 0xc;
        hart.mie = irq::ALL & !irq::MTI;
    }
    let hart = m.hart_at_mut(1).unwrap();
    hart.mode = Privilege::Supervisor;
    hart.stvec = RAM_BASE + 0x14;
    hart.mideleg = irq::SUPERVISOR;
    hart.mstatus |= status::SIE;
    assert_eq!(run_to(&mut m, 1000), Exit::Idle);
    assert!(m.run_async(&AsyncEvent::Char { data: b"x".to_vec() }));
    // Ignore the CLINT timer interrupt, which is pending from reset.
    let pending = |m: &Machine| m.all_harts().map(|hart| hart.mip() & !irq::MTI).collect::<Vec<u64>>();
    assert_eq!(pending(&m), [0, irq::SEI, 0]);
    assert_eq!(run_to(&mut m, 1000), Exit::Idle);
    assert_eq!(m.ram().load::<4>(0x1000), Some(10), "the handler did not claim the UART interrupt");
    assert_eq!(pending(&m), [0, 0, 0]);
    let causes: Vec<(u64, u64)> = m.all_harts().map(|hart| (hart.mcause, hart.scause)).collect();
    assert_eq!(causes, [(0, 0), (0, 1 << 63 | 9), (0, 0)]);
    assert_eq!(m.hart_at(1).unwrap().x[28], u64::from(b'x'));
}

/// Hart 0 stores two routines alternately at one address, and hart 1 calls that address after each store. At
/// the time of the first store, no code in that page has been executed yet. The machine must still notice
/// that hart 0's later stores overwrite code.
#[test]
fn executes_code_rewritten_by_another_hart() {
    let code = [
        0xf140_22f3, //  0  csrr x5, mhartid
        0x0002_9a63, //  4  bnez x5, 0x18
        0x0020_b023, //  8  sd x2, 0(x1)
        0x0031_4133, //  c  xor x2, x2, x3: the other routine
        PAUSE,       // 10
        0xff5f_f06f, // 14  j 0x8
        0x0000_100f, // 18  fence.i
        0x0000_8fe7, // 1c  jalr x31, 0(x1)
        0x0085_9593, // 20  slli x11, x11, 8
        0x00a5_e5b3, // 24  or x11, x11, x10
        PAUSE,       // 28
        0xfedf_f06f, // 2c  j 0x18
    ];
    // addi x10, x0, value; jalr x0, 0(x31)
    let routine = |value: u64| 0x000f_8067 << 32 | value << 20 | 0x513;
    let registers = [(1, RAM_BASE + 0x1000), (2, routine(1)), (3, routine(1) ^ routine(2))];
    let mut m = machine(&code, 2, &registers, 0);
    // Hart 0's first time slice takes 5 instructions, and hart 1's takes 9. Their later time slices take 4
    // and 8.
    run_to(&mut m, 14 + 7 * 12);
    let hart = m.hart_at(1).unwrap();
    assert_eq!((hart.x[11], hart.mcause), (0x0102_0102_0102_0102, 0));
}
