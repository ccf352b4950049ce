//! Tests ELF layouts that real linkers produce, and the ways in which real programs use HTIF, traps and the
//! UART.

use super::{Assembler, BASE, HTIF, finisher, heddle};
use heddle_tests::Embedded;

const LIMIT: [&str; 2] = ["--max-instructions", "100000"];

#[test]
fn elf_headers_and_notes_may_be_outside_ram() {
    let Some(assembler) = Assembler::new() else { return };
    let source = format!(".globl _start\n_start:\n{}\n.data\n.word 7", finisher(0x2a_3333));
    let text = "-Wl,-Ttext=0x80000000";
    let cases: [(&str, &[&str]); 3] = [
        ("headers", &[text, "-Wl,--build-id=none"]),
        ("notes", &[text, "-Wl,--build-id=sha1"]),
        ("no-entry", &[text, "-Wl,-e,0"]),
    ];
    for (name, options) in cases {
        let elf = assembler.link(name, options, &source);
        let bytes = std::fs::read(&elf).unwrap();
        let lowest = loaded(&bytes).into_iter().min().unwrap();
        assert!(lowest < BASE, "{name} starts at {lowest:#x}, so it does not test a segment below RAM");
        heddle(&elf, &LIMIT, b"").expect(42);
    }
    // This kernel is linked for virtual addresses, but its entry point is a physical address.
    let script = assembler.script(
        "high.ld",
        "ENTRY(from) SECTIONS { . = 0xffffffff80000000; .text : AT(0x80000000) { *(.text) } from = start - 0xffffffff00000000; }",
    );
    let kernel = format!(".globl start\nunimp\nstart:\n{}", finisher(0x2a_3333));
    let options = [script.as_str(), "-Wl,--build-id=none"];
    heddle(&assembler.link("high", &options, &kernel), &LIMIT, b"").expect(42);
    // A data segment outside RAM is an error.
    let options = [text, "-Wl,-Tdata=0x10000", "-Wl,--build-id=none"];
    let output = heddle(&assembler.link("data", &options, &source), &LIMIT, b"").expect(2).err;
    assert!(
        output.contains("does not fit") && output.contains("link it so that all its segments are in RAM"),
        "{output}"
    );
}

/// Returns the physical start addresses of an ELF file's load segments.
fn loaded(elf: &[u8]) -> Vec<u64> {
    let number = |at: usize, bytes: usize| {
        elf[at..at + bytes].iter().rev().fold(0, |sum: u64, byte| sum << 8 | u64::from(*byte))
    };
    let from = number(32, 8) as usize;
    let count = number(56, 2) as usize;
    let headers = (0..count).map(|n| from + n * 56);
    headers.filter(|at| number(*at, 4) == 1).map(|at| number(at + 24, 8)).collect()
}

#[test]
fn tohost_and_signature_use_their_runtime_addresses() {
    let Some(assembler) = Assembler::new() else { return };
    // The data is loaded after the text, and the program copies it to the addresses of its symbols.
    let copied = assembler.script(
        "copied.ld",
        "ENTRY(_start) MEMORY { ROM : ORIGIN = 0x80000000, LENGTH = 1M  RAM : ORIGIN = 0x80100000, LENGTH = 1M }
        SECTIONS { .text : { *(.text) } >ROM
        .data : ALIGN(8) { to = .; *(.data) . = ALIGN(8); end = .; } >RAM AT>ROM from = LOADADDR(.data); }",
    );
    let source = "
        .globl _start, tohost, begin_signature, end_signature
        _start: la t0, from\nla t1, to\nla t2, end
        1: ld t3, 0(t0)\nsd t3, 0(t1)\naddi t0, t0, 8\naddi t1, t1, 8\nbltu t1, t2, 1b
        la t0, begin_signature\nli t1, 0x600d\nsw t1, 0(t0)
        la t0, tohost\nli t1, 7\nsd t1, 0(t0)\nj .
        .data\n.balign 8\ntohost: .dword 0\nbegin_signature: .dword 0xbad\nend_signature:";
    let file = assembler.file("signature");
    let more = ["--signature", file.to_str().unwrap(), "--signature-granularity", "8"];
    heddle(&assembler.link("copied", &[&copied], source), &[&LIMIT[..], &more].concat(), b"").expect(3);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "000000000000600d\n");
    // The linker script defines `tohost` at an address outside every segment.
    let named = assembler.script(
        "named.ld",
        "ENTRY(_start) tohost = 0x80001000; SECTIONS { . = 0x80000000; .text : { *(.text) } }",
    );
    let source = ".globl _start\n_start: la t0, tohost\nli t1, 7\nsd t1, 0(t0)\nj .";
    heddle(&assembler.link("named", &[&named], source), &LIMIT, b"").expect(3);
}

