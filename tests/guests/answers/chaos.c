// Guests for RISC-V and Cortex-M whose outcome depends on the arrival of an interrupt.

__attribute__((noipa)) static void fail(void) {
#ifdef __riscv
    REGISTER(0x100000) = 0x13333;
#else
    __asm__ volatile("movs r0, #0x18; ldr r1, =0x20023; bkpt 0xab");
#endif
    for (;;) {}
}

void on_fault(void) {}

#ifdef BUSY_PERCENT
// Works for a part of a timeout of 500 microseconds, which is 15,625 instructions, and then starts the timeout again.

void on_tick(void) {
    fail();
}

void run(void) {
    start_timer();
    for (int round = 0; round < 100; round++) {
        unsigned pairs = 15625 * BUSY_PERCENT / 200;
        __asm__ volatile("1: addi %0, %0, -1; bnez %0, 1b" : "+r"(pairs));
        acknowledge_timer();
    }
    finish();
}
#else
// Announces each message to the handler before it has written the message.

volatile unsigned announced, message;

void on_tick(void) {
    acknowledge_timer();
    if (announced > message) fail(); // The handler's check.
}

void run(void) {
    start_timer();
    for (unsigned number = 1; number <= 50; number++) {
#ifdef FIXED
        message = number;
#endif
        announced = number; // The early announcement.
        message = number;
        for (volatile unsigned i = 0; i < 1000; i++) {}
    }
    finish();
}
#endif
