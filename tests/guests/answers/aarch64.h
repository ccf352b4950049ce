// The board `virt`, at EL1 with the MMU off.

__asm__(
    ".macro each op; \\op x0, x1, [sp]; \\op x2, x3, [sp, 16]; \\op x4, x5, [sp, 32]; \\op x6, x30, [sp, 48]; .endm\n"
    ".section .start,\"ax\"; .globl _start\n"
    "_start: mov x0, 0x40200000; mov sp, x0; adr x0, stub - 0x200; msr vbar_el1, x0; bl run\n"
    ".org 0xa00\n"
    "stub: sub sp, sp, 64; each stp; bl on_fault; mrs x0, elr_el1; add x0, x0, 4; msr elr_el1, x0; b 1f\n"
    ".org 0xa80\n"
    "    sub sp, sp, 64; each stp; bl on_tick\n"
    "1:  each ldp; add sp, sp, 64; eret\n"
    ".text");

#define FAULT __asm__ volatile("str xzr, [%0]" : : "r"(0x70000000ul))
#define REGISTER(address) (*(volatile unsigned *)(address))

static void acknowledge_timer(void) {
    __asm__ volatile("msr cntv_tval_el0, %0" : : "r"(31250ul));
}

static void start_timer(void) {
    // The interrupt controller passes on the virtual timer's interrupt.
    REGISTER(0x8000000) = 1;
    REGISTER(0x8000100) = 1 << 27;
    REGISTER(0x8010004) = 0xff;
    REGISTER(0x8010000) = 1;
    acknowledge_timer();
    __asm__ volatile("msr cntv_ctl_el0, %0; msr daifclr, 2" : : "r"(1ul));
}

static void finish(void) {
    __asm__ volatile("mov x0, 0x84000000; add x0, x0, 8; hvc 0; b .");
}