#[test]
fn htif_request_is_detected_for_every_kind_of_store() {
    let Some(assembler) = Assembler::new() else { return };
    let cases = [
        ("one-word", "sw t1, 0(t0)\nj ."),
        ("one-byte", "sb t1, 0(t0)\nj ."),
        ("upper-half-first", "sw zero, 4(t0)\nsw t1, 0(t0)\nj ."),
        ("upper-half-last", "sw t1, 0(t0)\nsw zero, 4(t0)\nj ."),
        ("over-and-over", "1: sw t1, 0(t0)\nj 1b"),
        ("conditional", "lr.d t2, (t0)\nsc.d t2, t1, (t0)\nj ."),
        ("atomic-word", "amoswap.w t2, t1, (t0)\nj ."),
        ("atomic", "amoadd.d t2, t1, (t0)\nj ."),
        ("and-sleeps", "sw t1, 0(t0)\n1: wfi\nj 1b"),
        ("and-traps", "sw t1, 0(t0)\nunimp"),
    ];
    for (name, stores) in cases {
        let code = format!("la t0, tohost\nli t1, 7\n{stores}\n{HTIF}");
        heddle(&assembler.elf(name, BASE, &code), &LIMIT, b"").expect(3);
    }
    // A replay must handle the guest's `tohost` request at the same position as the recording did.
    let embedded = Embedded::default();
    for (name, stores) in [("waits", "1: wfi\nj 1b"), ("spins", "j .")] {
        let elf =
            assembler.elf(name, BASE, &format!("la t0, tohost\nli t1, 7\nsw t1, 0(t0)\n{stores}\n{HTIF}"));
        embedded.heddle(&["record", "builtin", "--name", name, "--kernel", elf.to_str().unwrap()]).expect(3);
        assert_eq!(embedded.heddle(&["replay", name, "-o", "json"]).expect(0).json()["verdict"], "match");
    }
    // If the run ends at the instruction limit, a pending `tohost` request is still handled. If it ends in a
    // trap loop, a pending byte is printed before the loop is reported.
    let code = format!("la t0, tohost\nli t1, 7\nsw t1, 0(t0)\nj .\n{HTIF}");
    heddle(&assembler.elf("cut", BASE, &code), &["--max-instructions", "100"], b"").expect(3);
    let code =
        format!("la t0, tohost\nli t1, 0x01010000\nsw t1, 4(t0)\nli t1, 'z'\nsw t1, 0(t0)\nunimp\n{HTIF}");
    assert_eq!(heddle(&assembler.elf("last-words", BASE, &code), &LIMIT, b"").expect(1).out, "z");
    // The guest prints a byte as firmware does: it writes the upper half of `tohost` first, and then checks
    // the device and command fields of the response.
    let put = "la t0, tohost\nla t3, fromhost\nli t1, 0x01010000\nsw t1, 4(t0)\nli t2, 'w'\nsw t2, 0(t0)
        1: ld t4, 0(t3)\nbeqz t4, 1b\nsrli t4, t4, 48\nli t5, 0x101\nbne t4, t5, 2f";
    let code = format!("{put}\nli t1, 1\nsd t1, 0(t0)\nj .\n2: li t1, 3\nsd t1, 0(t0)\nj .\n{HTIF}");
    assert_eq!(heddle(&assembler.elf("put", BASE, &code), &LIMIT, b"").expect(0).out, "w");
    // A guest writes a `tohost` request as two 32-bit halves, and other harts may run between the two writes.
    // Clearing `tohost` is not a request.
    let put = "bnez a0, 2f\nla t0, tohost\nsw zero, 0(t0)\nsw zero, 4(t0)\nli t1, 'v'\nsw t1, 0(t0)\n.word 0x0100000f
        li t1, 0x01010000\nsw t1, 4(t0)\nli t1, 1\nsd t1, 0(t0)\n2: j 2b";
    let elf = assembler.elf("halves", BASE, &format!("{put}\n{HTIF}"));
    for harts in ["1", "2", "8"] {
        let more = ["--harts", harts, "--max-instructions", "1000000"];
        assert_eq!(heddle(&elf, &more, b"").expect(0).out, "v", "{harts} harts");
    }
    // `tohost` may be in the middle of other data, and aligned to only four bytes.
    let code = "la t0, tohost\nli t1, 7\n1: sw t1, 0(t0)\nj 1b\n.data\n.balign 8\n.word 1\n.globl tohost\ntohost: .word 0, 0";
    heddle(&assembler.elf("at-four", BASE, code), &LIMIT, b"").expect(3);
}

