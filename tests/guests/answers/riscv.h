// The board `virt`, in machine mode. Like that of FreeRTOS, the stub moves to a stack of its own.

#if __riscv_xlen == 64
__asm__(".macro save r, n; sd \\r, 8*\\n(sp); .endm; .macro load r, n; ld \\r, 8*\\n(sp); .endm");
#else
__asm__(".macro save r, n; sw \\r, 8*\\n(sp); .endm; .macro load r, n; lw \\r, 8*\\n(sp); .endm");
#endif
__asm__(
    ".macro each op; .set n, 0; .irp r, ra,t0,t1,t2,t3,t4,t5,t6,a0,a1,a2,a3,a4,a5,a6,a7; \\op \\r, n; .set n, n+1; .endr; .endm\n"
    ".section .start,\"ax\"; .globl _start\n"
    "_start: li sp, 0x80100000; li t0, 0x80200000; csrw mscratch, t0; la t0, stub; csrw mtvec, t0; call run\n"
    ".balign 4\n"
    "stub: csrrw sp, mscratch, sp; addi sp, sp, -128; each save\n"
    "    csrr t0, mcause; bltz t0, 1f; call on_fault; csrr t0, mepc; addi t0, t0, 4; csrw mepc, t0; j 2f\n"
    "1:  call on_tick\n"
    "2:  each load; addi sp, sp, 128; csrrw sp, mscratch, sp; mret\n"
    ".text");

#define FAULT __asm__ volatile(".option push; .option norvc; sw zero, 0(%0); .option pop" : : "r"(0x700000))
#define REGISTER(address) (*(volatile unsigned *)(address))

static void acknowledge_timer(void) {
    REGISTER(0x2004000) = REGISTER(0x200bff8) + 5000;
}

static void start_timer(void) {
    REGISTER(0x2004004) = 0;
    acknowledge_timer();
    __asm__ volatile("csrs mie, %0; csrs mstatus, 8" : : "r"(0x80));
}

static void finish(void) {
    REGISTER(0x100000) = 0x5555;
    for (;;) {}
}
