// The board `mps2-an385`. The program runs on the process stack, and its handlers on the main stack.

__asm__(
    ".syntax unified; .thumb; .section .start,\"ax\"; .globl _start\n"
    ".word 0x20020000, _start, 0, stub; .fill 11, 4, 0; .word on_tick\n"
    ".thumb_func\n"
    "_start: ldr r0, =0x20010000; msr psp, r0; movs r0, #2; msr control, r0; isb; bl run\n"
    ".thumb_func\n"
    "stub: push {r4, lr}; bl on_fault; mrs r0, psp; ldr r1, [r0, #24]; adds r1, #4; str r1, [r0, #24]; pop {r4, pc}\n"
    ".ltorg; .text");

#define FAULT __asm__ volatile("str.w %0, [%0]" : : "r"(0x70000000))
#define REGISTER(address) (*(volatile unsigned *)(address))

static void acknowledge_timer(void) {
    (void)REGISTER(0xe000e010);
}

static void start_timer(void) {
    REGISTER(0xe000e014) = 12500;
    REGISTER(0xe000e010) = 7;
}

static void finish(void) {
    __asm__ volatile("movs r0, #0x18; ldr r1, =0x20026; bkpt 0xab");
}