#[test]
fn trap_loop_is_reported_with_its_cause() {
    let Some(assembler) = Assembler::new() else { return };
    let probe = "la t0, 1f\ncsrw mtvec, t0\nunimp\n.balign 4\n1: csrw mtvec, zero\n";
    let timer = "li t0, 128\ncsrw mie, t0\ncsrsi mstatus, 8\n1: j 1b";
    let cases = [
        (
            "load",
            "li t0, 64\nld t1, 0(t0)".to_string(),
            "load access fault at pc 0x80000004 (mcause 0x5, mtval 0x40)",
        ),
        ("illegal", "nop\nunimp".to_string(), "illegal instruction at pc 0x80000002 (mcause 0x2"),
        ("call", "jr zero".to_string(), "instruction access fault at pc 0x0 (mcause 0x1, mtval 0x0)"),
        (
            "handled-before",
            format!("{probe}jr zero"),
            "instruction access fault at pc 0x0 (mcause 0x1, mtval 0x0)",
        ),
        ("interrupt", timer.to_string(), "interrupt at pc "),
        (
            "stack",
            "la t0, 1f\ncsrw mtvec, t0\nunimp\n.balign 4\n1: sd ra, 0(zero)".to_string(),
            "illegal instruction at",
        ),
    ];
    for (name, code, text) in cases {
        let output = heddle(&assembler.elf(name, BASE, &code), &LIMIT, b"").expect(1).err;
        assert!(output.contains("stuck in a trap loop") && output.contains(text), "{name}: {output}");
    }
    // A guest with a working trap handler must not be reported as stuck in a trap loop, however often it
    // traps. This holds even if a less privileged mode jumps to the handler's address.
    let code = format!(
        "la t0, 1f\ncsrw mtvec, t0\nunimp\n{}\n.balign 4\n1: csrr t0, mepc\naddi t0, t0, 2\ncsrw mepc, t0\nmret",
        finisher(0x5555)
    );
    heddle(&assembler.elf("handled", BASE, &code), &LIMIT, b"").expect(0);
    for nops in ["", "nop\n", "nop\nnop\n", "nop\nnop\nnop\n"] {
        // The guest repeatedly returns to the handler's address in user mode, where the fetch faults. The
        // handler counts the faults.
        let code = format!(
            ".option norvc\nla t0, 1f\ncsrw mtvec, t0\nli t1, 300000\ncsrw mepc, t0\nmret
            .balign 4\n1: {nops}addi t1, t1, -1\nbeqz t1, 2f\nmret\n2: {}",
            finisher(0x5555)
        );
        heddle(&assembler.elf("user", BASE, &code), &[], b"").expect(0);
    }
}

