//! Tests the features that machine version 2 added, and that version 1 still behaves as before.

use bytes::Bytes;
use heddle_proto::AsyncEvent;
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Disk, Exit, Machine, MachineVersion, NullHost, RAM_BASE, SECTOR};

const RAM_BYTES: usize = 2 << 20;
const UART: u64 = 0x1000_0000;
const DISKS: [u64; 2] = [0x1000_1000, 0x1000_2000];

fn i(imm: i32, rs1: u32, f3: u32, rd: u32, opcode: u32) -> u32 {
    (imm as u32) << 20 | rs1 << 15 | f3 << 12 | rd << 7 | opcode
}

fn store(rs2: u32, rs1: u32, f3: u32) -> u32 {
    rs2 << 20 | rs1 << 15 | f3 << 12 | 0x23
}

/// Returns code with a byte store, a byte load, a word store and a word load. The address is in x1, stores
/// write x2, and loads set x3.
fn accesses() -> [u32; 4] {
    [store(2, 1, 0), i(0, 1, 4, 3, 0x03), store(2, 1, 2), i(0, 1, 6, 3, 0x03)]
}

fn machine(version: u32, code: &[u32], memory: &[(u64, Vec<u8>)]) -> Machine {
    let mut ram = Ram::new(RAM_BYTES);
    let bytes: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    ram.write(0, &bytes).unwrap();
    for (at, bytes) in memory {
        ram.write(*at, bytes).unwrap();
    }
    let mut hart = Hart::new(RAM_BASE);
    hart.mtvec = RAM_BASE + 0x10_0000;
    hart.pmp.set_address(15, u64::MAX);
    hart.pmp.set_configs(8, 0x1f << 56);
    let disks = [5, 6].map(|fill| Disk::new(Bytes::from(vec![fill; 4 * SECTOR as usize]))).to_vec();
    Machine::with_version(MachineVersion::new(version).unwrap(), ram, hart, 0, disks)
}

fn step(machine: &mut Machine) {
    let until = machine.icount() + 1;
    while machine.run(until, &mut NullHost) == Exit::Work {}
}

/// Executes instruction `which` of [`accesses`] and returns x3.
fn access(machine: &mut Machine, which: u64, address: u64, value: u64) -> u64 {
    let hart = machine.hart_mut();
    (hart.pc, hart.x[1], hart.x[2]) = (RAM_BASE + which * 4, address, value);
    step(machine);
    machine.hart().x[3]
}

/// The root table's first entry identity-maps RAM, and its second entry leads through all levels to one page.
#[test]
fn sv48_and_sv57_have_more_levels() {
    let pte = |to: u64, bits: u64| ((RAM_BASE + to) >> 12 << 10 | bits).to_le_bytes().to_vec();
    for (mode, levels) in [(9u64, 4u64), (10, 5)] {
        let tables: Vec<u64> = (0..levels).map(|level| 0x4000 + level * 0x1000).collect();
        let mut memory =
            vec![(tables[0], 0xcfu64.to_le_bytes().to_vec()), (0x1_0000, 77u64.to_le_bytes().to_vec())];
        for (n, table) in tables.iter().enumerate() {
            // Use the second entry of the root table, and the first entry of the other tables.
            let at = if n == 0 { table + 8 } else { *table };
            memory.push((at, tables.get(n + 1).map_or_else(|| pte(0x1_0000, 0xcf), |next| pte(*next, 1))));
        }
        let code = [
            1 << 15 | 1 << 12 | 0x180 << 20 | 0x73,
            i(0x180, 0, 2, 4, 0x73),
            0x3020_0073,
            i(0, 5, 3, 6, 0x03),
        ];
        let satp = mode << 60 | (RAM_BASE + tables[0]) >> 12;
        let va = 1 << (12 + 9 * (levels - 1));
        let read = |version: u32, va: u64| {
            let mut m = machine(version, &code, &memory);
            let hart = m.hart_mut();
            (hart.x[1], hart.x[5], hart.mepc, hart.mstatus) =
                (satp, va, RAM_BASE + 12, hart.mstatus | 1 << 11);
            (0..4).for_each(|_| step(&mut m));
            (m.hart().x[4], m.hart().x[6])
        };
        assert_eq!(read(2, va), (satp, 77), "mode {mode}");
        assert_eq!(
            read(2, va << 8 | 1 << 63).1,
            0,
            "a load from a non-canonical address succeeded in mode {mode}"
        );
        assert_eq!(read(1, va).0, 0, "machine version 1 accepted a satp mode other than Sv39");
    }
}

