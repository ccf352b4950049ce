// Makes a known number of recursive calls, tail calls and traps, and sleeps for 10 ms in each of 70 rounds.

#define MTIME (*(volatile unsigned long *)0x200bff8)
#define MTIMECMP (*(volatile unsigned long *)0x2004000)

volatile int ticks, second_hart_done;

// ping(n) enters ping n + 1 times and pong n times. They execute 3n + 2 and n instructions.
void ping(int n);
asm(".pushsection .text\n"
    ".type ping, @function\n"
    "ping: beqz a0, 1f; addi a0, a0, -1; j pong; 1: ret\n"
    ".size ping, . - ping\n"
    ".type pong, @function\n"
    "pong: j ping\n"
    ".size pong, . - pong\n"
    ".popsection");

int fib(int n) {
    if (n < 2)
        return n; // @leaf
    return fib(n - 1) + fib(n - 2); // @recurse
}

__attribute__((interrupt("machine"), aligned(4))) void on_trap(void) {
    long cause;
    asm volatile("csrr %0, mcause" : "=r"(cause));
    if (cause < 0) {
        MTIMECMP = -1;
        ticks++; // @tick
    } else {
        asm volatile("csrr t0, mepc; addi t0, t0, 4; csrw mepc, t0" : : : "t0");
    }
}

void never_called(void) {
    ticks = -1; // @never
}

void finish(void) {
    asm volatile("ecall"); // @ecall
}

int main(int hart) {
    if (hart != 0) {
        fib(20);
        second_hart_done = 1;
        for (;;) asm volatile("wfi");
    }
    asm volatile("csrw mtvec, %0; csrw mie, %1" : : "r"(on_trap), "r"(0x80));
    for (int round = 0; round < 70; round++) {
        // The timer interrupts fib after 0.1 ms.
        MTIMECMP = MTIME + 1000;
        asm volatile("csrsi mstatus, 8");
        fib(20);
        while (ticks <= round) {}
        asm volatile("csrci mstatus, 8");
        ping(5); // @ping
        MTIMECMP = MTIME + 100000;
        asm volatile("wfi");
    }
    while (HARTS > 1 && !second_hart_done) {}
    finish();
    return 0;
}
