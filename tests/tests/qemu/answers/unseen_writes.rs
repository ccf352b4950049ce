//! Tests the changes of memory for which an emulator reports no store to the watched address.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, X86_64, number};
use serde_json::{Value, json};

/// Returns the last write to `memory`, after checking that the memory changes at its icount.
fn last_write(guest: &Guest, memory: &str) -> Value {
    let write = guest.hits(&format!("writes {memory} --last")).remove(0);
    let icount = number(&write["icount"]);
    assert_ne!(guest.memory(icount, memory), guest.memory(icount + 1, memory), "{write}");
    // The first query has summarized the span.
    assert_eq!(guest.hits(&format!("writes {memory} --last --after 1"))[0], write);
    write
}

#[test]
fn zeroing_instruction_is_a_write() {
    let source = r#"__attribute__((aligned(4096))) volatile int page[1024];
        __attribute__((noipa)) void wipe(void) { __asm__ volatile("nop; dc zva, %0; nop" : : "r"(page)); }
        void run(void) { page[1] = 7; for (volatile int i = 0; i < 1000; i++) {} wipe(); page[99] = 1; finish(); }"#;
    let Some(guest) = Guest::running(AARCH64, source) else { return };
    let write = last_write(&guest, "page+4:4");
    assert_eq!(
        (&write["function"], &write["value"], &write["text"]),
        (&json!("wipe"), &json!("0x0"), &Value::Null)
    );
    // The whole page is compared less often, so this takes a second replay.
    assert_eq!(guest.hits("writes page --limit 2")[1], write);
    assert_eq!(
        guest.hits(&format!("writes {}:4 --physical --last", write["address"].as_str().unwrap())),
        [write]
    );
}

#[test]
fn exception_frame_is_a_write() {
    let source = r#"__attribute__((aligned(8))) volatile unsigned stack[16];
        void run(void) {
            stack[12] = 7;
            __asm__ volatile("mov sp, %0; mov r12, %1; udf.w #0" : : "r"(stack + 16), "r"(0xdead) : "r12");
            finish();
        }"#;
    let Some(guest) = Guest::running(CORTEX_M, source) else { return };
    let write = guest.hits("writes stack+48:4 --last --before stub").remove(0);
    assert!(
        write["value"] == "0xdead" && write["text"] == "exception frame" && write["function"] == "run",
        "{write}"
    );

    let untouched = guest.hits("writes stack+56:4 --first").remove(0);
    assert!(untouched["text"] == "exception frame" && untouched["icount"] == write["icount"], "{untouched}");

    // Only the CPU sees its fault registers, and nothing answers at the other address.
    assert_eq!(guest.state("--at stub --memory 0xe000ed28:4")["memory"]["bytes"], "00000100");
    guest.heddle("state guest --at stub --memory 0x70000000:4").expect(2);
}

#[test]
fn interrupt_frame_is_not_a_store_of_an_earlier_instruction() {
    let Some(guest) = Guest::new(X86_64) else { return };
    // The CPU pushes the stack pointer to the second word from the top.
    let source = r#"__attribute__((aligned(16))) volatile long stack[256], ticks;
        void on_fault(void) {}
        void on_tick(void) { acknowledge_timer(); ticks++; }
        void run(void) {
            start_timer();
            __asm__ volatile("mov %0, %%rsp" : : "r"(stack + 256));
            while (ticks < 20) {}
            finish();
        }"#;
    guest.write("main.c", source);
    guest.record("main.c");
    let write = guest.hits("writes stack+2032:8 --after run --first").remove(0);
    assert!(write["text"] == "unseen source" && write["pc"].is_null(), "{write}");
}

#[test]
fn dma_is_a_write_by_an_unseen_source() {
    // Has the device fw_cfg copy its signature.
    let source = r#"volatile unsigned signature[2] = {0, 5};
        void run(void) {
            signature[0] = 7;
            volatile unsigned request[] = {__builtin_bswap32(0xa), __builtin_bswap32(8), 0, __builtin_bswap32((long)&signature)};
            __asm__ volatile("outl %0, %1" : : "a"(__builtin_bswap32((long)request)), "d"((short)0x518));
            finish();
        }"#;
    let Some(guest) = Guest::running(X86_64, source) else { return };
    let write = last_write(&guest, "signature:4");
    assert_eq!(last_write(&guest, "signature+4:4")["value"], "0x0", "only the device writes this word");
    assert_eq!((number(&write["value"]) as u32).to_le_bytes(), *b"QEMU");
    assert!(write["text"] == "unseen source" && write["function"] == "run", "{write}");
}

#[test]
fn store_through_another_mapping_is_a_write() {
    // Maps RAM at its own address and again 1 GiB higher, and makes loads and stores use that table.
    let source = r#"__attribute__((aligned(4096))) long table[512]; volatile int victim;
        __attribute__((noipa)) void sneak(volatile int *alias) { *alias = 9; }
        void run(void) {
            table[0] = 0xcf; table[2] = table[3] = 0x200000cf;
            __asm__ volatile("csrw pmpaddr0, %0; csrw pmpcfg0, 0x1f; csrw satp, %1; csrs mstatus, %2"
                : : "r"(-1l), "r"(8l << 60 | (long)table >> 12), "r"(0x20800) : "memory");
            victim = 7;
            sneak(&victim + (1 << 28));
            finish();
        }"#;
    let Some(guest) = Guest::running(BUILTIN, source) else { return };
    let write = last_write(&guest, "victim");
    let alias = number(&write["address"]) + (1 << 30);
    assert!(
        write["function"] == "sneak" && write["text"] == format!("through address {alias:#x}"),
        "{write}"
    );
}

#[test]
fn values_follow_the_byte_order() {
    let source = r#"volatile unsigned word;
        __attribute__((noipa)) void store(void) { word = 0x11223344; }
        __attribute__((noipa)) void outer(void) { store(); word += 0; }
        void run(void) { outer(); finish(); }"#;
    for (options, first_half) in [("-mlittle-endian", "0x3344"), ("-mbig-endian", "0x1122")] {
        let Some(guest) = Guest::running(Board { options, ..AARCH64 }, source) else { return };
        assert_eq!(guest.hits("writes word --value 0x11223344 --first")[0]["function"], "store");
        assert_eq!(guest.hits("reads word:2")[0]["value"], first_half);
        assert_eq!(super::functions(&guest.state("--at store")), ["store", "outer", "run", "_start"]);
    }
}