/// FreeBSD measures the FIFO depth by overrunning it in loopback mode, and then flushes the FIFO.
#[test]
fn uart_overruns_in_loopback_mode() {
    let status = |version: u32| {
        let mut m = machine(version, &accesses(), &[]);
        let mut put = |register: u64, value: u64| access(&mut m, 0, UART + register, value);
        put(4, 0x1b);
        put(2, 7);
        (0..20).for_each(|_| _ = put(0, 0));
        let full = access(&mut m, 1, UART + 5, 0);
        access(&mut m, 0, UART + 4, 0x0b);
        access(&mut m, 0, UART + 2, 7);
        [full, access(&mut m, 1, UART + 5, 0), access(&mut m, 1, UART, 0)]
    };
    assert_eq!(status(2), [0x63, 0x60, 0]);
    assert_eq!(status(1), [0x61, 0x61, 0]);
}

/// FreeBSD's driver flushes the FIFO while it probes the UART. Console input that arrived earlier must not be
/// lost.
#[test]
fn console_input_survives_fifo_flush() {
    let read = |version: u32| {
        let mut m = machine(version, &accesses(), &[]);
        access(&mut m, 0, UART + 2, 1);
        m.run_async(&AsyncEvent::Char { data: b"ab".to_vec() });
        access(&mut m, 0, UART + 2, 7);
        access(&mut m, 1, UART + 2, 0);
        access(&mut m, 0, UART + 2, 7);
        access(&mut m, 1, UART + 5, 0);
        access(&mut m, 1, UART, 0)
    };
    assert_eq!([read(1), read(2)], [0, u64::from(b'a')]);
}

const QUEUE: u64 = 0x1_0000;
const BUFFER: u64 = 0x2_0000;

/// Submits one disk request and returns the machine after the device has handled it. Each element of `parts`
/// is a descriptor: its address, its length and whether the device may write to it.
fn request(version: u32, disk: usize, parts: &[(u64, u32, bool)], memory: &[(u64, Vec<u8>)]) -> Machine {
    let mut memory = memory.to_vec();
    for (n, (at, len, is_writable)) in (0u64..).zip(parts) {
        let flags = u64::from(n + 1 < parts.len() as u64) | u64::from(*is_writable) << 1;
        let word = u64::from(*len) | flags << 32 | (n + 1) << 48;
        memory.push((QUEUE + n * 16, [(RAM_BASE + at).to_le_bytes(), word.to_le_bytes()].concat()));
    }
    memory.push((QUEUE + 0x102, vec![1, 0]));
    let mut m = machine(version, &accesses(), &memory);
    let at = RAM_BASE + QUEUE;
    for (register, value) in [
        (0x70, 0),
        (0x70, 3),
        (0x24, 1),
        (0x20, 1),
        (0x70, 11),
        (0x30, 0),
        (0x38, 8),
        (0x80, at),
        (0x90, at + 0x100),
        (0xa0, at + 0x200),
        (0x44, 1),
        (0x70, 15),
        (0x50, 0),
    ] {
        access(&mut m, 2, DISKS[disk] + register, value);
    }
    assert!(m.run_async(&AsyncEvent::BottomHalf { id: 0 }));
    for id in m.take_submitted() {
        assert!(m.run_async(&AsyncEvent::Block { id }));
    }
    m
}

fn header(kind: u32, sector: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat()
}

#[test]
fn a_request_may_have_any_layout() {
    // First a write whose header and data share a descriptor. Then a read whose header is split in two, and
    // whose data and status share a descriptor.
    let data = [header(1, 2), vec![9; SECTOR as usize]].concat();
    let write = |version: u32| {
        let parts = [(BUFFER, 16 + SECTOR as u32, false), (BUFFER + 0x1000, 1, true)];
        let mut m = request(version, 0, &parts, &[(BUFFER, data.clone()), (BUFFER + 0x1000, vec![7])]);
        let mut written = [0; 1];
        m.peek(RAM_BASE + BUFFER + 0x1000, &mut written);
        let _ = m.take_console();
        written[0]
    };
    assert_eq!((write(1), write(2)), (0, 0));
    let read = |version: u32| {
        let parts = [(BUFFER, 8, false), (BUFFER + 8, 8, false), (BUFFER + 0x1000, SECTOR as u32 + 1, true)];
        let m = request(
            version,
            0,
            &parts,
            &[(BUFFER, header(0, 1)), (BUFFER + 0x1000, vec![7; 1 + SECTOR as usize])],
        );
        m.ram().slice(BUFFER + 0x1000, SECTOR as usize + 1).unwrap().to_vec()
    };
    assert_eq!(read(2), [vec![5; SECTOR as usize], vec![0]].concat());
    assert_eq!(read(1), vec![7; SECTOR as usize + 1], "machine version 1 accepted this descriptor layout");
}