#[test]
fn uart_behaves_as_on_qemu() {
    let Some(assembler) = Assembler::new() else { return };
    let code = format!(
        "li t0, 0x10000000\nli t1, 0x12377\nsw t1, 0(t0)\nli t1, 0x61\nsh t1, 0(t0)\nsd t1, 0(t0)
        lwu t2, 4(t0)\nlbu t3, 4(t0)\nbne t2, t3, 1f\n{}\n1: {}",
        finisher(0x5555),
        finisher(0x1_3333)
    );
    assert_eq!(heddle(&assembler.elf("wide", BASE, &code), &LIMIT, b"").expect(0).out, "waa");
    // As on QEMU, the UART raises only one interrupt for each event, even if the handler does not read the
    // UART's registers.
    let code = format!(
        "la t0, 1f\ncsrw mtvec, t0\nli t0, 0x0c000000\nli t1, 1\nsw t1, 40(t0)\nli t0, 0x0c002000\nli t1, 1024
        sw t1, 0(t0)\nli s1, 0x0c200004\nli t0, 2048\ncsrw mie, t0\ncsrsi mstatus, 8\nli s2, 0x10000000
        li t1, 2\nsb t1, 1(s2)\nli t1, 'i'\nsb t1, 0(s2)\nli t2, 1000\n2: addi t2, t2, -1\nbnez t2, 2b
        li t1, 2\nbne s0, t1, 3f\n{}\n3: {}\n.balign 4\n1: lw t3, 0(s1)\nsw t3, 0(s1)\naddi s0, s0, 1\nmret",
        finisher(0x5555),
        finisher(0x1_3333)
    );
    assert_eq!(heddle(&assembler.elf("once", BASE, &code), &LIMIT, b"").expect(0).out, "i");
    // The UART keeps raising interrupts until the guest reads the typed input. This guest reads it on the
    // second interrupt. The input must arrive although the guest first switches the FIFO off and on and
    // flushes it.
    let code = format!(
        "la t0, 1f\ncsrw mtvec, t0\nli t0, 0x0c000000\nli t1, 1\nsw t1, 40(t0)\nli t0, 0x0c002000\nli t1, 1024
        sw t1, 0(t0)\nli s1, 0x0c200004\nli s2, 0x10000000\nli t2, 4000000\n2: addi t2, t2, -1\nbnez t2, 2b
        li t1, 1\nsb t1, 2(s2)\nli t1, 7\nsb t1, 2(s2)\nsb zero, 2(s2)\nli t1, 1\nsb t1, 2(s2)\nsb t1, 1(s2)
        li t0, 2048\ncsrw mie, t0\ncsrsi mstatus, 8\n3: wfi\nj 3b\n.balign 4
        1: lw t3, 0(s1)\naddi s0, s0, 1\nli t1, 2\nblt s0, t1, 5f\n4: lbu t1, 5(s2)\nandi t1, t1, 1\nbeqz t1, 5f
        lbu t1, 0(s2)\nsb t1, 0(s2)\nli t2, 10\nbne t1, t2, 4b\n{}\n5: sw t3, 0(s1)\nmret",
        finisher(0x5555)
    );
    let typed = heddle(&assembler.elf("typed", BASE, &code), &["--console"], b"typed before anybody reads\n")
        .expect(0);
    assert!(typed.out.ends_with("before anybody reads\n"), "{}", typed.out);
    // In loopback mode the guest receives the byte that it sends, and nothing is printed.
    let code = format!(
        "li t0, 0x10000000\nli t1, 0x1f\nsb t1, 4(t0)\nli t1, 'x'\nsb t1, 0(t0)\nlbu t2, 0(t0)\nbne t1, t2, 1f
        lbu t2, 6(t0)\nli t1, 0xf0\nbne t1, t2, 1f\n{}\n1: {}",
        finisher(0x5555),
        finisher(0x1_3333)
    );
    assert_eq!(heddle(&assembler.elf("loopback", BASE, &code), &LIMIT, b"").expect(0).out, "");
}

/// GNU ld can write a `.bss` segment that has no bytes in the file and has the physical address of another
/// segment.
#[test]
fn bss_may_overlap_the_physical_address_of_data() {
    let Some(assembler) = Assembler::new() else { return };
    let script = "PHDRS { t PT_LOAD; d PT_LOAD; b PT_LOAD; } SECTIONS { .text 0x80000000 : { *(.text) } :t \
                  .data 0x80001000 : { *(.data) } :d .bss 0x80002000 : AT(0x80001000) { *(.bss) } :b }";
    let source = ".globl _start\n_start: lw t0, pass\nli t1, 0x100000\nsw t0, 0(t1)\nj .\n\
                  .data\npass: .word 0x5555\n.bss\n.zero 8\n";
    let elf = assembler.link("bss", &["-Wl,--build-id=none", &assembler.script("bss.ld", script)], source);
    heddle_tests::Embedded::default()
        .heddle(&["run", elf.to_str().unwrap(), "--max-instructions", "1000"])
        .expect(0);
}