#[test]
fn disks_have_distinct_ids_and_report_segment_limit() {
    let name = |version: u32, disk: usize| {
        let parts = [(BUFFER, 16, false), (BUFFER + 0x1000, 20, true), (BUFFER + 0x2000, 1, true)];
        let m = request(version, disk, &parts, &[(BUFFER, header(8, 0))]);
        let name = m.ram().slice(BUFFER + 0x1000, 20).unwrap().to_vec();
        String::from_utf8(name).unwrap().trim_end_matches('\0').to_string()
    };
    assert_eq!([name(2, 0), name(2, 1)], ["heddle-disk-0", "heddle-disk-1"]);
    assert_eq!([name(1, 0), name(1, 1)], ["heddle-disk", "heddle-disk"]);
    let registers = |version: u32| {
        let mut m = machine(version, &accesses(), &[]);
        [0x10, 0x100, 0x10c].map(|register| access(&mut m, 3, DISKS[0] + register, 0))
    };
    assert_eq!(registers(2), [1 << 9 | 1 << 2, 4, 254]);
    assert_eq!(registers(1), [1 << 9, 4, 0]);
}

const CALL: [u32; 3] = [0x01f0_1013, 0x0010_0073, 0x4070_5013];

/// Makes a semihosting call with the given memory contents, and returns the machine afterwards.
fn call(operation: u64, argument: u64, memory: &[(u64, Vec<u8>)], is_enabled: bool) -> Machine {
    let mut m = machine(2, &CALL, memory);
    if is_enabled {
        m.enable_semihosting("console=x");
    }
    (m.hart_mut().x[10], m.hart_mut().x[11]) = (operation, argument);
    let until = m.icount() + 2;
    while !matches!(m.run(until, &mut NullHost), Exit::Budget | Exit::Shutdown) {}
    m
}

#[test]
fn semihosting_prints_and_exits() {
    let at = RAM_BASE + BUFFER;
    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
    let mut printed = call(4, at, &[(BUFFER, b"hello\n\0no".to_vec())], true);
    assert_eq!(printed.take_console(), b"hello\n");
    let text = [(BUFFER, words(&[2, at + 0x100, 3])), (BUFFER + 0x100, b"abcd".to_vec())];
    let mut written = call(5, at, &text, true);
    assert_eq!((written.take_console(), written.hart().x[10]), (b"abc".to_vec(), 0));
    for (reason, code, expected) in [(0x2_0026u64, 7, 7), (0x2_0026, 70_000, 70_000), (0x2_0023, 7, 1)] {
        let ended = call(0x20, at, &[(BUFFER, words(&[reason, code]))], true);
        assert_eq!(ended.exit_code(), Some(expected), "{reason:#x}");
    }
    let files = [(BUFFER, words(&[at + 0x100, 4, 3])), (BUFFER + 0x100, b":tt".to_vec())];
    assert_eq!(call(1, at, &files, true).hart().x[10], 2);
    let files = [(BUFFER, words(&[at + 0x100, 0, 11])), (BUFFER + 0x100, b"/etc/passwd".to_vec())];
    assert_eq!(call(1, at, &files, true).hart().x[10], u64::MAX, "the guest opened a host file");
    let line = call(0x15, at, &[(BUFFER, words(&[at + 0x100, 64]))], true);
    assert_eq!(line.ram().slice(BUFFER + 0x100, 10).unwrap(), b"console=x\0");
    let trapped = call(4, at, &[(BUFFER, b"hello".to_vec())], false);
    assert_eq!(trapped.hart().mcause, 3, "without semihosting, the call did not trap as a breakpoint");
}
